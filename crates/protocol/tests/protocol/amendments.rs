//! Votes, what each amendment changes and when, restore points, and rollbacks.

use neuroshard_protocol::{
    Amendment, Amount, BlobRef, ByzantineFraction, DataSource, Economy, LearningRate, LedgerEvent,
    Member, PayReason, Payload, Refusal, RefusalReason, RoundPlan, Rules, SpanPhase,
    TrainingChanges, Window,
};

use crate::audits::{buy, chance};
use crate::federation::{
    ALL, Federation, STAKE, Statement, hash, rules, rules_with, snapshot, state,
};

pub fn training(change: impl FnOnce(&mut TrainingChanges)) -> Amendment {
    let mut amendment = Amendment::default();
    change(&mut amendment.training);
    amendment
}

pub fn rollback(round: u64) -> Amendment {
    Amendment { rollback: Some(round), ..Amendment::default() }
}

pub fn source(f: &Federation, contributor: usize, weight: u32) -> DataSource {
    let bundle = BlobRef { hash: hash(3000 + contributor as u64), size_bytes: 100 };
    DataSource { bundle, weight, contributor: f.id(contributor) }
}

impl Federation {
    pub fn vote(&self, member: usize, amendment: &Amendment) -> Statement {
        (member, Payload::Propose { amendment: Box::new(amendment.clone()), height: self.height() })
    }

    /// All validators vote for an amendment.
    #[track_caller]
    pub fn amend(&mut self, amendment: &Amendment) -> Vec<LedgerEvent> {
        let events = self.each(&self.validators(), |f, m| f.vote(m, amendment));
        assert_eq!(self.ledger.last_amendment(), Some(amendment));
        events
    }

    /// Why nobody can vote for an amendment.
    #[track_caller]
    pub fn objection(&self, amendment: &Amendment) -> String {
        self.examine(&self.vote(0, amendment)).unwrap_err().to_string()
    }

    fn plan(&self, round: u64) -> RoundPlan {
        self.ledger.rounds()[&round].plan.clone()
    }

    /// Trains, and lets the draw windows pass so that the history is pruned.
    fn run_to(&mut self, open: u64) {
        while self.open() < open {
            self.round(&self.validators());
            self.pass(Window::Draw);
        }
    }

    fn restore_points(&self) -> Vec<u64> {
        self.ledger.restore_points().keys().copied().collect()
    }
}

#[test]
fn an_amendment_needs_more_than_two_thirds_of_all_stake() {
    let mut f = Federation::new(&rules(6));
    let pay = |f: &Federation, atoms| {
        let economy = Economy { round_pay: Amount(atoms), ..*f.ledger.economy() };
        Amendment { economy: Some(economy), ..Amendment::default() }
    };
    let wanted = pay(&f, 10);
    let other = pay(&f, 11);
    f.each(&[0, 1, 2, 3], |f, m| f.vote(m, &wanted));
    f.block([f.vote(4, &other)]);
    assert_eq!(f.examine(&f.vote(0, &wanted)), Err(RefusalReason::Repeated));
    // A withdrawn vote does not count, and cannot be replayed.
    let old = f.vote(5, &other);
    f.block([old.clone()]);
    f.block([f.vote(5, &Amendment::default()), f.vote(0, &Amendment::default())]);
    assert!(matches!(f.examine(&old), Err(RefusalReason::TooLate { .. })));
    f.block([f.vote(5, &wanted)]);
    assert_eq!((f.ledger.proposals().len(), f.ledger.economy().round_pay), (2, Amount(1000)));
    f.block([f.vote(0, &wanted)]);
    assert_eq!((f.ledger.proposals().len(), f.ledger.economy().round_pay), (0, Amount(10)));
}

