//! Rewards, and their flow through the deposit to its owner.

use neuroshard_protocol::{
    Amendment, Amount, DataChange, Economy, MAX_SUPPLY, MemberFunds, Payload, Rules, Seat,
    SnapshotRef, Window,
};

use super::{amendment, audited, source};
use crate::federation::{ALL, Federation, grant, hash, rules, rules_with, snapshot, with_charter};

#[test]
fn pay_enters_the_deposit_at_each_close_and_what_exceeds_the_reserve_flows_to_the_owner() {
    let funds =
        |deposit, unsettled, balance| MemberFunds { deposit, unsettled, reserve: 20_000, balance };
    let mut f = Federation::new(&rules(4));
    f.round(&ALL);
    assert_eq!(f.funds(0), funds(1000, 1000, 0));
    f.train_to(27, &ALL);
    f.tick(Window::Draw, 1);
    assert_eq!(f.funds(0), funds(27_000, 27_000, 0));
    f.tick(Window::Draw, 1);
    assert_eq!(f.funds(0), funds(21_000, 1000, 6000));
}

#[test]
fn pay_does_not_depend_on_the_absence_of_others_or_the_length_of_a_round() {
    let mut f = Federation::new(&rules(4));
    f.round(&[0, 1, 2]);
    f.amend(&amendment(|it| it.inner_steps = Some(50)));
    f.round(&ALL);
    assert_eq!(ALL.map(|m| f.total(m)), [2000, 2000, 2000, 1000]);
}

#[test]
fn later_pay_queues_behind_an_unsettled_span_without_keeping_its_records() {
    let mut f = Federation::with_draws(&audited(4), &[(0, 3, 2)]);
    f.train_to(4, &ALL);
    let span = f.span(3, 2);
    f.block([f.draw(0, span)]);
    f.run_to(12);
    assert_eq!(f.ledger.spans().iter().count(), 1);
    assert_eq!(f.ledger.spans().get(&span).unwrap().queued_pay, 8000);
    assert_eq!([1, 3].map(|m| f.balance(m)), [8000, 0]);
    f.block([f.testimony(0, span, 0)]);
    assert_eq!([1, 3].map(|m| f.balance(m)), [8000, 8000]);
}

#[test]
fn a_settled_span_passes_its_queue_on_to_an_older_one() {
    let mut f = Federation::new(&audited(2));
    f.train_to(12, &[0, 1]);
    f.block([0, 2].map(|first| f.draw(0, f.span(1, first))));
    f.pass(Window::Draw);
    f.block([f.testimony(0, f.span(1, 2), 0)]);
    assert_eq!((f.funds(1).unsettled, f.balance(1)), (12_000, 0));
}

#[test]
fn no_amendment_lowers_the_reserve_behind_an_unsettled_span() {
    let mut before = Federation::new(&rules_with(&[grant(1, 2); 4]));
    before.run_to(20);
    before.train_to(22, &ALL);
    let economy = Economy { round_pay: Amount(100), ..before.ledger.charter().economy };
    for (lower, reserve) in [
        (amendment(|it| it.audit_percent = Some(100)), 8000),
        (amendment(|it| it.audit_percent = Some(0)), 0),
        (amendment(|it| it.economy = Some(economy)), 4000),
        (amendment(|it| it.total_batches = Some(1)), 0),
        (before.change(3, |it| it.shares = Some(1)), 20_000),
    ] {
        let mut f = before.clone();
        f.amend(&lower);
        assert_eq!((f.funds(3).deposit, f.balance(3)), (44_000, 0), "{lower:?}");
        f.pass(Window::Draw);
        assert_eq!((f.funds(3).deposit, f.total(3)), (reserve, 44_000), "{lower:?}");
    }
}

#[test]
fn the_reserve_follows_the_last_nonzero_grant_of_batches() {
    let mut f = Federation::new(&rules(4));
    for (batches, reserve) in [(3, 60_000), (0, 60_000), (2, 40_000)] {
        f.amend(&f.change(3, |it| it.shares = Some(batches)));
        assert_eq!(f.funds(3).reserve, reserve);
    }
}

