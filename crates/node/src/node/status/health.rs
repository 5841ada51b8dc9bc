//! Whether a node is healthy, and what needs its operator's attention.

use std::fs;
use std::path::Path;

use neuroshard_base::plot::{format_duration, format_si};
use neuroshard_protocol::quorum::includes_honest;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use serde::{Deserialize, Serialize};

use super::events::explain_own_slashing;
use super::overview::list;
use crate::node::{
    ChecksStatus, Fact, MemberStatus, NodePhase, NodeStatus, RoundWait, Severity, StartCommands,
};

/// The verdict of a health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeHealth {
    /// The node is working. Training may still be waiting for trainers.
    Healthy,
    /// It runs, but cannot take part, works in vain, or the federation is stuck or has diverged.
    Unhealthy,
    /// It has stopped or crashed, or it hangs.
    Down,
}

/// A node's process, so that a crash is noticed at once.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeProcess {
    pid: i32,
    /// The boot and the PID namespace in which `pid` is valid; `None` if unknown.
    namespace: Option<String>,
}

impl NodeProcess {
    pub(super) fn current() -> Self {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok();
        let namespace = boot.zip(fs::read_link("/proc/self/ns/pid").ok());
        let namespace = namespace.map(|(boot, link)| format!("{} {}", boot.trim(), link.display()));
        Self { pid: std::process::id().cast_signed(), namespace }
    }

    /// Whether it has certainly exited. Other hosts and containers cannot tell.
    fn has_exited(&self) -> bool {
        let is_visible = self.namespace.is_some() && self.namespace == Self::current().namespace;
        let pid = Pid::from_raw(self.pid.max(0)).filter(|_| is_visible);
        pid.is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
    }
}

impl NodeStatus {
    /// Whether the node runs and has written its status recently. `now` is Unix time.
    pub fn is_alive(&self, now: u64) -> bool {
        self.phase != NodePhase::Stopped
            && now.saturating_sub(self.time) <= SILENCE_SECONDS
            && !self.process.has_exited()
    }

    /// The verdict of a health check at Unix time `now`.
    pub fn health(&self, now: u64) -> NodeHealth {
        match self.state(&StartCommands::default(), now).severity {
            _ if !self.is_alive(now) => NodeHealth::Down,
            Severity::Critical => NodeHealth::Unhealthy,
            _ => NodeHealth::Healthy,
        }
    }

    /// What the node is doing, or why it is not.
    pub fn state(&self, commands: &StartCommands, now: u64) -> Fact {
        let state = |value, severity| Fact::new("phase", value).with_severity(severity);
        let critical = |value| state(value, Severity::Critical);
        let is_member = self.own().is_some();
        let open = self.round;
        match self.phase {
            NodePhase::Stopped if !is_member => {
                critical("stopped").detail(self.failure.as_deref().unwrap_or("no longer a member"))
            }
            NodePhase::Stopped => match &self.failure {
                Some(why) => critical("failed").detail(why).fix_with(&commands.node),
                None if self.is_settled() => {
                    state("stopped", Severity::Good).detail("the run is complete")
                }
                None => critical("stopped").fix_with(&commands.node),
            },
            _ if !self.is_alive(now) => {
                critical("crashed or hung").at(self.time).fix_with(&commands.node)
            }
            NodePhase::TooFewMembers | NodePhase::CatchingUp if self.has_untrusted_ledger => {
                critical("needs a new invitation").detail(UNTRUSTED).fix_with(&commands.join)
            }
            NodePhase::TooFewMembers => self.explain_halt(critical("no consensus quorum")),
            NodePhase::Suspended => critical("suspended").detail(self.explain_suspension()),
            NodePhase::Removed if is_member => state("removed", Severity::Waiting).detail(REMOVED),
            NodePhase::Removed => state("no longer a member", Severity::Waiting),
            NodePhase::Abstaining => critical("abstaining")
                .detail(ABSTAINING)
                .fix_with(&format!("{} --vote-at-once", commands.node)),
            NodePhase::CatchingUp if self.missing_snapshot_bytes == 0 => {
                state("catching up", Severity::Waiting).detail(format!("with round {open}"))
            }
            NodePhase::CatchingUp => state("catching up", Severity::Waiting).detail(format!(
                "with round {open}; {} of a snapshot left to download",
                format_si(self.missing_snapshot_bytes as f64, "B")
            )),
            NodePhase::Training | NodePhase::Auditing | NodePhase::Finished => self
                .divergence(commands)
                .or_else(|| self.hardware_failure(commands))
                .unwrap_or_else(|| self.working_state()),
        }
    }

