//! Computes a member's next move in a dispute.

use super::{Error, SpanEngine};
use crate::protocol::participant::AuditOrder;
use crate::protocol::{Action, Transcript};
use crate::train::StopReasons;

/// How the computation of a move has ended.
#[derive(Debug)]
pub enum MoveOutcome {
    /// With this action. Rank 0 also has the bytes of a fraud proof, if the action names one.
    Played(Action, Vec<u8>),
    /// No move is safe, for this reason: the replay contradicts this member's own earlier result.
    Withheld(String),
    /// For these stop requests or, if there is none, because the caller has cancelled it.
    Interrupted(StopReasons),
}

impl SpanEngine<'_> {
    /// Computes the move of the party whose turn it is in `transcript`. `proceed` runs on rank 0
    /// from time to time, and cancels by returning `false`. Collective.
    ///
    /// # Errors
    /// If the replay fails for a local reason, as in [`Self::replay`].
    pub fn play(
        &mut self,
        _order: &AuditOrder,
        _transcript: &Transcript,
        _proceed: &mut dyn FnMut() -> bool,
    ) -> Result<MoveOutcome, Error> {
        unimplemented!()
    }
}
