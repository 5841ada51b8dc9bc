//! The model grows when its members can train a larger one. L38, L39

use borsh::{BorshDeserialize, BorshSerialize};

use super::{ExchangePhase, Ledger, LedgerEvent, MemberRecord};
use crate::protocol::Receipt;

/// How the model has grown. L39
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ModelGrowths {
    /// The exchanges after which the model grows, ascending. The last may be in the future.
    pub exchanges: Vec<u64>,
    /// Consecutive rounds that have shown that enough members can train the next size.
    pub ready_rounds: u64,
}

impl ModelGrowths {
    /// The model's size in an exchange: the number of earlier growths.
    pub fn size(&self, exchange: u64) -> usize {
        self.exchanges.iter().filter(|growth| **growth < exchange).count()
    }
}

impl Ledger {
    /// How the model has grown, and when it will. L39
    pub fn growths(&self) -> &ModelGrowths {
        &self.growths
    }

    /// The largest update for an exchange, in bytes. L5
    pub fn max_update_bytes(&self, exchange: u64) -> u64 {
        let size = self.rules.growth.sizes.get(self.growths.size(exchange));
        size.map_or(self.rules.max_update_bytes, |size| size.max_update_bytes)
    }

    /// Work per token relative to another exchange's model, as numerator and denominator.
    fn work_ratio(&self, now: usize, then: usize) -> (u128, u128) {
        let work = |size: usize| {
            self.rules.growth.sizes.get(size).map_or(1, |size| u128::from(size.flops_per_token))
        };
        (work(now), work(then).max(1))
    }

    /// What `tokens` of an exchange are worth, as tokens of the first model. L27
    pub(super) fn first_model_tokens(&self, exchange: u64, tokens: u64) -> u64 {
        let (now, first) = self.work_ratio(self.growths.size(exchange), 0);
        u64::try_from(u128::from(tokens) * now / first).unwrap_or(u64::MAX)
    }

    /// A member's batches in an exchange, scaled if it requested them for a smaller model. L20
    pub(super) fn batches_for(&self, member: &MemberRecord, exchange: u64) -> u8 {
        let asked = member.last_receipt.map_or(exchange, |(last, _)| last);
        let growths = &self.growths;
        let (now, then) = self.work_ratio(growths.size(exchange), growths.size(asked));
        let batches = u128::from(member.requested_batches) * then / now.max(1);
        u8::try_from(batches).unwrap_or(u8::MAX).max(1)
    }

    /// Decides from the updates of a settled exchange whether the model grows. L38, L39
    pub(super) fn consider_growth(&mut self, number: u64, events: &mut Vec<LedgerEvent>) {
        let sizes = &self.rules.growth.sizes;
        if sizes.is_empty() {
            return;
        }
        let now = self.growths.size(number);
        if self.growths.exchanges.last() == Some(&number) {
            events.push(LedgerEvent::ModelGrown { exchange: number, size: now as u32 + 1 });
        }
        let mut shown = Vec::new();
        if let Some(exchange) = self.exchanges.get(&number) {
            for update in exchange.counted.iter().filter_map(|c| exchange.updates.get(&c.receipt)) {
                shown.push((update.member, self.shown_size(now, &update.receipt)));
            }
        }
        for (id, size) in shown {
            if let Some(member) = self.members.get_mut(&id) {
                member.shown_size = size;
            }
        }
        // The evidence starts over with each size.
        let next = now + 1;
        if next >= sizes.len() || self.growths.exchanges.len() > now {
            return;
        }
        let (ready, all) = (
            self.stake_where(|_, member| member.shown_size >= next as u32),
            self.stake_where(|_, _| true),
        );
        let is_ready = u128::from(ready) * 4 >= u128::from(all) * 3;
        self.growths.ready_rounds = if is_ready { self.growths.ready_rounds + 1 } else { 0 };
        // No member has started these exchanges, so all can prepare.
        let exchange = number.saturating_add(self.rules.open_exchanges).saturating_add(1);
        let rules = &self.rules.growth;
        if self.growths.ready_rounds >= rules.rounds && exchange <= rules.last_exchange {
            self.growths.exchanges.push(exchange);
            self.growths.ready_rounds = 0;
            events.push(LedgerEvent::GrowthAgreed { exchange, size: next as u32 });
        }
    }

    /// The largest size that a member could have trained, given this work in a round. L38
    fn shown_size(&self, now: usize, receipt: &Receipt) -> u32 {
        let is_shown = |size: usize| {
            let (work, per_token) = self.work_ratio(now, size);
            u128::from(receipt.tokens) * work >= u128::from(self.rules.round_tokens) * per_token
        };
        let largest = usize::from(receipt.largest_size).min(self.rules.growth.sizes.len() - 1);
        (0..=largest).rev().find(|&size| is_shown(size)).unwrap_or(0) as u32
    }

    /// Postpones a growth to the next exchange if this one has no outer step. L39
    pub(super) fn postpone_growth(&mut self, number: u64, phase: ExchangePhase) {
        if let (ExchangePhase::Passed { .. }, Some(last)) =
            (phase, self.growths.exchanges.last_mut())
            && *last == number
        {
            *last = number.saturating_add(1);
        }
    }
}
