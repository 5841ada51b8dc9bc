//! Open admission, vesting, and upgrades of the rules.

use neuroshard_protocol::{
    Amount, LedgerEvent, Payload, RULES_VERSION, RefusalReason, Rules, RulesUpgrade,
    UPGRADE_NOTICE, Window,
};

use crate::audits::{buy, chance};
use crate::federation::{ALL, Federation, STAKE, Statement, rules, rules_with};

pub const NEWCOMER: usize = 4;
const EVERYBODY: [usize; 5] = [0, 1, 2, 3, NEWCOMER];

pub fn join(f: &Federation, stranger: usize) -> Statement {
    (stranger, Payload::Join { height: f.height() })
}

/// An open federation of four, which a stranger has just joined.
pub fn with_newcomer() -> Federation {
    let mut f = Federation::new(&Rules { is_open: true, ..rules(4) });
    f.block([join(&f, NEWCOMER)]);
    f
}

/// Everybody trains a span, and that of the newcomer is audited. Returns whether anybody drew it.
fn audited_span(f: &mut Federation, newcomer: usize) -> bool {
    let span = f.span(newcomer, f.open());
    f.train_to(span.first + 2, &[0, 1, 2, 3, newcomer]);
    let draws: Vec<_> = ALL.into_iter().filter_map(|m| f.lottery_draw(m, span)).collect();
    f.block(draws.clone());
    f.block(draws.iter().map(|(m, _)| f.testimony(*m, span, 0)).collect::<Vec<_>>());
    f.pass(Window::Draw);
    !draws.is_empty()
}

#[test]
fn a_stranger_earns_its_stake_with_audited_work() {
    let mut f = with_newcomer();
    f.requested_batches[NEWCOMER] = 16;
    assert_eq!(f.ledger.first_stake(), 20_000);
    let mut audited = 0;
    while f.member(NEWCOMER).is_newcomer() {
        audited += u64::from(audited_span(&mut f, NEWCOMER));
        assert_eq!(f.paid(NEWCOMER), audited * 2000);
        let last = f.ledger.closed(f.open() - 1).unwrap().update_from(&f.id(NEWCOMER)).unwrap();
        assert_eq!((last.weight, last.data.batches), (0, 1));
    }
    assert!(audited == 10 && (22..60).contains(&f.open()), "{audited} by {}", f.open());
    assert_eq!((f.member(NEWCOMER).stake, f.member(NEWCOMER).granted), (20_000, 0));
    f.round(&EVERYBODY);
    assert_eq!(f.ledger.closed(f.open() - 1).unwrap().counted().count(), 5);
}

#[test]
fn a_newcomers_span_is_drawn_once_on_average() {
    let mut f = with_newcomer();
    f.train_to(2, &EVERYBODY);
    assert_eq!(ALL.map(|m| chance(&f, m, f.span(NEWCOMER, 0))), [0.25; 4]);
}

#[test]
fn newcomers_share_a_tenth_of_all_stake_per_audit_window() {
    let mut f = Federation::new(&Rules { is_open: true, ..rules_with(&[10_000; 4]) });
    for newcomer in [4, 5] {
        f.block([join(&f, newcomer)]);
        while f.paid(newcomer) < 20_000 {
            audited_span(&mut f, newcomer);
        }
    }
    assert_eq!((f.member(4).stake, f.member(5).is_newcomer()), (4000, true));
    f.tick(Window::Audit, 3);
    assert!(f.member(5).is_newcomer());
    f.tick(Window::Audit, 1);
    assert_eq!(f.member(5).stake, f.ledger.stake_where(|id, _| *id != f.id(5)) / 10);
}

#[test]
fn only_training_pay_vests_by_a_tenth_per_window_and_only_with_open_admission() {
    for is_open in [false, true] {
        let mut rules = Rules { is_open, audit_percent: 100, ..rules(4) };
        rules.economy.round_pay = Amount(STAKE / 8);
        let mut f = Federation::new(&rules);
        f.train_to(2, &ALL);
        f.pass(Window::Draw);
        let stakes = [3, 1, 4, 4, 4].map(|ticks| {
            f.tick(Window::Audit, ticks);
            (f.member(0).stake - STAKE) / 1000
        });
        assert_eq!(stakes, if is_open { [0, 100, 210, 250, 250] } else { [0; 5] });
        // Funds that are paid in never vote.
        let (member, amount) = (f.id(0), Amount(1000));
        f.block([(0, Payload::Unstake { member, amount, height: f.height() })]);
        f.block([(0, Payload::Stake { member, amount, height: f.height() })]);
        let stake = f.member(0).stake;
        f.tick(Window::Audit, 4);
        assert_eq!(f.member(0).stake, stake);
    }
}

