//! Validators agree on blocks while they have a quorum, also against Byzantine ones.

use super::conditions::Conditions;
use super::proposer::Trick;
use super::scenario::{MINUTE, MemberSetup, SECOND, Scenario, first_id};
use super::validators::Validators;

#[test]
fn four_validators_agree_and_stop_without_a_quorum() {
    let mut validators = Validators::honest(4, 1);
    let conditions = Conditions { delay: 5..50, duplicates: 0.1, ..Conditions::default() };
    validators.chain.set_conditions(conditions);
    assert!(validators.run_to(20, MINUTE));
    // Each block costs a validator about one disk sync before each of its two votes.
    let syncs = validators.chain.hosts[0].syncs;
    assert!(syncs <= 3 * 21, "{syncs} syncs for 20 blocks");

    // One of four may be offline.
    validators.chain.set_links(|a, _| a != 3);
    let height = validators.height();
    assert!(validators.run(MINUTE, |it| it.height() > height + 10));

    // With two offline, nothing is decided.
    validators.chain.set_links(|a, _| a < 2);
    validators.run_for(2 * SECOND);
    let height = validators.height();
    validators.run_for(MINUTE);
    assert_eq!(validators.height(), height);

    // All return, and fetch the blocks that they missed.
    validators.chain.heal();
    assert!(validators.run_to(height + 5, MINUTE));
    validators.check();
}

/// An amendment gives a fifth validator 6 of 10 votes. After it, nothing is decided without that.
#[test]
fn votes_count_from_the_height_where_they_change() {
    let mut scenario = Scenario::fast(4, 2);
    let invitee = MemberSetup { is_founder: false, ..MemberSetup::founder(6, 1) };
    scenario.members.push(invitee.clone());
    let mut validators = Validators::new(&scenario);
    validators.chain.set_links(|a, _| a != 4);
    assert!(validators.run(MINUTE, |it| it.height() == 3));
    validators.approved = Some(validators.ledger.invitation(first_id(4), invitee.grant));
    assert!(validators.run(MINUTE, |it| it.ledger.members().total_votes() == 10));
    let amended = validators.height();
    validators.run_for(MINUTE);
    assert_eq!(validators.height(), amended);

    validators.chain.heal();
    assert!(validators.run_to(amended + 5, MINUTE));
    validators.chain.set_links(|a, b| (a, b) == (4, 0));
    let height = validators.height();
    assert!(validators.run(MINUTE, |it| it.height() > height + 3), "7 of 10 votes are enough");
    validators.check();
}

#[test]
fn invalid_blocks_cost_a_round_and_are_never_committed() {
    let mut scenario = Scenario::fast(4, 3);
    scenario.members[2].is_honest = false;
    scenario.strategy.tricks = vec![Trick::Invalid];
    let mut validators = Validators::new(&scenario);
    assert!(validators.run_to(20, 3 * MINUTE));
    validators.check();
    let chain = &validators.chain;
    assert!(chain.coalition.borrow().built.len() >= 4);
    assert!((1..=20).all(|height| !chain.is_hostile(chain.block(height))));
}

/// One of four validators runs as twins. Two of the others see one twin, and the last sees the
/// other.
#[test]
fn an_equivocating_validator_is_convicted() {
    let mut validators = Validators::with_twins(4, &[0], 4);
    validators.chain.set_links(|a, b| ![(3, 0), (4, 1), (4, 2)].contains(&(a, b)));
    assert!(validators.run_to(20, 10 * MINUTE));
    validators.check();
    assert_eq!(validators.convicted(), [0].into());
}
