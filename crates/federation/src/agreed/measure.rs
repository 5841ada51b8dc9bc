//! What the agreed model writes, and its loss, on the CPU.

use std::sync::Arc;

use neuroshard_data::{Batch, Dataset};
use neuroshard_kernels::backend;
use neuroshard_kernels::ops::Kernels;
use neuroshard_model::{MicroBatch, NeuroLlm};
use neuroshard_run::job::{
    AgreedModel, Error, WeightLoader, free_bytes, generate, open_device, sample_bytes,
};
use neuroshard_train as train;
use neuroshard_train::parallel::Mesh;
use neuroshard_train::{EvalOutcome, Evaluation, StopSignal};

/// What `model` writes. Empty if there is no memory for it.
pub fn sample_model(model: &AgreedModel) -> Result<String, Error> {
    let kernels = open_device(&backend::Config::cpu())?;
    let kernels = kernels.as_ref();
    if free_bytes(kernels) < sample_bytes(model.plan()) {
        return Ok(String::new());
    }
    let dataset = Dataset::open(&model.config().data)?;
    let text = generate(kernels, load(model, kernels)?, model.plan(), &dataset, &|| true)?;
    Ok(text.unwrap_or_default())
}

/// The loss of `model` on the federation's held-out data, if it has any.
pub fn evaluate_model(model: &AgreedModel) -> Result<Option<Evaluation>, Error> {
    let plan = model.plan();
    let kernels = open_device(&backend::Config::cpu())?;
    let weights = load(model, kernels.as_ref())?;
    let loader = plan.loader(Arc::new(Dataset::open(&model.config().data)?))?;
    let mut losses = |batch: &Batch| {
        let input = MicroBatch { tokens: &batch.inputs, targets: &batch.targets };
        Ok(weights.token_losses(kernels.as_ref(), input)?)
    };
    let mesh = Mesh::single(plan.parallel.shards);
    let sequences = plan.train.eval_sequences;
    Ok(match train::evaluate(&loader, sequences, &mesh, &StopSignal::new(), &mut losses)? {
        EvalOutcome::Done(found) => Some(found),
        _ => None,
    })
}

fn load(model: &AgreedModel, kernels: &dyn Kernels) -> Result<NeuroLlm, Error> {
    let plan = model.plan();
    let loader = WeightLoader { weights: model, kernels, precision: plan.precision };
    Ok(loader.load(plan.train.seq_len)?)
}
