//! Members without votes follow the chain and train, and nothing waits for them to vote.

use neuroshard_protocol::consensus::vote_of;
use neuroshard_protocol::{Amendment, ByzantineFraction, LedgerEvent, Payload, Seat};

use super::member::Member;
use super::{
    HONEST, SECOND, approve, check, describe, federation_with, last_counted, ledger, run_to,
};
use crate::federation::{grant, rules_with, with_epoch};
use crate::ledger::amendment;
use crate::network::Network;

/// Trainers with these votes, which audit every span.
fn federation(votes: &[u32]) -> Network<Member> {
    let grants = Vec::from_iter(votes.iter().map(|votes| grant(*votes, 1)));
    let rules = with_epoch(rules_with(&grants), |epoch| epoch.audit_percent = 100);
    federation_with(rules, 1, &vec![HONEST; votes.len()])
}

#[test]
fn a_member_without_votes_follows_the_chain_and_its_statements_are_included() {
    for votes in [&[1, 0][..], &[1, 1, 1, 1, 0]] {
        let mut network = federation(votes);
        assert!(run_to(&mut network, 12, 60 * SECOND), "{}", describe(&network));
        check(&network);
        let follower = network.machines[votes.len() - 1].id();
        let validator = &network.machines[0];
        assert_eq!(last_counted(ledger(&network, 0)).len(), votes.len());
        let has_attested = |event: &LedgerEvent| match event {
            LedgerEvent::SpanAttested { auditor, .. } => *auditor == follower,
            _ => false,
        };
        assert!(validator.events.iter().any(has_attested));
        // Skip each message's kind, height and length.
        let heard = network.machines.iter().flat_map(|member| &member.heard);
        let votes = Vec::from_iter(heard.filter_map(|message| vote_of(message.get(13..)?)));
        assert!(!votes.is_empty() && votes.iter().all(|vote| vote.signature.signer != follower));
    }
}

#[test]
fn the_absence_of_members_without_votes_stops_neither_blocks_nor_amendments() {
    let mut network = federation(&[1, 1, 0, 0, 0]);
    assert!(run_to(&mut network, 2, 60 * SECOND));
    network.set_links(|a, b| a < 2 && b < 2);
    network.run_for(30 * SECOND);
    // They have most of the weight, so rounds stop until an amendment lowers f.
    let stalled = ledger(&network, 0).open_round();
    network.run_for(30 * SECOND);
    assert_eq!(ledger(&network, 0).open_round(), stalled);
    approve(&mut network, &amendment(|it| it.byzantine_fraction = Some(ByzantineFraction::ZERO)));
    let goes_on = |network: &Network<Member>| ledger(network, 0).open_round() >= stalled + 10;
    assert!(network.run(120 * SECOND, goes_on), "{}", describe(&network));

    network.set_links(|_, _| true);
    let all_count = |network: &Network<Member>| last_counted(ledger(network, 4)).len() == 5;
    assert!(run_to(&mut network, stalled + 12, 60 * SECOND), "{}", describe(&network));
    assert!(network.run(60 * SECOND, all_count), "{}", describe(&network));
    check(&network);
}

#[test]
fn a_member_without_votes_leaves_on_its_own_request() {
    let mut network = federation(&[1, 1, 0]);
    assert!(run_to(&mut network, 2, 60 * SECOND));
    let amendment = Box::new(Amendment::removal(Seat(2)));
    let request = |height| Payload::Back { amendment: amendment.clone(), is_backed: true, height };
    network.act(2, |member, now| member.state(now, request));
    let has_left = |member: &Member| member.ledger().unwrap().members().len() == 2;
    assert!(network.run(60 * SECOND, |network| network.machines.iter().all(has_left)));
    assert!(ledger(&network, 0).accounts().balance(&network.machines[2].id()) >= 2000);
    check(&network);
}

#[test]
fn a_member_votes_from_the_block_after_the_amendment_that_gives_it_votes() {
    let mut network = federation(&[1, 0]);
    assert!(run_to(&mut network, 2, 60 * SECOND));
    approve(&mut network, &amendment(|it| it.members.entry(Seat(1)).or_default().votes = Some(1)));
    assert!(run_to(&mut network, 6, 60 * SECOND), "{}", describe(&network));
    assert_eq!(ledger(&network, 0).members().total_votes(), 2);
    check(&network);
}
