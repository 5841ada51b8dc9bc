//! The binary formats of a spool's files. Floats are stored as their bit patterns.

use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};

use crate::crypto::Hash;
use crate::diloco::{OuterState, OuterStepStats};

/// What a trainer reports about its update.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct UpdateWork {
    /// Inner steps.
    pub steps: u64,
    /// Batches that these steps read.
    pub batches: u64,
    /// The maximum number of batches for which the trainer has memory in one step.
    pub max_batches: u64,
    /// The largest size of the model for which it has memory; the first one is 0.
    pub largest_size: u64,
    /// Mean training loss, in millionths of a nat. Private members do not report it.
    pub loss_micronats: u64,
    /// The privacy budget that a private member has spent so far, in millionths.
    pub epsilon_millionths: Option<u64>,
    /// How long the trainer has computed since its last update, in milliseconds.
    pub computed_ms: u64,
    /// How long it has waited for results of exchanges since then, in milliseconds.
    pub waited_ms: u64,
    /// Root of the training state at the end of every segment of these steps, at most
    /// [`MAX_SEGMENTS`](crate::protocol::MAX_SEGMENTS).
    pub states: Vec<Hash>,
    /// Hash of the member's own state, which it carries into its next round. `None` without audits.
    pub state: Option<Hash>,
    /// Whether these steps started from the agreed weights alone, without moments or residual.
    pub is_fresh: bool,
}

impl UpdateWork {
    /// Mean batches per inner step, rounded.
    pub fn batches_per_step(&self) -> u64 {
        let steps = self.steps.max(1);
        self.batches.saturating_add(steps / 2) / steps
    }

    pub(super) fn to_file(&self, update: &[u8]) -> Vec<u8> {
        let header = UpdateHeader { format: UPDATE, work: self.clone() };
        // Writing to memory cannot fail for these types.
        let mut file = borsh::to_vec(&header).unwrap_or_default();
        file.extend(update);
        file
    }

    /// Parses the file of an update. `None` if it is damaged.
    pub(super) fn from_file(file: &[u8]) -> Option<(Self, Vec<u8>)> {
        let mut rest = file;
        let header = UpdateHeader::deserialize(&mut rest).ok()?;
        (header.format == UPDATE).then(|| (header.work, rest.to_vec()))
    }
}

#[derive(BorshSerialize, BorshDeserialize)]
struct UpdateHeader {
    format: [u8; 4],
    work: UpdateWork,
}

/// What became of the trainer's own update in an exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum UpdateFate {
    /// It counted.
    Counted,
    /// It did not, or there was none.
    NotCounted,
    /// There was no outer step for anybody.
    NoStep,
    /// The node skipped the exchange and fetched the weights from other members.
    Unknown,
}

/// The result of an exchange, as the trainer needs it.
#[derive(Clone, Debug, PartialEq)]
pub struct ExchangeResult {
    /// The outer state of the fragment after it.
    pub outer: Arc<OuterState>,
    /// What the outer step did.
    pub moved: OuterStepStats,
    /// What became of the trainer's own update.
    pub fate: UpdateFate,
}

#[derive(BorshSerialize, BorshDeserialize)]
struct ResultHeader {
    format: [u8; 4],
    round: u64,
    fate: UpdateFate,
    aggregate_norm: u64,
    aggregate_lag1: Option<u64>,
    step_norm: u64,
    step_scale: u32,
    elements: u64,
}

impl ExchangeResult {
    pub(crate) fn to_file(&self) -> Vec<u8> {
        let (moved, weights) = (&self.moved, self.outer.weights());
        let header = ResultHeader {
            format: RESULT,
            round: self.outer.round(),
            fate: self.fate,
            aggregate_norm: moved.aggregate_norm.to_bits(),
            aggregate_lag1: moved.aggregate_lag1.map(f64::to_bits),
            step_norm: moved.step_norm.to_bits(),
            step_scale: moved.step_scale.to_bits(),
            elements: weights.len() as u64,
        };
        // Writing to memory cannot fail for these types.
        let mut file = borsh::to_vec(&header).unwrap_or_default();
        file.extend_from_slice(bytemuck::cast_slice(weights));
        file
    }

    /// The result in such a file. `None` if it is damaged.
    pub(crate) fn from_file(file: &[u8]) -> Option<Self> {
        let mut rest = file;
        let header = ResultHeader::deserialize(&mut rest).ok()?;
        let (weights, torn) = rest.as_chunks::<4>();
        let is_whole = torn.is_empty() && header.elements == weights.len() as u64;
        if header.format != RESULT || !is_whole {
            return None;
        }
        let moved = OuterStepStats {
            aggregate_norm: f64::from_bits(header.aggregate_norm),
            aggregate_lag1: header.aggregate_lag1.map(f64::from_bits),
            step_norm: f64::from_bits(header.step_norm),
            step_scale: f32::from_bits(header.step_scale),
        };
        let weights = weights.iter().map(|bytes| f32::from_le_bytes(*bytes)).collect();
        let outer = Arc::new(OuterState::from_parts(header.round, weights, Vec::new()));
        Some(Self { outer, moved, fate: header.fate })
    }

    /// The fate in the first bytes of such a file.
    pub(super) fn fate_in(mut start: &[u8]) -> Option<UpdateFate> {
        let header = ResultHeader::deserialize(&mut start).ok()?;
        (header.format == RESULT).then_some(header.fate)
    }
}

const UPDATE: [u8; 4] = *b"NSS7";
const RESULT: [u8; 4] = *b"NSR2";

/// An upper bound on the size of a header.
pub(super) const HEADER_ROOM: u64 = 512;
