//! Tells the states of the node that need its operator, once they have lasted, and their end.

use std::collections::BTreeMap;

use neuroshard_node::node::{Fact, NodePhase, NodeStatus, Severity, StartCommands};

use super::Listener;
use crate::cli::terminal::{ScreenLine, Tone};

pub(super) struct StateWatch {
    listener: Listener,
    pub commands: StartCommands,
    /// The current facts, with the Unix times since which they hold.
    since: BTreeMap<FactKey, u64>,
    /// The facts that were told, with the last times at which they held.
    told: BTreeMap<FactKey, u64>,
    /// Whether the last state of the node that was told is a trouble.
    is_troubled: bool,
}

/// A fact's name and value.
type FactKey = (String, String);

impl StateWatch {
    pub fn new(listener: Listener, commands: StartCommands) -> Self {
        let since = BTreeMap::new();
        Self { listener, commands, since, told: BTreeMap::new(), is_troubled: false }
    }

    pub fn follow(&mut self, status: &NodeStatus, now: u64) -> Vec<ScreenLine> {
        let facts = status.node_facts(&self.commands, now);
        let before = std::mem::take(&mut self.since);
        self.told.retain(|_, held| now < *held + REPEAT_SECONDS);
        let mut lines = Vec::new();
        for (index, fact) in facts.iter().enumerate() {
            let key = (fact.name.clone(), fact.value.clone());
            let since = before.get(&key).copied().unwrap_or(now);
            self.since.insert(key.clone(), since);
            let is_state = index == 0;
            let is_recovery = is_state && self.is_troubled && fact.severity == Severity::Good;
            let is_news = match self.told.get_mut(&key) {
                Some(held) => {
                    *held = now;
                    false
                }
                None if is_state => self.is_state_of_interest(fact, status.phase),
                None => self.is_notice_of_interest(fact),
            };
            if (is_news || is_recovery) && now >= since + delay_seconds(fact) {
                self.told.insert(key, now);
                if is_state {
                    self.is_troubled = fact.severity > Severity::Good;
                }
                lines.extend(describe(fact, is_state, status.phase));
            }
        }
        lines
    }

    fn is_state_of_interest(&self, state: &Fact, phase: NodePhase) -> bool {
        match (self.listener, state.severity) {
            (Listener::Onlooker, severity) => severity == Severity::Critical,
            (_, Severity::Good) => matches!(phase, NodePhase::Auditing | NodePhase::Finished),
            _ => true,
        }
    }

    fn is_notice_of_interest(&self, fact: &Fact) -> bool {
        let commands = &self.commands;
        let trainers = [&commands.trainer, &commands.auditor, &commands.pool];
        let asks_for_trainer = fact.command.as_ref().is_some_and(|it| trainers.contains(&it));
        match self.listener {
            _ if fact.severity == Severity::Good => false,
            Listener::Onlooker => false,
            Listener::Node => true,
            // This process is that trainer, or starts it when it is needed.
            Listener::Member | Listener::Trainer => !asks_for_trainer,
        }
    }
}

/// How long a fact must have held. Every node starts without connections, trainers take breaks for
/// audits, and many proposals are accepted without anybody's help.
fn delay_seconds(fact: &Fact) -> u64 {
    match fact.severity {
        Severity::Good => 0,
        Severity::Waiting if fact.command.is_none() => 60,
        _ => 10,
    }
}

fn describe(fact: &Fact, is_state: bool, phase: NodePhase) -> Vec<ScreenLine> {
    let Fact { name, value, detail, .. } = fact;
    let (tone, text) = match (fact.severity, phase) {
        (Severity::Good, NodePhase::Auditing) => (Tone::Good, "The last round is done".to_owned()),
        (Severity::Good, NodePhase::Finished) => (Tone::Good, "The run is finished".to_owned()),
        (Severity::Good, _) => return vec![ScreenLine::good("Training continues")],
        (Severity::Waiting, _) if is_state => (Tone::Plain, value.clone()),
        (Severity::Waiting, _) => (Tone::Plain, format!("{name}: {value}")),
        _ if is_state => (Tone::Warning, format!("This member's node: {value}")),
        _ => (Tone::Warning, format!("{name}: {value}")),
    };
    let mut lines = vec![ScreenLine::Event(tone, text)];
    lines.extend((!detail.is_empty()).then(|| ScreenLine::Detail(detail.clone())));
    lines.extend(fact.command.as_ref().map(|command| ScreenLine::remedy("run", command)));
    lines
}

/// A fact that returns within this time is not told again. The status line shows the state.
const REPEAT_SECONDS: u64 = 3600;