#[test]
fn newcomers_decide_nothing_and_a_join_is_valid_once() {
    let closed = Federation::new(&rules(4));
    assert_eq!(closed.examine(&join(&closed, NEWCOMER)), Err(RefusalReason::InvitationNeeded));
    let mut f = Federation::new(&Rules { is_open: true, ..rules(4) });
    assert_eq!(f.examine(&join(&f, 0)), Err(RefusalReason::AlreadyMember(f.id(0))));
    // There is one place per eight validators, and the first in the block gets it.
    let first = join(&f, NEWCOMER);
    f.block([first.clone(), join(&f, 5)]);
    assert_eq!(f.examine(&join(&f, 5)), Err(RefusalReason::NoPlace { places: 1 }));
    let (member, height) = (f.id(NEWCOMER), f.height());
    for payload in [
        Payload::Invite { member: f.id(6), height },
        Payload::Present { height },
        Payload::Stake { member, amount: Amount(1), height },
        f.late(0).1,
        buy(0, f.span(0, 0)).1,
    ] {
        assert_eq!(f.examine(&(NEWCOMER, payload)), Err(RefusalReason::OnProbation));
    }
    f.block([(NEWCOMER, Payload::Leave { height })]);
    assert!(matches!(f.examine(&first), Err(RefusalReason::TooLate { .. })));
    assert_eq!(f.examine(&join(&f, 5)), Ok(()));
}

#[test]
fn a_newcomer_lapses_an_audit_window_after_its_last_attested_span() {
    let mut f = with_newcomer();
    f.tick(Window::Audit, 4);
    while !audited_span(&mut f, NEWCOMER) {}
    f.tick(Window::Audit, 4);
    assert!(f.is_member(NEWCOMER));
    f.tick(Window::Audit, 1);
    assert_eq!((f.is_member(NEWCOMER), f.examine(&join(&f, 5))), (false, Ok(())));
}

#[test]
fn a_fraudulent_newcomer_is_slashed_and_joins_are_paused() {
    let mut f = with_newcomer();
    while !audited_span(&mut f, NEWCOMER) {}
    f.variants[NEWCOMER] = 1;
    let span = f.span(NEWCOMER, f.open());
    f.train_to(span.first + 2, &EVERYBODY);
    f.block([buy(0, span)]);
    f.prove_fraud(0, span);
    assert_eq!(f.paid(NEWCOMER), 0);
    assert_eq!(f.examine(&join(&f, NEWCOMER)), Err(RefusalReason::Ejected(f.id(NEWCOMER))));
    let round = f.open() + 20;
    f.train_to(round - 1, &ALL);
    assert_eq!(f.examine(&join(&f, 5)), Err(RefusalReason::ClosedUntil { round, now: f.open() }));
    f.round(&ALL);
    f.block([join(&f, 5)]);
}

#[test]
fn newer_rules_hold_from_a_block_on_and_an_old_program_stops_before_it() {
    let mut f = Federation::new(&rules(4));
    let say = |f: &Federation, member: usize, version: u32, block: u64| {
        (member, Payload::Upgrade { upgrade: RulesUpgrade { version, block }, height: f.height() })
    };
    let (version, block) = (RULES_VERSION + 1, UPGRADE_NOTICE + 3);
    let old = f.examine(&say(&f, 0, RULES_VERSION, block));
    assert_eq!(old, Err(RefusalReason::OldVersion { now: RULES_VERSION }));
    let soon = f.examine(&say(&f, 0, version, UPGRADE_NOTICE));
    assert_eq!(soon, Err(RefusalReason::UpgradeTooSoon { least: UPGRADE_NOTICE + 1 }));
    let first = [(0, block), (1, block), (2, block + 1)];
    assert_eq!(f.block(first.map(|(m, block)| say(&f, m, version, block))), []);
    let upgrade = RulesUpgrade { version, block };
    assert_eq!(f.block([say(&f, 3, version, block)]), [LedgerEvent::UpgradeAgreed(upgrade)]);
    assert_eq!(f.ledger.unknown_upgrade(), Some(upgrade));
    assert_eq!(f.examine(&say(&f, 3, version, block)), Err(RefusalReason::Repeated));
    while f.height() < block {
        assert_eq!(f.ledger.check_version(), Ok(()));
        f.block([]);
    }
    let error = f.ledger.apply(&f.ledger.next_block([])).unwrap_err().to_string();
    assert!(error.contains("upgrade it"), "{error}");
}
