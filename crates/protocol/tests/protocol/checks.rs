//! A host's checks and payments, against the real ledger: what a key can expect, and that every
//! debt is paid once.

use std::collections::BTreeMap;
use std::time::Duration;

use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::participant::{
    AuditOrder, CheckOutcome, CheckResult, Checks, Orders, TrainingOrder,
};
use neuroshard_protocol::{
    Amendment, Amount, CodeKind, Economy, Grant, Ledger, Payload, PlaceApplication, Recipient,
    RoundPlan,
};

use crate::federation::{ALL, Federation, compute, grant, hash, rules_with};
use crate::random::Random;

use CodeKind::{Personal, Public};

const FEE: u64 = 2;
const SECOND: Duration = Duration::from_secs(1);

/// Round 1 of four founders, of which the first has seated the members from 4 on with these codes.
/// Spans have four rounds.
fn seated(codes: &[CodeKind]) -> Federation {
    let mut rules = rules_with(&[4, 0, 0, 0].map(|places| Grant { places, ..grant(1, 1) }));
    rules.span_rounds = 4;
    let mut f = Federation::new(&rules);
    let apply = |member: usize| PlaceApplication::new(&f.keys[member], rules.federation, f.id(0));
    let admit = (0..).zip(codes).map(|(n, code)| (n, (apply(4 + usize::from(n)), *code))).collect();
    f.block([(0, Payload::Host { round: 0, admit, dismiss: Default::default() })]);
    f.round(&ALL);
    f
}

/// A round in which the founders and these volunteers train. Those marked `false` cheat.
fn train(f: &mut Federation, volunteers: &[(usize, bool)]) {
    for &(member, is_honest) in volunteers {
        f.variants[member] = u8::from(!is_honest);
    }
    f.round(&Vec::from_iter(ALL.into_iter().chain(volunteers.iter().map(|(member, _)| *member))));
    f.pass(neuroshard_protocol::Window::Draw);
}

/// The node and the trainer of member 0, which has every snapshot and update.
#[derive(Clone)]
struct Host {
    checks: Checks,
    seed: u64,
    /// Whether each counted update is correct, by author and round.
    truth: BTreeMap<(PeerId, u64), bool>,
}

impl Host {
    fn new(f: &Federation, seed: u64) -> Self {
        Self { checks: Checks::new(&f.ledger), seed, truth: BTreeMap::new() }
    }

    fn observe(&mut self, ledger: &Ledger) {
        let closed = ledger.rounds().iter().filter_map(|(_, record)| record.closed.as_ref());
        for round in closed {
            for update in round.updates.iter().filter(|it| it.place.is_some()) {
                let plan = RoundPlan { round: update.receipt.round, ..round.plan.clone() };
                let is_correct = || compute(update.member, &plan, 0).0 == update.receipt.result;
                self.truth.entry((update.member, update.receipt.round)).or_insert_with(is_correct);
            }
        }
        let agreed = ledger.rounds().iter().filter_map(|(n, it)| Some((n, it.snapshot?.blob)));
        let own = ledger.members().iter().next().unwrap();
        self.checks.observe(&hash(self.seed), ledger, own, &agreed.collect());
    }

    fn order(&self, ledger: &Ledger) -> Option<AuditOrder> {
        let own = ledger.members().iter().next().unwrap();
        self.checks.order(ledger, own, &orders(ledger, ledger.open_round()))
    }

    /// Replays what is ordered, if anything, in the time given. Returns the order.
    fn check(&mut self, ledger: &Ledger, time: Duration) -> Option<AuditOrder> {
        let order = self.order(ledger)?;
        let AuditOrder { span, end, .. } = order;
        let is_false = |round: &u64| self.truth.get(&(span.author, *round)) == Some(&false);
        let outcome = (span.first..end)
            .find(is_false)
            .map_or(CheckOutcome::Passed, |round| CheckOutcome::Failed { round });
        self.checks.conclude(&CheckResult { span, end, outcome, time }).unwrap();
        Some(order)
    }

    /// What it has paid a key, or will.
    fn earned(&self, key: PeerId) -> u64 {
        let record = self.checks.records().find(|(other, _)| **other == key);
        record.map_or(0, |(_, it)| it.paid.0 + it.unpaid().0)
    }