#[test]
fn the_reserves_are_paid_out_after_the_run_once_no_audit_involves_them() {
    let rules = with_charter(audited(4), |charter| charter.total_batches = 16);
    let mut f = Federation::with_draws(&rules, &[(0, 3, 0)]);
    f.train_to(2, &ALL);
    f.block([f.draw(0, f.span(3, 0))]);
    f.pass(Window::Draw);
    assert_eq!(ALL.map(|m| f.balance(m)), [0, 2000, 2000, 0]);
    f.block([f.testimony(0, f.span(3, 0), 0)]);
    assert_eq!(ALL.map(|m| f.balance(m)), [4000, 2000, 2000, 2000]);
}

#[test]
fn with_p_zero_nothing_is_drawn_or_paid() {
    let mut rules = Rules { data: Some(source(0, 1)), ..rules(4) };
    rules.first_charter.audit_percent = 0;
    rules.first_charter.economy.uptime_pay = Amount(800);
    let mut f = Federation::new(&rules);
    f.train_to(4, &ALL);
    assert_eq!((f.ledger.spans().iter().count(), f.ledger.supply().minted), (0, 0));
}

#[test]
fn nothing_is_paid_beyond_the_maximum_supply() {
    let mut rules = Rules { data: Some(source(0, 1)), ..audited(4) };
    rules.first_charter.economy.round_pay = Amount(u64::MAX);
    rules.first_charter.economy.uptime_pay = Amount(u64::MAX);
    let mut f = Federation::new(&rules);
    f.run_to(6);
    f.equivocate(1);
    assert_eq!(f.ledger.supply().minted, MAX_SUPPLY);
}

#[test]
fn the_validators_that_confirm_a_snapshot_share_the_uptime_pay_by_votes() {
    let mut rules = rules_with(&[1, 1, 2, 4].map(|votes| grant(votes, 1)));
    rules.first_charter.economy.uptime_pay = Amount(800);
    let mut f = Federation::new(&rules);
    f.train_to(3, &ALL);
    f.each(&ALL, Federation::receipt);
    f.close();
    let uptime = |f: &Federation| ALL.map(|m| f.total(m) - 4000);
    let wrong = SnapshotRef { blob: snapshot(9), state: hash(1) };
    f.block([f.snapshot(0, 4), (1, Payload::Snapshot { round: 4, snapshot: wrong })]);
    assert_eq!(uptime(&f), [0; 4]);
    f.block([f.snapshot(3, 4)]);
    f.block([f.snapshot(2, 4)]);
    assert_eq!(uptime(&f), [400, 0, 800, 1600]);
    // The last snapshot pays for the rounds since the previous one.
    f.amend(&amendment(|it| it.total_batches = Some(1)));
    f.each(&ALL, |f, m| f.snapshot(m, 5));
    assert_eq!(uptime(&f), [500, 100, 1000, 2000]);
}

#[test]
fn the_contributors_of_a_spans_mixture_are_paid_by_weight_when_it_settles() {
    let mut f = Federation::new(&Rules { data: Some(source(0, 1)), span_rounds: 8, ..rules(4) });
    f.train_to(2, &ALL);
    let sources = vec![source(0, 1), source(1, 3)];
    f.amend(&amendment(|it| it.data = DataChange::Mixture(sources.clone())));
    assert_eq!((f.ledger.sources(), f.ledger.datasets_in_use().len()), (sources.clone(), 2));
    f.train_to(11, &ALL);
    f.replace_key(1, 7);
    assert_eq!(f.total(0), 10_000);
    f.pass(Window::Draw);
    // A tenth of what four members have earned in two rounds, and then in eight.
    assert_eq!([0, 7, 2].map(|m| f.total(m) - 10_000), [800 + 800, 2400, 0]);
}

#[test]
fn nothing_is_minted_for_a_contributor_that_has_left() {
    let mut f = Federation::new(&Rules { data: Some(source(3, 1)), ..rules(4) });
    f.amend(&Amendment::removal(Seat(3)));
    f.run_to(3);
    assert_eq!(f.ledger.supply().minted, 3 * 2000);
}

#[test]
fn an_authors_own_dataset_pay_queues_behind_its_drawn_span() {
    let queued = |contributor| {
        let rules = Rules { data: Some(source(contributor, 1)), ..audited(4) };
        let mut f = Federation::with_draws(&rules, &[(0, 3, 0)]);
        f.train_to(2, &ALL);
        f.block([f.draw(0, f.span(3, 0))]);
        f.train_to(4, &ALL);
        f.pass(Window::Draw);
        f.ledger.spans().get(&f.span(3, 0)).unwrap().queued_pay
    };
    assert_eq!([queued(1), queued(3)], [2000, 2200]);
}
