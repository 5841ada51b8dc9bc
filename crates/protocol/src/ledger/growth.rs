//! The model grows when its members can train a larger one.

use borsh::{BorshDeserialize, BorshSerialize};

use super::pay::share;
use super::{Ledger, LedgerEvent};
use crate::protocol::{ByzantineFraction, ClosedRound, Receipt};

/// How the model has grown.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ModelGrowths {
    /// The rounds after which the model grows, ascending. The last may still be open.
    pub rounds: Vec<u64>,
    /// Consecutive rounds that have shown that enough members can train the next size.
    pub ready_rounds: u64,
}

impl ModelGrowths {
    /// The model's size in a round: the number of earlier growths.
    pub fn size(&self, round: u64) -> u8 {
        let earlier = self.rounds.iter().filter(|growth| **growth < round);
        u8::try_from(earlier.count()).unwrap_or(u8::MAX)
    }
}

impl Ledger {
    /// How the model has grown, and when it will.
    pub fn growths(&self) -> &ModelGrowths {
        &self.growths
    }

    /// The largest update for a model size, in bytes.
    pub fn max_update_bytes(&self, size: u8) -> u64 {
        let size = self.rules.growth.sizes.get(usize::from(size));
        size.map_or(self.rules.max_update_bytes, |size| size.max_update_bytes)
    }

    /// The batches of model size `to` that are as much work as `batches` of size `from`.
    pub(super) fn scale_work(&self, batches: u64, from: u8, to: u8) -> u64 {
        let flops = |size: u8| {
            self.rules.growth.sizes.get(usize::from(size)).map_or(1, |size| size.flops_per_token)
        };
        share(batches, flops(from), flops(to))
    }

    /// The largest size of which a member could have trained one batch per step with this work.
    pub(super) fn shown_size(&self, size: u8, receipt: &Receipt) -> u8 {
        let sizes = u8::try_from(self.rules.growth.sizes.len()).unwrap_or(u8::MAX);
        let mut possible = (0..sizes.min(receipt.largest_size.saturating_add(1))).rev();
        possible.find(|&to| self.scale_work(receipt.batches.into(), size, to) > 0).unwrap_or(0)
    }

    /// Decides after a close whether the model grows after the round that is now open.
    pub(super) fn consider_growth(&mut self, closed: &ClosedRound, events: &mut Vec<LedgerEvent>) {
        let (round, size) = (closed.plan.round, closed.plan.size.saturating_add(1));
        if closed.grows {
            // The evidence starts over with each size.
            return events.push(LedgerEvent::ModelGrown { round, size });
        }
        let ready = self.stake_where(|_, member| member.trainer.shown_size >= size);
        // An f that is not fixed can still rise to a third.
        let fraction = self.rules.byzantine_fraction.unwrap_or(ByzantineFraction::THIRD);
        // A growth discards all restore points.
        let may_roll_back = self.disputes().next().is_some() || !self.backed_rollbacks().is_empty();
        let is_ready = fraction.allows_growth(ready, self.all_stake()) && !may_roll_back;
        self.growths.ready_rounds = if is_ready { self.growths.ready_rounds + 1 } else { 0 };
        let rules = &self.rules.growth;
        if is_ready
            && self.growths.ready_rounds >= rules.rounds
            && self.progress.batches < rules.last_batches
        {
            let round = self.progress.open;
            self.growths.rounds.push(round);
            self.growths.ready_rounds = 0;
            events.push(LedgerEvent::GrowthAgreed { round, size });
        }
    }
}
