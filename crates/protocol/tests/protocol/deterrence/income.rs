//! I5 as numbers: exact expectations from the real ledger's lots and deposits. Amounts are in the
//! pay of full spans.
//!
//! Until it is drawn, a false span looks to the ledger like a true one. So one run without audits
//! gives the chances and the payments for every strategy.

use neuroshard_protocol::{Action, Amendment, Rules, SpanId, Window};

use super::script::{Script, audited_rules, digest, founder, rules_with, seat};
use crate::sweep;

const LONGEST_RUN: usize = 500;

/// A span of the last member.
#[derive(Clone, Copy)]
struct Step {
    /// Its author's deposit when it starts (n).
    deposit: f64,
    /// The chance of each other member to draw it.
    chance: f64,
    /// What flows to the owner when it settles.
    released: f64,
}

/// The spans of the last of these equal members, from an empty deposit on.
fn undetected_run(members: usize, spans: usize) -> Vec<Step> {
    let author = members - 1;
    let mut script = Script::new(&rules_with(&vec![founder(); members]));
    let span_pay = script.span_pay(author) as f64;
    let step = |_| {
        let before = script.ledger.member_funds(seat(author)).unwrap();
        let span = script.train_span(author);
        let chance = script.chance(0, &span);
        assert!((1..author).all(|auditor| script.chance(auditor, &span) == chance));
        assert_eq!(script.deposit(author), before.deposit + script.span_pay(author));
        script.pass(Window::Draw);
        let after = script.ledger.member_funds(seat(author)).unwrap();
        let released = (after.balance - before.balance) as f64 / span_pay;
        Step { deposit: before.deposit as f64 / span_pay, chance, released }
    };
    (0..spans).map(step).collect()
}

/// Who audits a cheater.
#[derive(Clone, Copy)]
struct Auditors {
    /// The honest ones that are online.
    honest: i32,
    accomplice: Accomplice,
}

#[derive(Clone, Copy, PartialEq)]
enum Accomplice {
    None,
    /// It attests what it draws without a replay, and joins an honest member's challenge.
    ByLot,
    /// The same, but it draws every span. No choice of starting rounds achieves more.
    Always,
}

impl Auditors {
    fn detection(self, step: Step) -> f64 {
        1.0 - (1.0 - step.chance).powi(self.honest)
    }

    /// The accomplice's chance of a draw.
    fn collusion(self, step: Step) -> f64 {
        match self.accomplice {
            Accomplice::None => 0.0,
            Accomplice::ByLot => step.chance,
            Accomplice::Always => 1.0,
        }
    }

    /// The coalition's best expected income in a run of each length up to that of `steps`. The
    /// cheater may leave with its deposit after any span, and is reinstated after one concession.
    ///
    /// If it `computes`, it may also train honestly, which costs as much as it pays. The result is
    /// then the gain from fraud, so attestations, which true spans earn as well, are left out.
    fn best_income(self, steps: &[Step], computes: bool) -> Vec<f64> {
        // By the concessions so far, and by the spans since the deposit was empty.
        let deposits: Vec<_> = steps.iter().map(|step| step.deposit).collect();
        let mut values = [deposits.clone(), deposits];
        let mut incomes = vec![0.0];
        for left in 1..steps.len() {
            let value = |concessions: usize, index: usize| {
                let step = steps[index];
                let unnoticed = step.released + values[concessions][index + 1];
                let attested = if computes { 0.0 } else { self.collusion(step) };
                let reward = self.collusion(step) * accomplice_reward(step.deposit + 1.0);
                let caught = reward + values.get(concessions + 1).map_or(0.0, |anew| anew[0]);
                let detection = self.detection(step);
                let cheating = (1.0 - detection) * (unnoticed + attested) + detection * caught;
                let working = if computes { unnoticed - 1.0 } else { 0.0 };
                step.deposit.max(cheating).max(working)
            };
            values = [0, 1].map(|it| (0..steps.len() - left).map(|at| value(it, at)).collect());
            incomes.push(values[0][0]);
        }
        incomes
    }
}

/// What an accomplice earns at most when an honest challenge forfeits this deposit: audit pay, and
/// half of a tenth.
fn accomplice_reward(deposit: f64) -> f64 {
    1.0 + deposit / 20.0
}

/// Checks what [`Auditors::best_income`] assumes about a slashing.
#[test]
fn a_concession_costs_the_deposit_and_starts_the_audit_rate_anew() {
    let mut script = Script::new(&audited_rules(4));
    let span = script.drawn_span(3, &[0, 2]);
    let honest = script.challenge(0, span);
    script.challenge(2, span);
    let span_pay = script.span_pay(3) as f64;
    let funds = |script: &Script, it| script.ledger.member_funds(seat(it)).unwrap().total() as f64;
    let expected = accomplice_reward(script.deposit(3) as f64 / span_pay);
    let before = funds(&script, 2);
    script.play(honest, Action::Concede);
    assert!(((funds(&script, 2) - before) / span_pay - expected).abs() < 1e-4);
    assert_eq!(script.deposit(3), 0);

    script.amend(Amendment { audit_percent: Some(2), ..Amendment::reinstatement(seat(3)) });
    let span = script.train_span(3);
    assert_eq!(script.chance(0, &span), undetected_run(4, 1)[0].chance);
}

