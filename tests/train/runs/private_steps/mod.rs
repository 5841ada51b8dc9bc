//! Private steps against explicit per-sequence gradients, and against membership inference.

mod canary;

use std::sync::Arc;

use neuroshard_data::{Batch, Loader, PrivacyUnit, PrivacyUnits};
use neuroshard_formats::checkpoint::{SavedCheckpoint, TensorGroup};
use neuroshard_kernels::backend;
use neuroshard_kernels::ops::Kernels;
use neuroshard_train::parallel::Mesh;
use neuroshard_train::{Plan, PoissonSampler, PrivacySecret, PrivateBatch, StopReasons, Trainer};

use crate::runs::config;

const SECRET: PrivacySecret = PrivacySecret([9; 32]);

/// The setup shared by many runs.
struct Job {
    kernels: Arc<dyn Kernels>,
    plan: Plan,
    mesh: Mesh,
    loader: Loader,
}

impl Job {
    fn new(sets: &[&str]) -> Self {
        let config = config("unused".as_ref(), sets);
        let dataset = crate::datasets::open(&config);
        let plan = Plan::new(&config.parts(), dataset.hash()).unwrap();
        let kernels = backend::select(&config.device).unwrap();
        let mesh = Mesh::single(plan.parallel.shards);
        Self { kernels, mesh, loader: plan.loader(dataset).unwrap(), plan }
    }

    fn trainer(&self) -> Trainer {
        let layers = 0..self.plan.dims.layers;
        Trainer::new(self.kernels.clone(), &self.plan, &self.mesh, layers).unwrap()
    }
}

/// A trainer at its first step, and its data.
fn trainer(sets: &[&str]) -> (Trainer, Loader) {
    let job = Job::new(sets);
    (job.trainer(), job.loader)
}

/// The gradient of the only step of a trainer: its first moments are a tenth of it.
fn gradient(trainer: &Trainer) -> Vec<f64> {
    let dir = tempfile::tempdir().unwrap();
    let (path, _) = trainer.write_checkpoint(dir.path(), "", &[]).unwrap();
    let saved = SavedCheckpoint::open(&path).unwrap();
    let mut all = Vec::new();
    for (name, shape) in trainer.plan().dims.trainable_shapes() {
        let mut moments = vec![0.0; shape.iter().product()];
        saved.read_tensor(TensorGroup::FirstMoments, &name, &mut moments).unwrap();
        all.extend(moments.into_iter().map(|m| f64::from(m) * 10.0));
    }
    all
}

/// The training sequences, or the chats.
fn units(loader: &Loader) -> PrivacyUnits {
    PrivacyUnits::new(loader.dataset(), PrivacyUnit::Sequence, loader.seq_len()).unwrap()
}

fn norm(values: &[f64]) -> f64 {
    values.iter().map(|x| x * x).sum::<f64>().sqrt()
}

