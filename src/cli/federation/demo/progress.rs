//! Prints the log of a running `demo`.

use neuroshard_node::node::NodeStatus;

use crate::cli::Failure;
use crate::cli::federation::narrator::{Listener, Narrator};
use crate::cli::output::Stdout;

/// Remembers what has been printed. The statuses may come from different nodes.
pub struct RoundPrinter {
    has_printed_page: bool,
    narrator: Option<Narrator>,
}

impl RoundPrinter {
    /// Begins after the status of an `earlier` run.
    pub fn new(earlier: Option<NodeStatus>) -> Self {
        let narrator = earlier.map(|past| Narrator::new(&past, Listener::Onlooker));
        Self { has_printed_page: false, narrator }
    }

    /// Prints what is new in `status`.
    pub fn print(&mut self, status: &NodeStatus, out: &mut Stdout) -> Result<(), Failure> {
        if let Some(page) = status.page.filter(|_| !self.has_printed_page) {
            out.line(format_args!("dashboard   http://{page}\n"))?;
            self.has_printed_page = true;
        }
        let begin = || Narrator::new(status, Listener::Onlooker);
        self.narrator.get_or_insert_with(begin).follow(status);
        Ok(())
    }
}
