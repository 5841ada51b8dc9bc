//! Reports the changes of a node's states, in the words that its status has for them.

use std::collections::BTreeMap;

use neuroshard_base::crypto::PeerId;
use neuroshard_base::event::{Event, Level, Notice};
use neuroshard_base::units::format_duration;
use serde::{Deserialize, Serialize};

use crate::{Fact, NodePhase, NodeStatus, Severity, StartCommands};

/// What has a state.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StateSubject {
    /// The connection to another member.
    Member(PeerId),
    /// This member's trainer.
    Trainer,
    /// Its last hardware fault.
    SelfCheck,
    /// The disk of its archive.
    Archive,
    /// The open proposal with this ID.
    Proposal(String),
    /// The node's phase and health.
    Node,
}

/// A new state, or a problem that has lasted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateChange {
    /// What has the state.
    pub subject: StateSubject,
    /// Such as `stalled`.
    pub state: String,
    notice: Notice,
}

impl Event for StateChange {
    fn notice(&self) -> Notice {
        self.notice.clone()
    }
}

/// Remembers the states that were reported.
#[derive(Debug, Default)]
pub(crate) struct StateWatch {
    subjects: BTreeMap<StateSubject, Watched>,
}

/// Times are Unix seconds.
#[derive(Debug, Default)]
struct Watched {
    /// The current state, and since when it holds.
    current: (String, u64),
    /// The last state that was reported, and since when it had held.
    reported: Option<(Fact, u64)>,
    /// When a problem is reported again.
    repeat_at: u64,
    /// The problems that were reported in a row with less than [`CALM_SECONDS`] between them.
    flaps: u32,
    last_problem_at: u64,
    /// The changes between two good states that were reported since a calm, and when the last was.
    routine_changes: u32,
    last_routine_at: u64,
}

impl StateWatch {
    /// The changes that are due.
    pub fn follow(&mut self, status: &NodeStatus, commands: &StartCommands) -> Vec<StateChange> {
        let now = status.time;
        let state = status.state(commands, now);
        if status.phase == NodePhase::Stopped {
            // The command says why it ends.
            let state = Fact::new(state.name, state.value);
            return vec![StateChange::new(StateSubject::Node, &state, Level::Routine, "")];
        }
        let mut facts = BTreeMap::from([
            (StateSubject::Node, state),
            (StateSubject::Trainer, status.trainer(commands)),
        ]);
        facts.extend(status.fault_notice().map(|fact| (StateSubject::SelfCheck, fact)));
        facts.extend(status.archive_notice().map(|fact| (StateSubject::Archive, fact)));
        for member in status.others().filter(|member| !member.is_volunteer) {
            let fact =
                Fact { name: format!("member {}", member.name), ..status.connection(member) };
            facts.insert(StateSubject::Member(member.id), fact);
        }
        for proposal in &status.proposals {
            let fact = status.proposal(proposal, commands, now);
            facts.insert(StateSubject::Proposal(proposal.id.clone()), fact);
        }
        self.subjects.retain(|subject, _| facts.contains_key(subject));
        let is_ending = matches!(status.phase, NodePhase::Auditing | NodePhase::Finished);
        let changes = facts.into_iter().filter_map(|(subject, fact)| {
            let is_milestone = is_ending && subject == StateSubject::Node;
            let watched = self.subjects.entry(subject.clone()).or_default();
            watched.update(subject, fact, is_milestone, now)
        });
        changes.collect()
    }
}

impl Watched {
    fn update(
        &mut self,
        subject: StateSubject,
        fact: Fact,
        is_milestone: bool,
        now: u64,
    ) -> Option<StateChange> {
        if self.current.0 != fact.value {
            self.current = (fact.value.clone(), now);
        }
        let is_problem = fact.severity >= Severity::Warning;
        let lasted = |since: u64| format_duration(now.saturating_sub(since) as f64);
        if let Some((_, since)) = self.reported.as_ref().filter(|it| it.0.value == fact.value) {
            if !is_problem || subject == StateSubject::SelfCheck || now < self.repeat_at {
                return None;
            }
            let age = now.saturating_sub(*since);
            self.repeat_at = now + age.clamp(FIRST_REPEAT_SECONDS, MAX_REPEAT_SECONDS);
            let remark = format!(" for {}", lasted(*since));
            return Some(StateChange::new(subject, &fact, Level::Warning, &remark));
        }
        if now >= self.last_problem_at + CALM_SECONDS {
            self.flaps = 0;
        }
        let since = self.current.1;
        if now < since + self.delay_seconds(&fact) || self.is_noise(&subject, &fact, now) {
            return None;
        }
        if is_problem {
            self.flaps += 1;
            self.last_problem_at = now;
            self.repeat_at = now + FIRST_REPEAT_SECONDS;
        }
        let before = self.reported.replace((fact.clone(), since));
        let before = before.filter(|(before, _)| before.severity > Severity::Good);
        let level = match (fact.severity, &before) {
            (Severity::Warning | Severity::Critical, _) => Level::Warning,
            (Severity::Waiting, _) => Level::Info,
            (Severity::Good, None) if !is_milestone => Level::Routine,
            (Severity::Good, _) => Level::Success,
        };
        let remark =
            before.map(|(it, since)| format!(", after {} of \"{}\"", lasted(since), it.value));
        Some(StateChange::new(subject, &fact, level, &remark.unwrap_or_default()))
    }

    /// Counts a change between two good states of a member, such as a connection that nobody needs.
    /// After a few in a row they are noise, until the new state has held for a while.
    fn is_noise(&mut self, subject: &StateSubject, fact: &Fact, now: u64) -> bool {
        let was_good = self.reported.as_ref().is_some_and(|it| it.0.severity == Severity::Good);
        let is_member = matches!(subject, StateSubject::Member(_));
        if !(is_member && was_good && fact.severity == Severity::Good) {
            return false;
        }
        if now >= self.last_routine_at + CALM_SECONDS {
            self.routine_changes = 0;
        }
        if self.routine_changes >= ROUTINE_CHANGES && now < self.current.1 + FIRST_REPEAT_SECONDS {
            return true;
        }
        self.routine_changes += 1;
        self.last_routine_at = now;
        false
    }

    /// How long a state must have held. Every node starts without connections, trainers take breaks
    /// for audits, and many proposals are accepted without anybody's help. The delay of a problem
    /// doubles while it comes and goes, so that a flapping peer cannot fill the screen or the disk.
    fn delay_seconds(&self, fact: &Fact) -> u64 {
        match fact.severity {
            Severity::Good => 0,
            Severity::Waiting if fact.command.is_some() => 10,
            Severity::Waiting => 60,
            Severity::Warning | Severity::Critical => 5 << self.flaps.min(7),
        }
    }
}

impl StateChange {
    fn new(subject: StateSubject, fact: &Fact, level: Level, remark: &str) -> Self {
        let mut notice = Notice::new(level, format!("{}: {}{remark}", fact.name, fact.value));
        if !fact.detail.is_empty() {
            notice = notice.detail(&fact.detail);
        }
        if let Some(command) = &fact.command {
            notice = notice.suggest("run", command);
        }
        Self { subject, state: fact.value.clone(), notice }
    }
}

const CALM_SECONDS: u64 = 3600;
const ROUTINE_CHANGES: u32 = 8;
const FIRST_REPEAT_SECONDS: u64 = 300;
const MAX_REPEAT_SECONDS: u64 = 6 * 3600;
