//! **I3 (bounded harm).** Every counted update is well-formed and on an honest node's disk. If
//! f > 0, weights are grants, and the aggregation's Byzantine weight is less than half of the
//! counted weight. If the coalition has at most f of all weight, its weight is at most that
//! Byzantine weight. The aggregation rule's bound on every chunk, which
//! crates/diloco/tests/aggregate checks, needs exactly this.

use neuroshard_protocol::participant::UpdateKey;
use neuroshard_protocol::{BATCH_WEIGHT, ByzantineFraction, ClosedRound, LedgerEvent, UpdateScale};

use super::super::links::Item;
use super::super::world::World;

pub fn check_block(world: &World, events: &[LedgerEvent]) {
    for event in events {
        if let LedgerEvent::RoundClosed { round } = event {
            let closed = &world.truth.closed[*round as usize];
            if !closed.updates.is_empty() {
                check_round(world, closed);
            }
        }
    }
    check_snapshots(world);
}

fn check_round(world: &World, closed: &ClosedRound) {
    let epoch = world.ledger.epoch();
    let fraction = epoch.byzantine_fraction;
    let mut all = 0;
    let mut coalition = 0;
    for update in &closed.updates {
        let key = UpdateKey::from_accepted(update);
        assert!(world.truth.is_well_formed(&key), "I3: a malformed update counts: {key:?}");
        let is_held = world.nodes.iter().any(|it| it.is_honest && it.has(&Item::Update(key)));
        assert!(is_held, "I3: no honest node has {key:?}");
        assert_eq!(Some(update.receipt.outer_state), closed.outer_state(), "I3: two outer states");
        // Honest nodes vote for the full scale here.
        assert_eq!(update.scale, UpdateScale::FULL, "I3: a scale is below every honest vote");
        let grant = epoch.members.get(update.seat).unwrap().grant;
        let batches = match fraction {
            ByzantineFraction::ZERO => update.receipt.batches,
            _ => grant.batches,
        };
        assert_eq!(update.weight, u64::from(batches) * BATCH_WEIGHT, "I3: a wrong weight");
        assert_eq!(update.receipt.arithmetic, grant.arithmetic, "I3: a wrong arithmetic");
        all += update.weight;
        coalition += if world.is_honest(&update.member) { 0 } else { update.weight };
    }
    let tolerated = closed.byzantine_weight;
    assert!(2 * tolerated < all, "I3: {tolerated} of the counted weight {all} may be Byzantine");
    if !fraction.is_exceeded_by(world.coalition_weight(epoch), epoch.members.total_weight()) {
        assert!(coalition <= tolerated, "I3: the coalition has weight {coalition} > {tolerated}");
    }
}

/// Every agreed snapshot is the true one, also after a rollback, and the model has its true size.
fn check_snapshots(world: &World) {
    let ledger = &world.ledger;
    let truth = &world.truth;
    for (round, point) in ledger.restore_points() {
        let is_true = point.snapshot.state == truth.states[*round as usize]
            && point.snapshot.blob == truth.snapshot(&world.scenario, *round)
            && point.size == truth.size(*round);
        assert!(is_true, "I3: the snapshot before round {round} is false");
    }
    let open = ledger.open_round();
    let size = ledger.rounds().get(open).unwrap().plan.size;
    assert_eq!([size, ledger.epoch().model_size], [truth.size(open); 2], "I3: a wrong model size");
}
