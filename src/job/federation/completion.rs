//! Completes a prompt with a federation's latest weights, for the node's dashboard.

use std::ops::ControlFlow;
use std::path::Path;
use std::time::{Duration, Instant};

use super::FederationError;
use super::agreed_model::{newest_exchanges, node_history};
use super::error::model_error;
use crate::backend;
use crate::data::Dataset;
use crate::genesis::{Genesis, UpdateFormat};
use crate::history::{History, OuterModel, OuterSetup};
use crate::job::{Error, GenerateOptions, generate_tokens, open_device};
use crate::model::{NeuroLlm, PackedModel, Params};
use crate::ops::{Kernels, elementwise};
use crate::tensor::View;

/// Completes `prompt` with recent weights from the history of the node in `dir`, without involving
/// the node. Stops after about half a minute.
pub fn continue_prompt(dir: &Path, genesis: &Genesis, prompt: &str) -> Result<String, Error> {
    let begun = Instant::now();
    let dims = genesis.model.dims()?;
    let history = node_history(dir);
    check_size(&history, genesis)?;
    let genesis = &super::with_local_data(genesis, &history)?;
    let dataset = Dataset::open(&genesis.data, dims.vocab).map_err(FederationError::NoDataset)?;
    if let Some(expected) = genesis.federation.dataset.filter(|hash| *hash != dataset.hash()) {
        return Err(FederationError::OtherDataset { found: dataset.hash(), expected }.into());
    }
    // A new document follows the end of another one. A long prompt is truncated from the left.
    let mut tokens = vec![dataset.end_of_text()];
    tokens.extend(dataset.corpus().into_iter().flat_map(|corpus| corpus.tokenizer().bos()));
    tokens.extend(dataset.encode(prompt).map_err(FederationError::Prompt)?);
    let positions = genesis.train.seq_len;
    let max_tokens = MAX_TOKENS.min(positions / 2);
    let tokens = &tokens[tokens.len().saturating_sub(positions - max_tokens)..];
    let kernels = open_device(&backend::Config { threads: 1, ..backend::Config::cpu() })?;
    let setup = OuterSetup::new(genesis, &genesis.plan(dataset.hash())?)?;
    let outer = history.load(&setup, newest_exchanges(&history)?)?;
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
    let stop_tokens = dataset.stop_tokens();
    let tokens = generate_tokens(kernels.as_ref(), &model, request, &stop_tokens, in_time);
    Ok(dataset.decode(&tokens.map_err(model_error)?)?)
}

/// The model with these weights.
fn pack(outer: OuterModel, genesis: &Genesis, kernels: &dyn Kernels) -> Result<PackedModel, Error> {
    let dims = *outer.dims();
    let mut params = Params::zeros(kernels, &dims).map_err(model_error)?;
    let mut named = params.as_mut().into_named();
    for (fragment, part) in outer.fragments().iter().zip(outer.parts()) {
        let mut rest = &part.weights[..];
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

/// A prompt must not take the node beyond its memory bound.
fn check_size(history: &History, genesis: &Genesis) -> Result<(), Error> {
    let last = history.exchanges()?.pop().ok_or(FederationError::Untrained)?;
    let last = history.require_closed(last)?;
    let size = usize::from(last.plan.size) + usize::from(last.grows);
    let parameters = UpdateFormat::new(genesis)?.dims(size).parameters();
    if parameters > MAX_PARAMETERS {
        return Err(FederationError::TooLargeForNode { parameters, limit: MAX_PARAMETERS }.into());
    }
    Ok(())
}

/// Each takes 12 bytes: weights, momentum and the model's copy.
const MAX_PARAMETERS: u64 = 20_000_000;
const MAX_TOKENS: usize = 80;
const MAX_DURATION: Duration = Duration::from_secs(30);
