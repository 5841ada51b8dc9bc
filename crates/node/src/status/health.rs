//! Whether a node is healthy, and what needs its operator's attention.

use std::fs;
use std::path::{Path, PathBuf};

use neuroshard_base::event::Event;
use neuroshard_base::files;
use neuroshard_base::naming::named;
use neuroshard_base::units::{format_duration, format_si};
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use serde::{Deserialize, Serialize};

use crate::{
    ChecksStatus, Fact, LocalEvent, MemberStatus, NodePhase, NodeStatus, RoundWait, Severity,
    StartCommands,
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
    /// Its directory.
    dir: PathBuf,
}

impl NodeProcess {
    pub(super) fn current(dir: &Path) -> Self {
        // JSON cannot hold a path that is not UTF-8.
        let dir = std::path::absolute(dir).ok().filter(|dir| dir.to_str().is_some());
        let pid = std::process::id().cast_signed();
        Self { pid, namespace: own_namespace(), dir: dir.unwrap_or_default() }
    }

    /// A node cannot write that into its status.
    fn has_full_disk(&self) -> bool {
        files::free_bytes(&self.dir).is_ok_and(|free| free < FULL_DISK_BYTES)
    }

    /// Whether it has certainly exited. Other hosts and containers cannot tell.
    fn has_exited(&self) -> bool {
        let is_visible = self.namespace.is_some() && self.namespace == own_namespace();
        let pid = Pid::from_raw(self.pid.max(0)).filter(|_| is_visible);
        pid.is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
    }
}

fn own_namespace() -> Option<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(format!("{} {}", boot.trim(), fs::read_link("/proc/self/ns/pid").ok()?.display()))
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
        let is_stuck = !self.is_alive(now) || self.stalled_seconds.is_some();
        if let Some(lost) = self.lost_file_state(commands).filter(|_| self.is_alive(now)) {
            return lost;
        }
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
            _ if is_stuck && self.process.has_full_disk() => {
                let dir = self.process.dir.display();
                critical("blocked by a full disk").at(self.time).detail(format!(
                    "the others may wait for this member until there is space for {dir}; if it has \
                     given up by then, start it again"
                ))
            }
            _ if !self.is_alive(now) => {
                let fact = critical("crashed or hung").at(self.time).fix_with(&commands.node);
                match self.process.has_exited() {
                    true => fact,
                    false => fact.detail(format!("first end its process {}", self.process.pid)),
                }
            }
            NodePhase::TooFewMembers | NodePhase::CatchingUp if self.has_untrusted_ledger => {
                critical("needs a new invitation").detail(UNTRUSTED).fix_with(&commands.join)
            }
            NodePhase::TooFewMembers => self.explain_halt(critical("no consensus quorum")),
            NodePhase::Suspended => critical("suspended").detail(self.explain_suspension()),
            NodePhase::Removed if is_member => state("removed", Severity::Waiting).detail(REMOVED),
            NodePhase::Removed => state("no longer a member", Severity::Waiting),
            NodePhase::Abstaining => critical("abstaining")
                .detail(abstaining())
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
                .unwrap_or_else(|| self.working_state(commands)),
        }
    }

    /// The state of a node that takes part, and whose model and hardware are sound.
    fn working_state(&self, commands: &StartCommands) -> Fact {
        let state = |value| Fact::new("phase", value);
        match self.phase {
            NodePhase::Auditing => state("auditing").detail(format!(
                "training is complete; keep this member running until its last rounds can no \
                 longer be checked, in about {}",
                format_duration(self.audits.settle_seconds as f64)
            )),
            NodePhase::Finished => state("finished")
                .detail(format!("{}; you may stop this member", self.replayed_text())),
            _ => self
                .stall(commands)
                .or_else(|| self.wasted_work())
                .unwrap_or_else(|| self.explain_training(state("training"), commands)),
        }
    }

    /// Whether the run is over, with its final weights here and nothing left to audit or check.
    #[doc(hidden)]
    pub fn is_settled(&self) -> bool {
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
        let notice = LocalEvent::Suspended { offence: last.offence, slashings: own.len() }.notice();
        format!("{}; {}", last.notice().text, notice.details.join("; "))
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
            "for about {} after this member's last round, or while an audit is open; it loses its \
             deposit unless a trainer or an auditor job answers within {time}",
            format_duration(self.audits.settle_seconds as f64)
        ));
        // A pool's machines wait for its trainer, and an auditor job would need its own.
        let command = if self.pool.is_some() { &commands.pool } else { &commands.auditor };
        Some(fact.with_severity(Severity::Waiting).fix_with(command))
    }

    #[doc(hidden)]
    pub fn others(&self) -> impl Iterator<Item = &MemberStatus> + Clone {
        self.members.iter().filter(|member| member.id != self.member)
    }
}

fn abstaining() -> String {
    format!(
        "its files were lost, so it waits until it cannot vote twice; if the chain stays halted, \
         {} takes that risk",
        named("vote_at_once")
    )
}

const REMOVED: &str = "keep the node running: it stops by itself once no audit involves this \
    member, and the deposit is then paid out";
const UNTRUSTED: &str = "the validators have changed too much since this node was last online: a \
    third or less of the votes that it trusts has signed the ledger that it is offered. Ask a \
    validator that you trust for an invitation, and several others for the validators' fingerprint \
    (`--trust`); this member keeps its seat";
/// With less free space, a node cannot count on storing a block.
const FULL_DISK_BYTES: u64 = 1 << 20;
/// A node that has written nothing for this long is considered hung.
const SILENCE_SECONDS: u64 = 15;