    fn restart(&mut self) {
        self.checks = serde_json::from_slice(&serde_json::to_vec(&self.checks).unwrap()).unwrap();
    }
}

/// The orders of a node that has all updates of the rounds before `complete`.
fn orders(ledger: &Ledger, complete: u64) -> Orders {
    let training = TrainingOrder {
        open: ledger.open_round(),
        is_finished: false,
        snapshot: 0,
        supported_states: Default::default(),
        published: None,
        grant: Grant::TRAINER,
        span_refusal: None,
        accepts_late: false,
        assignments: BTreeMap::new(),
    };
    Orders { training: Some(training), history: (0..complete).collect(), ..Orders::default() }
}

fn last_pay(f: &Federation, member: usize) -> u64 {
    let closed = f.ledger.rounds().closed(f.open() - 1).unwrap();
    closed.update_from(&f.id(member)).map_or(0, |update| update.pay.0)
}

/// Member 4 is honest, 5 never, 6 cheats in its first span only, and 7 whenever the trainer is
/// away. An update's pay depends on how many volunteers share the round.
#[test]
fn a_public_code_expects_the_pay_of_its_correct_updates_and_nothing_for_false_ones() {
    const SEEDS: u64 = 12_000;
    let is_away = |round: u64| (5..9).contains(&round);
    let mut f = seated(&[Public; 4]);
    let start = f.clone();
    let mut ledgers = Vec::new();
    let mut deserved = [0; 4];
    for round in 1..13 {
        let all = [(4, true), (5, false), (6, round >= 5), (7, !is_away(round))];
        let present = &all[if round == 4 || round == 12 { 3.. } else { 0.. }];
        train(&mut f, present);
        for &(member, _) in present.iter().filter(|(_, is_honest)| *is_honest) {
            deserved[member - 4] += last_pay(&f, member);
        }
        ledgers.push(f.ledger.clone());
    }
    let mut template = Host::new(&start, 0);
    ledgers.iter().for_each(|ledger| template.observe(ledger));
    let mut earned = [(); 4].map(|()| Vec::new());
    for seed in 0..SEEDS {
        let mut host = Host { truth: template.truth.clone(), ..Host::new(&start, seed) };
        let own = start.member(0);
        for (round, ledger) in (1..).zip(ledgers.iter().chain([&f.ledger; 2])) {
            host.checks.observe(&hash(seed), ledger, own, &BTreeMap::new());
            if !is_away(round) {
                host.check(ledger, Duration::ZERO);
            }
        }
        assert_eq!(host.checks.updates_in_lots(), 0);
        let all = [4, 5, 6, 7].map(|member| host.earned(f.id(member)));
        assert!(all.iter().sum::<u64>() <= f.balance(0), "lots never exceed the income");
        earned.iter_mut().zip(all).for_each(|(samples, pay)| samples.push(pay as f64));
    }
    assert_eq!(deserved[1], 0);
    for (samples, deserved) in earned.iter().zip(deserved) {
        let mean = samples.iter().sum::<f64>() / SEEDS as f64;
        let variance = samples.iter().map(|it| (it - mean).powi(2)).sum::<f64>() / SEEDS as f64;
        let error = 4.0 * (variance / SEEDS as f64).sqrt();
        assert!((mean - deserved as f64).abs() <= error, "{mean} for {deserved}, ± {error}");
        assert!(error <= 0.08 * deserved as f64, "the test is too coarse");
    }
}

