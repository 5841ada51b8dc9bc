//! The LoRA factors that have been merged into the weights of an export.
//!
//! Rounding such weights to bf16 loses what is small in the adapter. With the factors, a reader can
//! take them apart again, and computes as the run did.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};

use neuroshard_base::files;
use neuroshard_kernels::ops::Profile;
use neuroshard_model::{Dims, Lora, MergeLoss, TokenSet, is_lora_factor, merge_adapter};
use safetensors::Dtype;
use safetensors::tensor::TensorView;

use super::Error;
use super::header::{self, TensorEntry};
use super::reader::TensorReader;

/// The file with those factors.
#[derive(Debug)]
pub struct MergedAdapter {
    path: PathBuf,
    dims: Dims,
    tensors: BTreeMap<String, TensorEntry>,
}

impl MergedAdapter {
    /// It is in the format of safetensors. Loaders take a file with that ending for weights.
    pub const FILE: &str = "merged_adapter.neuroshard";

    /// Writes the factors of a model with `dims` into the export `dir`, if it has any.
    pub fn write<E: From<Error>>(
        dir: &Path,
        dims: &Dims,
        read: impl Fn(&str, &mut [f32]) -> Result<(), E>,
    ) -> Result<(), E> {
        let Some(lora) = dims.lora else { return Ok(()) };
        // The rows of new tokens are rounded together with their table in a run too.
        let lora = Lora { base: None, tokens: TokenSet::default(), ..lora };
        let mut factors = Vec::new();
        for (name, shape) in factor_shapes(dims) {
            let mut values = vec![0.0; shape.iter().product()];
            read(&name, &mut values)?;
            factors.push((name, shape, values));
        }
        let views = factors.iter().map(|(name, shape, values)| {
            let bytes = bytemuck::cast_slice::<f32, u8>(values);
            TensorView::new(Dtype::F32, shape.clone(), bytes).map(|view| (name, view))
        });
        let metadata = HashMap::from([(KEY.to_owned(), serde_json::json!(lora).to_string())]);
        let views = views.collect::<Result<Vec<_>, _>>();
        let Ok(bytes) = views.and_then(|views| safetensors::serialize(views, Some(metadata)))
        else {
            unreachable!("each factor has the length of its shape")
        };
        Ok(files::replace(&dir.join(Self::FILE), &bytes).map_err(Error::from)?)
    }

    /// The one in the export `dir`, whose weights have `dims`, if that has one.
    pub fn open(dir: &Path, dims: &Dims) -> Result<Option<Self>, Error> {
        let path = dir.join(Self::FILE);
        if !path.exists() {
            return Ok(None);
        }
        let tensors = header::read(&path)?;
        let lora = header::read_metadata(&path, KEY)?;
        let lora = lora.and_then(|json| serde_json::from_str::<Lora>(&json).ok());
        let is_sound = |it: &Lora| (1..=MAX_RANK).contains(&it.rank) && it.tokens.is_empty();
        let dims = Dims { lora: lora.filter(is_sound), ..*dims };
        let has =
            |(name, shape): (String, _)| tensors.get(&name).is_some_and(|it| it.shape == shape);
        if dims.lora.is_none() || !factor_shapes(&dims).all(has) {
            let remedy = "get it again, or delete it to compute with the merged weights alone";
            return Err(Error::rejected(&path, "not an adapter of this model", remedy));
        }
        Ok(Some(Self { path, dims, tensors }))
    }

    /// The model's sizes, with the adapter.
    pub fn dims(&self) -> &Dims {
        &self.dims
    }

    /// Overwrites `values` with the factor `name`.
    pub fn read_factor(&self, name: &str, values: &mut [f32]) -> Result<(), Error> {
        let missing = || Error::rejected(&self.path, format!("no tensor {name}"), "get it again");
        TensorReader::open(&self.path, name, self.tensors.get(name).ok_or_else(missing)?)?
            .read(0, values)
    }

    /// Takes the adapter out of the `values` of the weight `name`. Rounding to bf16 then removes
    /// what the addition and this subtraction have left.
    pub fn subtract(&self, name: &str, values: &mut [f32]) -> Result<(), Error> {
        let lora = self.dims.lora.map(|lora| Lora { alpha: -lora.alpha, ..lora });
        let read = |name: &str, to: &mut [f32]| self.read_factor(name, to);
        let loss = &mut MergeLoss::default();
        merge_adapter(&Dims { lora, ..self.dims }, Profile::F32, name, values, loss, read)
    }
}

fn factor_shapes(dims: &Dims) -> impl Iterator<Item = (String, Vec<usize>)> {
    dims.trainable_shapes().into_iter().filter(|(name, _)| is_lora_factor(name))
}

const KEY: &str = "lora";
const MAX_RANK: usize = 1 << 16;
