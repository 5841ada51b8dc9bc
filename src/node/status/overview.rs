//! The status in words, shared by the dashboard and `node status`.

use std::path::Path;

use crate::node::{
    ExchangeStatus, FundsStatus, MemberStatus, NodePhase, NodeStatus, PaymentStatus,
    describe_batches,
};
use crate::plot::{format_duration, format_number, format_si};

/// Facts under a heading.
#[derive(Clone, Debug, PartialEq)]
pub struct Topic {
    /// The heading.
    pub title: &'static str,
    /// The facts, the most important one first.
    pub facts: Vec<Fact>,
}

/// One line of the status.
#[derive(Clone, Debug, PartialEq)]
pub struct Fact {
    /// Its label.
    pub name: String,
    /// Its value.
    pub value: String,
    /// Since when, as Unix time.
    pub time: Option<u64>,
    /// Whether it needs attention.
    pub condition: Condition,
    /// The command that fixes it.
    pub command: Option<String>,
}

/// Whether a fact needs the operator's attention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// No.
    Good,
    /// Yes.
    Attention,
}

/// The commands that restart a member's processes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartCommands {
    /// Of the node.
    pub node: String,
    /// Of the trainer.
    pub trainer: String,
}

impl Fact {
    fn new(name: impl Into<String>, value: impl Into<String>) -> Self {
        let (name, value) = (name.into(), value.into());
        Self { name, value, time: None, condition: Condition::Good, command: None }
    }

    fn at(self, time: u64) -> Self {
        Self { time: Some(time), ..self }
    }

    fn attention(self) -> Self {
        Self { condition: Condition::Attention, ..self }
    }

    /// Like [`Self::attention`], with a command that fixes it.
    fn fix_with(self, command: &str) -> Self {
        Self { command: Some(command.to_owned()), ..self.attention() }
    }
}

impl NodeStatus {
    /// The status in words, most important first. `now` is Unix time.
    pub fn topics(&self, commands: &StartCommands, now: u64) -> Vec<Topic> {
        vec![
            Topic { title: "This node", facts: self.life(commands, now) },
            Topic { title: "Loss and speed", facts: self.progress() },
            Topic { title: "This member's contribution", facts: self.own_part(commands, now) },
            Topic {
                title: "Members",
                facts: self
                    .members
                    .iter()
                    .map(|m| self.member(m))
                    .chain(self.conviction_facts())
                    .collect(),
            },
            Topic { title: "Connectivity", facts: vec![self.reachability()] },
        ]
    }

    /// Whether the node has written its status recently.
    pub fn is_alive(&self, now: u64) -> bool {
        self.phase != NodePhase::Stopped && now.saturating_sub(self.time) <= SILENCE_SECONDS
    }

    fn life(&self, commands: &StartCommands, now: u64) -> Vec<Fact> {
        let alive = Fact::new("alive", "yes").at(self.time);
        let dead = |value: String| Fact { value, ..alive.clone() }.fix_with(&commands.node);
        if self.phase == NodePhase::Stopped && !self.members.iter().any(|m| m.id == self.member) {
            let value = "no, it is no longer a member: it left, or was ejected".into();
            return vec![Fact { value, ..alive }.attention()];
        }
        let alive = match (self.phase, &self.failure) {
            (NodePhase::Stopped, None) => dead("no, it was stopped".into()),
            (NodePhase::Stopped, Some(why)) => dead(format!("no, it failed: {why}")),
            _ if self.is_alive(now) => alive,
            _ => dead("no, it crashed or hangs".into()),
        };
        let missing = self.missing.iter().map(|(id, what)| format!("{} ({what})", self.name(id)));
        let missing = list(missing, "nobody");
        vec![
            alive,
            self.phase_fact(commands),
            Fact::new("waiting for", missing),
            Fact::new("block", self.height.to_string()).at(self.time),
        ]
    }