#[test]
fn impossible_amendments_are_refused_with_their_reason() {
    let mut f = Federation::new(&Rules { total_batches: 16, ..rules(4) });
    let stakes = |all: &[(usize, u64)]| Amendment {
        stakes: all.iter().map(|&(m, stake)| Member { id: f.id(m), stake }).collect(),
        ..Amendment::default()
    };
    let economy = Some(Economy { dataset_percent: 51, ..*f.ledger.economy() });
    let byzantine_fraction = Some(ByzantineFraction(1001));
    for (amendment, words) in [
        (training(|it| it.lr = Some(LearningRate::new(f64::NAN))), "optim.lr"),
        (training(|it| it.lr = Some(LearningRate::new(-1e-3))), "optim.lr"),
        (training(|it| it.inner_steps = Some(0)), "inner_steps is 0"),
        (training(|it| it.inner_steps = Some(u64::MAX)), "from 1 to 8192"),
        (training(|it| it.total_batches = Some(0)), "total_batches is 0"),
        (training(|it| it.audit_percent = Some(101)), "audit_percent is 101"),
        (training(|it| it.sources = Some(vec![])), "a mixture"),
        (training(|it| it.sources = Some(vec![source(&f, 0, 0)])), "a mixture"),
        (training(|it| it.sources = Some(vec![source(&f, 0, 1); 2])), "a mixture"),
        (Amendment { economy, ..Amendment::default() }, "dataset_percent is 51"),
        (Amendment { byzantine_fraction, ..Amendment::default() }, "byzantine_fraction"),
        (Amendment { remove: Some(f.id(5)), ..Amendment::default() }, "not a member"),
        (stakes(&[(5, 1)]), "not a member"),
        (stakes(&[(1, 0)]), "one stake"),
        (stakes(&[(1, 1), (1, 2)]), "one stake"),
        (stakes(&[(1, u64::MAX)]), "too large"),
        (rollback(0), "no restore point"),
    ] {
        assert!(f.objection(&amendment).contains(words), "{amendment:?}");
    }
    // A vote that the end of the run overtakes is dropped.
    let longer = training(|it| it.total_batches = Some(100));
    f.block([f.vote(0, &longer)]);
    f.train_to(2, &ALL);
    assert!(f.objection(&longer).contains("finished"));
    f.block([]);
    assert!(f.ledger.proposals().is_empty());
}

#[test]
fn training_changes_leave_the_two_fixed_plans_alone() {
    let mut f = Federation::new(&Rules { total_batches: 1000, ..rules(4) });
    f.train_to(3, &ALL);
    let fixed = [3, 4].map(|n| f.plan(n));
    let lr = Some(LearningRate::new(1e-4));
    let events = f.amend(&training(|it| (it.lr, it.inner_steps) = (lr, Some(3))));
    assert!(matches!(events.last(), Some(LedgerEvent::Amended { from: 5, .. })));
    f.amend(&training(|it| (it.total_batches, it.inner_steps) = (Some(100), Some(5))));
    f.train_to(5, &ALL);
    assert_eq!([3, 4].map(|n| f.plan(n)), fixed);
    let first = f.plan(5);
    let second = f.plan(6);
    assert_eq!((first.first_step, first.steps, second.first_step), (10, 5, 15));
    assert_eq!((first.schedule.lr, first.schedule.total_batches), (lr, 100));
    // 40 batches have counted, and each round adds 20.
    f.train_to(8, &ALL);
    assert!(f.ledger.is_finished());
    // A round pays the same whatever its length, so audits deter as before.
    f.pass(Window::Draw);
    assert_eq!(f.paid(0), 8 * 1000);
}

#[test]
fn a_run_that_is_cut_short_ends_with_the_open_round() {
    let mut f = Federation::new(&rules(4));
    f.train_to(2, &ALL);
    f.amend(&training(|it| it.total_batches = Some(1)));
    assert!(!f.ledger.is_finished());
    assert!(f.round(&ALL).contains(&LedgerEvent::Finished));
    assert!(f.ledger.spans().values().all(|span| span.phase != SpanPhase::Running));
}

#[test]
fn a_span_keeps_the_audit_rate_that_bounded_its_pay() {
    let mut f = Federation::new(&rules(4));
    f.amend(&training(|it| it.audit_percent = Some(2)));
    f.train_to(4, &ALL);
    for (first, percent) in [(0, 0.2), (2, 0.02)] {
        assert!((chance(&f, 0, f.span(1, first)) - percent / 3.0).abs() < 1e-9);
    }
}

