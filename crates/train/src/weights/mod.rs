//! [`StoredWeights`]: a model that can be read, however it is stored.
//!
//! A checkpoint ([`CheckpointWeights`]), a Hugging Face model and a federation's outer state
//! implement it, each with or without a LoRA adapter. Reading writes nothing. An adapter is merged
//! only here, and [`Exporter`] writes every export.

mod checkpoint;
mod error;
mod exporter;

use std::path::Path;

pub use checkpoint::CheckpointWeights;
pub use error::Error;
pub use exporter::{Exporter, stored_dtype};
use neuroshard_base::crypto::Hash;
use neuroshard_data::{ChatTemplate, Tokenizer};
use neuroshard_formats::checkpoint::{Attachment, weights_root};
use neuroshard_formats::export::{
    BaseModelName, CONFIG_FILE, GENERATION_CONFIG, HfWeightReader, SavedModules, end_tokens,
    trained_context,
};
use neuroshard_kernels::ops::{Kernels, Profile, elementwise};
use neuroshard_kernels::tensor::{DType, Tensor};
use neuroshard_model::{Dims, MergeLoss, add_token_deltas, is_lora_factor, merge_adapter};

use super::persistence::resume::expected_weights;
use super::provenance::{Lineage, ModelOrigin, TrainingTexts};

/// The small files of a model, under the names that they have in a checkpoint.
pub trait ModelFiles {
    /// What messages call the model.
    fn path(&self) -> &Path;

    fn has_attachment(&self, name: &str) -> bool;

    /// `None` if the model has no file of that name.
    fn attachment(&self, name: &str) -> Result<Option<Vec<u8>>, Error>;

    fn attachments(&self) -> Result<Vec<Attachment>, Error>;

    /// The chat template, unless this is a base model.
    fn chat_template(&self) -> Result<Option<ChatTemplate>, Error> {
        // Clients of a server see its errors, so they name no directory.
        ChatTemplate::from_files(Path::new(""), |name| self.attachment(name))
    }

    /// The generation settings or, as in transformers, the model's config.
    fn generation_file(&self) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.attachment(GENERATION_CONFIG)?.or(self.attachment(CONFIG_FILE)?))
    }

    /// The `eos_token_id` of the generation settings, and then the end-of-document token.
    fn stop_tokens(&self, tokenizer: &Tokenizer) -> Result<Vec<u32>, Error> {
        let mut tokens = self.generation_file()?.map_or_else(Vec::new, |json| end_tokens(&json));
        tokens.push(tokenizer.end_of_text());
        Ok(tokens)
    }
}

/// The weights of a model in f32, one tensor at a time, with its files and its history.
///
/// Each `read` overwrites `values`, which must have the length of the tensor.
pub trait StoredWeights: ModelFiles + Send + Sync {
    /// Its sizes, with those of its adapter.
    fn dims(&self) -> &Dims;

    /// The longest sequence that it or its ancestors were trained on, in tokens.
    fn context_length(&self) -> Result<usize, Error>;

    /// What a manifest says about how it was made.
    fn origin(&self) -> Result<ModelOrigin, Error>;

    fn lineage(&self) -> Result<Lineage, Error>;

    fn texts(&self) -> Result<TrainingTexts, Error>;

    /// Reads a tensor that training changes: one of the adapter, or else a weight.
    fn read_trainable(&self, name: &str, values: &mut [f32]) -> Result<(), Error>;

    /// Reads a weight, without the adapter.
    fn read_base(&self, name: &str, values: &mut [f32]) -> Result<(), Error>;

    /// Opens a weight, without the adapter, if its parts can be read in any order.
    fn open_base(&self, _name: &str) -> Result<Option<HfWeightReader>, Error> {
        Ok(None)
    }

    /// The adapter that is in its weights, if it has that apart from them too.
    fn merged_adapter(&self) -> Option<&neuroshard_formats::export::MergedAdapter> {
        None
    }

    /// The name of the base model, for an export of the adapter. Warns of the adapter's settings
    /// that PEFT would take from that model instead.
    fn base_name(&self) -> Result<BaseModelName, Error>;

    /// Which weights of the base model came with the adapter.
    fn saved_modules(&self) -> Result<SavedModules, Error> {
        Ok(SavedModules::default())
    }

    /// The root that a checkpoint has over its trainable tensors. This may read all of them.
    fn hash(&self) -> Result<Hash, Error> {
        weights_root(&expected_weights(self.dims()), |name, to| self.read_trainable(name, to))
    }

    /// A weight or a factor in the memory of `kernels`. A table includes the adapter's token rows,
    /// as `precision` computes with them.
    fn load(
        &self,
        kernels: &dyn Kernels,
        precision: Profile,
        name: &str,
        shape: &[usize],
    ) -> Result<Tensor, Error> {
        load_through_host(self, kernels, precision, name, shape)
    }

    /// Reads the sum of a weight and its adapter, and adds to `loss` what rounding that would lose.
    fn read_merged(
        &self,
        precision: Profile,
        name: &str,
        values: &mut [f32],
        loss: &mut MergeLoss,
    ) -> Result<(), Error> {
        self.read_base(name, values)?;
        let read = |name: &str, to: &mut [f32]| self.read_trainable(name, to);
        merge_adapter(self.dims(), precision, name, values, loss, read)
    }
}

/// The context length of a model with these `files`, which was last trained on `seq_len` tokens.
pub fn context_length_in(files: &[Attachment], seq_len: usize) -> usize {
    let config = files.iter().find(|file| file.name == CONFIG_FILE);
    config.and_then(|config| trained_context(&config.bytes)).unwrap_or(0).max(seq_len)
}

fn load_through_host(
    model: &(impl StoredWeights + ?Sized),
    kernels: &dyn Kernels,
    precision: Profile,
    name: &str,
    shape: &[usize],
) -> Result<Tensor, Error> {
    let mut weight = Tensor::zeros(DType::F32, shape);
    if is_lora_factor(name) {
        model.read_trainable(name, weight.host_mut())?;
    } else {
        model.read_base(name, weight.host_mut())?;
        let read = |name: &str, to: &mut [f32]| model.read_trainable(name, to);
        add_token_deltas(model.dims(), precision, name, weight.host_mut(), read)?;
    }
    if kernels.is_gpu() { Ok(elementwise::to_device(kernels, weight.view())?) } else { Ok(weight) }
}
