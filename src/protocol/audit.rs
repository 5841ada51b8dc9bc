//! Audits (Proof of Neural Work): a member replays another's update and reports its finding.

use borsh::{BorshDeserialize, BorshSerialize};
use serde::{Deserialize, Serialize};

use crate::crypto::{Domain, Hash, PeerId, SigningKey};

/// An auditor's verdict after replaying an update.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum AuditFinding {
    /// The replay matches the receipt bit for bit.
    Equal,
    /// The assigned steps do not lead to the training states in the receipt.
    Training {
        /// The number of steps that match the receipt's states.
        right_steps: u32,
    },
    /// The update differs from the replayed one.
    Update,
    /// The receipt claims more steps or tokens than there were, or another loss.
    Work,
    /// The starting state is unavailable.
    NoState,
    /// Valid but for a loss that is one micronat too high: a forced error, see
    /// [`AuditSampler::forces_error`].
    #[serde(rename = "planted")]
    ForcedError,
}

/// What a member was convicted of.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum Offence {
    /// [`AuditFinding::Training`].
    Training {
        /// The number of steps that matched.
        right_steps: u32,
    },
    /// [`AuditFinding::Update`].
    Update,
    /// [`AuditFinding::Work`].
    Work,
    /// It approved an invalid update, which a real replay cannot do.
    FalseAudit,
    /// It accused a valid update.
    FalseAccusation,
    /// [`AuditFinding::NoState`].
    NoState,
}

impl AuditFinding {
    /// The offence, if the member is guilty of one.
    pub fn offence(self) -> Option<Offence> {
        match self {
            Self::Equal | Self::ForcedError => None,
            Self::Training { right_steps } => Some(Offence::Training { right_steps }),
            Self::Update => Some(Offence::Update),
            Self::Work => Some(Offence::Work),
            Self::NoState => Some(Offence::NoState),
        }
    }

    /// Whether it accuses the member of fraud.
    pub fn is_accusation(self) -> bool {
        self.offence().is_some_and(Offence::is_slashable)
    }

    /// In words, about the member.
    pub fn words(self) -> String {
        match self {
            Self::ForcedError => {
                "its update is valid; its receipt has a forced error that tests auditors".to_owned()
            }
            _ => self.offence().map_or("its update is valid".to_owned(), Offence::words),
        }
    }
}

impl Offence {
    /// Whether it is provable fraud, for which the member is slashed and ejected. The other
    /// offences may be hardware faults, and only suspend the member.
    pub fn is_slashable(self) -> bool {
        !matches!(self, Self::FalseAccusation | Self::NoState)
    }

    /// Its machine-readable name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Training { .. } => "training",
            Self::Update => "update",
            Self::Work => "work",
            Self::FalseAudit => "false_audit",
            Self::FalseAccusation => "false_accusation",
            Self::NoState => "no_state",
        }
    }

    /// In words, about the member.
    pub fn words(self) -> String {
        let words = match self {
            Self::Training { right_steps: 0 } => "its claimed state diverges from the replay",
            Self::Training { right_steps } => {
                return format!(
                    "its claimed state diverges from the replay after {right_steps} steps"
                );
            }
            Self::Update => "its update does not match its training",
            Self::Work => "its receipt misstates its work",
            Self::FalseAudit => "it confirmed an update without replaying it",
            Self::FalseAccusation => "it falsely accused another member",
            Self::NoState => "it withheld its starting state",
        };
        words.to_owned()
    }
}

/// Samples the updates that a member audits, by commit-reveal. Each receipt commits to a secret.
/// The next samples follow from that secret and from weights that nobody knows yet, so others
/// cannot predict them and the member cannot choose them. After an audit the member reveals the
/// secret, which proves that the update was sampled. Secrets are derived from the key.
#[derive(Clone, Debug)]
pub struct AuditSampler(Hash);

/// The public inputs of a sample; the other input is the auditor's secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuditChance {
    /// The exchange of the update.
    pub exchange: u64,
    /// The update's author.
    pub member: PeerId,
    /// Hash of the outer state before the exchange.
    pub outer_state: Hash,
    /// The percentage of updates that are audited.
    pub percent: u8,
    /// The number of eligible auditors.
    pub auditors: u64,
}

