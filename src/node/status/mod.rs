//! A node's status, for `node status`, the dashboard and `localnet`.

pub(super) mod overview;
pub(super) mod page;
pub(super) mod reporter;

use std::net::SocketAddr;
use std::path::Path;
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};

use super::Error;
use crate::crypto::{Hash, PeerId};
use crate::files;
use crate::protocol::{Amount, Offence};

/// A node's status, stored in `status.json`. Times are Unix seconds.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// When this was written.
    pub time: u64,
    /// When the node started.
    pub started: u64,
    /// The identity of the federation.
    pub federation: Hash,
    /// The member.
    pub member: PeerId,
    /// The dashboard's address.
    pub page: Option<SocketAddr>,
    /// The UDP port that other members connect to.
    pub port: u16,
    /// Its current phase.
    pub phase: NodePhase,
    /// Why it has ended, if it failed.
    pub failure: Option<String>,
    /// Height of the last block.
    pub height: u64,
    /// The exchange whose updates the members wait for.
    pub exchange: u64,
    /// The members that it waits for, and what is missing from each.
    pub missing: Vec<(PeerId, String)>,
    /// All members, including this one.
    pub members: Vec<MemberStatus>,
    /// Hash of the outer state here.
    pub outer_state: Hash,
    /// The first exchange that this node has not applied.
    pub next_exchange: u64,
    /// Convictions, newest last.
    #[serde(default, rename = "caught")]
    pub convictions: Vec<ConvictionStatus>,
    /// This member's total contribution.
    pub contribution: OwnContribution,
    /// This member's funds.
    #[serde(default, rename = "money")]
    pub funds: FundsStatus,
    /// What it was paid since the node started, the newest last.
    #[serde(default)]
    pub payments: Vec<PaymentStatus>,
    /// The last exchanges, the newest last.
    pub exchanges: Vec<ExchangeStatus>,
}

/// The funds of a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FundsStatus {
    /// Its stake.
    pub stake: Amount,
    /// The part of the stake that it has earned.
    pub earned_stake: Amount,
    /// Recent rewards that are not yet released.
    pub escrowed: Amount,
    /// In the account of its owner.
    pub balance: Amount,
}

/// A reward.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PaymentStatus {
    /// Its block height.
    pub height: u64,
    /// Its amount.
    pub amount: Amount,
    /// Its reason, in words.
    pub reason: String,
}

/// What a node is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodePhase {
    /// Too few members are connected for a quorum.
    TooFewMembers,
    /// It is catching up on past exchanges.
    CatchingUp,
    /// The files of this member are lost, so it does not vote yet.
    Abstaining,
    /// The trainers compute, and updates come in.
    Training,
    /// The updates are in. The members compute and compare the next outer state.
    Settling,
    /// The run is complete.
    Finished,
    /// This member was slashed and ejected.
    #[serde(rename = "excluded")]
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
    /// Its remaining earnings: free, staked or pending.
    #[serde(default)]
    pub earned: Amount,
    /// The exchange of its last update.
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

/// A member's conviction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConvictionStatus {
    /// Its key.
    pub id: PeerId,
    /// Its name.
    pub name: String,
    /// The exchange of the update that it is about.
    pub exchange: u64,
    /// The offence.
    pub offence: Offence,
    /// ID of the receipt's transaction of the update.
    pub receipt: Hash,
    /// What it has lost, if this node has seen it.
    #[serde(default)]
    pub lost: Amount,
}

impl ConvictionStatus {
    /// The conviction and its consequences, in words.
    pub fn line(&self) -> String {
        let Self { exchange, offence, lost, .. } = self;
        let lost = match lost.0 {
            0 => String::new(),
            _ => format!("; slashed {lost} NEURO"),
        };
        let what = match offence.is_slashable() {
            true => "ejected",
            false => "suspended",
        };
        format!("{what}: {}, in round {exchange}{lost}", offence.words())
    }
}

/// A member's contribution over all exchanges.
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

