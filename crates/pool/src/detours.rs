//! Audits and dispute moves that the training pipeline cannot compute.
//!
//! A span from before a growth may have fewer layers than the pool has stages, and one from before
//! a rollback may need more machines. The pool then makes a detour: one formation for that size,
//! which runs the pending audits and ends.

use std::time::{Duration, Instant};

use neuroshard_protocol::participant::AuditOrder;

use super::leader::Demand;
use super::sizes::ReplayRoom;
use crate::network::Candidate;

/// A formation for one order.
pub(super) struct Detour {
    pub order: AuditOrder,
    pub placed: Vec<Candidate>,
}

/// The recent detours and their ends. An order that has failed, or that another job has claimed,
/// must not keep the pool from training.
#[derive(Default)]
pub(super) struct Detours(Vec<(AuditOrder, Instant)>);

impl Detours {
    /// For the most urgent order that fits on the `machines`, but not on those `placed` to train.
    pub fn next(
        &self,
        demand: &Demand,
        machines: &[Candidate],
        placed: &[Candidate],
    ) -> Option<Detour> {
        let spool = demand.spool.as_ref()?;
        let sizes = &demand.sizes;
        let mut orders = spool.pending_audits().ok()?;
        orders.extend(spool.pending_check().ok()?);
        let has_failed = orders.iter().any(|order| self.is_recent(order));
        for order in orders {
            let Ok(Some(closed)) = spool.history().closed(order.span.first) else { continue };
            let size = usize::from(closed.plan.size).min(sizes.0.len() - 1);
            let is_move = order.dispute.is_some();
            let room = sizes.room(placed, size);
            // A missed move is slashed, so it gets the most room that the machines have.
            let wanted = if is_move { ReplayRoom::AnyBatches } else { ReplayRoom::OneBatch };
            if room < wanted
                && !self.is_recent(&order)
                && (is_move || !has_failed)
                && let Some(placed) = sizes.select_for_replay(machines, size)
                && sizes.room(&placed, size) > room
            {
                return Some(Detour { order, placed });
            }
            // This move is more urgent than all that follows.
            if is_move && room > ReplayRoom::Nothing {
                break;
            }
        }
        None
    }

    /// Notes the end of a detour.
    pub fn record(&mut self, order: AuditOrder) {
        self.0.retain(|(_, at)| at.elapsed() < RETRY_DELAY);
        self.0.push((order, Instant::now()));
    }

    fn is_recent(&self, order: &AuditOrder) -> bool {
        self.0.iter().any(|(tried, at)| {
            tried.span == order.span && tried.dispute == order.dispute && at.elapsed() < RETRY_DELAY
        })
    }
}

const RETRY_DELAY: Duration = Duration::from_secs(120);
