//! A node's status, for `status`, the dashboard and `demo`.

mod activity;
pub(crate) mod audits;
pub(crate) mod checks;
pub(crate) mod curves;
pub(crate) mod events;
#[cfg(test)]
#[path = "../../tests/support/example_status.rs"]
mod example;
mod from_ledger;
pub(crate) mod health;
pub(crate) mod hosting;
pub(crate) mod judgment;
pub(crate) mod losses;
pub(crate) mod members;
mod migration;
pub(crate) mod overview;
mod pool;
pub(crate) mod proposals;
pub(crate) mod replayed;
pub(crate) mod reporter;
pub(crate) mod rollback;
mod round_log;
pub(crate) mod server;
mod stalls;
pub(crate) mod statement;
mod stop_time;
pub(crate) mod storage;
#[cfg(test)]
mod tests;
mod usefulness;
mod watchdog;
pub(crate) mod work;

use std::net::SocketAddr;
use std::ops::Range;
use std::path::Path;
use std::time::UNIX_EPOCH;

use audits::{AuditsStatus, ConvictionStatus};
use checks::ChecksStatus;
use curves::HeldoutLoss;
use events::log::EventRecord;
#[cfg(test)]
use example::example;
use health::NodeProcess;
use hosting::HostStatus;
use losses::LossStatus;
use members::{FundsStatus, MemberStatus, Standing, ToleranceStatus};
use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_base::format::{self, Format};
use neuroshard_base::metrics::StepRecord;
use neuroshard_diloco::spool::{PoolStatus, TrainerIncident};
use neuroshard_protocol::{Seat, VolunteerTotals};
use neuroshard_train::provenance::{ConvictedWork, Statement};
use proposals::ProposalStatus;
use rollback::FraudStatus;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use storage::{ArchiveStatus, LostFile};
use work::WorkTotals;

use super::Error;

/// A node's status, stored in `status.json`. Times are Unix seconds.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// When this was written.
    pub time: u64,
    /// When the node started.
    pub started: u64,
    /// The identity of the federation.
    pub federation: Hash,
    pub federation_name: String,
    /// A description of the model's current size and shape.
    pub model: String,
    pub process: NodeProcess,
    pub member: PeerId,
    /// This member's seat, which outlasts its key.
    pub seat: Seat,
    /// Whether it has joined as a volunteer, which stays true when it loses its place.
    #[serde(default)]
    pub has_volunteered: bool,
    pub page: Option<SocketAddr>,
    /// The UDP port that other members connect to.
    pub port: u16,
    pub phase: NodePhase,
    /// Whether this member's trainer is alive.
    pub has_trainer: bool,
    /// The trainer's machines, if it is a pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<PoolStatus>,
    /// Its places for volunteers, if it is a host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hosting: Option<HostStatus>,
    /// Its record of its volunteers, if it has ever been a host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checks: Option<ChecksStatus>,
    /// The counted updates of all hosts' volunteers.
    #[serde(default)]
    pub volunteer_totals: VolunteerTotals,
    /// Whether it is behind, and was offered only ledgers of validators that it does not know.
    pub has_untrusted_ledger: bool,
    /// What it needs to go on, and gets from nobody.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_file: Option<LostFile>,
    /// Its disk, if it keeps an archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive: Option<ArchiveStatus>,
    /// Why it has ended, if it failed.
    pub failure: Option<String>,
    /// Height of the last block.
    pub height: u64,
    /// The number of amendments so far.
    pub amendments: u64,
    /// How many members may be offline, and how many Byzantine.
    pub tolerance: ToleranceStatus,
    /// The round whose updates the members wait for.
    pub round: u64,
    /// Why it has not closed yet.
    pub wait: RoundWait,
    /// How long it has been expected to close, once that is far longer than usual.
    pub stalled_seconds: Option<u64>,
    /// The members with a running trainer that it waits for, and what is missing from each.
    pub missing: Vec<(PeerId, AwaitedPart)>,
    /// All members, including this one.
    pub members: Vec<MemberStatus>,
    /// Tokens that have counted toward the schedule.
    pub counted_tokens: u64,
    /// The run ends at this many.
    pub total_tokens: u64,
    /// It also ends after this many rounds, if the private members' budgets run out then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_rounds: Option<u64>,
    /// When `demo` will stop this node, if it runs in one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stops_at: Option<u64>,
    /// Hash of the outer state before `next_round`, if this node has a snapshot of it.
    pub outer_state: Option<Hash>,
    /// The largest update in bytes.
    pub max_update_bytes: u64,
    /// Bytes of snapshots that it has yet to download.
    pub missing_snapshot_bytes: u64,
    /// The first round whose outcome is not here yet, with all its updates.
    pub next_round: u64,
    /// The amendments that are open for votes.
    pub proposals: Vec<ProposalStatus>,
    /// Spans, draws and disputes.
    pub audits: AuditsStatus,
    /// Every conviction so far, newest last.
    pub convictions: Vec<ConvictionStatus>,
    /// What each of them has left in the model, in the rounds that this node has seen.
    pub convicted_work: Vec<ConvictedWork>,
    /// The closed rounds that no rollback has undone.
    pub rounds_in_model: Vec<Range<u64>>,
    /// Whether the model is clean, and what the node does if not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fraud: Option<FraudStatus>,
    /// How much work has counted, and how much of it was checked.
    pub work: WorkTotals,
    /// This member's total contribution.
    pub contribution: OwnContribution,
    /// What all members have put into the weights before `round`. Earlier releases have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub statement: Option<Statement>,
    /// This member's funds.
    pub funds: FundsStatus,
    /// The last held-out loss.
    pub heldout: Option<HeldoutLoss>,
    /// Whether the model has diverged, and the restore points.
    pub losses: LossStatus,
    /// The last failure of this member's trainer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incident: Option<TrainerIncident>,
    /// The last rounds, the newest last.
    pub rounds: Vec<RoundStatus>,
    /// The last events of each class, the newest last.
    pub events: Vec<EventRecord>,
}