impl AuditChance {
    /// Whether the auditor with this secret has sampled the update.
    pub fn is_drawn(&self, secret: &Hash) -> bool {
        let about = [&self.exchange.to_le_bytes(), &self.member.0[..], &self.outer_state.0];
        let [a, b, c, d, e, f, g, h, ..] =
            Hash::digest(Domain::AuditLot, &[&secret.0[..], &about.concat()].concat()).0;
        let draw = u64::from_le_bytes([a, b, c, d, e, f, g, h]);
        u128::from(draw) * 100 * u128::from(self.auditors) < u128::from(self.percent) << 64
    }
}

impl AuditSampler {
    /// The sampler of the member with this key in a federation.
    pub fn new(key: &SigningKey, federation: Hash) -> Self {
        Self(key.derive(Domain::AuditLot, federation.as_bytes()))
    }

    /// The secret that belongs to the receipt of this member for an exchange.
    pub fn secret(&self, exchange: u64) -> Hash {
        let about = [&self.0.0[..], &exchange.to_le_bytes()].concat();
        Hash::digest(Domain::AuditSecret, &about)
    }

    /// The commitment to a secret, as published in the receipt.
    pub fn commitment(secret: &Hash) -> Hash {
        Hash::digest(Domain::AuditSecret, &secret.0)
    }

    /// Whether this member's receipt for an exchange has a forced error: a loss that is one
    /// micronat too high. An auditor that confirms without replaying misses it (the verifier's
    /// dilemma).
    pub fn forces_error(&self, exchange: u64) -> bool {
        let secret = [&self.0.0[..], &exchange.to_le_bytes()].concat();
        // Half of all receipts, so that guessing does not help.
        Hash::digest(Domain::PlantedMistake, &secret).0[0] % 2 == 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sampler(seed: u32) -> AuditSampler {
        let secret = Hash::digest(Domain::Bench, &seed.to_le_bytes()).0;
        AuditSampler::new(&SigningKey::from_secret(&secret), Hash([1; 32]))
    }

    fn chance(member: u64, exchange: u64, percent: u8, auditors: u64) -> AuditChance {
        let outer_state = Hash::digest(Domain::Bench, &exchange.to_le_bytes());
        let member = PeerId::from_index(member);
        AuditChance { exchange, member, outer_state, percent, auditors }
    }

    /// The table in docs/TRUST.md.
    #[test]
    fn attackers_are_convicted_as_often_as_documented() {
        let sampler = [1, 2, 3].map(sampler);
        for (percent, rounds, expected) in
            [(2, 10, 0.18), (2, 50, 0.64), (2, 150, 0.95), (10, 10, 0.65)]
        {
            let is_convicted = |offender: &u64| {
                (0..rounds).any(|round| {
                    let chance = chance(*offender, round, percent, 3);
                    sampler.iter().any(|auditor| chance.is_drawn(&auditor.secret(round)))
                })
            };
            let (attackers, convicted) = (4000, (0..4000).filter(is_convicted).count());
            let (found, deviation) = (
                convicted as f64 / f64::from(attackers),
                (expected * (1.0 - expected) / f64::from(attackers)).sqrt(),
            );
            assert!(
                (found - expected).abs() < 4.0 * deviation + 0.005,
                "{percent}%, {rounds}: {found}"
            );
        }
    }

    #[test]
    fn samples_are_as_frequent_as_they_should_be() {
        let members = [1, 2, 3].map(sampler);
        let drawn = |percent| {
            let by = |member: u64| {
                let chance = chance(member, 7, percent, 3);
                members.iter().filter(|m| chance.is_drawn(&m.secret(7))).count()
            };
            (0..4000).map(by).sum::<usize>()
        };
        assert_eq!(drawn(0), 0);
        // 400 on average, with a deviation of 20.
        assert!((320..480).contains(&drawn(10)), "{}", drawn(10));
        assert!(chance(5, 7, 100, 1).is_drawn(&members[0].secret(7)));
        let forced = (0..1000).filter(|exchange| members[0].forces_error(*exchange)).count();
        assert!((430..570).contains(&forced), "{forced}");
    }
}
