//! Spans, the lottery that assigns their auditors, and what an auditor can testify.

use std::fmt;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Domain, Hash, PeerId, PeerSignature, SigningKey};
use serde::{Deserialize, Serialize};

use super::economy::share;
use super::transaction::encode;
use super::{WorkResult, signature_cache};

/// Identifies a span: consecutive accepted rounds of one member, which start from the outer
/// weights with zero optimizer state.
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
pub struct SpanId {
    /// Its first round.
    pub first: u64,
    /// Its author's key at that time.
    pub author: PeerId,
}

/// The result of replaying a span.
#[derive(
    Clone,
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
pub enum AuditFinding {
    /// The replay reproduced every receipt.
    Correct,
    /// The replay differs from a receipt.
    Differs {
        /// The first round that differs.
        round: u64,
        /// What the replay computed for it.
        result: WorkResult,
    },
}

/// A finding, with proof that the auditor did the computation.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
pub struct Testimony {
    pub span: SpanId,
    pub finding: AuditFinding,
    /// A signature by the execution key at which the replay ended. It covers the auditor's
    /// identity, so nobody else can reuse it.
    pub proof: PeerSignature,
}

impl Testimony {
    /// Signs `finding` for `auditor` with the private half of an execution key.
    pub fn new(
        federation: Hash,
        auditor: PeerId,
        span: SpanId,
        finding: AuditFinding,
        execution_key: &SigningKey,
    ) -> Self {
        let signed = encode(&(federation, auditor, span, &finding));
        let proof = PeerSignature::new(execution_key, Domain::Testimony, &signed);
        Self { span, finding, proof }
    }

    /// Whether the proof was made for this auditor.
    pub(super) fn verify(&self, federation: Hash, auditor: PeerId) -> bool {
        let signed = encode(&(federation, auditor, self.span, &self.finding));
        signature_cache::verify(&self.proof, Domain::Testimony, &signed)
    }
}

/// An auditor's lottery ticket for a span.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditLot {
    /// The input of the auditor's VRF: the federation, the author's seat and the span's first
    /// round. No proposer can influence it.
    pub input: Vec<u8>,
    /// The probability of drawing the span, in units of 2⁻³².
    pub chance: u64,
}

impl AuditLot {
    /// Probability 1.
    pub const CERTAIN: u64 = 1 << 32;

    /// Whether this VRF output draws the span.
    pub fn is_drawn_by(&self, output: &Hash) -> bool {
        let [a, b, c, d, ..] = output.0;
        u64::from(u32::from_le_bytes([a, b, c, d])) < self.chance
    }
}

/// The auditors' total chance of drawing a span, in units of 2⁻³²: r = max(p, min(1/8, 2/n)), where
/// p is `base_percent` / 100 and the author's `deposit` is n times `span_pay`. So new and slashed
/// members are watched more closely. With p = 0, r is 0.
pub fn audit_rate(base_percent: u8, span_pay: u64, deposit: u64) -> u64 {
    if base_percent == 0 {
        return 0;
    }
    let base = share(AuditLot::CERTAIN, base_percent.into(), 100);
    let deterring = share(DETERRENCE * AuditLot::CERTAIN, span_pay, deposit);
    base.max(deterring.min(NEWCOMER_AUDIT_RATE))
}

/// The product r·n, from which on fraud does not pay while half of the auditors are honest.
pub(crate) const DETERRENCE: u64 = 2;
/// Also the share of its compute that a short run spends on audits.
const NEWCOMER_AUDIT_RATE: u64 = AuditLot::CERTAIN / 8;

/// Why a member was slashed.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum Offence {
    /// Its losses or execution key do not result from the assigned training.
    FalseTraining,
    /// It trained as assigned, but published another update.
    FalseUpdate,
    /// It signed two conflicting consensus votes.
    DoubleVote,
    /// It challenged a span, and then conceded or published an invalid proof.
    FalseChallenge,
    /// As the author of a challenged span, it admitted that its receipt is wrong. Honest software
    /// does so after a hardware fault.
    Conceded,
    /// It did not make its move in a dispute in time.
    TimedOut,
}

impl Offence {
    /// Whether a fraud proof or a concession shows that the disputed update is false.
    pub fn proves_update_false(self) -> bool {
        matches!(self, Self::FalseTraining | Self::FalseUpdate | Self::Conceded)
    }

    /// Whether an honest member can commit it, through faulty hardware or an absent trainer.
    pub(crate) fn is_excusable(self) -> bool {
        matches!(self, Self::Conceded | Self::TimedOut)
    }
}

impl fmt::Display for Offence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::FalseTraining => "it did not train as assigned",
            Self::FalseUpdate => "its update does not result from its training",
            Self::DoubleVote => "it signed two conflicting votes",
            Self::FalseChallenge => "it could not prove its challenge",
            Self::Conceded => "it conceded that its receipt is wrong",
            Self::TimedOut => "it ran out of time in a dispute",
        })
    }
}
