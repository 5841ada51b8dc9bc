//! The only points at which a trainer can deviate from the protocol.

use std::path::Path;

use super::WorkCounter;
use crate::diloco::{Cluster, Error, Exchange, InnerStep, Resume, RoundPhase};
use crate::protocol::AuditFinding;

/// Hooks for testing a federation with a [`Byzantine`](super::Byzantine) member. The defaults do
/// nothing, and audit replay never calls them.
#[allow(unused_variables, reason = "the defaults ignore their arguments")]
pub trait Behavior {
    /// Wraps the exchange through which `job` publishes its updates.
    fn wrap_exchange(
        &self,
        exchange: Box<dyn Exchange>,
        job: &Resume<'_>,
    ) -> Result<Box<dyn Exchange>, Error> {
        Ok(exchange)
    }

    /// Called before the round driver runs `phase`.
    fn before_phase(
        &self,
        phase: RoundPhase,
        cluster: &mut Cluster,
        work: &WorkCounter,
    ) -> Result<(), Error> {
        Ok(())
    }

    /// Called after an inner step has been added to `counters`.
    fn after_step(
        &self,
        cluster: &mut Cluster,
        step: &InnerStep,
        counters: &[&WorkCounter],
    ) -> Result<(), Error> {
        Ok(())
    }

    /// Called after an update is published. Auditors fetch its state from `saved_state`.
    fn after_publish(&self, saved_state: &Path) -> Result<(), Error> {
        Ok(())
    }

    /// A finding to report instead of replaying an update.
    fn finding_without_replay(&self) -> Option<AuditFinding> {
        None
    }
}

/// Follows the protocol.
#[derive(Clone, Copy, Debug)]
pub struct Honest;

impl Behavior for Honest {}
