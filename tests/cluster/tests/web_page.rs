//! The web page of ramd in Chromium: what it shows in each state of the cluster, and its buttons.
//! PGRAFT_SCREENSHOTS names a directory for pictures of each state.

use std::collections::BTreeSet;
use std::path::Path;

use pgraft_cluster::api::Api;
use pgraft_cluster::browser::{Browser, key};
use pgraft_cluster::check::{REPAIRED, SOON, await_status, equal, expect, pause_sender};
use pgraft_cluster::{API_TOKEN, Cluster, Failure, Node, Options, Result, wait_for, with};

/// Returns the texts that are hard to read: their contrast is below 4.5:1, the limit of WCAG.
const FAINT_TEXTS: &str = "
    const numbers = color => color.match(/[\\d.]+/g).map(Number);
    const light = color => numbers(color).slice(0, 3).map(value => value / 255)
        .map(value => value <= 0.04 ? value / 12.92 : ((value + 0.055) / 1.055) ** 2.4)
        .reduce((sum, value, at) => sum + value * [0.2126, 0.7152, 0.0722][at], 0);
    const background = at => {
        const color = getComputedStyle(at).backgroundColor;
        return numbers(color)[3] === 0 ? background(at.parentElement) : color;
    };
    const isFaint = at => {
        const lights = [light(getComputedStyle(at).color), light(background(at))];
        return (Math.max(...lights) + 0.05) / (Math.min(...lights) + 0.05) < 4.5;
    };
    const hasText = at => [...at.childNodes].some(node => node.nodeType === 3 && node.data.trim());
    return [...document.querySelectorAll('main *')].filter(at => hasText(at) && isFaint(at))
        .map(at => at.textContent);";

/// Waits until a part of the page contains a text.
fn await_text(page: &Browser, part: &str, text: &str) -> Result<()> {
    wait_for(&format!("{part} of the page has \"{text}\""), SOON, || {
        let shown = page.text(part)?;
        if shown.contains(text) { Ok(Some(())) } else { Err(Failure::new(shown)) }
    })
}

/// Checks the verdict, and that everything can be read in light, dark and on a phone.
fn shows(page: &Browser, state: &str, verdict: &[&str]) -> Result<()> {
    verdict.iter().try_for_each(|text| await_text(page, "#verdict", text))?;
    let views = [("light", (1080, 800)), ("dark", (1080, 800)), ("phone", (390, 800))];
    for (view, size) in views {
        page.show_as(if view == "light" { "light" } else { "dark" }, size)?;
        let faint = page.run(FAINT_TEXTS)?;
        expect(faint == serde_json::json!([]), || format!("{state}, {view}: faint: {faint}"))?;
        let width = page.run("return document.documentElement.scrollWidth")?;
        equal(width.as_u64(), Some(size.0.into()), &format!("{state}, {view}: the width"))?;
        if let Ok(directory) = std::env::var("PGRAFT_SCREENSHOTS") {
            page.take_picture(&Path::new(&directory).join(format!("{state}-{view}.png")))?;
        }
    }
    page.show_as("light", views[0].1)?;
    equal(page.errors()?, Vec::new(), &format!("{state}: errors of the page"))
}

/// Waits until the page has the lines of `pgraftctl status` at its node, and no others. Ages and
/// times move on between the two, and each has its own format for them.
fn equals_the_terminal(page: &Browser, node: &Node) -> Result<()> {
    const LINES: &str = "return [...document.querySelectorAll( \
        '#verdict :is(h1, code, li), #summary, #nodes tr, #notes li')].map(it => it.innerText)";
    let plain = |line: &str| {
        let line = line.trim_start_matches("-> ").trim_start_matches("! ");
        let line = line
            .strip_prefix("LOSS at ")
            .map_or(line, |it| it.split_once(": ").map_or(it, |it| it.1));
        let words = line
            .split_whitespace()
            .filter(|word| line.ends_with(word) || !line.contains(&format!("{word} s ago")));
        Vec::from_iter(words).join(" ")
    };
    wait_for("the page says what the terminal says", SOON, || {
        let shown: Vec<String> = serde_json::from_value(page.run(LINES)?).unwrap_or_default();
        let shown = BTreeSet::from_iter(shown.iter().map(|line| plain(line)));
        let (_, text) = node.pgraftctl(&["status"])?;
        let printed = BTreeSet::from_iter(text.lines().filter(|it| !it.is_empty()).map(plain));
        equal(&shown, &printed, "the lines").map(Some)
    })
}