#[test]
fn stakes_f_and_removals_apply_to_the_open_round() {
    let stalled = || {
        let mut f = Federation::new(&rules(4));
        f.each(&[0, 1], Federation::receipt);
        f.close();
        assert_eq!(f.open(), 0);
        f
    };
    let mut f = stalled();
    let none = Amendment::default();
    f.amend(&Amendment { byzantine_fraction: Some(ByzantineFraction(500)), ..none.clone() });
    assert_eq!((f.open(), f.ledger.byzantine_fraction()), (1, ByzantineFraction(500)));

    let mut f = stalled();
    let mut stakes =
        vec![Member { id: f.id(0), stake: 2 * STAKE }, Member { id: f.id(3), stake: 1 }];
    stakes.sort_by_key(|member| member.id);
    f.amend(&Amendment { stakes, ..none.clone() });
    assert_eq!((f.open(), f.ledger.all_stake()), (1, 4 * STAKE + 1));
    assert_eq!((f.member(0).own_stake(), f.ledger.supply().burnt), (0, STAKE - 1));

    let mut f = stalled();
    for member in [3, 2] {
        f.amend(&Amendment { remove: Some(f.id(member)), ..none.clone() });
    }
    assert_eq!((f.open(), f.validators()), (1, vec![0, 1]));
}

/// An amendment that grants one member this stake.
fn grant(f: &Federation, member: usize, stake: u64) -> Amendment {
    Amendment { stakes: vec![Member { id: f.id(member), stake }], ..Amendment::default() }
}

#[test]
fn no_amendment_gives_one_member_half_of_the_stake() {
    let mut f = Federation::new(&rules(4));
    let dominant = RefusalReason::DominantStake(f.id(1));
    let half = grant(&f, 1, 3 * STAKE);
    // A validator signs the vote by hand, and a proposer forces it into a block.
    let mut block = f.ledger.next_block([]);
    block.transactions.push(f.sign(f.vote(0, &half)));
    let refusal = f.ledger.apply(&block).unwrap_err();
    assert!(matches!(refusal, Refusal::Transaction { reason, .. } if reason == dominant));

    // A removal in the same amendment counts, and so does a later change of f.
    let with_removal = Amendment { remove: Some(f.id(3)), ..grant(&f, 1, 2 * STAKE) };
    assert_eq!(f.examine(&f.vote(0, &with_removal)), Err(dominant.clone()));
    f.amend(&grant(&f, 1, 3 * STAKE - 1));
    assert_eq!(f.examine(&f.vote(0, &grant(&f, 2, STAKE - 1))), Err(dominant.clone()));
    f.amend(&Amendment { byzantine_fraction: Some(ByzantineFraction::ZERO), ..half });
    let distrust =
        Amendment { byzantine_fraction: Some(ByzantineFraction(1)), ..Amendment::default() };
    assert_eq!(f.examine(&f.vote(0, &distrust)), Err(dominant));
}

#[test]
fn stakes_are_checked_again_at_acceptance() {
    let mut f = Federation::new(&rules(5));
    let amendment = grant(&f, 0, 3 * STAKE);
    f.each(&[0, 1, 2], |f, m| f.vote(m, &amendment));
    assert_eq!(f.ledger.proposals().len(), 1);
    // Now three votes of four would suffice, but member 0 would have three stakes of six.
    f.block([(4, Payload::Leave { height: f.height() })]);
    assert_eq!((f.ledger.last_amendment(), f.ledger.proposals()), (None, vec![]));
    assert_eq!(f.member(0).stake, STAKE);
}

#[test]
fn an_attacker_cannot_block_its_removal_by_shifting_stake() {
    let mut f = Federation::new(&rules_with(&[2 * STAKE, STAKE, STAKE, STAKE, STAKE]));
    let removal = Amendment { remove: Some(f.id(4)), ..Amendment::default() };
    f.each(&[0, 1], |f, m| f.vote(m, &removal));
    // Its accomplice leaves, so that the removal would leave member 0 with half of the stake.
    f.block([(3, Payload::Leave { height: f.height() })]);
    f.block([f.vote(2, &removal)]);
    assert_eq!((f.validators(), f.ledger.all_stake()), (vec![0, 1, 2], 4 * STAKE));
    // The rest can still steer the run, and even out their stakes.
    f.amend(&training(|it| it.inner_steps = Some(3)));
    f.amend(&grant(&f, 0, STAKE));
}

