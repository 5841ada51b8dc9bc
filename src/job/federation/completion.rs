//! Continues a text with the newest weights of a federation, for the page of a node.

use std::fs;
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;
use std::time::Instant;

use super::agreed_model::AgreedWeights;
use super::{Failure, device};
use crate::backend;
use crate::data::Dataset;
use crate::genesis::Genesis;
use crate::job::{GenerateOptions, generate_tokens};
use crate::model::NeuroLlm;
use crate::model::PackedModel;
use crate::model::Params;
use crate::node::OUTER_STATE;
use crate::ops::Kernels;
use crate::ops::elementwise;
use crate::parallel::available_bytes;
use crate::tensor::View;

/// What the model writes after `prompt`. It has the weights that the node in `dir` has saved last, so the
/// node has nothing to do. One thread works, for at most half a minute.
pub fn continue_prompt(dir: &Path, genesis: &Genesis, prompt: &str) -> Result<String, Failure> {
    let begun = Instant::now();
    let dims = genesis.model.dims()?;
    check_memory(dir)?;
    let dataset = Dataset::open(&genesis.data, dims.vocab).map_err(|error| {
        format!("without the data here, nothing can turn text into tokens ({error})")
    })?;
    if genesis.federation.dataset.is_some_and(|hash| hash != dataset.hash()) {
        return Err(
            "the data here are others than those of the federation; data.dir in the node's \
                    genesis.toml names them"
                .into(),
        );
    }
    // A new text begins after the end of another one. Of a long text the model reads the end.
    let mut tokens = vec![dataset.end_of_text()];
    tokens.extend(dataset.encode(prompt).map_err(|error| {
        format!("{error}; write nothing, and the model begins a text with words that it knows")
    })?);
    let positions = genesis.train.seq_len;
    let count = MAX_TOKENS.min(positions / 2);
    let tokens = &tokens[tokens.len().saturating_sub(positions - count)..];
    let kernels = device::open(&backend::Config { threads: 1, ..backend::Config::cpu() })?;
    let model = newest_model(dir, genesis, kernels.as_ref())?;
    let seed = begun.elapsed().subsec_nanos().into();
    let options = GenerateOptions { max_tokens: count, seed, ..Default::default() };
    let (request, stop) = (options.request(tokens.to_vec()), [dataset.end_of_text()]);
    let mut written = Vec::new();
    let end = generate_tokens(kernels.as_ref(), &model, request, &stop, |token| {
        written.push(token);
        if begun.elapsed() < MAX_DURATION {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    });
    match end {
        Err(error) if written.is_empty() => Err(error.into()),
        // What is there is better than nothing.
        _ => Ok(dataset.decode(&written)?),
    }
}

/// The model with the agreed weights.
fn newest_model(
    dir: &Path,
    genesis: &Genesis,
    kernels: &dyn Kernels,
) -> Result<PackedModel, Failure> {
    let AgreedWeights { dims, parts, .. } = AgreedWeights::read(dir, genesis)?
        .ok_or("the model has not learnt anything yet; ask it after the first round")?;
    let mut params = Params::zeros(kernels, &dims)?;
    let mut named = params.as_mut().into_named();
    for (fragment, outer) in parts {
        let mut rest = outer.weights();
        for &tensor in &fragment.tensors {
            let weights = &mut named[tensor].1;
            let (own, others) = rest.split_at(weights.shape().len());
            let shape = weights.shape();
            elementwise::copy(kernels, weights.view_mut(), View::from_slice(own, &shape))?;
            rest = others;
        }
    }
    let (precision, positions) = (genesis.numerics.precision(), genesis.train.seq_len);
    let model = NeuroLlm::new(kernels, dims, precision, params, positions)?;
    Ok(PackedModel::new(kernels, model)?)
}

/// The node must not run out of memory because somebody asks its model.
fn check_memory(dir: &Path) -> Result<(), Failure> {
    // The weights, and mostly also a momentum, as they are read. The model has the weights again.
    let saved = fs::metadata(dir.join(OUTER_STATE)).map_or(0, |file| file.len());
    let needed = saved.saturating_mul(2);
    let free = available_bytes().unwrap_or(u64::MAX);
    match needed <= free / 2 {
        true => Ok(()),
        false => Err(format!(
            "this machine has too little memory for a copy of the model: {} of {} MB are free",
            free >> 20,
            needed >> 19
        )
        .into()),
    }
}

/// The most tokens that the model writes.
const MAX_TOKENS: usize = 80;
const MAX_DURATION: Duration = Duration::from_secs(30);