/// What the open round lacks from a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AwaitedPart {
    /// A founder's trainer has not started.
    Trainer,
    /// Its trainer has not finished its update.
    Receipt,
    /// Too few validators have received that.
    Upload,
    /// Its node no longer has the update that it should upload. Only that node knows this.
    LostUpdate,
    /// Its update began at other weights than the others'.
    OuterState,
}

/// What the open round waits for.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RoundWait {
    /// More updates, for however long that takes.
    Quorum {
        /// The fraction of all shares whose updates are available, from 0 to 1.
        ready: f64,
        /// The share that must be exceeded: 2f.
        needed: f64,
        /// Whether the running trainers have too few shares for that.
        lacks_trainers: bool,
    },
    /// It has a quorum, and waits a bounded time for the remaining trainers.
    Stragglers,
    /// Nodes keep as many rounds as they may, until a snapshot is agreed or a draw window ends.
    History,
    /// The run is over.
    Nothing,
}

/// What a node is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodePhase {
    /// Too few validators are online and voting for consensus.
    TooFewMembers,
    /// It is catching up on past rounds.
    CatchingUp,
    /// The files of this validator are lost, so it does not vote yet.
    Abstaining,
    /// The trainers compute, and updates come in.
    Training,
    /// The run has used its token budget, but some work is not audited or checked and paid yet.
    Auditing,
    /// The run is complete.
    Finished,
    /// This member was slashed. It still votes, but cannot train or audit until an amendment.
    Suspended,
    /// An amendment has removed this member. The node stops once no audit involves it.
    Removed,
    /// It has stopped.
    Stopped,
}

/// A member's contribution over all rounds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct OwnContribution {
    /// Updates that counted.
    pub updates: u64,
    /// Training tokens in these updates.
    pub tokens: u64,
    /// Training tokens in the other members' updates, since the run began.
    pub others_tokens: u64,
    /// Those of them in spans that this member has replayed and attested.
    pub replayed_tokens: u64,
    /// Seconds in which the trainer computed.
    pub computed_seconds: f64,
    /// Seconds in which the trainer waited for the other members.
    pub waited_seconds: f64,
}

/// A closed round.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RoundStatus {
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
    /// Training tokens in the invited members' counted updates, which advance the schedule.
    pub tokens: u64,
    /// What the trainer of this member did for it.
    pub own: Option<OwnWork>,
    /// Whether that trainer was working on a span when it closed.
    pub was_training: bool,
    /// Whose updates the ledger has counted, including those that were one round late.
    pub counted: Vec<PeerId>,
    /// Those of them whose updates got at most a quarter of their weight in the outer step. They
    /// are paid in full. This is known only with `outer_state`, and never on a volunteer's node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub down_weighted: Vec<PeerId>,
    /// Whose updates did not count because they were malformed or began at other weights, and why.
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
    pub tokens: u64,
    /// How often the model had grown.
    pub model_size: u8,
    /// Batches per inner step.
    pub batches_per_step: u64,
    /// Mean training loss, in nats per token. `None` for a private member.
    pub loss: Option<f64>,
    /// The privacy budget spent so far, if the member is private.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epsilon: Option<f64>,
    /// Its time for one batch.
    pub batch_seconds: Option<f64>,
    /// Seconds in which it computed.
    pub computed_seconds: f64,
    /// Seconds in which it then waited for this round to close.
    pub waited_seconds: f64,
}

