//! A node's status, for `node status`, the dashboard and `localnet`.

pub(super) mod audits;
pub(super) mod curves;
#[cfg(test)]
mod example;
mod from_ledger;
pub(super) mod health;
mod log;
pub(super) mod overview;
pub(super) mod page;
mod pool;
pub(super) mod reporter;
#[cfg(test)]
mod tests;
mod watchdog;

use std::net::SocketAddr;
use std::path::Path;
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};

use super::Error;
use crate::crypto::{Hash, PeerId};
use crate::files;
use crate::metrics::StepRecord;
use crate::protocol::Amount;
use crate::spool::PoolStatus;
use audits::{AuditsStatus, ConvictionStatus};
use curves::HeldoutLoss;
#[cfg(test)]
use example::example;
use health::NodeProcess;

/// A node's status, stored in `status.json`. Times are Unix seconds.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// When this was written.
    pub time: u64,
    /// When the node started.
    pub started: u64,
    /// The identity of the federation.
    pub federation: Hash,
    /// Its name.
    pub federation_name: String,
    /// The model's current size and shape, in words.
    pub model: String,
    /// The node's process.
    pub process: NodeProcess,
    /// The member.
    pub member: PeerId,
    /// The dashboard's address.
    pub page: Option<SocketAddr>,
    /// The UDP port that other members connect to.
    pub port: u16,
    /// Its current phase.
    pub phase: NodePhase,
    /// Whether this member's trainer is alive.
    pub has_trainer: bool,
    /// The trainer's machines, if it is a pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<PoolStatus>,
    /// The arithmetic of its last update, if no other member can replay that, so it does not count.
    pub refused_arithmetic: Option<String>,
    /// Why it has ended, if it failed.
    pub failure: Option<String>,
    /// Height of the last block.
    pub height: u64,
    /// The round whose updates the members wait for.
    pub round: u64,
    /// Why it has not closed yet.
    pub wait: RoundWait,
    /// For how long it should have been closing, once that is far longer than usual.
    pub stalled_seconds: Option<u64>,
    /// The members with a running trainer that it waits for, and what is missing from each.
    pub missing: Vec<(PeerId, String)>,
    /// All members, including this one.
    pub members: Vec<MemberStatus>,
    /// Tokens that have counted toward the schedule.
    pub counted_tokens: u64,
    /// The run ends at this many.
    pub total_tokens: u64,
    /// Hash of the outer state before `next_round`, if this node has a snapshot of it.
    pub outer_state: Option<Hash>,
    /// The largest update in bytes.
    #[serde(default)]
    pub max_update_bytes: u64,
    /// Bytes of snapshots that it has yet to download.
    pub missing_snapshot_bytes: u64,
    /// The first round whose outcome is not here yet, with all its updates.
    pub next_round: u64,
    /// The amendments that are open for votes.
    pub proposals: Vec<ProposalStatus>,
    /// Spans, draws and disputes.
    pub audits: AuditsStatus,
    /// Convictions, newest last.
    pub convictions: Vec<ConvictionStatus>,
    /// This member's total contribution.
    pub contribution: OwnContribution,
    /// This member's funds.
    pub funds: FundsStatus,
    /// The last held-out loss.
    pub heldout: Option<HeldoutLoss>,
    /// The last rounds, the newest last.
    pub rounds: Vec<RoundStatus>,
}

/// What the open round waits for.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RoundWait {
    /// More updates, for however long that takes.
    Quorum {
        /// The share of all stake whose updates are available, from 0 to 1.
        ready: f64,
        /// The share that must be exceeded: 2f.
        needed: f64,
        /// Whether the running trainers have too little stake for that.
        lacks_trainers: bool,
    },
    /// It has a quorum, and waits a bounded time for the remaining trainers.
    Stragglers,
    /// Nodes keep as many rounds as they may, until a snapshot is agreed or a draw window ends.
    History,
    /// The run is over.
    Nothing,
}

