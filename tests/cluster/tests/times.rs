//! The order of magnitude of the times in README.md. `make test-times` runs this alone, so its
//! limits are tight. `make bench` measures the exact figures.

use std::time::Duration;

use pgraft_cluster::application::{during, through};
use pgraft_cluster::check::{SOON, equal, expect};
use pgraft_cluster::{Cluster, Options, Pgbouncer, with};

#[derive(Clone, Copy, Debug)]
enum Event {
    Switchover,
    Kill,
    Cut,
}

/// The limits for the median of the pauses: about three times the figures of the README, and twice
/// for the one that a timeout determines.
const LIMITS_MS: [(Event, u64); 3] =
    [(Event::Switchover, 750), (Event::Kill, 1000), (Event::Cut, 2800)];

#[test]
fn an_application_behind_pgbouncer_pauses_about_as_long_as_the_readme_says() {
    let options = Options { failover: true, network: true, ..Options::default() };
    with(Cluster::form_with_table("times", options), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let pool = Pgbouncer::start_following(cluster, 0, "")?;
        for (event, limit_ms) in LIMITS_MS {
            let mut pauses = Vec::new();
            for _ in 0..3 {
                let old = cluster.await_primary(SOON)?;
                let ramd = &mut ramds[old as usize - 1];
                let noticed = during(&through(pool.port), || match event {
                    Event::Switchover => {
                        cluster.node(old).change(&["switchover", "--yes"]).map(drop)
                    }
                    Event::Kill => {
                        cluster.kill_node(ramd);
                        Ok(())
                    }
                    Event::Cut => cluster.silence(old),
                })?;
                equal(noticed.lost, 0, "lost commits")?;
                pauses.push(noticed.longest_pause);
                cluster.heal()?;
                if !ramd.is_running() {
                    *ramd = cluster.node(old).start_ramd()?;
                }
                cluster.node(old).await_healthy_cluster()?;
            }
            pauses.sort();
            println!("{event:?}: {pauses:.2?}");
            let is_short = pauses[1] < Duration::from_millis(limit_ms);
            expect(is_short, || format!("{event:?}: the pauses are {pauses:.2?}"))?;
        }
        Ok(())
    });
}
