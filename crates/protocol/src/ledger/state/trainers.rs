//! What members say about their trainers, and which of them a round waits for.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};

use crate::{MAX_TRANSACTIONS, Members, Seat, UpdateReceipt};

/// A trainer that keeps missing rounds is waited for in one of 64.
const MAX_BACKOFF_EXPONENT: u32 = 6;

/// What the ledger knows of a member's trainer. It affects only liveness and advice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct TrainerRecord {
    /// Whether it has announced itself, and has not missed a round since.
    pub is_running: bool,
    /// The sequence number of its next announcement.
    pub sequence: u64,
    /// [`UpdateReceipt::requested_batches`] of its last accepted update with this model size, or 0.
    pub requested_batches: u16,
    /// [`UpdateReceipt::largest_size`] of its last accepted update.
    pub largest_size: u8,
    /// The rounds that it has missed while they waited for it, minus those delivered since.
    misses: u32,
    /// No round before this one waits for it.
    awaited_from: u64,
}

impl TrainerRecord {
    pub(crate) fn is_awaited(&self, round: u64) -> bool {
        self.is_running && self.awaited_from <= round
    }
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Trainers(BTreeMap<Seat, TrainerRecord>);

impl Trainers {
    /// The first round waits for all founders.
    pub fn new(founders: &Members) -> Self {
        let running = TrainerRecord { is_running: true, ..TrainerRecord::default() };
        let trainers = founders.iter().filter(|founder| founder.is_trainer());
        Self(trainers.map(|founder| (founder.seat, running)).collect())
    }

    pub fn get(&self, seat: Seat) -> TrainerRecord {
        self.0.get(&seat).copied().unwrap_or_default()
    }

    /// Starts anew with a key from the block at `height`. Its announcements are numbered above all
    /// that the key has signed before, which anybody could replay.
    pub fn note_key(&mut self, seat: Seat, height: u64) {
        let sequence = height.saturating_mul(MAX_TRANSACTIONS as u64);
        self.0.insert(seat, TrainerRecord { sequence, ..TrainerRecord::default() });
    }

    pub fn get_mut(&mut self, seat: Seat) -> &mut TrainerRecord {
        self.0.entry(seat).or_default()
    }

    /// A trainer that has missed a round is not waited for again until it has announced itself
    /// anew, with exponential backoff.
    pub fn note_miss(&mut self, seat: Seat, round: u64) {
        let trainer = self.get_mut(seat);
        trainer.awaited_from = round.saturating_add(1 << trainer.misses.min(MAX_BACKOFF_EXPONENT));
        trainer.is_running = false;
        trainer.misses = trainer.misses.saturating_add(1);
    }

    pub fn note_accepted(&mut self, seat: Seat, receipt: &UpdateReceipt) {
        let trainer = self.get_mut(seat);
        trainer.misses = trainer.misses.saturating_sub(1);
        trainer.awaited_from = 0;
        trainer.requested_batches = receipt.requested_batches;
        trainer.largest_size = receipt.largest_size;
    }

    /// Drops the reports of speed, which do not hold for another model size.
    pub fn forget_speeds(&mut self) {
        for trainer in self.0.values_mut() {
            trainer.requested_batches = 0;
        }
    }

    /// Without the sequence numbers that protect against replay.
    pub fn projected(&self) -> Self {
        let mut trainers = self.clone();
        trainers.0.values_mut().for_each(|trainer| trainer.sequence = 0);
        trainers
    }

    pub fn forget(&mut self, seat: Seat) {
        self.0.remove(&seat);
    }
}
