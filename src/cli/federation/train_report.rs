//! What a member's trainer or auditor job prints.

use std::path::Path;
use std::time::Duration;

use neuroshard_base::event::Notice;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::member::TrainingEvent;
use neuroshard_federation::Names;
use neuroshard_node::{NodeStatus, StartCommands};

use crate::cli::events;
use crate::cli::terminal::ScreenLine;
use crate::job::federation::{MemberEvent, NodeDir, PeerId};

/// Prints events, and adds up how the allocation was used.
pub struct MemberPrinter<'a> {
    dir: &'a Path,
    genesis: Genesis,
    /// Every rank has the events, and only the first prints them.
    is_rank_zero: bool,
    loading: Duration,
    training: Duration,
    auditing: Duration,
    /// The timestamp of the node's status when the trainer last reported a wait.
    status_time: Option<u64>,
    /// The audits that have ended with a finding, and the moves in disputes.
    pub audits: usize,
    /// The audits and moves that failed for a local reason.
    pub failed_audits: usize,
}

impl<'a> MemberPrinter<'a> {
    pub fn new(dir: &'a Path, genesis: Genesis, is_rank_zero: bool) -> Self {
        Self {
            dir,
            genesis,
            is_rank_zero,
            loading: Duration::ZERO,
            training: Duration::ZERO,
            auditing: Duration::ZERO,
            status_time: None,
            audits: 0,
            failed_audits: 0,
        }
    }

    pub fn print(&mut self, event: MemberEvent<'_>) {
        if let MemberEvent::Training(event) = event {
            self.count(event);
        }
        if !self.is_rank_zero {
            return;
        }
        let name = |member: &PeerId| Names::read(self.dir).with_genesis(&self.genesis).name(member);
        let mut notice = event.notice(&name);
        if let MemberEvent::Training(TrainingEvent::Waiting(_)) = event {
            notice = notice.detail(self.cause());
        }
        events::report(&notice);
    }

    fn count(&mut self, event: &TrainingEvent) {
        match event {
            TrainingEvent::SpanStarted { loading, .. } => self.loading += *loading,
            TrainingEvent::Ended { training, .. } => self.training = *training,
            TrainingEvent::Checked(result) => self.auditing += result.time,
            TrainingEvent::Audited { finding: Some(_), time, .. }
            | TrainingEvent::Moved { action: Some(_), time, .. } => {
                self.auditing += *time;
                self.audits += 1;
            }
            TrainingEvent::Audited { time, .. } | TrainingEvent::Moved { time, .. } => {
                self.auditing += *time;
                self.failed_audits += 1;
            }
            _ => {}
        }
    }

    /// Why the trainer has nothing to do, according to its node.
    fn cause(&mut self) -> String {
        let Some(status) = NodeStatus::read(self.dir) else { return "the node is starting".into() };
        // The node's host may have another clock, so only an unchanged status shows that it hangs.
        let is_silent = self.status_time == Some(status.time);
        self.status_time = Some(status.time);
        let now = if is_silent { u64::MAX } else { status.time };
        format!("the node's phase is {}", status.state(&StartCommands::default(), now).text())
    }

    /// How the `total` time of this process was used.
    pub fn usage(&self, total: Duration) -> ScreenLine {
        let Self { loading, training, auditing, .. } = *self;
        // The rest includes start-up and the outer steps within a span.
        let waiting = total.saturating_sub(loading + training + auditing);
        let parts = [
            ("training", training),
            ("auditing", auditing),
            ("loading", loading),
            ("waiting", waiting),
        ];
        let share = |(name, time): (&str, Duration)| {
            format!(
                "{name} {:.0}%",
                100.0 * time.div_duration_f64(total.max(Duration::from_millis(1)))
            )
        };
        let text = format!("{:.1} s: {}", total.as_secs_f64(), parts.map(share).join(", "));
        ScreenLine::field("allocation", text)
    }
}

/// A reminder, if the member can still be challenged. `command` replaces the one that the node
/// suggests for the answer.
pub fn challenge_reminder(dir: &NodeDir, command: Option<&str>) -> Vec<ScreenLine> {
    let status = NodeStatus::read(dir.path());
    let Some(fact) = status.and_then(|it| it.challenge_notice(&dir.start_commands())) else {
        return Vec::new();
    };
    let Some(command) = command.or(fact.command.as_deref()) else { return Vec::new() };
    let notice = Notice::warning(format!("{} {}", fact.name, fact.text()));
    ScreenLine::from_notice(&notice.suggest("to answer", command))
}
