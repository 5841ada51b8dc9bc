//! The protocol's invariants I1 to I6, I8 and I9, checked against the simulator's own records.
//! `chain` checks that nodes decide the same blocks, and `inclusion` has I7.
//!
//! All of them assume that the coalition has less than a third of the votes and of the weight, in
//! any number of seats. Those that promise progress also assume that faults end, that delays are
//! bounded, and that the last honest copy of an update or snapshot is not destroyed.

mod detection;
mod economy;
mod harm;
mod hosts;
mod places;
mod progress;
mod rollbacks;
mod safety;
mod storage;
mod volunteers;

use detection::Detection;
use economy::Books;
use hosts::Hosts;
use neuroshard_protocol::{Ledger, LedgerEvent};
use places::Places;
use progress::Progress;
use rollbacks::Rollbacks;
use safety::Safety;
pub use safety::check_votes;
use volunteers::Volunteers;

use super::scenario::{MINUTE, Millis};
use super::world::World;

#[derive(Default)]
pub struct Checker {
    safety: Safety,
    places: Places,
    detection: Detection,
    progress: Progress,
    books: Books,
    volunteers: Volunteers,
    hosts: Hosts,
    rollbacks: Rollbacks,
}

impl Checker {
    /// Checks the newest block, which has led from `before` to the world's ledger.
    pub fn check_block(&mut self, world: &World, before: &Ledger, events: &[LedgerEvent]) {
        self.check_safety(world, before, events);
        self.volunteers.check_block(world, before, events);
        self.hosts.check_block(world, before, events);
        self.rollbacks.check_block(world, before, events);
        harm::check_block(world, before, events);
        self.progress.check_block(world, before, events);
        self.books.check_block(world, before, events);
        self.detection.check_block(world, before, events, &self.books);
        storage::check_ledger(world);
    }

    /// Checks only I1.
    pub fn check_safety(&mut self, world: &World, before: &Ledger, events: &[LedgerEvent]) {
        self.safety.check_block(world, before, events);
        self.places.check_block(world, before, events);
    }

    /// Checks that the run can wait until `next_event`.
    pub fn check_progress(&mut self, world: &World, next_event: Option<Millis>) {
        self.progress.check_wait(world, next_event);
    }

    pub fn check_nodes(&self, world: &World) {
        check_votes(&world.chain);
        storage::check_nodes(world);
    }

    pub fn check_end(&self, world: &World) {
        safety::check_end(world);
        storage::check_end(world);
    }

    /// The most updates of a cheater that have counted during one honest member's challenge.
    pub fn most_after_challenge(&self) -> u64 {
        self.detection.most_after_challenge
    }
}

/// A time within which a running honest node gets a statement into a block, with a wide margin.
fn grace(world: &World) -> Millis {
    4 * world.scenario.max_delay() + MINUTE
}
