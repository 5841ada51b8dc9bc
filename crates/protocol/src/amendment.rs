//! Amendments: the changes to a running federation that its members can vote for.

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Domain, Hash, PeerId};
use serde::{Deserialize, Serialize};

use super::transaction::{encode, pack_flags, read_flags};
use super::{ByzantineFraction, DataChange, Economy, Grant, Ledger, PublicCorpus, Seat, Seats};

/// A peak learning rate, as the bits of an `f64`. Positive floats are ordered like their bits.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize,
)]
pub struct LearningRate(pub u64);

impl LearningRate {
    /// The rates that an amendment may set.
    pub const RANGE: RangeInclusive<f64> = 1e-12..=10.0;

    pub fn new(rate: f64) -> Self {
        Self(rate.to_bits())
    }

    pub fn get(self) -> f64 {
        f64::from_bits(self.0)
    }

    pub(super) fn is_valid(self) -> bool {
        (Self::RANGE.start().to_bits()..=Self::RANGE.end().to_bits()).contains(&self.0)
    }
}

/// Sets the named fields of the [`Charter`](super::Charter) to absolute values, once more than two
/// thirds of the votes back it. It is the only way in which the configuration changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Amendment {
    /// New members, by key. The ledger picks their seats.
    pub join: BTreeMap<PeerId, Grant>,
    /// Changes to the keys and grants of members.
    pub members: BTreeMap<Seat, MemberChange>,
    /// Members whose grants become zero. They are not slashed.
    pub remove: Seats,
    /// Slashed members whose suspension ends.
    pub reinstate: Seats,
    /// The fraction of the shares whose updates may be adversarial (f).
    pub byzantine_fraction: Option<ByzantineFraction>,
    /// The volunteers' largest share of a round's weight, in percent.
    pub volunteer_percent: Option<u8>,
    /// The next model size.
    pub model_size: Option<u8>,
    /// The peak learning rate. The whole schedule scales with it.
    pub lr: Option<LearningRate>,
    /// The run's budget of batches, which ends or extends it. The schedule stretches with it.
    pub total_batches: Option<u64>,
    /// Inner steps of a round (H).
    pub inner_steps: Option<u64>,
    /// The base audit rate (p), in percent.
    pub audit_percent: Option<u8>,
    /// A corpus, or the whole mixture if the federation has no names.
    pub data: DataChange,
    /// Rewards and fees.
    pub economy: Option<Economy>,
    /// Cancels the open round, and continues from the restore point before this earlier one, with
    /// the model size of that time. 0 names the initial weights.
    pub rollback: Option<u64>,
    /// Members whose work stays in the model and is no longer in doubt, each with the
    /// [`end`](super::Doubt::end) of that doubt. So no backing outlasts a further conviction.
    pub keep: BTreeMap<Seat, u64>,
}

/// The fields in their order. The last two share one tag, so an amendment that keeps no work has
/// the bytes, and the ID, of one without that field.
impl BorshSerialize for Amendment {
    fn serialize<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        let Self {
            join,
            members,
            remove,
            reinstate,
            byzantine_fraction,
            volunteer_percent,
            model_size,
            lr,
            total_batches,
            inner_steps,
            audit_percent,
            data,
            economy,
            rollback,
            keep,
        } = self;
        let keep = Some(keep).filter(|keep| !keep.is_empty());
        let parts = (
            (join, members, remove, reinstate, byzantine_fraction, volunteer_percent, model_size),
            (lr, total_batches, inner_steps, audit_percent, data, economy),
            pack_flags([rollback.is_some(), keep.is_some()]),
        );
        BorshSerialize::serialize(&parts, writer)?;
        rollback.map_or(Ok(()), |round| BorshSerialize::serialize(&round, writer))?;
        keep.map_or(Ok(()), |keep| BorshSerialize::serialize(keep, writer))
    }
}

impl BorshDeserialize for Amendment {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Self> {
        fn read<T: BorshDeserialize>(reader: &mut impl io::Read) -> io::Result<T> {
            T::deserialize_reader(reader)
        }
        let (join, members, remove, reinstate) = read(reader)?;
        let (byzantine_fraction, volunteer_percent, model_size, lr) = read(reader)?;
        let (total_batches, inner_steps, audit_percent, data, economy) = read(reader)?;
        let [rolls_back, keeps] = read_flags(reader)?;
        let rollback = rolls_back.then(|| read(reader)).transpose()?;
        let keep: BTreeMap<_, _> = keeps.then(|| read(reader)).transpose()?.unwrap_or_default();
        if keeps && keep.is_empty() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the list to keep is empty"));
        }
        Ok(Self {
            join,
            members,
            remove,
            reinstate,
            byzantine_fraction,
            volunteer_percent,
            model_size,
            lr,
            total_batches,
            inner_steps,
            audit_percent,
            data,
            economy,
            rollback,
            keep,
        })
    }
}

/// The fields of a member that an amendment sets. See [`Grant`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct MemberChange {
    /// A new node key, in place of a lost or stolen one.
    pub key: Option<PeerId>,
    pub votes: Option<u32>,
    pub shares: Option<u16>,
    pub is_private: Option<bool>,
    pub places: Option<u16>,
}