/// Name of the file in the node's directory.
const STATUS_FILE: &str = "status.json";
const FORMAT: Format = Format::json(1, &[migration::complete, migration::drop_history]);
/// The first version with the whole history of the model.
const HISTORY_VERSION: u64 = 3;

impl NodeStatus {
    /// Writes the file in the node's directory.
    pub fn write(&self, dir: &Path) -> Result<(), Error> {
        let text = FORMAT.to_text(self).map_err(Error::Unreadable)?;
        Ok(files::replace(&dir.join(STATUS_FILE), text.as_bytes())?)
    }

    /// Like [`Self::load`], for a caller that can do without the status.
    pub fn read(dir: &Path) -> Option<Self> {
        Self::load(dir).ok()?
    }

    /// Reads the file in the node's directory. `None` if the node has not written one yet.
    ///
    /// # Errors
    /// If the file is damaged, or has another version.
    pub fn load(dir: &Path) -> Result<Option<Self>, Error> {
        let with_remedy = |why: Diagnostic| match why.remedy() {
            Some(_) => why,
            None => why.with_remedy("start the node, which writes it again"),
        };
        let path = dir.join(STATUS_FILE);
        let unreadable = |why| Error::Unreadable(with_remedy(why));
        let Some(bytes) = files::read(&path).map_err(|error| unreadable(error.into()))? else {
            return Ok(None);
        };
        let (mut status, version): (Self, _) =
            FORMAT.parse_with_version(&bytes).map_err(|error| unreadable(error.in_file(&path)))?;
        if version < HISTORY_VERSION {
            status.fraud.get_or_insert_default().history = status.logged_history(dir);
        }
        Ok(Some(status))
    }

    /// The status from which a starting node resumes.
    pub(crate) fn recover(dir: &Path) -> Result<Option<Self>, Error> {
        read_or_set_aside(FORMAT, &dir.join(STATUS_FILE))
    }

    /// This member, unless its record is deleted or its key replaced.
    pub fn own(&self) -> Option<&MemberStatus> {
        self.members.iter().find(|member| member.id == self.member)
    }

    /// Whether a key has no grant: its member was removed, or it has no seat at all.
    pub fn is_removed(&self, id: PeerId) -> bool {
        !self.members.iter().any(|member| member.id == id && member.standing != Standing::Removed)
    }

    /// The share of the other members' counted tokens that this member has replayed itself, from 0
    /// to 1. `None` while they have trained nothing.
    pub fn coverage(&self) -> Option<f64> {
        let OwnContribution { others_tokens, replayed_tokens, .. } = self.contribution;
        (others_tokens > 0).then(|| replayed_tokens as f64 / others_tokens as f64)
    }

    /// The name of a member, or the first digits of its key.
    pub fn name(&self, id: &PeerId) -> String {
        let member = self.members.iter().find(|member| member.id == *id).map(|m| &m.name);
        let conviction =
            || self.convictions.iter().find(|conviction| conviction.id == *id).map(|c| &c.name);
        member.or_else(conviction).cloned().unwrap_or_else(|| short_id(id))
    }
}

/// Reads a file that the node can write again without it. `None` if it is missing or damaged.
pub(crate) fn read_or_set_aside<T: DeserializeOwned>(
    format: Format,
    path: &Path,
) -> Result<Option<T>, Error> {
    match files::read(path)?.map(|bytes| format.parse(&bytes)).transpose() {
        Err(format::Error::Damaged(_)) => Ok(files::set_aside(path).map(|_| None)?),
        parsed => parsed.map_err(|error| Error::Unreadable(error.in_file(path))),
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
        // A node that starts or catches up does not see how long a round has taken.
        let seconds = if self.is_timed { format!("{:.1}", self.seconds) } else { "-".to_owned() };
        let mut counted: Vec<_> = self.counted.iter().map(&name).collect();
        counted.sort();
        let own = self.own.map_or_else(String::new, |own| {
            let computed = own.computed_seconds;
            let waited = own.waited_seconds;
            let batches = describe_batches(own.batches_per_step);
            format!(" (computed {computed:.1}, waited {waited:.1}{batches})")
        });
        let skipped = self.skipped.as_ref().map(|why| format!("; no step: {why}"));
        format!(
            "round {:>4}  loss {loss}  {seconds:>5} s{own}  counted {}{}",
            self.round,
            if counted.is_empty() { "nobody".to_owned() } else { counted.join(" ") },
            skipped.unwrap_or_default()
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