    fn phase_fact(&self, commands: &StartCommands) -> Fact {
        let (next, open) = (self.next_exchange, self.exchange);
        let here = self.members.iter().filter(|m| m.id == self.member || m.route.is_some()).count();
        let is_no_member = |member: &MemberStatus| {
            let error = member.last_error.as_deref().unwrap_or_default();
            member.id != self.member && error.contains("not a member")
        };
        match self.phase {
            NodePhase::TooFewMembers if self.members.iter().any(is_no_member) => Fact::new(
                "phase",
                "peers report that this node is no longer a member: it was ejected, or it left; \
                 their dashboards show why",
            )
            .attention(),
            NodePhase::TooFewMembers => Fact::new(
                "phase",
                format!(
                    "no quorum: {here} of {} members are online; start the nodes that are offline",
                    self.members.len()
                ),
            )
            .attention(),
            NodePhase::CatchingUp => Fact::new(
                "phase",
                format!("catching up: at round {next}, while the others are at round {open}"),
            ),
            NodePhase::Abstaining => Fact::new(
                "phase",
                "its files were lost, so it abstains until the others have committed a few blocks; \
                 if they need its vote, restart it with --vote-at-once",
            )
            .fix_with(&format!("{} --vote-at-once", commands.node)),
            NodePhase::Finished => Fact::new(
                "phase",
                "all rounds are complete; `neuroshard node model` writes the model as a run",
            ),
            NodePhase::Ejected => {
                let own =
                    self.convictions.iter().rev().find(|conviction| conviction.id == self.member);
                let why = own.map_or_else(String::new, |own| {
                    format!(": {}, in round {}", own.offence.words(), own.exchange)
                });
                Fact::new("phase", format!("this member was slashed and ejected{why}")).attention()
            }
            NodePhase::Training => Fact::new("phase", format!("training round {open}")),
            NodePhase::Settling => {
                Fact::new("phase", format!("aggregating the updates of round {next}"))
            }
            NodePhase::Stopped => Fact::new("phase", format!("round {next} comes next")),
        }
    }

    fn progress(&self) -> Vec<Fact> {
        let Some(last) = self.exchanges.last() else {
            return vec![Fact::new("loss", "no round is done yet")];
        };
        let mut facts = Vec::new();
        let mut add_loss = |name: &str, of: &dyn Fn(&ExchangeStatus) -> Option<f64>| {
            let found = self.exchanges.iter().rev().find_map(|done| Some((done, of(done)?)));
            if let Some((done, loss)) = found {
                let value = format!("{loss:.4} nats per token in round {}", done.exchange);
                facts.push(Fact::new(name, value).at(done.time));
            }
        };
        add_loss("loss, all members", &|done| done.loss);
        add_loss("loss, this member", &|done| done.own?.loss);
        let private = self.exchanges.iter().rev().find_map(|done| Some((done, done.own?.epsilon?)));
        if let Some((done, epsilon)) = private {
            let value = format!("epsilon {epsilon:.4} after round {}", done.exchange);
            facts.push(Fact::new("privacy budget spent", value).at(done.time));
        }
        let newest = self.exchanges.iter().rev().take(MEAN_ROUNDS);
        let seconds = newest.clone().map(|done| done.seconds).sum::<f64>().max(1e-3);
        let all = newest.clone().map(|done| done.tokens as f64).sum::<f64>() / seconds;
        let own = newest.clone().filter_map(|done| done.own);
        let own = own.map(|own| own.tokens as f64).sum::<f64>() / seconds;
        let (speed, round) = (rate(all), seconds / newest.count() as f64);
        facts.push(Fact::new("speed, all members", speed).at(last.time));
        facts.push(Fact::new("speed, this member", rate(own)).at(last.time));
        facts.push(Fact::new("round time", format_duration(round)).at(last.time));
        facts
    }

    fn own_part(&self, commands: &StartCommands, now: u64) -> Vec<Fact> {
        let given = &self.contribution;
        let (updates, tokens) = (given.updates, format_si(given.tokens as f64, ""));
        let mut facts = vec![self.trainer(commands, now)];
        facts.push(
            Fact::new("counted", format!("{updates} updates from {tokens} tokens")).at(self.time),
        );
        facts.extend(self.earnings());
        let refused = self.exchanges.iter().rev().take(MEAN_ROUNDS).find_map(|done| {
            let refused = done.refused.iter().find(|(id, _)| *id == self.member);
            refused.map(|(_, why)| (done, why))
        });
        if let Some((done, why)) = refused {
            let value = format!("in round {}: {why}", done.exchange);
            facts.push(Fact::new("rejected", value).at(done.time).attention());
        }
        facts
    }

    /// This member's funds and latest rewards.
    fn earnings(&self) -> Vec<Fact> {
        let FundsStatus { stake, earned_stake, escrowed, balance } = self.funds;
        // Without audits, nothing is proved, and nothing is paid.
        if earned_stake.0 == 0 && escrowed.0 == 0 && balance.0 == 0 {
            return Vec::new();
        }
        let value = format!(
            "balance {balance}, {escrowed} of recent rewards in escrow, stake {stake} \
             ({earned_stake} of it earned)"
        );
        let last = self.payments.iter().rev().take(SHOWN_PAYMENTS).map(|payment| {
            let PaymentStatus { height, amount, reason } = payment;
            Fact::new("paid", format!("{amount} for {reason} (block {height})"))
        });
        [Fact::new("NEURO", value)].into_iter().chain(last).collect()
    }