#[test]
fn a_false_span_lowers_the_expected_funds_from_a_deposit_of_sixteen_spans_on() {
    let steps = undetected_run(7, 120);
    println!("| h | n = 0 | 4 | 8 | 12 | 16 | the most for n ≥ 16 |");
    for honest in [6, 3] {
        let auditors = Auditors { honest, accomplice: Accomplice::None };
        let gain = |step: &Step| 1.0 - auditors.detection(*step) * (step.deposit + 1.0);
        let first: Vec<_> =
            steps[..=16].iter().step_by(4).map(|step| format!("{:+.2}", gain(step))).collect();
        let backed = steps.iter().filter(|step| step.deposit >= 16.0);
        let most = backed.map(gain).fold(f64::MIN, f64::max);
        println!("| {honest}/6 | {} | {most:+.4} |", first.join(" | "));
        assert!(most < 0.0 && gain(&steps[4]) > 0.0);
    }
    assert_eq!(steps.last().unwrap().deposit, 100.0);
}

#[test]
fn a_cheater_expects_a_small_part_of_an_honest_income() {
    let four = undetected_run(4, LONGEST_RUN + 1);
    let seven = undetected_run(7, LONGEST_RUN + 1);
    let cases = [
        ("alone among 4, h = 1", &four, 3, Accomplice::None, 5.0),
        ("alone among 7, h = 1/2", &seven, 3, Accomplice::None, 11.5),
        ("with an accomplice, h = 5/6", &seven, 5, Accomplice::ByLot, 6.2),
        ("with an accomplice, h = 1/2", &seven, 3, Accomplice::ByLot, 12.0),
        ("with one that draws every span, h = 1/2", &seven, 3, Accomplice::Always, 67.0),
    ];
    println!(
        "| cheater | never computing: 20 spans | 100 | 500 | gain from fraud: 20 | 100 | 500 |"
    );
    for (name, steps, honest, accomplice, most) in cases {
        let auditors = Auditors { honest, accomplice };
        let [idle, mixed] = [false, true].map(|computes| auditors.best_income(steps, computes));
        let lengths = [20, 100, LONGEST_RUN];
        let shares = lengths.map(|spans| format!("{:.3}", idle[spans] / spans as f64));
        let gains = lengths.map(|spans| format!("{:.2}", mixed[spans]));
        println!("| {name} | {} | {} |", shares.join(" | "), gains.join(" | "));
        // One that draws every span earns audit pay for each, which is a second member's income.
        let members = if accomplice == Accomplice::Always { 2.0 } else { 1.0 };
        assert!(lengths.iter().all(|spans| idle[*spans] < members * *spans as f64));
        assert!(idle[LONGEST_RUN] < most && mixed[LONGEST_RUN] < most);
    }
}

/// Audit pay would fill the deposits a little sooner.
#[test]
fn audits_add_at_most_13_percent_to_a_short_run_and_4_percent_to_a_long_one() {
    let steps = undetected_run(4, 250);
    let share = |spans: usize| {
        steps[..spans].iter().map(|step| 3.0 * step.chance).sum::<f64>() / spans as f64
    };
    println!("they replay {:.1}% of 250 spans", 100.0 * share(250));
    assert!((0.03..0.04).contains(&share(250)) && (1..250).all(|spans| share(spans) <= 0.13));
}

/// With the spans of a default genesis file, real draws, and the pay for attestations.
#[test]
fn four_honest_members_replay_an_eighth_of_a_run_of_100_rounds() {
    let runs = sweep::cases(200, 4) as u64;
    let mut expected = 0.0;
    let mut replayed = 0;
    for seed in 0..runs {
        let rules = rules_with(&[founder(); 4]);
        let federation = digest(&seed);
        let mut script =
            Script::new(&Rules { federation, span_rounds: 8, max_rounds: Some(100), ..rules });
        while !script.ledger.is_finished() {
            let first = script.train_span(0).first;
            let rounds = script.ledger.open_round() - first;
            for (author, auditor) in (0..16).map(|pair| (pair / 4, pair % 4)) {
                let span = SpanId { first, author: script.id(author) };
                expected += script.chance(auditor, &span) * rounds as f64;
                if let Some(draw) = script.draw(auditor, span) {
                    script.state(draw);
                    script.attest(auditor, span);
                    replayed += rounds;
                }
            }
            script.pass(Window::Draw);
        }
    }
    let [expected, replayed] = [expected, replayed as f64].map(|it| it / (400 * runs) as f64);
    println!("audits add {:.2}%; {:.2}% were drawn", 100.0 * expected, 100.0 * replayed);
    assert!((0.12..=0.13).contains(&expected));
    // Four standard deviations.
    assert!((replayed - expected).abs() < 0.2 / (runs as f64).sqrt());
}
