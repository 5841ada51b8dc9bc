//! **I3 (bounded harm).** Every counted update is well-formed and on an honest node's disk. If
//! f > 0, weights are grants, and the aggregation's Byzantine weight is less than half of the
//! counted weight. If the coalition has at most f of all weight, its weight is at most that
//! Byzantine weight. The aggregation rule's bound on every chunk, which
//! crates/diloco/tests/aggregate checks, needs exactly this. With places, the coalition must leave
//! room for two thirds of the most that volunteers can weigh.

use neuroshard_protocol::participant::UpdateKey;
use neuroshard_protocol::{
    BATCH_WEIGHT, ByzantineFraction, Charter, ClosedRound, Ledger, LedgerEvent, UpdateScale,
};

use super::super::links::Item;
use super::super::world::World;

pub fn check_block(world: &World, before: &Ledger, events: &[LedgerEvent]) {
    for event in events {
        if let LedgerEvent::RoundClosed { round } = event {
            let closed = &world.truth.closed[*round as usize];
            if !closed.updates.is_empty() {
                check_round(world, before.charter(), closed);
            }
        }
    }
    check_snapshots(world);
}

fn check_round(world: &World, charter: &Charter, closed: &ClosedRound) {
    let fraction = charter.byzantine_fraction;
    let volunteer_weight = check_weights(world, charter, closed);
    let mut all = 0;
    let mut coalition = 0;
    for update in &closed.updates {
        let key = UpdateKey::from_accepted(update);
        assert!(world.truth.is_well_formed(&key), "I3: a malformed update counts: {key:?}");
        let mut invited = world.nodes.iter().filter(|node| !world.is_volunteer(&node.id));
        let is_held = invited.any(|it| it.is_honest && it.has(&Item::Update(key)));
        assert!(is_held, "I3: no honest node has {key:?}");
        let oldest = closed.plan.round.saturating_sub(1).max(charter.first_round);
        assert!(key.round >= oldest, "I3: a stale update counts: {key:?}");
        let state = world.truth.closed[key.round as usize].outer_state();
        assert_eq!(Some(update.receipt.outer_state), state, "I3: two outer states");
        // Honest nodes vote for the full scale here.
        assert_eq!(update.scale, UpdateScale::FULL, "I3: a scale is below every honest vote");
        let grant = charter.members.get(update.seat).unwrap().grant;
        let batches = match fraction {
            ByzantineFraction::ZERO => update.receipt.batches,
            _ => grant.shares,
        };
        let weight = match world.is_volunteer(&update.member) {
            true => volunteer_weight,
            false => u64::from(batches) * BATCH_WEIGHT,
        };
        assert_eq!(update.weight, weight, "I3: a wrong weight");
        all += update.weight;
        coalition += if world.is_honest(&update.member) { 0 } else { update.weight };
    }
    let tolerated = closed.byzantine_weight;
    assert!(2 * tolerated < all, "I3: {tolerated} of the counted weight {all} may be Byzantine");
    if is_within_bound(world, charter) {
        assert!(coalition <= tolerated, "I3: the coalition has weight {coalition} > {tolerated}");
    }
}

/// The most that volunteers may add to this weight of invited members.
fn cap(charter: &Charter, invited: u64) -> u64 {
    let percent = u64::from(charter.volunteer_percent);
    invited * percent / (100 - percent)
}

/// Whether the coalition would have at most f of the weight if it held every place.
fn is_within_bound(world: &World, charter: &Charter) -> bool {
    let invited = charter.members.total_shares() * BATCH_WEIGHT;
    let places = cap(charter, invited).min(charter.members.total_places() * BATCH_WEIGHT);
    let hostile = world.coalition_weight(charter) * BATCH_WEIGHT + places;
    !charter.byzantine_fraction.is_exceeded_by(hostile, invited + places)
}

/// The timely updates of invited members are a quorum. Returns what a volunteer must weigh.
fn check_weights(world: &World, charter: &Charter, closed: &ClosedRound) -> u64 {
    let is_timely = |key| closed.update_for(&key, closed.plan.round).is_some();
    let timely =
        charter.members.shares_where(|it| is_timely(it.key) && !world.is_volunteer(&it.key));
    let all = charter.members.total_shares();
    assert!(
        charter.byzantine_fraction.is_quorum(timely, all),
        "I3: {timely} of {all} is no quorum"
    );
    let (volunteers, invited): (Vec<_>, Vec<_>) =
        closed.updates.iter().partition(|update| world.is_volunteer(&update.member));
    let cap = cap(charter, invited.iter().map(|update| update.weight).sum());
    BATCH_WEIGHT.min(cap / volunteers.len().max(1) as u64)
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
    assert_eq!(
        [size, ledger.charter().model_size],
        [truth.size(open); 2],
        "I3: a wrong model size"
    );
}