#[test]
fn an_update_is_held_in_proportion_to_its_pay_whatever_its_key_or_round() {
    const SEEDS: u64 = 2000;
    let mut f = seated(&[Public; 4]);
    let start = f.clone();
    let mut pay = BTreeMap::new();
    for present in [&[4, 5, 6, 7][..], &[6], &[4, 7]] {
        train(&mut f, &Vec::from_iter(present.iter().map(|member| (*member, true))));
        pay.extend(present.iter().map(|&m| ((f.id(m), f.open()), last_pay(&f, m) as f64)));
    }
    let mut held = BTreeMap::<_, f64>::new();
    for seed in 0..SEEDS {
        let mut checks = Checks::new(&start.ledger);
        checks.observe(&hash(seed), &f.ledger, f.member(0), &BTreeMap::new());
        let order = checks.order(&f.ledger, f.member(0), &orders(&f.ledger, f.open())).unwrap();
        *held.entry((order.span.author, order.end)).or_default() += 1.0;
    }
    let total: f64 = pay.values().sum();
    let chi_squared: f64 = pay
        .iter()
        .map(|(update, pay)| (held[update], SEEDS as f64 * pay / total))
        .map(|(found, expected)| (found - expected).powi(2) / expected)
        .sum();
    // The 99.9th percentile for six degrees of freedom.
    assert!(chi_squared < 22.5, "{chi_squared}: {held:?}");
}

#[test]
fn a_check_outlasts_the_ledgers_history_and_nothing_but_its_own_result_ends_it() {
    let mut f = seated(&[Public]);
    let mut host = Host::new(&f, 1);
    f.train_to(6, &ALL);
    train(&mut f, &[(4, true)]);
    host.observe(&f.ledger);
    let prize = last_pay(&f, 4);
    let order = AuditOrder { span: f.span(4, 6), end: 7, snapshot: 4, dispute: None };
    assert_eq!(host.checks.order(&f.ledger, f.member(0), &orders(&f.ledger, 6)), None);
    for round in 7..30 {
        match round {
            20 => _ = f.amend(&Amendment { inner_steps: Some(3), ..Amendment::default() }),
            _ => train(&mut f, &[(4, false)]),
        }
        host.observe(&f.ledger);
        host.restart();
        assert_eq!(host.order(&f.ledger).as_ref(), Some(&order));
        let kept = host.checks.kept_rounds();
        assert!(kept.contains(&(4..7)) && kept.len() == 2 && kept[0].clone().count() <= 8);
    }
    assert!(f.ledger.rounds().get(6).is_none());
    let result = |end, outcome| CheckResult { span: order.span, end, outcome, time: SECOND };
    assert_eq!(host.checks.conclude(&result(8, CheckOutcome::Passed)), None);

    // A void check neither pays, nor bars, nor leaves its pay for the next lot.
    let mut void = host.clone();
    let later = Amount(host.checks.pay_in_lots().0 - prize);
    assert_eq!(void.checks.conclude(&result(7, CheckOutcome::Void("".into()))), Some(Amount(0)));
    assert_eq!((void.checks.records().count(), void.checks.pay_in_lots()), (0, later));

    assert_eq!(host.checks.conclude(&result(7, CheckOutcome::Passed)), Some(Amount(prize)));
    assert_eq!(host.checks.conclude(&result(7, CheckOutcome::Passed)), None);
    assert_eq!(host.earned(f.id(4)), prize);
}

#[test]
fn a_late_update_enters_its_lot_once_and_a_rollback_cancels_no_lot() {
    let mut f = seated(&[Public]);
    let mut host = Host::new(&f, 6);
    f.train_to(5, &ALL);
    let late = f.receipt(4);
    f.round(&ALL);
    f.block([late]);
    f.round(&ALL);
    let pay = last_pay(&f, 4);
    host.observe(&f.ledger);
    f.amend(&Amendment { rollback: Some(4), ..Amendment::default() });
    f.round(&ALL);
    host.observe(&f.ledger);
    let order = host.check(&f.ledger, SECOND).unwrap();
    assert_eq!((order.span, order.end, order.snapshot), (f.span(4, 5), 7, 4));
    assert_eq!((host.earned(f.id(4)), host.checks.updates_in_lots(), pay), (1000, 0, 1000));
}

