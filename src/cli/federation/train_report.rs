//! What a member's trainer or auditor job prints.

use std::path::Path;
use std::time::Duration;

use neuroshard_base::plot::format_duration;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::member::{RoundReport, TrainingEvent};
use neuroshard_node::node::{NodeStatus, StartCommands, describe_batches};
use neuroshard_protocol::participant::{CheckOutcome, CheckResult};
use neuroshard_protocol::{Action, AuditFinding, DisputeId, SpanId};

use crate::cli::events::utc_time;
use crate::cli::output::{Stdout, print_to_stderr, printable};
use crate::cli::terminal::{self, ScreenLine};
use crate::cli::{Failure, summary};
use crate::job::federation::{MemberEvent, Names, NodeDir, PeerId};

/// Prints events, and adds up how the allocation was used.
pub struct MemberPrinter<'a> {
    dir: &'a Path,
    genesis: Genesis,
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
    pub fn new(dir: &'a Path, genesis: Genesis) -> Self {
        let (loading, training, auditing, status_time) = Default::default();
        Self { dir, genesis, loading, training, auditing, status_time, audits: 0, failed_audits: 0 }
    }

    pub fn print(&mut self, event: MemberEvent<'_>, out: &mut Stdout) -> Result<(), Failure> {
        if terminal::is_live() {
            return self.show(event, out);
        }
        let dir = self.dir.display();
        out.line(match event {
            MemberEvent::Connected(ranks) => return summary::print_ranks(ranks, out),
            MemberEvent::WaitingForLock(owner) => {
                print_to_stderr(format_args!(
                    "{owner} is training for {dir}; waiting for it to exit\n"
                ));
                return Ok(());
            }
            MemberEvent::WaitingForNode => {
                format!("waiting for the node of {dir}, which is starting or not running")
            }
            MemberEvent::WaitingForFiles(what) => format!("waiting for the node to fetch {what}"),
            MemberEvent::SingleBatch(0) => "memory    for only one batch per step".into(),
            MemberEvent::SingleBatch(size) => {
                format!("memory    for only one batch per step after growth {size}")
            }
            MemberEvent::Training(event) => match self.training_line(event) {
                Some(line) => line,
                None => return Ok(()),
            },
        })
    }

    /// Prints an event among the lines of the node's log, which already says what the node waits
    /// for. Training continues even if nobody reads its output.
    pub fn log(&mut self, event: MemberEvent<'_>, out: &mut Stdout) {
        match event {
            event if terminal::is_live() => _ = self.show(event, out),
            MemberEvent::WaitingForNode => {}
            MemberEvent::WaitingForFiles(what) => {
                _ = out.line(format_args!("{} trainer: waiting for {what}", utc_time()));
            }
            MemberEvent::Training(event) => {
                if let Some(line) = self.training_line(event) {
                    _ = out.line(format_args!("{} trainer: {}", utc_time(), printable(&line)));
                }
            }
            event => _ = self.print(event, out),
        }
    }

    /// Shows on a live terminal what the node's status, and so the narrator, does not know.
    fn show(&mut self, event: MemberEvent<'_>, out: &mut Stdout) -> Result<(), Failure> {
        let line = match event {
            MemberEvent::Connected(_) | MemberEvent::WaitingForNode => return Ok(()),
            MemberEvent::WaitingForLock(owner) => ScreenLine::warning(format!(
                "{owner} is training for {}; waiting for it to exit",
                self.dir.display()
            )),
            MemberEvent::WaitingForFiles(what) => ScreenLine::note(format!("waiting for {what}")),
            MemberEvent::SingleBatch(0) => {
                ScreenLine::note("this trainer has the memory for only one batch per step")
            }
            MemberEvent::SingleBatch(size) => ScreenLine::note(format!(
                "after growth {size}, this trainer has the memory for only one batch per step"
            )),
            MemberEvent::Training(event) => {
                let Some(text) = self.training_line(event).filter(|_| is_unusual(event)) else {
                    return Ok(());
                };
                let words = text.trim_start_matches("warning: ").split_whitespace();
                ScreenLine::warning(Vec::from_iter(words).join(" "))
            }
        };
        out.show(&[line])
    }

    fn training_line(&mut self, event: &TrainingEvent) -> Option<String> {
        Some(match event {
            TrainingEvent::SpanStarted { member, round, step, loading } => {
                self.loading += *loading;
                let name = self.name(member);
                format!("training for {name} from step {step}: a span begins at round {round}")
            }
            TrainingEvent::Round(report) => round_line(report),
            TrainingEvent::Ended { training, published } => {
                self.training = *training;
                format!("round {:>4}  published; it has not closed yet", (*published)?)
            }
            TrainingEvent::Abandoned(round) => {
                format!("round {round:>4}  not needed: the round or run ended without this work")
            }
            TrainingEvent::Late(round) => {
                format!("round {round:>4}  late: its update can count in the next round")
            }
            TrainingEvent::Reloading(round) => {
                format!("round {round:>4}  other members name another outer state; reloading it")
            }
            TrainingEvent::SpanRefused(reason) => format!("cannot start a span: {reason}"),
            TrainingEvent::LeftOut(round) => format!(
                "round {round:>4}  left out: another update may have been released for it, and \
                 the privacy budget covers only one"
            ),
            TrainingEvent::HardwareFault(fault) => {
                format!("warning: {fault}; the unfinished work is discarded and computed again")
            }
            TrainingEvent::ReplayResumed(step) => format!("resuming a replay after step {step}"),
            TrainingEvent::BudgetSpent => "the privacy budget is spent; only audits remain".into(),
            TrainingEvent::Grown { parameters } => {
                format!("the model has grown to {parameters} parameters")
            }
            TrainingEvent::Shrunk { parameters } => {
                format!("a rollback has restored the model with {parameters} parameters")
            }
            TrainingEvent::Evaluated(record) => {
                let loss = record.loss;
                let rounds = record.step;
                let seconds = record.seconds();
                format!("held-out  {loss:.4} after {rounds} rounds; {seconds:.1} s")
            }
            TrainingEvent::Waiting(time) => {
                format!("waiting   for {}: {}", format_duration(time.as_secs_f64()), self.cause())
            }
            TrainingEvent::Audited { span, end, finding, time } => {
                self.audit_line(span, *end, finding.as_ref(), *time)
            }
            TrainingEvent::Checked(result) => self.check_line(result),
            TrainingEvent::Moved { dispute, action, time } => {
                self.move_line(dispute, action.as_ref(), *time)
            }
        })
    }

    fn name(&self, member: &PeerId) -> String {
        Names::read(self.dir).with_genesis(&self.genesis).name(member)
    }

    fn audit_line(
        &mut self,
        span: &SpanId,
        end: u64,
        finding: Option<&AuditFinding>,
        time: Duration,
    ) -> String {
        self.auditing += time;
        *(if finding.is_some() { &mut self.audits } else { &mut self.failed_audits }) += 1;
        let found = match finding {
            Some(AuditFinding::Correct) => "correct".to_owned(),
            Some(AuditFinding::Differs { round, .. }) => format!("round {round} DIFFERS"),
            None => "it could not be replayed".to_owned(),
        };
        let name = self.name(&span.author);
        let seconds = time.as_secs_f64();
        let rounds = format!("rounds {} to {}", span.first, end.saturating_sub(1));
        format!("audit of {name}, {rounds}: {found}; {seconds:.1} s")
    }

    fn check_line(&mut self, result: &CheckResult) -> String {
        let CheckResult { span, end, outcome, time } = result;
        self.auditing += *time;
        let found = match outcome {
            CheckOutcome::Passed => "correct".to_owned(),
            CheckOutcome::Failed { round } => format!("round {round} DIFFERS"),
            CheckOutcome::Void(_) => "it could not be replayed".to_owned(),
        };
        let name = self.name(&span.author);
        let rounds = format!("rounds {} to {}", span.first, end.saturating_sub(1));
        format!("check of {name}, {rounds}: {found}; {:.1} s", time.as_secs_f64())
    }

    fn move_line(
        &mut self,
        dispute: &DisputeId,
        action: Option<&Action>,
        time: Duration,
    ) -> String {
        self.auditing += time;
        *(if action.is_some() { &mut self.audits } else { &mut self.failed_audits }) += 1;
        let played = match action {
            Some(Action::Answer(hashes)) => format!("answered with {} hashes", hashes.len()),
            Some(Action::Select(index)) => format!("selected hash {index}"),
            Some(Action::Prove(proof)) => format!("wrote a proof of {} bytes", proof.size_bytes),
            Some(Action::Concede) => {
                "conceded, because its replay contradicts its claim".to_owned()
            }
            None => "the move could not be computed".to_owned(),
        };
        let [author, challenger] =
            [dispute.span.author, dispute.challenger].map(|id| self.name(&id));
        let first = dispute.span.first;
        let seconds = time.as_secs_f64();
        format!(
            "dispute of {challenger} with {author}, from round {first}: {played}; {seconds:.1} s"
        )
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
    pub fn usage_line(&self, total: Duration) -> String {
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
        format!("allocation {:.1} s: {}", total.as_secs_f64(), parts.map(share).join(", "))
    }
}