/// An amendment that is open for votes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ProposalStatus {
    /// What `node vote` takes.
    pub id: String,
    /// What it would change, in words.
    pub changes: String,
    /// The members that back it.
    pub backers: Vec<PeerId>,
    /// Their share of the stake, from 0 to 1.
    pub stake_share: f64,
}

/// The funds of a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FundsStatus {
    /// Its voting stake.
    pub stake: Amount,
    /// Its own funds that can be slashed, but do not vote.
    pub deposit: Amount,
    /// Rewards for spans that can still be audited, and unbonding funds.
    pub escrowed: Amount,
    /// In the account of its owner.
    pub balance: Amount,
}

/// What a node is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodePhase {
    /// Too few members are online and voting for consensus.
    TooFewMembers,
    /// It is catching up on past rounds.
    CatchingUp,
    /// The files of this member are lost, so it does not vote yet.
    Abstaining,
    /// The trainers compute, and updates come in.
    Training,
    /// The run has used its token budget, but some spans are not audited and paid yet.
    Auditing,
    /// The run is complete.
    Finished,
    /// This member was slashed and ejected.
    Ejected,
    /// It has stopped.
    Stopped,
}

/// A member, as this node sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MemberStatus {
    /// Its key.
    pub id: PeerId,
    /// Its name.
    pub name: String,
    /// Whether it votes, in words.
    pub standing: String,
    /// Its share of the voting stake, from 0 to 1.
    pub stake_share: f64,
    /// The rewards that it has been paid and still has, free or staked.
    pub earned: Amount,
    /// Funds that it loses if an audit convicts it: rewards for recent spans, and unbonding stake.
    pub escrowed: Amount,
    /// Whether it has announced a trainer for which rounds wait.
    pub is_training: bool,
    /// The arithmetic of its last update.
    pub arithmetic: Option<String>,
    /// Whether no other member can replay its last update, which therefore earns nothing.
    pub is_unaudited: bool,
    /// The round of its last update.
    pub last_update: Option<u64>,
    /// For a private member: the epsilon in the latest receipt seen since this node started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epsilon: Option<f64>,
    /// The network path, if it is connected.
    pub route: Option<String>,
    /// Round-trip time in seconds.
    pub round_trip: Option<f64>,
    /// When it last opened a connection to this node.
    pub reached_us: Option<u64>,
    /// Bytes from the member, since this node started.
    pub received_bytes: u64,
    /// Bytes to the member, since this node started.
    pub sent_bytes: u64,
    /// Why the last connection failed.
    pub last_error: Option<String>,
}

/// A member's contribution over all rounds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct OwnContribution {
    /// Updates that counted.
    pub updates: u64,
    /// Training tokens in these updates.
    pub tokens: u64,
    /// Seconds in which the trainer computed.
    pub computed_seconds: f64,
    /// Seconds in which the trainer waited for the other members.
    pub waited_seconds: f64,
}

/// A closed round.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RoundStatus {
    /// Its number.
    pub round: u64,
    /// When this node saw it close.
    pub time: u64,
    /// Seconds since the previous round.
    pub seconds: f64,
    /// Whether that is its duration: the node was running and current all the time.
    pub is_timed: bool,
    /// The learning rate of its first inner step.
    pub lr: f64,
    /// Weighted median of the counted updates' losses, in nats per token.
    pub loss: Option<f64>,
    /// Training tokens in the counted updates.
    pub tokens: u64,
    /// What the trainer of this member did for it.
    pub own: Option<OwnWork>,
    /// Whose updates counted.
    pub counted: Vec<PeerId>,
    /// Whose updates did not, and why.
    pub refused: Vec<(PeerId, String)>,
    /// Why there was no outer step.
    pub skipped: Option<String>,
    /// Hash of the outer state after it, once this node has computed its next snapshot.
    pub outer_state: Option<Hash>,
    /// The new parameter count, if the model has grown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grown_to: Option<u64>,
}