#[test]
fn the_kinds_take_turns_with_a_rest_of_seven_checks_which_ends_with_the_run() {
    let mut f = seated(&[Personal, Public, Public, Public]);
    let mut host = Host::new(&f, 2);
    let everyone = [4, 5, 6, 7].map(|member| (member, true));
    for turn in 0..4 {
        train(&mut f, &everyone);
        host.observe(&f.ledger);
        let author = host.check(&f.ledger, 3 * SECOND).unwrap().span.author;
        assert_eq!(author == f.id(4), turn % 2 == 0);
        assert!(!host.checks.pass_time(20 * SECOND));
        host.restart();
        host.observe(&f.ledger);
        assert!(!host.checks.is_checking() && host.checks.pass_time(SECOND));
    }
    train(&mut f, &everyone);
    let total_batches = Some(f.ledger.rounds().counted_batches());
    f.amend(&Amendment { total_batches, ..Amendment::default() });
    for _ in 0..2 {
        host.observe(&f.ledger);
        host.check(&f.ledger, SECOND).unwrap();
    }
    let earned: u64 = (4..8).map(|member| host.earned(f.id(member))).sum();
    assert_eq!((host.checks.updates_in_lots(), earned), (0, 20 * 333));
}

#[test]
fn a_personal_code_is_paid_after_each_span_until_a_check_fails() {
    let mut f = seated(&[Personal]);
    let mut host = Host::new(&f, 3);
    let owed = |host: &Host| host.checks.records().next().unwrap().1.owed.0;
    for due in [0, 0, 0, 4000] {
        train(&mut f, &[(4, true)]);
        host.observe(&f.ledger);
        host.check(&f.ledger, Duration::ZERO);
        assert_eq!(owed(&host), due);
    }
    train(&mut f, &[(4, false)]);
    host.observe(&f.ledger);
    host.check(&f.ledger, Duration::ZERO);
    train(&mut f, &[(4, false)]);
    host.observe(&f.ledger);
    assert_eq!((host.checks.failed_keys(), host.earned(f.id(4))), ([f.id(4)].into(), 4000));

    assert_eq!(host.checks.transfer(&f.ledger, f.id(0), |_| None), None, "its pay is withheld");

    // The open check is about an update from before the readmission.
    host.checks.readmit(&f.id(4));
    assert!(host.checks.transfer(&f.ledger, f.id(0), |_| None).is_some());
    host.check(&f.ledger, Duration::ZERO).unwrap();
    assert!(host.checks.failed_keys().is_empty());
    // A missed round ends a span.
    for volunteers in [&[][..], &[(4, true)], &[]] {
        train(&mut f, volunteers);
        host.observe(&f.ledger);
    }
    let (_, record) = host.checks.records().next().unwrap();
    assert_eq!((record.owed.0, record.batches), (5000, 14));
    assert_eq!((record.passed_checks, record.failed_checks), (4, 2));
}

/// The host's node with its disk, and a network that keeps every transfer that it was ever sent.
struct Payer {
    f: Federation,
    host: Host,
    disk: Checks,
    sent: Vec<Payload>,
    /// The transfers from the host's account, by the height of their block.
    included: BTreeMap<u64, Payload>,
}

impl Payer {
    /// One pass of the node, which may crash before it saves, or before it sends.
    fn step(&mut self, crash: Option<u64>) {
        self.host.observe(&self.f.ledger);
        self.host.check(&self.f.ledger, Duration::ZERO);
        let first = |height| self.included.range(height..).next().map(|(_, it)| it.clone());
        let transfer = self.host.checks.transfer(&self.f.ledger, self.f.id(0), first);
        if crash != Some(0) && self.host.checks.revision() != self.disk.revision() {
            self.disk = self.host.checks.clone();
        }
        match crash {
            Some(0 | 1) => {}
            _ => self.sent.extend(transfer.filter(|it| !self.sent.contains(it))),
        }
        if crash.is_some() {
            self.host.checks = self.disk.clone();
            self.host.restart();
        }
    }

    fn include(&mut self, transfer: Payload) {
        if self.f.examine(&(0, transfer.clone())).is_ok() {
            self.included.insert(self.f.height(), transfer.clone());
            self.f.block([(0, transfer)]);
        }
    }

    fn transfer(&self, to: usize, amount: u64) -> Payload {
        let to = Recipient::Account(self.f.id(to));
        Payload::Transfer { to, amount: Amount(amount), height: self.f.height() }
    }
}