    fn trainer(&self, commands: &StartCommands, now: u64) -> Fact {
        let last = self.exchanges.iter().rev().find_map(|done| Some((done, done.own?)));
        let seconds = self.exchanges.last().map_or(0.0, |done| done.seconds);
        let timeout = SILENT_TRAINER_SECONDS.max(4.0 * seconds) as u64;
        let since = last.map_or(0, |(done, _)| done.time).max(self.started);
        let is_missing = self.missing.iter().any(|(id, _)| *id == self.member);
        // If the others only lack the bytes of its update, the trainer has done its part.
        let own = self.members.iter().find(|member| member.id == self.member);
        let has_update = own.is_some_and(|own| own.last_update >= Some(self.exchange));
        let is_silent = is_missing && !has_update && now.saturating_sub(since) > timeout;
        let fact = match last {
            None => Fact::new("trainer", "has submitted no update yet"),
            Some((done, own)) => {
                let batches = describe_batches(own.batches_per_step);
                let (computed, waited) = (own.computed_seconds, own.waited_seconds);
                let share = 100.0 * computed / (computed + waited).max(1e-3);
                let value = format!(
                    "computed {} s and waited {} s for round {}{batches}: it used {share:.0}% of \
                     the time",
                    format_number(computed, 3),
                    format_number(waited, 3),
                    done.exchange
                );
                Fact::new("trainer", value).at(done.time)
            }
        };
        match is_silent {
            true => Fact { value: format!("{}; it seems to have stopped", fact.value), ..fact }
                .fix_with(&commands.trainer),
            false => fact,
        }
    }

    fn member(&self, member: &MemberStatus) -> Fact {
        let last = match member.last_update {
            Some(exchange) => format!("last update for round {exchange}"),
            None => "no update yet".into(),
        };
        let refused = self.exchanges.last().and_then(|done| {
            let refused = done.refused.iter().find(|(id, _)| *id == member.id);
            refused.map(|(_, why)| format!("; rejected in round {}: {why}", done.exchange))
        });
        let standing = match member.standing.as_str() {
            "votes" => String::new(),
            other => format!("; {other}"),
        };
        let earned = match member.earned.0 {
            0 => String::new(),
            _ => format!("; has earned {} NEURO", member.earned),
        };
        let refusal = refused.clone().unwrap_or_default();
        let epsilon = member
            .epsilon
            .map_or_else(String::new, |spent| format!("; has spent epsilon {spent:.4}"));
        let rest = format!("{last}{epsilon}{earned}{standing}{refusal}");
        // The updates for one round may still be under way.
        let is_behind = member.last_update.map_or(0, |last| last + 1) + 1 < self.exchange;
        let fact = |words: &str| Fact::new(member.name.as_str(), format!("{words}, {rest}"));
        match (&member.route, &member.last_error) {
            _ if member.id == self.member => fact("this member"),
            (Some(_), _) if is_behind => fact("connected, but its trainer is silent").attention(),
            (Some(_), _) if refused.is_some() => fact("connected").attention(),
            (Some(_), _) => fact("connected"),
            (None, Some(why)) => fact(&format!("no connection ({why})")).attention(),
            (None, None) => fact("no connection").attention(),
        }
    }

    fn conviction_facts(&self) -> impl Iterator<Item = Fact> {
        self.convictions.iter().map(|conviction| {
            let receipt = conviction.receipt.to_string();
            let value = format!("{} (receipt {})", conviction.line(), &receipt[..16]);
            Fact::new(conviction.name.as_str(), value)
        })
    }

    fn reachability(&self) -> Fact {
        let others = || self.members.iter().filter(|member| member.id != self.member);
        let last = others().filter_map(|other| Some((other.reached_us?, &other.name))).max();
        let own = self.members.iter().find(|member| member.id == self.member);
        let has_update = own.and_then(|own| own.last_update).is_some_and(|n| n + 2 > self.exchange);
        let is_connected = others().any(|other| other.route.is_some());
        let port = self.port;
        if others().next().is_none() {
            return Fact::new("reachable", "there is no other member");
        }
        let closed = |what: String| {
            let fact = Fact::new("reachable", what).attention();
            match firewall_command(port) {
                Some(command) => fact.fix_with(&command),
                None => fact,
            }
        };
        match last {
            Some((time, name)) => {
                Fact::new("reachable", format!("yes, {name} has connected to it")).at(time)
            }
            None if !is_connected => closed(format!(
                "no member is connected: all are away, or UDP port {port} of this machine is \
                 closed to inbound packets"
            )),
            None if has_update => closed(format!(
                "no, no peer has fetched its updates: UDP port {port} must be open to inbound \
                 packets"
            )),
            None => Fact::new("reachable", "not known before this member has an update"),
        }
    }
}

