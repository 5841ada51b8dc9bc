//! Deterministic simulation: partitions, crashes, lost and corrupt messages, attackers; then
//! healing.

use std::time::Duration;

use super::simulation::Federation;
use super::{Behaviour, MINUTE, check, equal_votes, federation, lengths, run_to};
use crate::network::{Conditions, Random};
use crate::sweep;

#[derive(Debug, PartialEq, Eq)]
struct Outcome {
    crashes: u64,
    convicted: usize,
    /// Time from the end of the faults until everyone had five more blocks.
    healed_after: Duration,
    messages: u64,
}

/// Draws the behaviors: in half of the runs, as many twins as the federation must tolerate.
fn draw_behaviours(random: &mut Random, count: usize) -> Vec<Behaviour> {
    let mut behaviours = vec![Behaviour::Honest; count];
    if random.chance(0.5) {
        for _ in 0..(count - 1) / 3 {
            behaviours[random.below(count as u64) as usize] = Behaviour::Twin;
        }
    }
    behaviours
}

fn inject_faults(network: &mut Federation, validators: usize) {
    let mut random = Random::new(network.random.bits64());
    let slowest = Duration::from_millis(20 + random.below(1500));
    network.conditions = Conditions {
        delay: Duration::from_millis(1)..slowest,
        loss: 0.02 * random.below(4) as f64,
        duplicates: 0.05,
        corruption: 0.01,
        ..Conditions::good()
    };
    let machines = network.machines.len();
    for _ in 0..12 {
        match random.below(4) {
            0 | 1 => {
                // Some validators are offline. Each validator sees only one of a pair of twins.
                let away: Vec<bool> = (0..machines).map(|_| random.chance(0.15)).collect();
                network.set_links(|a, b| {
                    let is_face = a >= validators || b >= validators;
                    !away[a] && !away[b] && (!is_face || random.chance(0.5))
                });
            }
            _ => {
                let node = random.below(machines as u64) as usize;
                network.set_crash(node, Some(random.below(60)));
            }
        }
        network.run_for(Duration::from_millis(200 + random.below(6000)));
    }
}

fn run_with_faults(seed: u64, validators: usize) -> Outcome {
    println!("{validators} validators, seed {seed}");
    let behaviours = draw_behaviours(&mut Random::new(!seed), validators);
    let mut network = federation(seed, equal_votes(validators), &behaviours);
    inject_faults(&mut network, validators);
    network.set_links(|_, _| true);
    network.conditions = Conditions::good();
    for node in 0..network.machines.len() {
        network.set_crash(node, None);
    }
    let healed = network.now;
    let goal = lengths(&network).1 + 5;
    assert!(run_to(&mut network, goal, 10 * MINUTE), "no progress after the faults ended");
    let convicted = check(&network).len();
    let healed_after = network.now - healed;
    Outcome { crashes: network.crashes, convicted, healed_after, messages: network.messages }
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
        let slowest = outcomes.iter().map(|o| o.healed_after).max();
        println!("{validators} validators: {crashes} crashes, {convicted} convicted, {slowest:?}");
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
    let double_votes = |seed| {
        let mut network = federation(seed, equal_votes(4), &[Behaviour::ForgetsLog; 4]);
        inject_faults(&mut network, 4);
        network.machines.iter().map(|validator| validator.notes.double_votes).sum::<u64>()
    };
    assert!((0..20).any(|seed| double_votes(seed) > 0));
}
