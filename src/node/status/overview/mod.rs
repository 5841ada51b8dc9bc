//! The status in words, shared by the dashboard and `node status`.

use std::path::Path;

use crate::node::{
    ExchangeStatus, FundsStatus, MemberStatus, NodePhase, NodeStatus, PaymentStatus, RoundWait,
    describe_batches,
};
use crate::p2p::SMALL_BLOB_BYTES;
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
            Topic { title: "Audits", facts: self.audit_facts() },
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
        vec![
            alive,
            self.phase_fact(commands),
            self.wait_fact(),
            Fact::new("block", self.height.to_string()).at(self.time),
        ]
    }

    fn wait_fact(&self) -> Fact {
        let missing = self.missing.iter().map(|(id, what)| format!("{} ({what})", self.name(id)));
        let (missing, fact) = (list(missing, "nobody"), |value| Fact::new("waiting for", value));
        match self.wait {
            RoundWait::Nothing => fact("nobody".to_owned()),
            RoundWait::Stragglers => fact(format!("stragglers, for a limited time: {missing}")),
            RoundWait::History => fact(
                "a snapshot or the end of a draw window, because the nodes' history is full; check \
                 that nodes with more than a third of the stake keep up with the outer steps"
                    .to_owned(),
            )
            .attention(),
            RoundWait::Quorum { ready, needed } => {
                let idle = self.members.iter().filter(|member| !member.is_training);
                let idle = list(idle.map(|member| member.name.clone()), "nobody");
                fact(format!(
                    "a quorum: updates from {:.0}% of the stake are in, more than {:.0}% are \
                     needed; expected: {missing}; without a trainer: {idle}",
                    100.0 * ready,
                    100.0 * needed
                ))
            }
        }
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
                    "no consensus: {here} of {} members are online; start the offline nodes",
                    self.members.len()
                ),
            )
            .attention(),
            NodePhase::CatchingUp => Fact::new(
                "phase",
                format!(
                    "catching up with round {open}: {} of a snapshot left to download",
                    format_si(self.missing_snapshot_bytes as f64, "B")
                ),
            ),
            NodePhase::Abstaining => Fact::new(
                "phase",
                "its files were lost, so it abstains until it is sure not to vote twice; if the \
                 chain stays halted, restart it with --vote-at-once, at the risk of slashing",
            )
            .fix_with(&format!("{} --vote-at-once", commands.node)),
            NodePhase::Auditing => Fact::new(
                "phase",
                "training is complete; keep node and trainer running until the last spans are paid",
            ),
            NodePhase::Finished => Fact::new(
                "phase",
                "all rounds are complete; `neuroshard node model` writes the model as a run",
            ),
            NodePhase::Ejected => {
                let own =
                    self.convictions.iter().rev().find(|conviction| conviction.id == self.member);
                let why = own.map_or_else(String::new, |own| {
                    format!(": {}, in round {}", own.offence, own.exchange)
                });
                Fact::new("phase", format!("this member was slashed and ejected{why}")).attention()
            }
            NodePhase::Training => Fact::new("phase", format!("training round {open}")),
            NodePhase::Stopped => Fact::new("phase", format!("round {next} comes next")),
        }
    }

    fn progress(&self) -> Vec<Fact> {
        let (counted, total) = (self.counted_tokens as f64, self.total_tokens as f64);
        let share = (100.0 * counted / total.max(1.0)).min(100.0);
        let [counted, total] = [counted, total].map(|tokens| format_si(tokens, ""));
        let progress = Fact::new("progress", format!("{counted} of {total} tokens ({share:.1}%)"));
        let Some(last) = self.exchanges.last() else {
            return vec![progress, Fact::new("loss", "no round is done yet")];
        };
        let mut facts = vec![progress];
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
        let FundsStatus { stake, deposit, escrowed, balance } = self.funds;
        // Without audits, nothing is proved, and nothing is paid.
        if deposit.0 == 0 && escrowed.0 == 0 && balance.0 == 0 {
            return Vec::new();
        }
        let value =
            format!("balance {balance}, in escrow {escrowed}, deposit {deposit}, stake {stake}");
        let last = self.payments.iter().rev().take(SHOWN_PAYMENTS).map(|payment| {
            let PaymentStatus { height, amount, reason } = payment;
            Fact::new("paid", format!("{amount} for {reason} (block {height})"))
        });
        [Fact::new("NEURO", value)].into_iter().chain(last).collect()
    }

    fn trainer(&self, commands: &StartCommands, now: u64) -> Fact {
        let last = self.exchanges.iter().rev().find_map(|done| Some((done, done.own?)));
        let since = last.map_or(0, |(done, _)| done.time).max(self.started);
        let is_silent = !self.has_trainer
            && (self.wait != RoundWait::Nothing || self.audits.own_pending > 0)
            && now.saturating_sub(since) > SILENCE_SECONDS;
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
            true => Fact { value: format!("{}; it is not running", fact.value), ..fact }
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
        let arithmetic = member.arithmetic.as_ref().map(|name| format!(" in {name}"));
        let unaudited = if member.is_unaudited { "; UNAUDITED" } else { "" };
        let last = format!("{last}{}{unaudited}", arithmetic.unwrap_or_default());
        let rest = format!("{last}{epsilon}{earned}{standing}{refusal}");
        let is_idle = !member.is_training && self.wait != RoundWait::Nothing;
        let fact = |words: &str| Fact::new(member.name.as_str(), format!("{words}, {rest}"));
        match (&member.route, &member.last_error) {
            _ if member.id == self.member => fact("this member"),
            (Some(_), _) if is_idle => fact("connected, but not training"),
            (Some(_), _) if refused.is_some() => fact("connected").attention(),
            (Some(_), _) => fact("connected"),
            (None, Some(why)) => fact(&format!("no connection ({why})")).attention(),
            (None, None) => fact("no connection").attention(),
        }
    }

    fn conviction_facts(&self) -> impl Iterator<Item = Fact> {
        self.convictions.iter().map(|it| Fact::new(it.name.as_str(), it.line()))
    }

    fn audit_facts(&self) -> Vec<Fact> {
        let audits = &self.audits;
        let spans = format!(
            "{} running, {} ended and not paid yet; {} replays have reproduced theirs",
            audits.running_spans, audits.ended_spans, audits.attestations
        );
        let open = audits.open.iter().map(|audit| {
            let (author, first) = (self.name(&audit.span.author), audit.span.first);
            let name = format!("{author}, rounds {first} to {}", audit.end.saturating_sub(1));
            let fact = Fact::new(name, audit.state(|id| self.name(id)));
            if audit.challenging.is_empty() { fact } else { fact.attention() }
        });
        let log = audits.log.iter().rev().take(SHOWN_AUDIT_EVENTS);
        let log = log.map(|entry| Fact::new(&entry.kind, &entry.text).at(entry.time));
        let own = Fact::new("to replay here", audits.own_pending.to_string());
        [Fact::new("spans", spans), own].into_iter().chain(open).chain(log).collect()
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
                 closed to inbound packets; if UDP is blocked, one member needs --relay"
            )),
            None if self.max_update_bytes <= SMALL_BLOB_BYTES => {
                Fact::new("reachable", "not known: such small updates need no inbound connection")
            }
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
const SHOWN_AUDIT_EVENTS: usize = 6;
const SHOWN_PAYMENTS: usize = 4;
/// Throughput is averaged over this many rounds.
const MEAN_ROUNDS: usize = 10;

#[cfg(test)]
mod tests;