/// A completed exchange.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ExchangeStatus {
    /// Its number.
    pub exchange: u64,
    /// When this node applied it.
    pub time: u64,
    /// Seconds since the previous exchange.
    pub seconds: f64,
    /// Mean training loss of the counted updates, in nats per token.
    pub loss: Option<f64>,
    /// Training tokens in the counted updates.
    pub tokens: u64,
    /// What the trainer of this member did for it.
    pub own: Option<OwnWork>,
    /// Whose updates counted.
    pub counted: Vec<PeerId>,
    /// Whose updates did not, and why.
    pub refused: Vec<(PeerId, String)>,
    /// Norm of the outer step.
    pub step_norm: f64,
    /// Why there was no outer step.
    pub skipped: Option<String>,
    /// Hash of the outer state after it.
    pub outer_state: Hash,
    /// The new parameter count, if the model has grown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grown_to: Option<u64>,
}

/// What a trainer did for an exchange.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct OwnWork {
    /// Training tokens.
    pub tokens: u64,
    /// Batches per inner step; 0 if an older version did not record it.
    #[serde(default)]
    pub batches_per_step: u64,
    /// Mean training loss, in nats per token. `None` for a private member.
    pub loss: Option<f64>,
    /// The privacy budget spent so far, if the member is private.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epsilon: Option<f64>,
    /// Seconds in which it computed.
    pub computed_seconds: f64,
    /// Seconds in which it waited for the other members.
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

impl ExchangeStatus {
    /// The exchange in one line. `name` gives the names of members.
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
            self.exchange,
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

/// A test status: four members with hostile names after three rounds, one of them disconnected and
/// one Byzantine.
#[cfg(test)]
pub(super) fn example() -> NodeStatus {
    let id = PeerId::from_index;
    let member = |index: u64, name: &str, route: Option<&str>| MemberStatus {
        id: id(index),
        name: name.into(),
        standing: "votes".into(),
        earned: Amount(index * 5_000_000),
        last_update: Some(if route.is_some() || index == 1 { 2 } else { 0 }),
        epsilon: (index == 2).then_some(0.75),
        route: route.map(str::to_owned),
        round_trip: route.map(|_| 0.01),
        reached_us: route.map(|_| 1_000_000),
        received_bytes: 1 << index,
        sent_bytes: 3 << index,
        last_error: route.is_none().then(|| "the peer is silent".into()),
    };
    NodeStatus {
        time: 1_000_003,
        started: 999_990,
        federation: Hash([7; 32]),
        member: id(1),
        page: None,
        port: 4919,
        phase: NodePhase::Training,
        failure: None,
        height: 12,
        exchange: 3,
        missing: vec![(id(4), "its update".into())],
        members: vec![
            member(1, "an\"na\n", None),
            member(2, "<script>alert(1)</script>", Some("10.0.0.2:4919")),
            member(3, "<!-- sections -->", Some("10.0.0.3:4919")),
            member(4, "david", None),
        ],
        outer_state: Hash([2; 32]),
        next_exchange: 3,
        convictions: Vec::new(),
        contribution: OwnContribution {
            updates: 3,
            tokens: 9000,
            computed_seconds: 4.5,
            waited_seconds: 1.5,
        },
        funds: FundsStatus { balance: Amount(5_000_000), ..FundsStatus::default() },
        payments: vec![PaymentStatus {
            height: 11,
            amount: Amount(1_000_000),
            reason: "training in round 0".into(),
        }],
        exchanges: (0..3).map(example_exchange).collect(),
    }
}

#[cfg(test)]
fn example_exchange(exchange: u64) -> ExchangeStatus {
    let id = PeerId::from_index;
    ExchangeStatus {
        exchange,
        time: 1_000_000 + exchange,
        seconds: 2.0,
        loss: Some(3.0 - exchange as f64),
        tokens: 9000,
        own: Some(OwnWork {
            tokens: 3000,
            batches_per_step: 2,
            loss: Some(2.5),
            epsilon: None,
            computed_seconds: 1.5,
            waited_seconds: 0.5,
        }),
        counted: vec![id(1), id(2)],
        refused: vec![(id(3), "it is <b>far</b>".into())],
        step_norm: 1.0,
        skipped: None,
        outer_state: Hash([exchange as u8; 32]),
        grown_to: None,
    }
}
