//! AdamW in a span, against the formulas of docs/internals/arithmetic.md, section 17.6.

use neuroshard_diloco::outer::weights_layout;
use neuroshard_formats::checkpoint::TensorGroup;
use neuroshard_train::{StopReasons, Trainer};

use crate::diloco::federation::Job;

const LR: f64 = 1e-2;
/// Batches per step.
const BATCHES: u64 = 2;
/// The occurrences of each token that the LM head's prior stands for.
const PRIOR_OCCURRENCES: f64 = 10.0;

/// The changes of a tensor's elements over the first steps of a span.
struct Changes {
    actual: Vec<f64>,
    /// What the formula gives for the trainer's moments, with the prior and without it.
    with_prior: Vec<f64>,
    without_prior: Vec<f64>,
}

fn job(sets: &[&str]) -> Job {
    let adamw = [
        "numerics.profile=f32",
        "optim.kind=adamw",
        "optim.weight_decay=0",
        "optim.embedding_lr_factor=1",
        "optim.embedding_scale=1",
    ];
    Job::new(&[&adamw, sets].concat())
}

/// Takes `steps` steps, and follows the last tensor whose name ends with `name`.
fn changes(job: &Job, name: &str, steps: u64) -> Changes {
    let layout = weights_layout(&job.plan.dims);
    let tensor = layout.tensors().iter().rposition(|it| it.name.ends_with(name)).unwrap();
    let read = |trainer: &Trainer, group| -> Vec<f64> {
        trainer.read_tensor(group, tensor, 0).unwrap().unwrap().into_iter().map(f64::from).collect()
    };
    let mut trainer = job.trainer();
    trainer.restart(40).unwrap();
    trainer.set_span_lr(LR);
    let old = read(&trainer, TensorGroup::Weights);
    let mut with_prior = vec![0.0; old.len()];
    let mut without_prior = with_prior.clone();
    let optim = &job.plan.optim;
    let beta2 = optim.betas[1];
    for t in 1..=steps {
        let batch = |index| job.loader.batch(t * BATCHES + index);
        let outcome = trainer.accumulated_step(BATCHES, &batch, StopReasons::NONE).unwrap();
        let scale = if optim.clip > 0.0 { (optim.clip / outcome.grad_norm).min(1.0) } else { 1.0 };
        let gradient = PRIOR_OCCURRENCES * scale / (BATCHES * job.plan.tokens_per_step) as f64;
        let p = libm::pow(beta2, t as f64);
        let prior = gradient * (p * (1.0 - beta2) / (1.0 - p)).sqrt();
        let first = read(&trainer, TensorGroup::FirstMoments);
        let second = read(&trainer, TensorGroup::SecondMoments);
        for i in 0..old.len() {
            let denominator = (second[i] / (1.0 - p)).sqrt() + optim.eps;
            with_prior[i] -= LR * first[i] / (denominator + prior);
            without_prior[i] -= LR * first[i] / denominator;
        }
    }
    let new = read(&trainer, TensorGroup::Weights);
    let actual = new.iter().zip(&old).map(|(new, old)| new - old).collect();
    Changes { actual, with_prior, without_prior }
}

fn largest(values: impl IntoIterator<Item = f64>) -> f64 {
    values.into_iter().map(f64::abs).fold(0.0, f64::max)
}

#[test]
fn the_first_moment_has_no_bias_correction_and_only_the_head_has_a_prior() {
    for (sets, name, has_prior) in [
        (["model.tied=false", "optim.clip=0"], "lm_head", true),
        (["model.tied=false", "optim.clip=0.1"], "lm_head", true),
        (["model.tied=false", "optim.clip=0"], "embedding", false),
        (["model.tied=true", "optim.clip=0"], "embedding", true),
        (["model.tied=true", "optim.clip=0.1"], "ffn_in", false),
    ] {
        let Changes { actual, with_prior, without_prior } = changes(&job(&sets), name, 3);
        let matches = |expected: &[f64]| {
            let error = largest(actual.iter().zip(expected).map(|(a, b)| a - b));
            error < 1e-4 * largest(actual.iter().copied())
        };
        let found = [matches(&with_prior), matches(&without_prior)];
        assert_eq!(found, [has_prior, !has_prior], "{name} with {sets:?}");
    }
}

#[test]
fn the_head_row_of_a_token_that_does_not_occur_barely_moves() {
    // The data has only the first 64 tokens.
    let job = job(&["model.tied=false", "model.vocab=2048"]);
    let Changes { actual, without_prior, .. } = changes(&job, "lm_head", 10);
    let absent = 64 * job.plan.dims.width;
    let moved = largest(actual[absent..].iter().copied());
    let control = largest(without_prior[absent..].iter().copied());
    assert!(control > 3.0 * LR && moved < 0.1 * control, "{moved} {control}");
    let present = largest(actual[..absent].iter().copied());
    assert!(present > 0.5 * control, "{present} {control}");
}
