//! The totals of each member, which follow the weights and decide nothing.

use neuroshard_protocol::{Amendment, DataChange, Ledger, Rules, Seat, Totals, Window};

use super::{SIX, amendment, audited, rollback, source};
use crate::federation::{ALL, Federation, rules, with_charter};

/// The tokens of one update: two steps of one batch.
const UPDATE: u64 = 200;

fn credited(rules: Rules) -> Rules {
    Rules { keeps_credits: true, ..rules }
}

fn totals(f: &Federation, round: u64) -> Totals {
    f.ledger.credits().unwrap().before_round(round).unwrap().clone()
}

fn updates(totals: &Totals) -> Vec<u64> {
    totals.members.values().map(|member| member.trained_tokens / UPDATE).collect()
}

#[test]
fn credits_only_add_to_a_snapshot_and_the_root_covers_them() {
    let [plain, kept] = [rules(4), credited(rules(4))].map(|rules| {
        let mut f = Federation::new(&rules);
        f.run_to(9);
        f.ledger
    });
    assert!(plain.credits().is_none() && kept.to_snapshot().starts_with(&plain.to_snapshot()));
    assert_eq!(Ledger::from_snapshot(&kept.to_snapshot(), kept.root()).as_ref(), Ok(&kept));
    assert!(Ledger::from_snapshot(&plain.to_snapshot(), kept.root()).is_err());
    assert!(Ledger::from_snapshot(&kept.to_snapshot(), plain.root()).is_err());
}

#[test]
fn a_rollback_restores_the_work_and_keeps_the_pay_and_those_who_have_left() {
    let mut f = Federation::new(&credited(Rules { restore_points: 3, ..rules(4) }));
    f.run_to(6);
    f.amend(&amendment(|it| it.data = DataChange::Mixture(vec![source(1, 1), source(2, 3)])));
    f.run_to(11);
    let before = totals(&f, 11);
    assert_eq!(updates(&before), [10; 4]);
    let datasets = before.datasets.iter().map(|it| (it.contributor.0, it.tokens / UPDATE));
    assert_eq!(Vec::from_iter(datasets), [(0, 24), (1, 4), (2, 12)]);

    // The rollback's own snapshot soon replaces this restore point, and its totals go with it.
    let restored = totals(&f, 4);
    f.amend(&Amendment { rollback: Some(4), ..Amendment::removal(Seat(3)) });
    f.pass(Window::Draw);
    let after = totals(&f, f.open());
    assert!(!f.is_member(3));
    assert_eq!((updates(&after), &after.datasets), (vec![4; 4], &restored.datasets));
    assert!(after.members[&Seat(3)].earned >= before.members[&Seat(3)].earned);
    // A restore point that the rollback has undone still has its own totals.
    f.amend(&rollback(8));
    assert_eq!(updates(&totals(&f, f.open())), [7; 4]);
    f.amend(&rollback(0));
    assert_eq!(updates(&totals(&f, f.open())), [0; 4]);
}

#[test]
fn the_totals_of_some_weights_stay_while_audits_and_pay_go_on() {
    let mut f = Federation::with_draws(&credited(audited(6)), &[(0, 5, 8), (1, 5, 8)]);
    f.train_to(10, &SIX);
    let stated = totals(&f, 10);
    let span = f.span(5, 8);
    f.each(&[0, 1], |f, m| f.draw(m, span));
    f.each(&[0, 1], |f, m| f.testimony(m, span, 0));
    f.pass(Window::Draw);
    f.equivocate(4);
    assert_eq!(totals(&f, 10), stated);

    f.round(&[0, 1, 2, 3, 5]);
    let next = totals(&f, 11);
    let audited = next.members.values().map(|member| member.audited_tokens / UPDATE);
    assert_eq!(Vec::from_iter(audited), [2, 2, 0, 0, 0, 0]);
    assert_eq!(next.replayed_tokens, 2 * UPDATE);
    for member in SIX {
        assert_eq!(next.members[&f.seat(member)].earned, f.total(member));
    }
}

#[test]
fn the_final_totals_include_the_last_audits_and_then_stay() {
    let rules = with_charter(audited(4), |charter| charter.total_batches = 16);
    let mut f = Federation::with_draws(&credited(rules), &[(0, 3, 0)]);
    f.train_to(2, &ALL);
    assert!(f.ledger.is_finished() && !f.ledger.credits().unwrap().is_settled());
    let span = f.span(3, 0);
    f.block([f.draw(0, span)]);
    f.block([f.testimony(0, span, 0)]);
    f.pass(Window::Draw);
    let last = totals(&f, 2);
    assert!(f.ledger.credits().unwrap().is_settled());
    assert_eq!(last.members[&Seat(0)].audited_tokens, 2 * UPDATE);
    assert_eq!(last.members[&Seat(0)].earned, f.total(0));
    f.block([f.pay_member(0, 1, 500)]);
    assert_eq!(totals(&f, 2), last);
}

#[test]
fn the_stated_totals_do_not_grow_with_the_run() {
    let mut f = Federation::new(&credited(Rules { restore_points: 3, ..rules(4) }));
    f.run_to(158);
    let credits = f.ledger.credits().unwrap();
    let stated = (0..200).filter(|round| credits.before_round(*round).is_some());
    assert_eq!(Vec::from_iter(stated), [f.restore_points(), vec![157, 158]].concat());
}
