//! Whom a federation that makes no progress waits for, why, and what ends the wait.

use std::path::Path;

use neuroshard_base::naming::named;
use neuroshard_base::units::format_duration;
use neuroshard_protocol::quorum::includes_honest;

use super::activity::SILENT;
use super::overview::list;
use crate::{AwaitedPart, Fact, MemberStatus, NodeStatus, RoundWait, Severity, StartCommands};

impl NodeStatus {
    /// Adds to the `state` of a node without a consensus quorum which validators it lacks.
    pub(super) fn explain_halt(&self, state: Fact) -> Fact {
        let validators = self.others().filter(|member| member.votes > 0);
        let mut causes = vec!["more than two thirds of the votes are needed".to_owned()];
        let mut blame = |cause: &str, is_so: fn(&MemberStatus) -> bool| {
            let mut members = validators.clone().filter(|member| is_so(member)).peekable();
            if members.peek().is_some() {
                causes.push(format!("{cause}: {}", list(members.map(|it| it.name.clone()))));
            }
        };
        blame("not connected", |it| it.route.is_none());
        blame("not responding", |it| it.is_silent);
        blame("not voting", |it| it.route.is_some() && !it.is_silent && it.withholds_vote);
        if let Some(member) = validators.clone().find(|it| it.is_incompatible || it.is_silent) {
            let why = member.last_error.as_deref().filter(|_| !member.is_silent);
            causes.push(format!("{}: {}", member.name, why.unwrap_or(SILENT)));
            return state.detail(causes.join("; "));
        }
        let absent = validators.filter(|member| member.route.is_none());
        // Neither a firewall nor a change of the validators explains a connection that has worked.
        if absent.clone().next().is_some() && absent.clone().all(|it| self.has_lost(it)) {
            let names = list(absent.map(|member| member.name.clone()));
            causes.push(format!(
                "that connection has worked before, so wait, or ask {names} to start again; the \
                 run then goes on by itself"
            ));
            return state.detail(causes.join("; "));
        }
        let absent_votes: u64 = absent.map(|member| u64::from(member.votes)).sum();
        let all = self.members.iter().map(|member| u64::from(member.votes)).sum();
        if absent_votes == 0 {
            causes.push(ALL_CONNECTED.to_owned());
        } else if !includes_honest(all - absent_votes, all) {
            causes.push(VALIDATORS_GONE.to_owned());
        }
        if self.others().any(|member| member.route.is_some()) {
            return state.detail(causes.join("; "));
        }
        causes.push(format!(
            "if their nodes run, one side needs an open UDP port, which here is {}; where UDP is \
             blocked, one member needs {relay}",
            self.port,
            relay = named("relay")
        ));
        Fact { command: firewall_command(self.port), ..state.detail(causes.join("; ")) }
    }

    /// The state of a node whose open round cannot close, or is long overdue.
    pub(super) fn stall(&self, commands: &StartCommands) -> Option<Fact> {
        let state = |value, severity| Fact::new("phase", value).with_severity(severity);
        let awaits = |part| self.missing.iter().any(|(_, awaited)| *awaited == part);
        let why = self.explain_wait();
        let (fact, why) = match self.stalled_seconds.map(|it| format_duration(it as f64)) {
            Some(time) => {
                (state("stalled", Severity::Critical), format!("no round for {time}; {why}"))
            }
            None if awaits(AwaitedPart::LostUpdate) => {
                (state("update lost", Severity::Warning), why)
            }
            None if self.lacks_trainers() => {
                return Some(state("waiting for trainers", Severity::Waiting).detail(why));
            }
            None => return None,
        };
        Some(if self.wait == RoundWait::History {
            fact.detail(why)
        } else if awaits(AwaitedPart::LostUpdate) || awaits(AwaitedPart::Upload) {
            let is_lost = awaits(AwaitedPart::LostUpdate);
            let why = if is_lost { why } else { format!("{why}; {}", self.explain_upload()) };
            self.offer_to_end_round(fact, &why, commands)
        } else {
            fact.detail(format!("{why}; {TRAINER_STALLED}"))
        })
    }