impl MemberChange {
    /// `grant` with these changes.
    pub fn applied_to(&self, grant: Grant) -> Grant {
        Grant {
            votes: self.votes.unwrap_or(grant.votes),
            shares: self.shares.unwrap_or(grant.shares),
            is_private: self.is_private.unwrap_or(grant.is_private),
            places: self.places.unwrap_or(grant.places),
        }
    }

    /// The changes that give a new member `grant`.
    fn of_grant(grant: Grant) -> Self {
        Self {
            key: None,
            votes: Some(grant.votes),
            shares: Some(grant.shares),
            is_private: grant.is_private.then_some(true),
            places: Some(grant.places).filter(|places| *places > 0),
        }
    }

    fn describe(&self) -> String {
        let mut fields = Vec::new();
        fields.extend(self.key.map(|key| format!("key = {key}")));
        fields.extend(self.votes.map(|votes| format!("votes = {votes}")));
        fields.extend(self.shares.map(|shares| format!("shares = {shares}")));
        fields.extend(self.is_private.map(|is_private| format!("private = {is_private}")));
        fields.extend(self.places.map(|places| format!("places = {places}")));
        fields.join(", ")
    }
}

impl Amendment {
    /// The amendment that removes one member. Backed by that member, it is a request to leave.
    pub fn removal(seat: Seat) -> Self {
        Self { remove: [seat].into(), ..Self::default() }
    }

    /// The amendment that ends one member's suspension.
    pub fn reinstatement(seat: Seat) -> Self {
        Self { reinstate: [seat].into(), ..Self::default() }
    }

    /// The amendment that only rolls back to the restore point before the round `to`.
    pub fn rollback(to: u64) -> Self {
        Self { rollback: Some(to), ..Self::default() }
    }

    /// The amendment that only changes the data.
    pub fn from_data(data: DataChange) -> Self {
        Self { data, ..Self::default() }
    }

    /// Its identity, which members name when they vote.
    pub fn id(&self) -> Hash {
        Hash::digest(Domain::Transaction, &encode(&("amendment", self)))
    }

    /// [`Self::id`] abbreviated for display. At 128 bits, nobody can find two amendments that share
    /// it.
    pub fn short_id(&self) -> String {
        format!("{:.32}", self.id().to_string())
    }

    /// What it changes in `ledger`, one line each, with the keys of the genesis file. `name` gives
    /// the name of a node key.
    pub fn describe(&self, ledger: &Ledger, name: &dyn Fn(&PeerId) -> String) -> Vec<String> {
        let rules = ledger.rules();
        let seated = |seat: &Seat| match ledger.members().get(*seat) {
            Some(member) => name(&member.key),
            None if *seat == PublicCorpus::NO_OWNER => "a former member".to_owned(),
            None => seat.to_string(),
        };
        let mut lines = Vec::from_iter(self.rollback.map(|to| match to {
            0 => "roll back to round 0, which undoes all training".to_owned(),
            _ => format!("roll back to round {to}"),
        }));
        for (key, grant) in &self.join {
            let grant = MemberChange::of_grant(*grant);
            lines.push(format!("admit {}: {}", name(key), grant.describe()));
        }
        for (seat, change) in &self.members {
            lines.push(format!("change {}: {}", seated(seat), change.describe()));
        }
        lines.extend(self.remove.iter().map(|seat| format!("remove {}", seated(seat))));
        lines.extend(self.reinstate.iter().map(|seat| format!("reinstate {}", seated(seat))));
        let doubts = ledger.model_history().map_or(&[][..], |history| &history.doubts);
        for seat in self.keep.keys() {
            let author = doubts.iter().rfind(|it| it.seat == *seat).map(|it| name(&it.author));
            lines.push(format!("keep the work of {}", author.unwrap_or_else(|| seated(seat))));
        }
        lines.extend(self.model_size.map(|size| format!("grow the model to size {size}")));
        lines.extend(self.lr.map(|lr| format!("optim.lr = {:?}", lr.get())));
        let tokens = self.total_batches.map(|batches| batches.saturating_mul(rules.batch_tokens));
        lines.extend(tokens.map(|tokens| format!("federation.tokens = {tokens}")));
        lines.extend(self.inner_steps.map(|steps| format!("outer.inner_steps = {steps}")));
        lines.extend(self.audit_percent.map(|it| format!("federation.audit_percent = {it}")));
        lines.extend(self.volunteer_percent.map(|it| format!("volunteers.percent = {it}")));
        if let Some(ByzantineFraction(units)) = self.byzantine_fraction {
            let fraction = f64::from(units) / f64::from(ByzantineFraction::ONE);
            lines.push(format!("federation.byzantine_fraction = {fraction:.4}"));
        }
        let values = self.economy.iter().flat_map(Economy::values);
        let changed = values.zip(ledger.charter().economy.values()).filter(|(new, old)| new != old);
        lines.extend(changed.map(|((key, value), _)| format!("economy.{key} = {value}")));
        lines.extend(self.data.describe(&ledger.charter().corpora, &seated));
        lines
    }
}