/// Reminds of it if the member can still be challenged. `command` replaces the one that the node
/// suggests for the answer.
pub fn print_challenge_notice(dir: &NodeDir, command: Option<&str>, out: &mut Stdout) {
    let status = NodeStatus::read(dir.path());
    let Some(notice) = status.and_then(|it| it.challenge_notice(&dir.start_commands())) else {
        return;
    };
    let Some(command) = command.or(notice.command.as_deref()) else { return };
    _ = if terminal::is_live() {
        out.show(&[
            ScreenLine::warning(format!("Still open: {} {}", notice.name, notice.value)),
            ScreenLine::Detail(notice.detail.clone()),
            ScreenLine::remedy("to answer", command),
        ])
    } else {
        out.line(format_args!("{} {}; to answer: {command}", notice.name, notice.text()))
    };
}

/// Whether an event is a trouble of this trainer, rather than its routine.
fn is_unusual(event: &TrainingEvent) -> bool {
    matches!(
        event,
        TrainingEvent::SpanRefused(_)
            | TrainingEvent::LeftOut(_)
            | TrainingEvent::Reloading(_)
            | TrainingEvent::HardwareFault(_)
            | TrainingEvent::BudgetSpent
            | TrainingEvent::Audited { finding: None, .. }
            | TrainingEvent::Moved { action: None | Some(Action::Concede), .. }
    )
}

fn round_line(report: &RoundReport) -> String {
    let RoundReport { round, step, .. } = report;
    let loss = report.loss.map_or("private".to_owned(), |loss| format!("loss {loss:.4}"));
    let computed = report.computed.as_secs_f64();
    let waited = report.waited.as_secs_f64();
    let batches = describe_batches(report.batches.into());
    let fate = match report.is_accepted {
        true => "",
        false => "; its update did not count in this round, but a late one can count in the next",
    };
    format!(
        "round {round:>4}  step {step:>6}  {loss}  computed {computed:.1} s, waited {waited:.1} \
         s{batches}{fate}"
    )
}