    /// The state of a node that takes part, and whose model and hardware are sound.
    fn working_state(&self) -> Fact {
        let state = |value| Fact::new("phase", value);
        let why = self.explain_wait();
        match (self.phase, self.stalled_seconds) {
            (NodePhase::Auditing, _) => state("auditing").detail(format!(
                "training is complete, but the last rounds can still be checked. Keep this member \
                 running until the phase is `finished`: about {} after the last round, or until \
                 the audits are done",
                format_duration(self.audits.settle_seconds as f64)
            )),
            (NodePhase::Finished, _) => state("finished").detail(
                "no audit or check is left, and you may stop this member; `neuroshard chat` and \
                 `export` take its directory",
            ),
            (_, Some(seconds)) => {
                let time = format_duration(seconds as f64);
                let remedy = if self.wait == RoundWait::History { "" } else { STALLED };
                state("stalled")
                    .with_severity(Severity::Critical)
                    .detail(format!("no round for {time}; {why}{remedy}"))
            }
            _ if self.lacks_trainers() => {
                state("waiting for trainers").with_severity(Severity::Waiting).detail(why)
            }
            _ => self.wasted_work().unwrap_or_else(|| state("training").detail(why)),
        }
    }

    /// Whether the run is over, with its final weights here and nothing left to audit or check.
    pub(super) fn is_settled(&self) -> bool {
        self.wait == RoundWait::Nothing
            && self.audits.running_spans + self.audits.ended_spans == 0
            && self.checks.as_ref().is_none_or(ChecksStatus::is_settled)
            && self.next_round == self.round
            && self.outer_state.is_some()
    }

    /// Whether the running trainers are too few to close a round.
    pub fn lacks_trainers(&self) -> bool {
        matches!(self.wait, RoundWait::Quorum { lacks_trainers: true, .. })
    }

    fn explain_suspension(&self) -> String {
        let own = Vec::from_iter(self.convictions.iter().filter(|it| it.id == self.member));
        let Some(last) = own.last() else { return "until an amendment reinstates it".into() };
        format!("{}. {}", last.line(), explain_own_slashing(last.offence, own.len()))
    }

    fn explain_halt(&self, state: Fact) -> Fact {
        let absent = self.others().filter(|member| member.votes > 0 && member.route.is_none());
        let absent_votes: u64 = absent.clone().map(|member| u64::from(member.votes)).sum();
        let all = self.members.iter().map(|member| u64::from(member.votes)).sum();
        let mut detail = format!(
            "more than two thirds of the votes must be online; not connected: {}",
            list(absent.map(|member| member.name.clone()))
        );
        if let Some(member) = self.others().find(|it| it.votes > 0 && it.is_incompatible()) {
            let why = member.last_error.as_deref().unwrap_or_default();
            return state.detail(format!("{detail}; {}: {why}", member.name));
        }
        if !includes_honest(all - absent_votes, all) {
            detail.push_str(VALIDATORS_GONE);
        }
        if self.others().any(|member| member.route.is_some()) {
            return state.detail(detail);
        }
        let hint = format!(
            "if their nodes run, check that UDP port {} is open; where UDP is blocked, one member \
             needs --relay",
            self.port
        );
        Fact { command: firewall_command(self.port), ..state.detail(format!("{detail}; {hint}")) }
    }