    /// Adds to the `state` of a node without a stall what its round waits for. Only its author can
    /// know that an update is lost, and a stall is noticed late until rounds have been timed. So a
    /// round that has long needed an upload names the remedy already.
    pub(super) fn explain_training(&self, state: Fact, commands: &StartCommands) -> Fact {
        let opened = self.rounds.last().map_or(0, |done| done.time).max(self.started);
        let needs_upload = matches!(self.wait, RoundWait::Quorum { .. })
            && self.missing.iter().any(|(_, part)| *part == AwaitedPart::Upload);
        if needs_upload && self.time.saturating_sub(opened) > SLOW_UPLOAD_SECONDS {
            return self.offer_to_end_round(state, &self.explain_wait(), commands);
        }
        state.detail(self.explain_wait())
    }

    fn offer_to_end_round(&self, state: Fact, why: &str, commands: &StartCommands) -> Fact {
        // An amendment must change something, and this adds a single batch.
        let tokens = self.total_tokens.saturating_add(1);
        let state = state.detail(format!("{why}; {UPDATE_LOST}"));
        if !self.proposals.is_empty() {
            return state;
        }
        self.offer_proposal(
            state,
            &format!("--set federation.tokens={tokens}"),
            commands,
            self.time,
        )
    }

    /// At which end an upload is stuck. Only a validator that has the update clears its author.
    fn explain_upload(&self) -> String {
        let is_author = |id| self.missing.contains(&(id, AwaitedPart::Upload));
        let validators = self.members.iter().filter(|member| member.votes > 0);
        let lacking = validators.clone().filter(|member| member.lacks_update);
        let has_arrived = validators.clone().any(|it| !it.lacks_update && !is_author(it.id));
        let place = if has_arrived { "there" } else { "at either end, the author's first" };
        format!(
            "the upload has not reached {}; look for a full disk or a bad link {place}",
            list(lacking.map(|member| member.name.clone()))
        )
    }

    /// What the open round waits for.
    pub(super) fn explain_wait(&self) -> String {
        let what = match self.wait {
            RoundWait::History => "a snapshot or the end of a draw window, because the history is \
                full; nodes with more than a third of the votes must keep up with the outer steps"
                .to_owned(),
            RoundWait::Quorum { needed, lacks_trainers: true, .. } => {
                let mut idle = self.describe_idle_members();
                if self.round == 0 && self.has_trainer {
                    idle += "; a founder's trainer shows only with its first update";
                }
                let percent = 100.0 * needed;
                match needed > 0.0 {
                    true => format!("more than {percent:.0}% of the shares; {idle}; {FRACTION}"),
                    false => format!("any member's trainer; {idle}"),
                }
            }
            _ => {
                let awaited = |member: &MemberStatus| {
                    let (_, part) = self.missing.iter().find(|(id, _)| *id == member.id)?;
                    Some(self.describe_awaited(member, *part))
                };
                list(self.members.iter().filter_map(awaited))
            }
        };
        format!("round {} waits for {what}", self.round)
    }

    fn describe_awaited(&self, member: &MemberStatus, part: AwaitedPart) -> String {
        let part = match part {
            AwaitedPart::Trainer => "no trainer yet",
            AwaitedPart::Receipt => "computing",
            AwaitedPart::Upload => "uploading",
            AwaitedPart::LostUpdate => "it has lost its update",
            AwaitedPart::OuterState => "reloading its outer state",
        };
        // The ledger believes that a trainer runs until that member says otherwise.
        match member.route.is_none() || member.is_silent {
            true => format!("{} ({part}; {})", member.name, self.connection(member).value),
            false => format!("{} ({part})", member.name),
        }
    }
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

/// The fraction rises to a third with the fourth trainer, and only a vote lowers it again.
pub(super) const FRACTION: &str = "members that trust each other need fewer trainers after \
    `federation propose --set federation.byzantine_fraction=0`";
const SLOW_UPLOAD_SECONDS: u64 = 20;
const TRAINER_STALLED: &str = "read the output of those members, and restart one that hangs";
const UPDATE_LOST: &str = "if an update is lost for good, any amendment ends the round without it";
const ALL_CONNECTED: &str = "a validator that does not vote may be behind or may have lost its \
    files, and its own status says which";
const VALIDATORS_GONE: &str = "if they were replaced while this node was offline, it needs a new \
    invitation from a validator that you trust (`neuroshard join FILE`)";