/// What a trainer did for a round.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct OwnWork {
    /// Training tokens.
    pub tokens: u64,
    /// Batches per inner step.
    pub batches_per_step: u64,
    /// Mean training loss, in nats per token. `None` for a private member.
    pub loss: Option<f64>,
    /// The privacy budget spent so far, if the member is private.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epsilon: Option<f64>,
    /// Seconds in which it computed.
    pub computed_seconds: f64,
    /// Seconds in which it then waited for this round to close.
    pub waited_seconds: f64,
}

/// Name of the file in the node's directory.
const STATUS_FILE: &str = "status.json";

impl NodeStatus {
    /// Writes the file in the node's directory.
    pub fn write(&self, dir: &Path) -> Result<(), Error> {
        let text = serde_json::to_vec_pretty(self).unwrap_or_default();
        Ok(files::replace(&dir.join(STATUS_FILE), &text)?)
    }

    /// Reads the file in the node's directory. `None` if the node has not written one yet.
    pub fn read(dir: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(dir.join(STATUS_FILE)).ok()?).ok()
    }

    /// Whether a member was convicted of fraud, and so ejected.
    pub fn is_ejected(&self, id: PeerId) -> bool {
        self.convictions.iter().any(|it| it.id == id && it.offence.is_slashable())
    }

    /// The name of a member, or the first digits of its key.
    pub fn name(&self, id: &PeerId) -> String {
        let member = self.members.iter().find(|member| member.id == *id).map(|m| &m.name);
        let conviction =
            || self.convictions.iter().find(|conviction| conviction.id == *id).map(|c| &c.name);
        member.or_else(conviction).cloned().unwrap_or_else(|| short_id(id))
    }
}

impl RoundStatus {
    /// Its line in `metrics.jsonl`. `tokens` have counted so far.
    fn record(&self, tokens: u64) -> StepRecord {
        let seconds = if self.is_timed { self.seconds } else { f64::NAN };
        StepRecord {
            step: self.round + 1,
            loss: self.loss.unwrap_or(f64::NAN),
            lr: self.lr,
            tokens,
            step_ms: 1e3 * seconds,
            tokens_per_s: self.tokens as f64 / seconds,
            ..StepRecord::default()
        }
    }

    /// The round in one line. `name` gives the names of members.
    pub fn line(&self, name: impl Fn(&PeerId) -> String) -> String {
        let loss = self.loss.map_or("     -".to_owned(), |loss| format!("{loss:.4}"));
        let mut counted: Vec<_> = self.counted.iter().map(&name).collect();
        counted.sort();
        let own = self.own.map_or_else(String::new, |own| {
            let (computed, waited) = (own.computed_seconds, own.waited_seconds);
            let batches = describe_batches(own.batches_per_step);
            format!(" (computed {computed:.1}, waited {waited:.1}{batches})")
        });
        let refused = self.refused.iter();
        let refused = refused.map(|(id, why)| format!("; {} rejected: {why}", name(id)));
        let skipped = self.skipped.as_ref().map(|why| format!("; no step: {why}"));
        let grown =
            self.grown_to.map(|weights| format!("\nthe model grows to {weights} parameters"));
        format!(
            "round {:>4}  loss {loss}  {:>5.1} s{own}  counted {}{}{}{}",
            self.round,
            self.seconds,
            counted.join(" "),
            refused.collect::<String>(),
            skipped.unwrap_or_default(),
            grown.unwrap_or_default()
        )
    }
}

/// A line suffix with the batches per inner step. Empty for a single batch.
pub fn describe_batches(batches_per_step: u64) -> String {
    match batches_per_step {
        0 | 1 => String::new(),
        batches => format!(", {batches} batches per step"),
    }
}

/// A prefix of a key, for members without a name.
pub fn short_id(id: &PeerId) -> String {
    id.to_string().chars().take(8).collect()
}

/// Unix time in seconds. Consensus never depends on it.
pub fn unix_time() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs())
}