#[test]
fn a_removed_member_still_answers_for_its_spans() {
    let mut f = Federation::new(&rules(4));
    f.variants[3] = 1;
    f.train_to(1, &ALL);
    f.amend(&Amendment { remove: Some(f.id(3)), ..Amendment::default() });
    let span = f.span(3, 0);
    f.block([buy(0, span)]);
    f.prove_fraud(0, span);
    assert_eq!((f.convictions().len(), f.balance(3)), (1, 0));
}

#[test]
fn a_new_mixture_ends_all_spans_and_pays_its_contributors_by_weight() {
    let mut f = Federation::new(&rules(4));
    let genesis = source(&f, 0, 1);
    f = Federation::new(&Rules { data: Some(genesis), span_rounds: 8, ..rules(4) });
    let sources = vec![genesis, source(&f, 1, 3)];
    f.amend(&training(|it| it.sources = Some(sources.clone())));
    assert_eq!((f.ledger.sources(), f.ledger.datasets_in_use().len()), (&sources[..], 2));
    f.train_to(10, &ALL);
    assert_eq!((f.plan(1).sources, f.plan(2).sources), (vec![], sources));
    assert_eq!([0, 2].map(|first| f.ledger.spans()[&f.span(0, first)].end), [2, 10]);
    f.pass(Window::Draw);
    // A tenth of what four members have earned in two rounds, and then in eight.
    let extra = [0, 1, 2].map(|member| f.paid(member) - 10 * 1000);
    assert_eq!(extra, [800 + 800, 2400, 0]);
}

#[test]
fn restore_points_thin_out_with_age() {
    let mut f = Federation::new(&Rules { restore_points: 3, ..rules(4) });
    for index in 1..40 {
        f.run_to(4 * index + 1);
        let points = f.restore_points();
        assert!(points.len() <= 2 + 3 && points.contains(&(4 * index)), "{points:?}");
        assert!(index < 8 || points[0] <= 4 * (index - 4), "{points:?}");
    }
    assert_eq!(f.restore_points(), [128, 144, 152, 156]);
}

#[test]
fn a_vote_by_a_third_keeps_its_restore_point() {
    for (backers, is_kept) in [(&[0][..], false), (&[0, 1], true)] {
        let mut f = Federation::new(&rules(4));
        f.run_to(5);
        f.each(backers, |f, m| f.vote(m, &rollback(4)));
        f.run_to(21);
        assert_eq!(f.restore_points().contains(&4), is_kept);
        assert_eq!(f.ledger.proposals().len(), usize::from(is_kept));
    }
}

#[test]
fn a_conviction_keeps_the_state_before_the_false_span() {
    let mut f = Federation::new(&rules(4));
    f.run_to(6);
    f.variants[3] = 1;
    f.train_to(8, &ALL);
    let span = f.span(3, 6);
    f.block([buy(0, span)]);
    f.run_to(21);
    let events = f.prove_fraud(0, span);
    let is_data_pay =
        |it: &_| matches!(it, LedgerEvent::Paid { reason: PayReason::Dataset { .. }, .. });
    assert!(!f.is_member(3) && !events.iter().any(is_data_pay));
    f.run_to(33);
    f.amend(&rollback(4));
    assert_eq!(f.ledger.agreed_state(34), Some(state(4)));
}

