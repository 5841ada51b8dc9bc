//! A membership inference attack on a canary: one sequence that is in the data of half of many
//! runs. The attacker guesses from the final model's loss on the canary. The guesses beat chance by
//! far if the model memorizes, and by no more than epsilon allows if the run is private (Jagielski
//! et al. 2020, arXiv:2006.07709).

use std::thread;

use neuroshard_data::Batch;
use neuroshard_train::privacy::least_noise;
use neuroshard_train::{PoissonSampler, PrivacySecret, PrivateBatch, StopReasons};

use super::Job;

/// Sequences without the canary.
const SEQUENCES: u64 = 7;
const BATCH: usize = 4;
const STEPS: u64 = 5;
const SEQ_LEN: usize = 18;
const DELTA: f64 = 1e-5;
/// Runs with the canary, and as many without it.
const TRAININGS: u64 = 120;

/// The loss of the canary after a run.
fn canary_loss(job: &Job, number: u64, has_canary: bool) -> f64 {
    let mut trainer = job.trainer();
    let loader = &job.loader;
    let mut secret = [u8::from(has_canary); 32];
    secret[..8].copy_from_slice(&number.to_le_bytes());
    let secret = PrivacySecret(secret);
    let sampler = PoissonSampler::new(secret, SEQUENCES + 1, BATCH);
    for step in 0..STEPS {
        let mut drawn = sampler.draw(step);
        drawn.retain(|sequence| has_canary || *sequence < SEQUENCES);
        let read = |i: usize| loader.dataset().train_sequence(drawn[i], SEQ_LEN);
        let batch = PrivateBatch::new(drawn.len(), SEQ_LEN, &job.mesh, read).unwrap();
        trainer.private_step(&batch, secret, StopReasons::NONE).unwrap();
    }
    let mut canary = Batch::default();
    canary.push(&loader.dataset().train_sequence(SEQUENCES, SEQ_LEN).unwrap());
    trainer.losses(&canary).unwrap().into_iter().map(f64::from).sum()
}

/// The probability of at most `successes` of `trials`, each with probability `p`.
fn binomial_tail(successes: u64, trials: u64, p: f64) -> f64 {
    let mut term = (1.0 - p).powi(trials as i32);
    let mut sum = 0.0;
    for k in 0..=successes {
        sum += term;
        term *= (trials - k) as f64 / (k + 1) as f64 * p / (1.0 - p);
    }
    sum
}

/// The 99% upper confidence bound on the success rate (Clopper and Pearson 1934).
fn largest_rate(successes: u64, trials: u64) -> f64 {
    let mut low = 0.0;
    let mut high = 1.0;
    for _ in 0..50 {
        let middle = (low + high) / 2.0;
        if binomial_tail(successes, trials, middle) > 0.005 { low = middle } else { high = middle }
    }
    high
}

/// Epsilon is at least this, with a probability of 99%.
fn measured_epsilon(sets: &[&str]) -> f64 {
    let losses = |has_canary| -> Vec<f64> {
        let job = Job::new(sets);
        (0..TRAININGS).map(|number| canary_loss(&job, number, has_canary)).collect()
    };
    let (with, without) = thread::scope(|scope| {
        let with = scope.spawn(|| losses(true));
        let without = losses(false);
        (with.join().unwrap(), without)
    });
    // The first half calibrates the attacker's loss threshold, and the second half is scored.
    let half = TRAININGS as usize / 2;
    let below = |losses: &[f64], bound: f64| losses.iter().filter(|loss| **loss < bound).count();
    let gain =
        |bound: f64| below(&with[..half], bound) as i64 - below(&without[..half], bound) as i64;
    let bound = with[..half].iter().copied().max_by_key(|&bound| gain(bound)).unwrap();
    let trials = half as u64;
    let missed = largest_rate(trials - below(&with[half..], bound) as u64, trials);
    let wrong = largest_rate(below(&without[half..], bound) as u64, trials);
    ((1.0 - missed - DELTA) / wrong).ln().max(0.0)
}

#[test]
fn only_non_private_training_memorizes_a_canary() {
    let plain = ["optim.lr=0.02", "optim.warmup_steps=0", "train.batch_sequences=4"];
    let remembered =
        measured_epsilon(&[&plain[..], &["privacy.noise=1e-6", "privacy.clip=100"]].concat());
    assert!(remembered > 1.0, "{remembered}");
    for target in [0.5, 1.0, 4.0] {
        let rate = BATCH as f64 / (SEQUENCES + 1) as f64;
        let noise = format!("privacy.noise={}", least_noise(rate, STEPS, target, DELTA).unwrap());
        let found = measured_epsilon(&[&plain[..], &[&noise, "privacy.clip=1"]].concat());
        println!("epsilon {target}: measured {found:.3}, without noise {remembered:.3}");
        assert!(found <= target, "{found} of {target}");
    }
}
