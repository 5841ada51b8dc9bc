//! **I6 (storage).** A node's updates, snapshots and ledger stay within [`StorageBounds`].

use neuroshard_protocol::{
    Ledger, MAX_ANSWER_HASHES, MAX_ANSWERS, MAX_BACKINGS, MAX_CHALLENGES, SpanId, StorageBounds,
};

use super::super::node::Node;
use super::super::world::World;

fn worst(world: &World) -> StorageBounds {
    let scenario = &world.scenario;
    StorageBounds::worst(&scenario.rules, &scenario.widest_charter(), world.scenario.seats())
}

/// An honest node never stores more than [`StorageBounds::worst`] allows.
pub fn check_nodes(world: &World) {
    let rules = &world.scenario.rules;
    let bounds = StorageBounds::worst(rules, &rules.first_charter, world.scenario.seats());
    for node in world.nodes.iter().filter(|node| node.is_honest) {
        check_node(node, bounds);
    }
}

/// Once no audit is open, nodes and ledger are within [`StorageBounds::usual`], however long the
/// run was.
pub fn check_end(world: &World) {
    let ledger = &world.ledger;
    let scenario = &world.scenario;
    if ledger.rounds().snapshot_before(ledger.open_round()) == ledger.open_round() {
        let nodes = world.scenario.seats();
        let bounds = StorageBounds::usual(&scenario.rules, &scenario.widest_charter(), nodes);
        // The last snapshot of a run may follow closely on a regular one.
        let snapshots = bounds.snapshots + 1 + points_before_late_work(ledger);
        let bounds = StorageBounds { snapshots, ..bounds };
        for node in world.honest_validators() {
            check_node(node, bounds);
        }
        assert!(ledger_bytes(ledger) <= bounds.ledger_bytes, "I6: the ledger stays large");
    }
}

/// The members whose work has begun after round 0, and is in doubt or from the last tenth.
fn points_before_late_work(ledger: &Ledger) -> u64 {
    let Some(history) = ledger.model_history() else { return 0 };
    let open = ledger.open_round();
    let doubted = history.doubted_work(open).into_iter().map(|work| work.first_round);
    let firsts = ledger.members().invited().filter_map(|it| history.first_round(it.seat, open));
    let is_recent = |first: &u64| {
        let point = ledger.restore_points().get(&ledger.point_before(history, *first));
        let undone = point.map(|it| ledger.rounds().counted_batches() - it.batches);
        undone.is_some_and(|undone| undone <= ledger.charter().total_batches / 10)
    };
    doubted.chain(firsts.filter(is_recent)).filter(|first| *first > 0).count() as u64
}

/// The recent history is at most `Rules::max_history` rounds, and each member pins a stretch with
/// each draw and dispute.
pub fn check_ledger(world: &World) {
    let ledger = &world.ledger;
    let rules = ledger.rules();
    let spans = ledger.spans();
    let recent = ledger.open_round() - ledger.history_start();
    assert!(recent <= rules.max_history(), "I6: the recent history has {recent} rounds");
    let nodes = world.scenario.seats();
    let disputes = StorageBounds::disputes(nodes) as usize;
    assert!(spans.disputes().count() <= disputes, "I6: too many disputes are open");
    for seat in ledger.members().iter().map(|member| member.seat) {
        // A late span has one round of work, although it ends two rounds after its start.
        let is_late = |id: &SpanId| {
            world.truth.closed[id.first as usize].update_for(&id.author, id.first).is_none()
        };
        let drawn: u64 = spans
            .replayed_by(seat)
            .map(|(id, span)| span.end - id.first - u64::from(is_late(id)))
            .sum();
        let is_bounded = drawn <= 2 * rules.span_rounds
            && spans.challenged_by(seat).count() <= MAX_CHALLENGES
            && ledger.proposals().backed_by(seat).count() <= MAX_BACKINGS;
        assert!(is_bounded, "I6: {seat} has too many draws, disputes or backings");
    }
    // Encoding is slow, and the bound for the rounds that the ledger has is the tighter one.
    if ledger.height().is_multiple_of(16) {
        let worst = worst(world);
        // Answers have a bound of their own, which would dwarf everything else.
        let bytes = worst.ledger_bytes - (disputes * MAX_ANSWERS * MAX_ANSWER_HASHES * 32) as u64;
        let share = bytes * (ledger.rounds().iter().count() as u64 + 8) / (worst.updates / nodes);
        assert!(ledger_bytes(ledger) <= share.min(bytes), "I6: the ledger is large");
    }
}

/// The size of the encoded ledger, without the parts that have bounds of their own.
fn ledger_bytes(ledger: &Ledger) -> u64 {
    let games = ledger.spans().disputes();
    let answers = games.flat_map(|game| game.transcript(Vec::new()).answers).flatten();
    let apart = borsh::object_length(&(ledger.accounts(), ledger.proposals())).unwrap()
        + borsh::object_length(ledger.convictions().recent()).unwrap()
        + 32 * answers.count();
    (ledger.to_snapshot().len() - apart) as u64
}

fn check_node(node: &Node, bounds: StorageBounds) {
    let updates = node.inventory.updates.len();
    let snapshots = node.inventory.snapshots.len();
    let steps = node.inventory.steps.len() as u64;
    assert!(steps <= node.ledger.rules().max_history() + 1, "I6: a node stores {steps} steps");
    assert!(
        updates as u64 <= bounds.updates && snapshots as u64 <= bounds.snapshots,
        "I6: node {} stores {updates} updates and {snapshots} snapshots, above {bounds:?}",
        node.index
    );
}