/// Presses Tab until the element has the focus.
fn tab_to(page: &Browser, id: &str) -> Result<()> {
    wait_for(&format!("Tab reaches {id}"), SOON, || {
        page.press(key::TAB)?;
        Ok((page.run("return document.activeElement.id")? == id).then_some(()))
    })
}

/// Waits until the page has new data.
fn await_refresh(page: &Browser) -> Result<()> {
    let before = page.text("#source")?;
    wait_for("the page has new data", SOON, || Ok((page.text("#source")? != before).then_some(())))
}

/// Waits until the node knows whether automatic failover is paused.
fn await_paused(cluster: &Cluster, node: u32, paused: bool) -> Result<()> {
    let (what, value) = if paused { ("paused", "t") } else { ("not paused", "f") };
    await_status(cluster.node(node), what, |status| status.get("paused") == value).map(drop)
}

fn open(page: &Browser, cluster: &Cluster, node: u32) -> Result<()> {
    page.open(&format!("{}/ui", cluster.node(node).api_url()))
}

fn describes_the_cluster(page: &Browser, cluster: &Cluster) -> Result<()> {
    open(page, cluster, 2)?;
    await_text(page, "#topology", "node1\nprimary\nnode2\n0 B behind\nnode3\n0 B behind")?;
    page.click("summary")?;
    let (leader, term) = cluster.leader()?;
    await_text(page, "#details", &format!("Raft leader\nnode{leader}, term {term}"))?;
    await_text(page, "#details", "Fence of node2\nclosed")?;
    await_text(page, "#details", "Lease of node2\nnone")?;
    await_text(page, "#details", " ms, node3 ")?;
    page.click("summary")?;
    let api = Api::of(cluster.node(2));
    let planned = r#"{"candidate": "node3", "at_unix_ms": 4102444800000}"#;
    equal(api.post("/api/v1/cluster/switchover", planned)?.status, 200, "a planned switchover")?;
    await_text(page, "#notes", ": switchover to node3")?;
    equal(api.post("/api/v1/cluster/cancel", "")?.status, 200, "its cancellation")?;
    shows(page, "healthy", &["Writes OK on node1"])
}

/// Uses only the keyboard.
fn pauses_failover(page: &Browser, cluster: &Cluster) -> Result<()> {
    const WRONG: &str = "a-wrong-token";
    tab_to(page, "pause")?;
    page.press(key::ENTER)?;
    page.press(WRONG)?;
    // New data changes neither the text nor the focus.
    await_refresh(page)?;
    page.press(key::ENTER)?;
    await_text(page, "#outcome", "invalid token")?;
    page.press(&key::BACKSPACE.repeat(WRONG.len()))?;
    page.press(API_TOKEN)?;
    page.press(key::ENTER)?;
    await_text(page, "#outcome", "this would pause automatic failover on all nodes")?;
    await_refresh(page)?;
    await_paused(cluster, 2, false)?;
    page.press(key::ENTER)?;
    await_text(page, "#outcome", "done")?;
    await_paused(cluster, 2, true)?;
    page.press(key::ESCAPE)?;
    await_text(page, "#summary", "PAUSED")
}

/// Uses the mouse. A standby replaces the dead primary once failover is resumed.
fn resumes_failover(page: &Browser, cluster: &Cluster) -> Result<u32> {
    page.click("#pause")?;
    page.double_click("#next")?;
    await_text(page, "#outcome", "this would resume automatic failover on all nodes")?;
    await_refresh(page)?;
    await_paused(cluster, 2, true)?;
    page.click("#next")?;
    await_paused(cluster, 2, false)?;
    let primary = cluster.primary_after_within(1, SOON)?;
    page.click("#cancel")?;
    Ok(primary)
}

fn switches_over(page: &Browser, cluster: &Cluster, from: u32, to: u32) -> Result<()> {
    await_text(page, "#topology", &format!("node{to}\n0 B behind"))?;
    cluster.node(from).session()?.run("CREATE UNLOGGED TABLE carts AS SELECT 1 AS id")?;
    page.click("#switchover")?;
    page.press(&format!("node{to}"))?;
    page.click("#next")?;
    let plan = format!("move the primary from node{from} to node{to}");
    await_text(page, "#outcome", &plan)?;
    await_text(page, "#outcome", "this destroys the rows of unlogged tables")?;
    let is_disabled = page.run("return document.getElementById('next').disabled")?;
    equal(is_disabled.as_bool(), Some(true), "the button without a consent")?;
    page.click("#force")?;
    expect(cluster.node(from).is_open_primary(), || format!("node {from} is not the primary"))?;
    page.click("#next")?;
    await_text(page, "#outcome", &format!("node{to} is the primary"))?;
    shows(page, "switchover", &[&format!("Writes OK on node{to}")])?;
    expect(cluster.node(to).is_open_primary(), || format!("node {to} is not the primary"))?;
    page.click("#cancel")?;
    await_text(page, "#history", &format!("node{to} took over from node{from}, as requested"))
}

