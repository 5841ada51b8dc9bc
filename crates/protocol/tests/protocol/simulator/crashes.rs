//! Validators crash between any two effects, lose files, are partitioned, and get lost and corrupt
//! messages. None of that makes them fork or vote twice, and afterwards they go on.

use super::conditions::Conditions;
use super::host::Loss;
use super::scenario::{MINUTE, Millis, SECOND};
use super::validators::Validators;
use crate::random::Random;
use crate::sweep;

/// Crashes the proposer of the first block after this many effects. A fourth validator is cut off,
/// so the height waits for its return. `None` if it has stored the block by then.
fn crash_in_first_block(effects: usize, loss: Loss) -> Option<Validators> {
    const PROPOSER: usize = 1;
    let mut validators = Validators::honest(4, effects as u64);
    validators.chain.set_links(|a, _| a != 3);
    validators.chain.crash_after(PROPOSER, effects, loss);
    let has_stored = |it: &Validators| it.chain.hosts[PROPOSER].height() > Some(0);
    assert!(validators.run(MINUTE, |it| it.chain.crashes == 1 || has_stored(it)));
    if validators.chain.crashes == 0 {
        return None;
    }
    let goes_on = validators.run(MINUTE, |it| it.height() >= 2 || has_voted_twice(it));
    assert!(goes_on, "no progress after a crash before effect {effects}");
    Some(validators)
}

fn has_voted_twice(validators: &Validators) -> bool {
    validators.chain.hosts.iter().any(|host| host.double_votes > 0)
}

#[test]
fn a_validator_survives_a_crash_before_each_effect() {
    let runs = |loss| (0..).map_while(move |effects| crash_in_first_block(effects, loss));
    let crashes = runs(Loss::Unsynced).inspect(Validators::check).count();
    println!("{crashes} crashes");
    assert!(runs(Loss::Log).any(|it| has_voted_twice(&it)), "no crash has needed the log");
}

#[derive(Debug, PartialEq, Eq)]
struct Outcome {
    crashes: u64,
    convicted: usize,
    /// Time from the end of the faults until everyone had five more blocks.
    healed_after: Millis,
    messages: u64,
}

/// In half of the runs, as many twins as the federation must tolerate.
fn draw_twins(random: &mut Random, count: usize) -> Vec<usize> {
    let most = if random.chance(0.5) { (count - 1) / 3 } else { 0 };
    let mut twins = Vec::from_iter((0..most).map(|_| random.below(count as u64) as usize));
    twins.sort();
    twins.dedup();
    twins
}

fn inject_faults(validators: &mut Validators, loss: Loss, random: &mut Random) {
    let count = validators.ledger.members().len();
    let hosts = validators.chain.hosts.len();
    validators.chain.set_conditions(Conditions::random(random, 1500));
    for _ in 0..12 {
        if random.chance(0.5) {
            // Some validators are offline. Each validator may see only one of a pair of twins.
            let away = Vec::from_iter((0..hosts).map(|_| random.chance(0.15)));
            validators
                .chain
                .set_links(|a, b| !away[a] && !away[b] && (a < count || random.chance(0.5)));
        } else {
            let host = random.below(hosts as u64) as usize;
            validators.chain.crash_after(host, random.below(60) as usize, loss);
        }
        validators.run_for(200 + random.below(6000));
    }
}

fn run_with_faults(seed: u64, count: usize) -> Outcome {
    println!("{count} validators, seed {seed}");
    let random = &mut Random::new(!seed);
    let mut validators = Validators::with_twins(count, &draw_twins(random, count), seed);
    inject_faults(&mut validators, Loss::Unsynced, random);
    validators.chain.heal();
    let healed = validators.now;
    let goal = validators.height() + 5;
    assert!(validators.run_to(goal, 10 * MINUTE), "no progress after the faults ended");
    validators.check();
    Outcome {
        crashes: validators.chain.crashes,
        convicted: validators.convicted().len(),
        healed_after: validators.now - healed,
        messages: validators.chain.messages,
    }
}

#[test]
fn random_faults_cause_no_fork_or_double_vote() {
    let first = sweep::seed();
    for (validators, whole, sample) in [(4, 2000, 24), (7, 200, 2), (10, 50, 1)] {
        let mut outcomes = Vec::new();
        for seed in first..first + sweep::cases(whole, sample) as u64 {
            outcomes.push(run_with_faults(seed, validators));
        }
        let crashes: u64 = outcomes.iter().map(|o| o.crashes).sum();
        let convicted: usize = outcomes.iter().map(|o| o.convicted).sum();
        let slowest = outcomes.iter().map(|o| o.healed_after).max().unwrap();
        println!("{validators} validators: {crashes} crashes, {convicted} convicted, {slowest} ms");
        assert!(crashes > 0);
    }
    assert_eq!(
        run_with_faults(first, 4),
        run_with_faults(first, 4),
        "a seed does not reproduce its run"
    );
}

/// The same faults must cause double votes if validators lose their logs; otherwise the test above
/// proves nothing.
#[test]
fn without_the_log_validators_vote_twice() {
    assert!((0..20).any(|seed| {
        let mut validators = Validators::honest(4, seed);
        inject_faults(&mut validators, Loss::Log, &mut Random::new(!seed));
        has_voted_twice(&validators)
    }));
}

/// One of four validators is cut off, and another loses its disk in the middle of a block.
fn lose_a_disk(seed: u64, votes_at_once: bool) -> Validators {
    let mut validators = Validators::honest(4, seed);
    assert!(validators.run_to(2, MINUTE));
    validators.chain.set_links(|a, _| a != 3);
    validators.chain.crash_after(0, 20 + seed as usize % 40, Loss::Disk { votes_at_once });
    assert!(validators.run(MINUTE, |it| it.chain.crashes == 1));
    validators.run_for(20 * SECOND);
    validators.chain.heal();
    let goal = validators.height() + 5;
    assert!(validators.run_to(goal, 5 * MINUTE), "seed {seed}: no progress");
    validators
}

#[test]
fn a_member_without_its_files_does_not_vote_twice_and_one_that_does_is_slashed() {
    for seed in 0..20 {
        lose_a_disk(seed, false).check();
    }
    let mut convictions = (0..200).map(|seed| lose_a_disk(seed, true).convicted());
    assert_eq!(convictions.find(|nodes| !nodes.is_empty()), Some([0].into()));
}
