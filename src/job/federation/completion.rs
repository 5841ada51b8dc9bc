//! Completes a prompt with a federation's latest weights, for the node's dashboard.

use std::ops::ControlFlow;
use std::path::Path;
use std::time::{Duration, Instant};

use super::FederationError;
use super::agreed_model::{newest_state, node_history};
use super::error::model_error;
use crate::backend;
use crate::data::Dataset;
use crate::genesis::{Genesis, UpdateFormat};
use crate::history::{History, OuterModel, OuterSetup};
use crate::job::{Error, GenerateOptions, generate_tokens, open_device};
use crate::model::{NeuroLlm, PackedModel, Params};
use crate::ops::{Kernels, elementwise};
use crate::parallel::available_bytes;
use crate::tensor::View;

/// Completes `prompt` with recent weights from the history of the node in `dir`, without involving
/// the node. Stops after about half a minute.
pub fn continue_prompt(dir: &Path, genesis: &Genesis, prompt: &str) -> Result<String, Error> {
    let begun = Instant::now();
    let dims = genesis.model.dims()?;
    let history = node_history(dir);
    check_memory(&history, genesis)?;
    let dataset = Dataset::open(&genesis.data, dims.vocab).map_err(FederationError::NoDataset)?;
    if let Some(expected) = genesis.federation.dataset.filter(|hash| *hash != dataset.hash()) {
        return Err(FederationError::OtherDataset { found: dataset.hash(), expected }.into());
    }
    // A new document follows the end of another one. A long prompt is truncated from the left.
    let mut tokens = vec![dataset.end_of_text()];
    tokens.extend(dataset.encode(prompt).map_err(FederationError::Prompt)?);
    let positions = genesis.train.seq_len;
    let max_tokens = MAX_TOKENS.min(positions / 2);
    let tokens = &tokens[tokens.len().saturating_sub(positions - max_tokens)..];
    let kernels = open_device(&backend::Config { threads: 1, ..backend::Config::cpu() })?;
    let setup = OuterSetup::new(genesis, &genesis.plan(dataset.hash())?, kernels.clone())?;
    let outer = newest_state(&history, &setup, Some(begun + MAX_DURATION / 2))?;
    if outer.next() == 0 {
        return Err(FederationError::Untrained.into());
    }
    let model = pack(outer, genesis, kernels.as_ref())?;
    let seed = begun.elapsed().subsec_nanos().into();
    let request = GenerateOptions { max_tokens, seed, ..Default::default() }.request(tokens.into());
    let in_time = |_| {
        if begun.elapsed() < MAX_DURATION {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    };
    let stop_tokens = [dataset.end_of_text()];
    let tokens = generate_tokens(kernels.as_ref(), &model, request, &stop_tokens, in_time);
    Ok(dataset.decode(&tokens.map_err(model_error)?)?)
}

/// The model with these weights.
fn pack(outer: OuterModel, genesis: &Genesis, kernels: &dyn Kernels) -> Result<PackedModel, Error> {
    let dims = *outer.dims();
    let mut params = Params::zeros(kernels, &dims).map_err(model_error)?;
    let mut named = params.as_mut().into_named();
    for (index, fragment) in outer.fragments().iter().enumerate() {
        let mut rest = outer.outer(index).weights();
        for &tensor in &fragment.tensors {
            let weights = &mut named[tensor].1;
            let (own, others) = rest.split_at(weights.shape().len());
            let shape = weights.shape();
            elementwise::copy(kernels, weights.view_mut(), View::from_slice(own, &shape))
                .map_err(model_error)?;
            rest = others;
        }
    }
    drop(outer);
    let (precision, positions) = (genesis.numerics.precision(), genesis.train.seq_len);
    let model = NeuroLlm::new(kernels, dims, precision, params, positions).map_err(model_error)?;
    PackedModel::new(kernels, model).map_err(model_error)
}

/// The node must not run out of memory because of a prompt.
fn check_memory(history: &History, genesis: &Genesis) -> Result<(), Error> {
    let last = history.exchanges()?.pop().ok_or(FederationError::Untrained)?;
    let last = history.require_closed(last)?;
    let size = usize::from(last.plan.size) + usize::from(last.grows);
    // Weights and momentum; then an aggregate, or the model's copy of the weights.
    let needed = UpdateFormat::new(genesis)?.max_snapshot_bytes(size).saturating_mul(2);
    let free = available_bytes().unwrap_or(u64::MAX);
    if needed > free / 2 {
        return Err(
            FederationError::OutOfMemory { free_mb: free >> 20, needed_mb: needed >> 19 }.into()
        );
    }
    Ok(())
}

const MAX_TOKENS: usize = 80;
const MAX_DURATION: Duration = Duration::from_secs(30);