#[test]
fn a_private_step_adds_the_clipped_gradients_of_all_sequences() {
    let plain = ["optim.clip=0", "train.guard_deviations=0"];
    for (model, shards) in [
        ("model.tied=true", "1"),
        ("model.qkv_bias=true", "2"),
        ("model.qk_norm=true", "1"),
        ("model.lora_rank=4 model.tied=true model.lora_tokens=[[0,9],[12,20]]", "2"),
        ("numerics.profile=grid", "2"),
    ] {
        let shards = format!("parallel.shards={shards}");
        let sets =
            [&plain[..], &Vec::from_iter(model.split(' ')), &["train.batch_sequences=4"]].concat();
        // One step with five sequences: batch sizes other than the average occur too.
        let (_, loader) = trainer(&sets);
        let sampler = PoissonSampler::new(SECRET, loader.num_train(), 4);
        let step = (0..).find(|&step| sampler.draw(step).len() == 5).unwrap();
        let explicit = |&sequence: &u64| {
            let sets = [&sets[..], &["train.batch_sequences=1"]].concat();
            let (mut trainer, loader) = trainer(&sets);
            let mut batch = Batch::default();
            batch.push(&loader.dataset().train_sequence(sequence, 18).unwrap());
            trainer.step(&batch, StopReasons::NONE).unwrap();
            gradient(&trainer)
        };
        let gradients: Vec<_> = sampler.draw(step).iter().map(explicit).collect();
        let mut norms: Vec<_> = gradients.iter().map(|gradient| norm(gradient)).collect();
        norms.sort_by(f64::total_cmp);
        // Some are clipped, and others are not.
        let clip = (norms[1] + norms[2]) / 2.0;
        let mut expected = vec![0.0; gradients[0].len()];
        for gradient in &gradients {
            let scale = (clip / norm(gradient)).min(1.0) / 4.0;
            for (sum, x) in expected.iter_mut().zip(gradient) {
                *sum += scale * x;
            }
        }
        let clip = format!("privacy.clip={clip}");
        let private = ["privacy.noise=1e-9", &clip, &shards];
        let (mut trainer, loader) = trainer(&[&sets[..], &private].concat());
        let mesh = trainer.mesh().clone();
        let batch = PrivateBatch::read(&sampler, step, &loader, &units(&loader), &mesh).unwrap();
        let outcome = trainer.private_step(&batch, SECRET, StopReasons::NONE).unwrap();
        let found = gradient(&trainer);
        let error: Vec<_> = found.iter().zip(&expected).map(|(a, b)| a - b).collect();
        assert!(norm(&error) < 1e-4 * norm(&expected), "{model} {}", norm(&error));
        assert!((outcome.grad_norm - norm(&expected)).abs() < 1e-4 * outcome.grad_norm);
    }
}

/// Otherwise the gradients of short chats would be far below the clipping norm, and drown in noise.
#[test]
fn a_private_step_has_the_mean_loss_of_one_chat_without_its_neighbors() {
    let temp = tempfile::tempdir().unwrap();
    let data = format!("data.dir={}", crate::disputes::prepare_chats(temp.path()).display());
    let sets = [&data, "model.vocab=512", "train.seq_len=10", "train.batch_sequences=1"];
    let sets = [&sets[..], &["numerics.profile=f32", "train.guard_deviations=0"]].concat();
    let (mut public, loader) = trainer(&sets);
    let sampler = PoissonSampler::new(SECRET, units(&loader).count(), 1);
    let step = (0..).find(|&step| sampler.draw(step).len() == 1).unwrap();
    let mut chat = Batch::default();
    chat.push(&units(&loader).sequence(loader.dataset(), sampler.draw(step)[0], 0.0).unwrap());
    let want = public.step(&chat, StopReasons::NONE).unwrap();
    let (mut private, _) =
        trainer(&[&sets[..], &["privacy.noise=1e-12", "privacy.clip=1e3"]].concat());
    let batch =
        PrivateBatch::read(&sampler, step, &loader, &units(&loader), private.mesh()).unwrap();
    let got = private.private_step(&batch, SECRET, StopReasons::NONE).unwrap();
    assert_eq!(got.loss, want.loss);
    assert!((got.grad_norm / want.grad_norm - 1.0).abs() < 1e-5, "{got:?} {want:?}");
}

#[test]
fn noise_has_the_configured_scale_even_for_empty_batches() {
    let sets = ["privacy.noise=3", "privacy.clip=0.5", "train.guard_deviations=0"];
    let (mut trainer, loader) = trainer(&sets);
    let sampler = PoissonSampler::new(SECRET, loader.num_train(), 1);
    let step = (0..).find(|&step| sampler.draw(step).is_empty()).unwrap();
    let mesh = trainer.mesh().clone();
    let batch = PrivateBatch::read(&sampler, step, &loader, &units(&loader), &mesh).unwrap();
    let outcome = trainer.private_step(&batch, SECRET, StopReasons::NONE).unwrap();
    let weights = trainer.plan().dims.parameters() as f64;
    let expected = 3.0 * 0.5 / 6.0 * weights.sqrt();
    assert!((outcome.grad_norm / expected - 1.0).abs() < 0.02, "{} {expected}", outcome.grad_norm);
    assert_eq!(outcome.loss, 0.0);
}