fn rate(tokens_per_second: f64) -> String {
    format!("{} tokens/s", format_si(tokens_per_second, ""))
}

/// Joins the names, with a fallback if there are none.
fn list(names: impl Iterator<Item = String>, none: &str) -> String {
    let names: Vec<_> = names.collect();
    if names.is_empty() { none.to_owned() } else { names.join(", ") }
}

/// The command that opens a port in the firewall of this machine, if it has a known one.
fn firewall_command(port: u16) -> Option<String> {
    let has = |program: &str| {
        ["/usr/sbin", "/sbin", "/usr/bin"].iter().any(|dir| Path::new(dir).join(program).exists())
    };
    if has("ufw") {
        return Some(format!("sudo ufw allow {port}/udp"));
    }
    has("firewall-cmd").then(|| {
        format!("sudo firewall-cmd --permanent --add-port={port}/udp && sudo firewall-cmd --reload")
    })
}

/// A node that has written nothing for this long has stopped or hangs.
const SILENCE_SECONDS: u64 = 10;
/// A trainer may be silent for this long, or for four rounds.
const SILENT_TRAINER_SECONDS: f64 = 60.0;
const SHOWN_PAYMENTS: usize = 4;
/// Throughput is averaged over this many rounds.
const MEAN_ROUNDS: usize = 10;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::status::example;

    /// A fact's text and command.
    fn told(status: &NodeStatus, now: u64, name: &str) -> (String, Condition, Option<String>) {
        let commands = StartCommands { node: "start node".into(), trainer: "start trainer".into() };
        let facts = status.topics(&commands, now).into_iter().flat_map(|topic| topic.facts);
        let fact = facts.into_iter().find(|fact| fact.name == name).unwrap();
        (fact.value, fact.condition, fact.command)
    }

    #[test]
    fn what_is_wrong_is_told_with_its_remedy() {
        let (mut status, now) = (example(), 1_000_004);
        let good = |value: &str| (value.to_owned(), Condition::Good, None);
        assert_eq!(told(&status, now, "alive"), good("yes"));
        assert_eq!(told(&status, now, "waiting for"), good("david (its update)"));
        assert_eq!(told(&status, now, "speed, all members"), good("4.5 k tokens/s"));
        let (value, condition, _) = told(&status, now, "david");
        assert!(value.starts_with("no connection (the peer is silent), last update for round 0"));
        assert_eq!(condition, Condition::Attention);
        assert_eq!(told(&status, now, "reachable").1, Condition::Good);

        let (value, _, command) = told(&status, now + 60, "alive");
        assert_eq!(
            (value.as_str(), command.as_deref()),
            ("no, it crashed or hangs", Some("start node"))
        );
        status.failure = Some("the disk is full".into());
        status.phase = NodePhase::Stopped;
        assert_eq!(told(&status, now, "alive").0, "no, it failed: the disk is full");

        // The others wait for this member, whose trainer has not worked for minutes.
        status = NodeStatus {
            time: now + 600,
            missing: vec![(status.member, "its update".into())],
            ..example()
        };
        let (value, _, command) = told(&status, now + 600, "trainer");
        assert!(value.ends_with("it seems to have stopped"), "{value}");
        assert_eq!(command.as_deref(), Some("start trainer"));

        // It waits for the others, who have not fetched its update.
        status.members[0].last_update = Some(status.exchange);
        assert_eq!(told(&status, now + 600, "trainer").1, Condition::Good);

        // No inbound connection, although there is something to fetch.
        status.members.iter_mut().for_each(|member| member.reached_us = None);
        let (value, condition, _) = told(&status, now, "reachable");
        assert!(value.contains("UDP port 4919") && condition == Condition::Attention, "{value}");
    }

    #[test]
    fn a_node_without_anything_has_a_status_too() {
        let status =
            NodeStatus { exchanges: vec![], members: vec![], missing: vec![], ..example() };
        assert_eq!(told(&status, 0, "waiting for").0, "nobody");
        assert_eq!(told(&status, 0, "trainer").0, "has submitted no update yet");
        assert_eq!(told(&status, 0, "reachable").0, "there is no other member");
    }
}
