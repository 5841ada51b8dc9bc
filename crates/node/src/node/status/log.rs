//! The node's log: the differences between successive statuses.

use std::collections::BTreeMap;

use neuroshard_base::crypto::PeerId;
use neuroshard_base::plot::format_duration;

use crate::node::{Fact, NodePhase, NodeStatus, Severity, StartCommands};

/// What has been logged so far.
#[derive(Debug, Default)]
pub(super) struct StatusLog {
    subjects: BTreeMap<Subject, Logged>,
    /// The time and the open round of the last progress line.
    progress: Option<(u64, u64)>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Member(PeerId),
    Trainer,
    SelfCheck,
    Vote(PeerId),
    Node,
}

/// The last state that was logged for a subject. Times are Unix seconds.
#[derive(Debug)]
struct Logged {
    fact: Fact,
    since: u64,
    /// When a problem is logged again.
    repeat_at: u64,
    /// A token bucket, so that a flapping peer cannot fill the disk: it is full from this time on.
    refilled_at: u64,
}

impl StatusLog {
    /// The lines for what is new in `status`.
    pub fn lines(&mut self, status: &NodeStatus, commands: &StartCommands) -> Vec<String> {
        let now = status.time;
        let mut facts = BTreeMap::new();
        facts.insert(Subject::Node, status.state(commands, now));
        if status.phase == NodePhase::Stopped {
            // A stop on request is no reason for a warning.
            if status.failure.is_none() && !status.is_removed(status.member) {
                return vec!["phase: stopped".into()];
            }
            return facts.values().map(|state| line(state, "")).collect();
        }
        // Every node starts without connections.
        if status.phase == NodePhase::TooFewMembers && now < status.started + STARTUP_SECONDS {
            return Vec::new();
        }
        // A trainer that has started with the node needs a moment to announce itself.
        if status.has_trainer || now >= status.started + STARTUP_SECONDS {
            facts.insert(Subject::Trainer, status.trainer(commands));
        }
        facts.extend(status.fault_notice().map(|fact| (Subject::SelfCheck, fact)));
        for member in status.others() {
            let name = format!("member {}", member.name);
            facts.insert(Subject::Member(member.id), Fact { name, ..status.member_state(member) });
        }
        facts.extend(self.votes(status, commands));
        let is_gone = |subject: &Subject| match subject {
            Subject::Member(id) | Subject::Vote(id) => status.members.iter().all(|it| it.id != *id),
            _ => false,
        };
        let gone = self.subjects.extract_if(.., |subject, _| is_gone(subject));
        let left = gone.filter(|(subject, _)| matches!(subject, Subject::Member(_)));
        let mut lines: Vec<_> =
            left.map(|(_, it)| format!("{}: no longer in the federation", it.fact.name)).collect();
        lines.extend(facts.into_iter().filter_map(|(subject, it)| self.update(subject, it, now)));
        let (at, round) = *self.progress.get_or_insert((now, status.round));
        if now >= at + PROGRESS_SECONDS && status.round > round {
            self.progress = Some((now, status.round));
            let summary =
                status.summary().into_iter().map(|it| format!("{} {}", it.name, it.value));
            lines.push(summary.collect::<Vec<_>>().join(", "));
        }
        lines
    }

    /// What each member backs. A subject per member, not per proposal, bounds what one can log.
    fn votes(&self, status: &NodeStatus, commands: &StartCommands) -> Vec<(Subject, Fact)> {
        let votes = status.members.iter().filter_map(|member| {
            let subject = Subject::Vote(member.id);
            let backed = status.proposals.iter().filter(|it| it.backers.contains(&member.id));
            let fact = match &Vec::from_iter(backed)[..] {
                [] if !self.subjects.contains_key(&subject) => return None,
                [] => Fact::new("", "decided or withdrawn"),
                [proposal] => status.proposal(proposal, commands),
                several => {
                    let changes = Vec::from_iter(several.iter().map(|it| it.changes.as_str()));
                    let fact = Fact::new("", changes.join("; ")).with_severity(Severity::Waiting);
                    fact.fix_with(&commands.vote)
                }
            };
            Some((subject, Fact { name: format!("vote of {}", member.name), ..fact }))
        });
        votes.collect()
    }

    /// The line for a subject, if its state has changed or a problem has lasted.
    fn update(&mut self, subject: Subject, fact: Fact, now: u64) -> Option<String> {
        let is_problem = |fact: &Fact| match subject {
            Subject::SelfCheck => false,
            Subject::Node => fact.severity > Severity::Good,
            _ => fact.severity > Severity::Waiting,
        };
        let mut remark = String::new();
        let mut refilled_at = now;
        if let Some(last) = self.subjects.get_mut(&subject) {
            let age = now.saturating_sub(last.since);
            let lasted = format_duration(age as f64);
            if last.fact.value == fact.value {
                if !is_problem(&fact) || now < last.repeat_at {
                    return None;
                }
                last.repeat_at = now + age.clamp(FIRST_REPEAT_SECONDS, MAX_REPEAT_SECONDS);
                return Some(line(&fact, &format!(" for {lasted}")));
            }
            // A change for the worse is never delayed.
            let is_exhausted = last.refilled_at > now + BURST_LINES * SECONDS_PER_LINE;
            if is_exhausted && fact.severity <= last.fact.severity {
                return None;
            }
            if is_problem(&last.fact) {
                remark = format!(", after {lasted} of \"{}\"", last.fact.value);
            }
            refilled_at = last.refilled_at.max(now) + SECONDS_PER_LINE;
        }
        let text = line(&fact, &remark);
        let repeat_at = now + FIRST_REPEAT_SECONDS;
        self.subjects.insert(subject, Logged { fact, since: now, repeat_at, refilled_at });
        Some(text)
    }
}

fn line(fact: &Fact, remark: &str) -> String {
    let level = if fact.severity > Severity::Waiting { "warning: " } else { "" };
    let fact = Fact { value: format!("{}{remark}", fact.value), ..fact.clone() };
    let command = fact.command.as_ref().map(|command| format!("; run: {command}"));
    format!("{level}{}: {}{}", fact.name, fact.text(), command.unwrap_or_default())
}

const STARTUP_SECONDS: u64 = 5;
const PROGRESS_SECONDS: u64 = 600;
const FIRST_REPEAT_SECONDS: u64 = 60;
const MAX_REPEAT_SECONDS: u64 = 6 * 3600;
const BURST_LINES: u64 = 20;
const SECONDS_PER_LINE: u64 = 30;
