//! The only points at which a trainer can deviate from the protocol.

use neuroshard_base::crypto::Hash;
use neuroshard_kernels::tensor::Tensor;
use neuroshard_protocol::{RoundPlan, Transcript, UpdateReceipt};

use super::{Error, MoveOutcome, ReplayOutcome};
use crate::dispute::{OperationId, TraceProgram};
use crate::outer::Cluster;

/// Hooks for testing a federation with a [`Byzantine`](super::Byzantine) member. The defaults do
/// nothing, and audit replay never calls them.
#[allow(unused_variables, reason = "the defaults ignore their arguments")]
pub trait Behavior {
    /// Called on all ranks before every inner step of a round.
    fn before_step(&self, cluster: &mut Cluster, plan: &RoundPlan) -> Result<(), Error> {
        Ok(())
    }

    /// Called on rank 0 before an update is published.
    fn before_publish(&self, update: &mut OutgoingUpdate<'_>) -> Result<(), Error> {
        Ok(())
    }

    /// What to testify instead of replaying the span that begins with `first`.
    fn outcome_without_replay(&self, first: &UpdateReceipt) -> Option<ReplayOutcome> {
        None
    }

    /// What to play in a dispute instead of computing the move.
    fn move_without_replay(&self, transcript: &Transcript) -> Option<MoveOutcome> {
        None
    }

    /// How to falsify an answer as the author. `is_contradicted` says whether the replay has
    /// reached the receipt, and differs from it. `None`: answer truthfully, or else concede.
    fn bluff(&self, is_contradicted: bool) -> Option<&dyn Bluff> {
        None
    }
}

/// Falsifies the trace of an author that defends a false receipt.
pub trait Bluff {
    /// Called with each state hash that the author is asked for, and the stages before that state.
    fn forge_hash(&self, program: &TraceProgram, stages: usize, hash: &mut Hash);

    /// Called on rank 0 with the output of every operation of the disputed stage.
    fn forge_output(&self, program: &TraceProgram, id: OperationId, output: &mut Tensor);
}

/// An update that is about to be published.
#[derive(Debug)]
pub struct OutgoingUpdate<'a> {
    /// The cluster that has computed it.
    pub cluster: &'a Cluster,
    /// Rank 0's slice of the outer weights.
    pub weights: &'a [f32],
    pub receipt: UpdateReceipt,
    /// Its bytes, or `None` to publish nothing.
    pub bytes: Option<Vec<u8>>,
}

/// Follows the protocol.
#[derive(Clone, Copy, Debug)]
pub struct Honest;

impl Behavior for Honest {}
