//! Members without votes follow the chain and train, and nothing waits for them to vote.

use neuroshard_protocol::{Amendment, ByzantineFraction, LedgerEvent, Seat};

use super::adversary::back;
use super::scenario::{MINUTE, SECOND, Scenario, first_id};
use super::script::Script;
use crate::ledger::amendment;

/// Trainers with these votes, which audit at this rate.
fn federation(votes: &[u32], audit_percent: u8) -> Script {
    let mut scenario = Scenario::fast(votes.len(), 1);
    scenario.rules.first_charter.audit_percent = audit_percent;
    for (member, votes) in scenario.members.iter_mut().zip(votes) {
        member.grant.votes = *votes;
    }
    Script::new(scenario)
}

#[test]
fn a_member_without_votes_follows_the_chain_and_its_statements_are_included() {
    for votes in [&[1, 0][..], &[1, 1, 1, 1, 0]] {
        let mut script = federation(votes, 100);
        script.expect_round(12, 2 * MINUTE);
        script.expect(MINUTE, |world| world.last_counted(&world.ledger).len() == votes.len());
        let world = &script.world;
        let follower = votes.len() - 1;
        let has_attested = |(_, event): &(_, LedgerEvent)| match event {
            LedgerEvent::SpanAttested { auditor, .. } => *auditor == first_id(follower),
            _ => false,
        };
        assert!(world.events.iter().any(has_attested));
        assert_eq!([0, follower].map(|node| world.chain.hosts[node].first_vote()), [Some(1), None]);
    }
}

#[test]
fn the_absence_of_members_without_votes_stops_neither_blocks_nor_amendments() {
    let mut script = federation(&[1, 1, 0, 0, 0], 0);
    script.expect_round(2, MINUTE);
    script.world.chain.set_links(|a, _| a < 2);
    script.run_for(30 * SECOND);
    // They have most of the weight, so rounds stop until an amendment lowers f.
    let stalled = script.world.ledger.open_round();
    script.run_for(30 * SECOND);
    assert_eq!(script.world.ledger.open_round(), stalled);
    script.world.approve(amendment(|it| it.byzantine_fraction = Some(ByzantineFraction::ZERO)));
    script.expect(2 * MINUTE, |world| world.ledger.open_round() >= stalled + 10);

    script.world.chain.heal();
    script.expect_round(stalled + 12, MINUTE);
    script.expect(MINUTE, |world| world.last_counted(&world.nodes[4].ledger).len() == 5);
}

#[test]
fn a_member_without_votes_leaves_on_its_own_request() {
    let mut script = federation(&[1, 1, 0], 100);
    script.expect_round(2, MINUTE);
    let world = &mut script.world;
    let request = back(&world.ledger, Amendment::removal(Seat(2)), true);
    world.chain.state(world.now, 2, vec![request]);
    script.expect(MINUTE, |world| world.nodes.iter().all(|it| it.ledger.members().len() == 2));
    assert!(script.world.counted(2) >= 2 && script.world.is_paid_in_full(2));
}

#[test]
fn a_member_votes_from_the_block_after_the_amendment_that_gives_it_votes() {
    let mut script = federation(&[1, 0], 100);
    script.expect_round(2, MINUTE);
    script.world.approve(amendment(|it| it.members.entry(Seat(1)).or_default().votes = Some(1)));
    script.expect(MINUTE, |world| world.ledger.members().total_votes() == 2);
    let amended = script.world.ledger.height();
    script.expect_round(6, MINUTE);
    assert_eq!(script.world.chain.hosts[1].first_vote(), Some(amended + 1));
}
