//! PEFT's `trainable_token_indices`. Despite their name, its `trainable_tokens_delta` are whole
//! rows. Ours are differences from the base model.
//!
//! A sum loses the last bits of a difference, and the model's hash covers those. So an export also
//! has the differences in its metadata, and an import takes each that still gives the stored sum.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use neuroshard_model::{Dims, TokenSet, select_rows};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::header::TensorEntry;
use super::peft::{AdapterWeights, MERGE, PREFIX, PeftTensor, take_tensor};
use super::reader::TensorReader;
use super::{Error, header};

/// The rows that an adapter has for the embedding or for the LM head.
#[derive(Debug)]
pub(super) struct PeftTokens {
    /// Our name of the table.
    pub table: &'static str,
    /// The token of each row.
    pub tokens: Vec<u32>,
    entry: TensorEntry,
    /// The bits of the differences, if this program exported the rows.
    exact: Vec<u32>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Indices {
    OfEmbedding(Vec<u32>),
    ByModule(BTreeMap<String, Vec<u32>>),
}

impl PeftTokens {
    /// Takes them out of the tensors that are `left` in `file`.
    pub fn take(
        file: &Path,
        config: &Map<String, Value>,
        dims: &Dims,
        left: &mut BTreeMap<String, TensorEntry>,
    ) -> Result<Vec<Self>, Error> {
        let rejected = |what: &str| Error::rejected(file, format!("{KEY} {what}"), MERGE);
        let indices = Option::deserialize(config.get(KEY).unwrap_or(&Value::Null));
        let mut lists = [Vec::new(), Vec::new()];
        match indices.map_err(|_| rejected("is not a list of tokens, or one for each module"))? {
            None => {}
            Some(Indices::OfEmbedding(tokens)) => lists[0] = tokens,
            Some(Indices::ByModule(modules)) => {
                for (name, tokens) in modules {
                    let index = TABLES.iter().position(|(_, module)| module.ends_with(&name));
                    lists[index.ok_or_else(|| rejected(&format!("names {name:?}")))?] = tokens;
                }
            }
        }
        if dims.tied && !lists[1].is_empty() && std::mem::take(&mut lists[1]) != lists[0] {
            return Err(rejected("differs between the embedding and its tied LM head"));
        }
        if dims.tied && !lists[0].is_empty() {
            // With a resized embedding, PEFT also saves the head's view of the same rows.
            left.remove(&tensor_name("lm_head"));
        }
        let mut all = Vec::new();
        for ((table, module), tokens) in TABLES.into_iter().zip(lists) {
            let valid = tokens.iter().filter(|token| (**token as usize) < dims.vocab);
            if BTreeSet::from_iter(valid).len() < tokens.len() {
                return Err(rejected(&format!("must be distinct, and below {}", dims.vocab)));
            }
            if !tokens.is_empty() {
                let entry =
                    take_tensor(file, left, &tensor_name(module), &[tokens.len(), dims.width])?;
                let text = header::read_metadata(file, &tensor_name(module))?.unwrap_or_default();
                let exact = serde_json::from_str(&text).unwrap_or_default();
                all.push(Self { table, tokens, entry, exact });
            }
        }
        Ok(all)
    }

    /// Overwrites its rows of `deltas (S, C)`, which belong to `set`. `read_base` supplies the
    /// base model's row of a token.
    pub fn read(
        &self,
        file: &Path,
        set: TokenSet,
        deltas: &mut [f32],
        read_base: impl Fn(usize, &mut [f32]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let reader = TensorReader::open(file, self.table, &self.entry)?;
        let width = self.entry.shape[1];
        let mut base = vec![0.0; width];
        let mut exact = self.exact.iter().copied().map(f32::from_bits);
        for (index, &token) in self.tokens.iter().enumerate() {
            let row = &mut deltas[set.row(token) as usize * width..][..width];
            reader.read(index * width, row)?;
            read_base(token as usize, &mut base)?;
            for (value, base) in row.iter_mut().zip(&base) {
                *value =
                    exact.next().filter(|delta| base + delta == *value).unwrap_or(*value - base);
            }
        }
        Ok(())
    }
}

/// Appends the rows that the adapter changes to `tensors`, and returns the value of [`KEY`].
pub(super) fn export_tokens<E>(
    dims: &Dims,
    weights: &AdapterWeights<'_, E>,
    tensors: &mut Vec<PeftTensor>,
) -> Result<Value, E> {
    let Some(set) = dims.lora_tokens() else { return Ok(Value::Null) };
    let mut indices = Map::new();
    for (table, module) in TABLES.into_iter().take(if dims.tied { 1 } else { 2 }) {
        let mut deltas = vec![0.0; set.len() * dims.width];
        (weights.adapter)(table, &mut deltas)?;
        let rows = set.tokens().zip(deltas.chunks(dims.width));
        let (tokens, deltas): (Vec<_>, Vec<_>) =
            rows.filter(|(_, row)| row.iter().any(|delta| *delta != 0.0)).unzip();
        if tokens.is_empty() {
            continue;
        }
        let mut base = vec![0.0; dims.vocab * dims.width];
        (weights.base)(table, &mut base)?;
        let base = select_rows(tokens.iter().copied(), dims.width, 0, &base);
        let values = base.iter().zip(deltas.concat()).map(|(base, delta)| base + delta).collect();
        let bits = || Vec::from_iter(deltas.concat().into_iter().map(f32::to_bits));
        tensors.push(PeftTensor {
            name: tensor_name(module),
            shape: vec![tokens.len(), dims.width],
            metadata: (base.len() <= MAX_EXACT_ELEMENTS).then(|| json!(bits()).to_string()),
            values,
        });
        indices.insert(module.trim_start_matches("model.").into(), json!(tokens));
    }
    if indices.contains_key("lm_head") {
        return Ok(indices.into());
    }
    Ok(indices.remove("embed_tokens").unwrap_or_default())
}

fn tensor_name(module: &str) -> String {
    format!("{PREFIX}{module}.token_adapter.trainable_tokens_delta")
}

pub(super) const KEY: &str = "trainable_token_indices";
/// Our name and the module of each table.
const TABLES: [(&str, &str); 2] = [("embedding", "model.embed_tokens"), ("lm_head", "lm_head")];
/// Keeps the header far below the 100 MB that readers accept.
const MAX_EXACT_ELEMENTS: usize = 1 << 20;