#[test]
fn a_rollback_needs_no_trainer_and_repeats_neither_round_nor_data() {
    let mut f = Federation::new(&rules(4));
    f.train_to(7, &ALL);
    f.block([f.receipt(0)]);
    let stale = f.receipt(1);
    let data = f.ledger.data_share(7, f.member(0)).unwrap();
    let lr = Some(LearningRate::new(1e-5));
    let events = f.amend(&Amendment { rollback: Some(4), ..training(|it| it.lr = lr) });
    assert!(events.contains(&LedgerEvent::RolledBack { cancelled: 7, to: 4 }));
    assert!(
        f.ledger.pending().is_empty() && f.ledger.closed(7).is_none() && f.examine(&stale).is_err()
    );
    assert_eq!((f.open(), f.ledger.counted_batches()), (8, 4 * 8));
    assert_eq!(f.ledger.rounds()[&8].agreed_snapshot(), Some(snapshot(4)));
    let schedules = [8, 9].map(|n| (f.plan(n).schedule.batches_before, f.plan(n).schedule.lr));
    assert_eq!(schedules, [(32, lr), (40, lr)]);
    assert!(f.ledger.data_share(8, f.member(0)).unwrap().first > data.first);

    // Neither the abandoned state nor a span from it counts any more.
    assert_eq!(f.examine(&f.receipt(0)), Err(RefusalReason::OuterState));
    let continued = f.receipt_with(0, |it| (it.outer_state, it.span_start) = (state(4), 6));
    assert_eq!(f.examine(&continued), Err(RefusalReason::SpanStart { start: 6 }));
    f.each(&ALL, |f, m| f.receipt_with(m, |it| it.outer_state = state(4)));
    f.close();
    // The work that was undone is paid, and the rollback can be undone too.
    f.each(&ALL, |f, m| f.snapshot(m, 7));
    f.pass(Window::Draw);
    assert_eq!(f.paid(0), 7 * 1000);
    f.amend(&rollback(7));
    assert_eq!((f.ledger.agreed_state(10), f.ledger.counted_batches()), (Some(state(7)), 7 * 8));
}

#[test]
fn a_member_becomes_private_only_once_its_public_spans_are_settled() {
    let mut f = Federation::new(&rules(4));
    let private_member = Some((f.id(3), [f.id(2)].into()));
    let amendment = Amendment { private_member, ..Amendment::default() };
    f.train_to(2, &ALL);
    assert!(f.objection(&amendment).contains("unpaid spans"));
    f.pass(Window::Draw);
    let public = f.receipt(3);
    f.amend(&amendment);
    assert_eq!(f.examine(&public), Err(RefusalReason::ResultForm));
    f.train_to(4, &ALL);
    assert_eq!([1, 2].map(|m| f.ledger.may_audit(&f.id(m), &f.span(3, 2))), [false, true]);
}

#[test]
fn a_new_key_neither_voids_nor_redirects_a_vote() {
    let mut f = Federation::new(&rules(4));
    let stakes = vec![Member { id: f.id(2), stake: 5 }];
    let amendment = Amendment { remove: Some(f.id(3)), stakes, ..Amendment::default() };
    f.each(&[0, 1], |f, m| f.vote(m, &amendment));
    f.block([f.replace_key(3, 3, 7), f.replace_key(2, 2, 8)]);
    assert_eq!(f.examine(&f.replace_key(1, 1, 3)), Err(RefusalReason::AlreadyMember(f.id(3))));
    f.block([f.vote(8, &amendment)]);
    assert_eq!((f.validators(), f.member(8).stake), (vec![0, 1, 8], 5));
}

#[test]
fn a_contributor_is_still_paid_with_a_new_key() {
    let data = Some(source(&Federation::new(&rules(4)), 0, 1));
    let mut f = Federation::new(&Rules { data, ..rules(4) });
    f.block([f.replace_key(0, 0, 7)]);
    f.train_to(2, &[1, 2, 3]);
    f.pass(Window::Draw);
    assert_eq!(f.paid(7), 3 * 200);
}

#[test]
fn neither_leaving_nor_withdrawing_destroys_the_restore_point_of_a_proposal() {
    for (backers, leaves) in [([0, 1], true), ([0, 3], false)] {
        let mut f = Federation::new(&rules(4));
        f.run_to(5);
        let amendment = Amendment { remove: Some(f.id(3)), ..rollback(4) };
        f.each(&backers, |f, m| f.vote(m, &amendment));
        f.run_to(21);
        let leave = (3, Payload::Leave { height: f.height() });
        f.block([if leaves { leave } else { f.vote(3, &Amendment::default()) }]);
        f.run_to(25);
        f.amend(&rollback(4));
    }
}

#[test]
fn a_new_key_withdraws_the_votes_of_the_old_one() {
    let mut f = Federation::new(&rules(4));
    f.block([f.vote(3, &training(|it| it.total_batches = Some(1)))]);
    f.block([(3, Payload::Invite { member: f.id(9), height: f.height() })]);
    f.block([f.replace_key(3, 3, 7)]);
    assert!(f.ledger.proposals().is_empty() && f.member(7).invites().is_none());
}
