//! Runs the commands of `pgraftctl` that a page of the manual shows.

use crate::check::{SOON, expect};
use crate::{Node, Result, wait_for};

/// The commands that ask for confirmation.
const CONFIRMED: [&str; 3] = ["leave", "recover", "restart"];

impl Node {
    /// Does what the section with this heading says, and waits for the output that it shows.
    pub fn follow_page(&self, page: &str, heading: &str) -> Result<()> {
        let section = page.split("# ").find(|text| text.starts_with(heading)).expect(heading);
        let named = |text: String, id| text.replace(&format!("db{id}"), &format!("node{id}"));
        let section = (1..=9).fold(section.replace("$ sudo ", "$ "), named);
        let blocks = section.split("```").skip(1).step_by(2);
        for example in blocks.flat_map(|block| block.split("$ pgraftctl ").skip(1)) {
            let (command, shown) = example.split_once('\n').expect("a line");
            let mut arguments: Vec<&str> = command.split(' ').collect();
            arguments.extend(CONFIRMED.contains(&arguments[0]).then_some("--yes"));
            wait_for(command, SOON, || {
                let (code, output) = self.pgraftctl(&arguments)?;
                let has_parts = shown.split("...\n").all(|part| output.contains(part));
                let is_expected = has_parts && (code != 0) == shown.starts_with("pgraftctl: ");
                expect(is_expected, || format!("status {code}: {output}")).map(Some)
            })?;
        }
        Ok(())
    }
}
