//! A world that a test steers step by step. All invariants are checked meanwhile.

use neuroshard_protocol::Ledger;

use super::invariants::Checker;
use super::scenario::{Millis, Scenario};
use super::world::World;

pub struct Script {
    pub world: World,
    checker: Checker,
}

impl Script {
    pub fn new(scenario: Scenario) -> Self {
        Self { world: World::new(scenario), checker: Checker::default() }
    }

    /// Runs until `is_done`, but at most for `limit`. Returns whether it is done.
    pub fn run(&mut self, limit: Millis, is_done: impl Fn(&World) -> bool) -> bool {
        let Self { world, checker } = self;
        let deadline = world.now + limit;
        // The test says how much progress it expects.
        world.calm_from = world.calm_from.max(deadline);
        loop {
            world.run_nodes();
            checker.check_nodes(world);
            if is_done(world) || world.now >= deadline {
                return is_done(world);
            }
            world.advance(checker, Some(deadline));
            assert!(world.is_sound(world.ledger.charter()), "the coalition has reached a third");
        }
    }

    pub fn run_for(&mut self, time: Millis) {
        self.run(time, |_| false);
    }

    /// Runs until `is_done`, which must take at most `limit`.
    #[track_caller]
    pub fn expect(&mut self, limit: Millis, is_done: impl Fn(&World) -> bool) {
        assert!(self.run(limit, is_done), "not done in time:\n{}", self.describe());
    }

    /// Every node must see this round open within `limit`.
    #[track_caller]
    pub fn expect_round(&mut self, round: u64, limit: Millis) {
        self.expect(limit, |world| world.nodes.iter().all(|it| it.ledger.open_round() >= round));
    }

    /// What each node knows, for failed runs.
    fn describe(&self) -> String {
        let mut text = String::new();
        for (node, host) in self.world.chain.hosts.iter().enumerate() {
            let state = host.replica.as_ref().map(|replica| {
                let ledger = replica.ledger();
                let missing = ledger.missing().into_iter().map(|(it, part)| (it.seat, part));
                format!(
                    "current: {}, voting: {}, block {}, round {}, missing {:?}",
                    replica.is_current(),
                    replica.is_voting(),
                    ledger.height(),
                    ledger.open_round(),
                    Vec::from_iter(missing)
                )
            });
            text += &format!("node {node}: {}\n", state.as_deref().unwrap_or("down"));
        }
        text
    }
}

impl World {
    /// The nodes whose updates have counted in the last round that this ledger has closed.
    pub fn last_counted(&self, ledger: &Ledger) -> Vec<usize> {
        let last = ledger.open_round().checked_sub(1).and_then(|it| ledger.rounds().closed(it));
        let updates = last.iter().flat_map(|closed| &closed.updates);
        let mut nodes = Vec::from_iter(updates.map(|update| self.node_of[&update.member]));
        nodes.sort();
        nodes
    }
}