/// The operator spends from the same account, even all of it, and old transfers come back.
#[test]
fn every_debt_is_paid_exactly_once_despite_crashes_and_other_transfers() {
    for seed in 0..12 {
        let f = seated(&[Personal, Personal, Public]);
        let host = Host::new(&f, seed);
        let disk = host.checks.clone();
        let mut payer = Payer { f, host, disk, sent: Vec::new(), included: BTreeMap::new() };
        let mut random = Random::new(seed);
        let mut deserved = [0; 3];
        for _ in 0..12 {
            let present = [4, 5, 6].into_iter().filter(|_| random.chance(0.7));
            train(&mut payer.f, &Vec::from_iter(present.map(|member| (member, true))));
            for (member, sum) in (4..).zip(&mut deserved) {
                *sum += last_pay(&payer.f, member);
            }
            for _ in 0..4 {
                payer.step(random.chance(0.5).then(|| random.below(3)));
                let spendable = payer.f.balance(0).saturating_sub(FEE);
                let transfer = match (random.below(8), payer.sent.len() as u64) {
                    (0, _) => payer.transfer(11, spendable),
                    (1, _) => payer.transfer(11, spendable / 8),
                    (2, sent @ 1..) => payer.sent[random.below(sent) as usize].clone(),
                    (3..6, 1..) => payer.sent[payer.sent.len() - 1].clone(),
                    _ => continue,
                };
                payer.include(transfer);
            }
            payer.step(None);
        }
        // The host's own work refills its account.
        let f = &mut payer.f;
        f.train_to(f.open() + 1, &ALL);
        f.amend(&Amendment { audit_percent: Some(100), ..Amendment::default() });
        while f.balance(0) < deserved.iter().sum() {
            train(f, &[]);
        }
        for _ in 0..8 {
            payer.step(None);
            payer.sent.clone().into_iter().for_each(|transfer| payer.include(transfer));
        }
        for (member, deserved) in (4..).zip(deserved) {
            let to = Recipient::Account(payer.f.id(member));
            let is_payment =
                |it: &&Payload| matches!(it, Payload::Transfer { to: key, .. } if *key == to);
            let fees = FEE * payer.included.values().filter(is_payment).count() as u64;
            assert_eq!(payer.f.balance(member) + fees, deserved, "seed {seed}");
        }
    }
}

#[test]
fn a_transfer_that_a_higher_fee_has_made_invalid_is_replaced_by_one_that_excludes_it() {
    let mut f = seated(&[Personal]);
    let mut host = Host::new(&f, 4);
    f.train_to(5, &[0, 1, 2, 3, 4]);
    host.observe(&f.ledger);
    let mut next = |f: &Federation, included: Option<&Payload>| {
        host.checks.transfer(&f.ledger, f.id(0), |_| included.cloned())
    };
    let set_fee = |f: &mut Federation, fee| {
        let economy = Economy { transfer_fee: Amount(fee), ..f.ledger.charter().economy };
        f.amend(&Amendment { economy: Some(economy), ..Amendment::default() });
    };
    let first = next(&f, None).unwrap();
    set_fee(&mut f, 300);
    let second = next(&f, None).unwrap();
    set_fee(&mut f, FEE);
    f.train_to(11, &[0, 1, 2, 3, 4]);
    assert!(first != second && f.examine(&(0, second.clone())).is_ok());
    f.block([(0, first.clone())]);
    assert!(f.examine(&(0, second)).is_err());
    assert_eq!((next(&f, Some(&first)), f.balance(4)), (None, 4000 - FEE));
}

#[test]
fn small_debts_wait_until_they_are_worth_ten_fees_or_their_creditor_leaves() {
    let mut f = seated(&[Personal]);
    let economy = Economy { transfer_fee: Amount(450), ..f.ledger.charter().economy };
    f.amend(&Amendment { economy: Some(economy), ..Amendment::default() });
    let mut host = Host::new(&f, 5);
    f.train_to(6, &[0, 1, 2, 3, 4]);
    host.observe(&f.ledger);
    assert_eq!(host.checks.transfer(&f.ledger, f.id(0), |_| None), None);
    f.block([f.back(4, &Amendment::removal(f.seat(4)))]);
    let transfer = host.checks.transfer(&f.ledger, f.id(0), |_| None).unwrap();
    f.block([(0, transfer)]);
    // Without its blocks, the host must assume that it has paid.
    assert_eq!((host.checks.transfer(&f.ledger, f.id(0), |_| None), f.balance(4)), (None, 3550));
}
