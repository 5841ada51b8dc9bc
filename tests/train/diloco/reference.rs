//! DiLoCo with overlap as plain loops over flat vectors, for bitwise comparison.

use neuroshard_base::crypto::PeerId;
use neuroshard_diloco::aggregate::{Input, RoundLimits};
use neuroshard_diloco::codec;
use neuroshard_diloco::codec::{Update, UpdateId};
use neuroshard_diloco::outer::{OuterRates, Settings, weights_layout};
use neuroshard_protocol::UpdateScale;
use neuroshard_train::{StopReasons, Trainer};

use crate::diloco::federation::{Job, flat_weights};
use crate::flat_weights::FlatWeights;

/// Outer weights of the whole model after `steps` inner steps of `peers` clusters, which are
/// replaced by new trainers every `span` steps.
pub fn train(job: &Job, settings: &Settings, peers: usize, span: u64, steps: u64) -> Vec<f32> {
    let mut outer = flat_weights(&job.trainer());
    let mut momentum = vec![0.0; outer.len()];
    for first in (0..steps).step_by(span as usize) {
        let mut trainers: Vec<Trainer> = (0..peers).map(|_| job.trainer()).collect();
        for trainer in trainers.iter_mut() {
            trainer.write_weights(&outer).unwrap();
        }
        let mut anchors = vec![vec![0.0; outer.len()]; peers];
        let mut sent = None;
        let last = steps.min(first + span);
        for step in first + 1..=last {
            let lr = job.plan.optim.learning_rate(step - 1, job.plan.train.steps);
            for (peer, trainer) in trainers.iter_mut().enumerate() {
                let place = (step - 1) * peers as u64 + peer as u64;
                trainer.set_span_lr(lr);
                trainer.step(&job.loader.batch(place).unwrap(), StopReasons::NONE).unwrap();
            }
            if step.is_multiple_of(settings.inner_steps) {
                let round = step / settings.inner_steps - 1;
                let id = UpdateId { job: job.id, round, author: PeerId::from_index(0) };
                let locals: Vec<_> = trainers.iter().map(flat_weights).collect();
                let mean = aggregate(job, id, &outer, &locals, &mut anchors);
                sent = Some((step + settings.overlap_steps, round, mean));
            }
            if let Some((_, round, mean)) = sent.take_if(|(at, ..)| *at == step || step == last) {
                let rounds = job.plan.train.steps / settings.inner_steps;
                let rates = settings.rates(round, rounds, vec![1; peers]);
                outer_step(rates, &mean, &mut outer, &mut momentum);
                for (trainer, anchor) in trainers.iter_mut().zip(&anchors) {
                    follow(trainer, &outer, anchor);
                }
            }
        }
    }
    outer
}

/// The aggregate of every cluster's update, written and read again. Sets their `anchors`.
fn aggregate(
    job: &Job,
    about: UpdateId,
    outer: &[f32],
    locals: &[Vec<f32>],
    anchors: &mut [Vec<f32>],
) -> Vec<f32> {
    let codec = job.codec.as_ref();
    let layout = weights_layout(&job.plan.dims);
    let mut blobs = Vec::new();
    for (local, anchor) in locals.iter().zip(anchors) {
        let mut delta: Vec<f32> = (0..outer.len()).map(|i| outer[i] - local[i]).collect();
        let blob = codec::encode(codec, &layout, &about, &mut delta).unwrap();
        // The error comes from the bytes, and not from what the encoder has left in `delta`.
        let decoded = Update::parse(&blob, codec, &layout, &about).unwrap().to_dense().unwrap();
        for i in 0..outer.len() {
            anchor[i] = local[i] + ((outer[i] - local[i]) - decoded[i]);
        }
        blobs.push(blob);
    }
    let parse = |blob| Update::parse(blob, codec, &layout, &about).unwrap();
    let updates: Vec<_> = blobs.iter().map(|blob| parse(blob)).collect();
    let mut inputs = Vec::new();
    for (index, update) in updates.iter().enumerate() {
        let peer = PeerId::from_index(index as u64);
        inputs.push(Input { peer, weight: 1, scale: UpdateScale::FULL, is_exempt: false, update });
    }
    let mut mean = vec![f32::NAN; outer.len()];
    job.aggregator().aggregate(RoundLimits::default(), &layout, &inputs, &mut mean).unwrap();
    mean
}

fn outer_step(rates: OuterRates, mean: &[f32], outer: &mut [f32], momentum: &mut [f32]) {
    let OuterRates { lr: eta, momentum: mu, .. } = rates;
    for (i, &a) in mean.iter().enumerate() {
        momentum[i] = mu * momentum[i] + a;
        outer[i] -= eta * (a + mu * momentum[i]);
    }
}

fn follow(trainer: &mut Trainer, outer: &[f32], anchor: &[f32]) {
    let mut local = flat_weights(trainer);
    for i in 0..local.len() {
        local[i] = outer[i] + (local[i] - anchor[i]);
    }
    trainer.write_weights(&local).unwrap();
}