    fn explain_wait(&self) -> String {
        let missing = self.missing.iter().map(|(id, what)| format!("{} ({what})", self.name(id)));
        let what = match self.wait {
            RoundWait::History => "a snapshot or the end of a draw window, because the history is \
                full; nodes with more than a third of the votes must keep up with the outer steps"
                .to_owned(),
            RoundWait::Quorum { needed, lacks_trainers: true, .. } => {
                let mut idle = self.describe_idle_members();
                if self.round == 0 && self.has_trainer {
                    idle += "; a founder's trainer shows only with its first update";
                }
                match needed > 0.0 {
                    true => {
                        format!("more than {:.0}% of the shares; {idle}", 100.0 * needed)
                    }
                    false => format!("any member's trainer; {idle}"),
                }
            }
            _ => list(missing),
        };
        format!("round {} waits for {what}", self.round)
    }

    /// Whether this member has rounds to train or spans to replay.
    pub fn needs_trainer(&self) -> bool {
        let trains = self.own().is_some_and(|own| own.shares > 0);
        let has_check = self.checks.as_ref().is_some_and(|checks| checks.needs_trainer);
        (trains && self.wait != RoundWait::Nothing) || self.audits.own_pending > 0 || has_check
    }

    /// This member's trainer.
    pub(super) fn trainer(&self, commands: &StartCommands) -> Fact {
        let trainer = |value| Fact::new("trainer", value);
        let is_over = self.wait == RoundWait::Nothing;
        match (self.has_trainer, self.needs_trainer()) {
            (true, _) => trainer("running"),
            (false, _) if self.phase == NodePhase::Suspended => {
                trainer("not needed").detail("while this member is suspended")
            }
            (false, false) if self.audits.answer_seconds.is_some() && !is_over => {
                trainer("not running").detail("it must answer if a last span is challenged")
            }
            (false, false) if is_over => trainer("done"),
            (false, false) => trainer("not needed").detail("this member has no shares"),
            (false, true) if self.audits.due_moves > 0 => trainer("needed for a dispute")
                .with_severity(Severity::Warning)
                .detail("start it or an auditor job before this member's time is up")
                .fix_with(&commands.trainer),
            (false, true) => trainer("not running")
                .with_severity(Severity::Waiting)
                .detail("start it, unless its job is queued")
                .fix_with(&commands.trainer),
        }
    }

    /// What an operator must know while its member can be challenged and no trainer runs.
    pub fn challenge_notice(&self, commands: &StartCommands) -> Option<Fact> {
        let time = format_duration(self.audits.answer_seconds? as f64);
        let fact = Fact::new("challenges", "may still come");
        let fact = fact.detail(format!(
            "the others can check this member's work until about {} after its last round, and \
             longer if an audit is open. You may stop for good once `neuroshard status` of the \
             running node no longer shows this notice. If a challenge comes before that, the \
             member loses its deposit unless a trainer or an auditor job answers within {time}",
            format_duration(self.audits.settle_seconds as f64)
        ));
        // A pool's machines wait for its trainer, and an auditor job would need its own.
        let command = if self.pool.is_some() { &commands.pool } else { &commands.auditor };
        Some(fact.with_severity(Severity::Waiting).fix_with(command))
    }

    pub(super) fn others(&self) -> impl Iterator<Item = &MemberStatus> + Clone {
        self.members.iter().filter(|member| member.id != self.member)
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

const STALLED: &str = "; read the output of those trainers, and restart one that hangs";
const ABSTAINING: &str = "its files were lost, so it waits until it cannot vote twice; if the \
    chain stays halted, --vote-at-once takes that risk";
const REMOVED: &str = "keep the node running: it stops by itself once no audit involves this \
    member, and the deposit is then paid out";
const UNTRUSTED: &str = "the validators have changed too much since this node was last online: a \
    third or less of the votes that it trusts has signed the ledger that it is offered. Ask a \
    validator that you trust for an invitation, and several others for the validators' fingerprint \
    (`--trust`); this member keeps its seat";
const VALIDATORS_GONE: &str = "; if they were replaced while this node was offline, it needs a new \
    invitation from a validator that you trust (`neuroshard join FILE`)";
/// A node that has written nothing for this long is considered hung.
const SILENCE_SECONDS: u64 = 15;
