//! DiLoCo with overlap as plain loops over flat vectors, for bitwise comparison.

use neuroshard::aggregate::{Input, RoundLimits};
use neuroshard::codec;
use neuroshard::codec::{Codes, Update, UpdateId};
use neuroshard::crypto::PeerId;
use neuroshard::diloco::{Optimizer, Settings, weights_layout};
use neuroshard::protocol::UpdateScale;
use neuroshard::train::{SpanRate, StopReasons, Trainer};

use crate::diloco::federation::Job;

/// Outer weights of the whole model after `steps` inner steps of `peers` clusters, which are
/// replaced by new trainers every `span` steps.
pub fn train(job: &Job, settings: &Settings, peers: usize, span: u64, steps: u64) -> Vec<f32> {
    let mut outer = flat(&job.trainer());
    let mut momentum = vec![0.0; outer.len()];
    for first in (0..steps).step_by(span as usize) {
        let mut trainers: Vec<Trainer> = (0..peers).map(|_| job.trainer()).collect();
        trainers.iter_mut().for_each(|trainer| trainer.write_weights(&outer).unwrap());
        let mut residuals = vec![vec![0.0; outer.len()]; peers];
        let (mut sent, last) = (None, steps.min(first + span));
        for step in first + 1..=last {
            let ramp = (step - first) as f64 / settings.restart_ramp_steps as f64;
            let lr = job.plan.optim.learning_rate(step - 1, job.plan.train.steps);
            let adamw_factor = if first == 0 { 1.0 } else { ramp.min(1.0) };
            for (peer, trainer) in trainers.iter_mut().enumerate() {
                let place = (step - 1) * peers as u64 + peer as u64;
                trainer.set_rate(SpanRate { lr, adamw_factor });
                trainer.step(&job.loader.batch(place).unwrap(), StopReasons::NONE).unwrap();
            }
            if step.is_multiple_of(settings.inner_steps) {
                let round = step / settings.inner_steps - 1;
                let id = UpdateId { job: job.id, round, author: PeerId::from_index(0) };
                let locals: Vec<_> = trainers.iter().map(flat).collect();
                let mean = aggregate(job, settings, id, &outer, &locals, &mut residuals);
                sent = Some((step + settings.overlap_steps, mean));
            }
            if let Some((_, mean)) = sent.take_if(|(at, _)| *at == step || step == last) {
                outer_step(settings, &mean, &mut outer, &mut momentum);
                trainers.iter_mut().for_each(|trainer| follow(settings, trainer, &outer));
            }
        }
    }
    outer
}

fn flat(trainer: &Trainer) -> Vec<f32> {
    let mut weights = vec![f32::NAN; weights_layout(&trainer.plan().dims).elements()];
    trainer.read_weights(&mut weights).unwrap();
    weights
}

/// Every cluster's update, written and read again, and their aggregate.
fn aggregate(
    job: &Job,
    settings: &Settings,

    about: UpdateId,
    outer: &[f32],
    locals: &[Vec<f32>],
    residuals: &mut [Vec<f32>],
) -> Vec<f32> {
    let codec = job.codec.as_ref();
    let layout = weights_layout(&job.plan.dims);
    let mut blobs = Vec::new();
    for (local, residual) in locals.iter().zip(residuals) {
        let decay = settings.residual_decay as f32;
        let next = |i: usize| decay * residual[i] + (outer[i] - local[i]);
        let mut u: Vec<f32> = (0..outer.len()).map(next).collect();
        blobs.push(codec::encode(codec, &layout, &about, &mut u).unwrap());
        *residual = u;
    }
    let parse = |blob| Update::parse(blob, codec, &layout, &about).unwrap();
    let updates: Vec<_> = blobs.iter().map(|blob| parse(blob)).collect();
    let input = |(i, update)| Input {
        peer: PeerId::from_index(i as u64),
        weight: 1,
        scale: UpdateScale::FULL,
        update,
    };
    let mut inputs: Vec<Input<'_>> = Vec::new();
    for (i, update) in updates.iter().enumerate() {
        update.block(0, &mut Codes::default()).unwrap();
        inputs.push(input((i, update)));
    }
    let mut mean = vec![f32::NAN; outer.len()];
    job.aggregator().aggregate(RoundLimits::default(), &layout, &inputs, &mut mean).unwrap();
    mean
}

fn outer_step(settings: &Settings, mean: &[f32], outer: &mut [f32], momentum: &mut [f32]) {
    let (mu, eta) = (settings.momentum as f32, settings.lr as f32);
    for (i, &a) in mean.iter().enumerate() {
        momentum[i] = mu * momentum[i] + a;
        outer[i] -= match settings.optimizer {
            Optimizer::Nesterov => eta * (a + mu * momentum[i]),
            Optimizer::HeavyBall => eta * momentum[i],
            Optimizer::Sgd => eta * a,
        };
    }
}

fn follow(settings: &Settings, trainer: &mut Trainer, outer: &[f32]) {
    let mut local = flat(trainer);
    for i in 0..local.len() {
        local[i] =
            if settings.overlap_steps == 0 { outer[i] } else { 0.5 * local[i] + 0.5 * outer[i] };
    }
    trainer.write_weights(&local).unwrap();
}