#[test]
fn the_page_describes_and_changes_the_cluster_in_every_state() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form_with_table("page", options), |cluster| {
        // The servers stay down without their votes, and former primaries are not rewound.
        let more =
            "auto_start_enabled = false\nauto_rejoin_enabled = false\nstand_in_enabled = off";
        let mut ramds = cluster.start_ramds(more)?;
        let page = &Browser::start(&cluster.folder().join("browser"))?;
        describes_the_cluster(page, cluster)?;
        pauses_failover(page, cluster)?;
        cluster.node_mut(1).kill_all();
        shows(page, "paused-dead-primary", &["NO WRITES: node1", "Next: pgraftctl start node1"])?;
        equals_the_terminal(page, cluster.node(2))?;
        // The command can be copied: new data does not remove the selection.
        page.click("#verdict code")?;
        await_refresh(page)?;
        let selected = page.run("return getSelection().toString()")?;
        equal(selected.as_str(), Some("pgraftctl start node1"), "the selected text")?;

        let primary = resumes_failover(page, cluster)?;
        let verdict = format!("Writes OK on node{primary}");
        shows(page, "dead-primary", &[&verdict, "node1 is stopped"])?;
        let told = format!("node{primary} replaced node1, ");
        await_text(page, "#history", &told)?;
        await_text(page, "#legend", &format!("node{primary} took over"))?;
        equals_the_terminal(page, cluster.node(2))?;

        cluster.rejoin(1, primary)?;
        cluster.await_streaming(primary, REPAIRED)?;
        switches_over(page, cluster, primary, 1)?;
        let former = format!("node{primary} is a former primary and not a standby yet");
        shows(page, "former-primary", &["Writes OK on node1", &former])?;
        equals_the_terminal(page, cluster.node(2))?;

        cluster.node_mut(2).kill_all();
        cluster.node_mut(3).kill_all();
        shows(page, "no-quorum", &["NO WRITES: no majority of the nodes can reach each other"])?;
        equals_the_terminal(page, cluster.node(2))?;
        let can_click = page
            .run("return [...document.querySelectorAll('main button')].some(it => !it.disabled)")?;
        equal(can_click.as_bool(), Some(false), "a button without a majority")?;
        // Also after the restart of node 1, which repeats its log.
        let history = page.text("#history")?;
        equal(history.matches("\nautomatic failover was paused").count(), 1, &history)?;
        ramds[1].kill();
        let url = cluster.node(1).api_url();
        shows(page, "no-answer", &["This ramd does not respond", "data below is from", &url])?;
        cluster.node_mut(1).kill_all();
        page.click("#verdict a")?;
        shows(page, "unknown", &["WRITES UNKNOWN"])
    });
}

#[test]
fn the_page_shows_a_cascade_and_a_loss_as_the_terminal_does() {
    let pgraft = "auto_failover_enabled = false\nsynchronous_mode = off".to_owned();
    let options = Options { failover: true, pgraft, ..Options::default() };
    with(Cluster::form_with_table("page-loss", options), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let page = &Browser::start(&cluster.folder().join("browser"))?;
        cluster.node(1).change(&["node", "node3", "--replicate-from", "node2"])?;
        open(page, cluster, 2)?;
        await_text(page, "#summary", "automatic failover off")?;
        await_text(page, "#topology li li", "node3\n0 B behind")?;
        shows(page, "cascade", &["Writes OK on node1"])?;

        pause_sender(cluster.node(1), 2)?;
        cluster.node(1).session()?.run("INSERT INTO t SELECT generate_series(1, 50000)")?;
        cluster.node(2).await_output(&["status"], " MB ")?;
        cluster.kill_node(&mut ramds[0]);
        shows(page, "choice", &["NO WRITES", "a failover to it loses at least"])?;
        equals_the_terminal(page, cluster.node(2))?;
        cluster.node(2).change(&["failover", "--to", "node2", "--yes"])?;
        shows(page, "loss", &["Writes OK on node2", "LOSS at ", "pgraftctl acknowledge"])?;
        equals_the_terminal(page, cluster.node(2))
    });
}
