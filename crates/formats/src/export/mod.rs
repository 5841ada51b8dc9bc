//! Exports and imports models in the Hugging Face format, and exports them as GGUF.
//!
//! [`write()`] creates a directory that `transformers` loads as a Llama or a Qwen, with its
//! tokenizer; [`HfDir`] reads one. NeuroLLM's weights have Llama's layout, including the RoPE
//! pairs, so they are only split into Hugging Face's tensors and never permuted. Input is untrusted
//! and never executed: sizes, offsets, names and shapes are checked before memory is allocated.
//! Auxiliary files ([`KeptFiles`]) survive a round trip. docs/train/import-and-export.md is the
//! user guide.

mod adapter_config;
mod config;
mod contained;
mod dir;
mod dtype;
mod error;
mod gguf;
mod header;
mod kept;
mod listing;
mod merged_adapter;
mod model_type;
mod peft;
mod peft_modules;
mod peft_targets;
mod peft_tokens;
mod reader;
mod rope;
mod settings;
mod shards;
pub mod side_files;
mod stored_tensor;
mod tensors;
mod tokenizer;
mod unsupported;
mod write;

pub use config::{CONFIG_FILE, HfConfig, trained_context};
pub use contained::find_redirections;
pub use dir::HfDir;
pub use dtype::{ExportDtype, round_as_computed};
pub use error::Error;
pub use gguf::{GgufContents, write_gguf};
pub use kept::{KeptFile, KeptFiles, SOURCE_ADAPTER};
pub use listing::{BASE_HASH, HfListing, HfPart};
pub use merged_adapter::MergedAdapter;
pub use peft::{AdapterWeights, BaseModelName, PeftAdapter, write_adapter};
pub use peft_modules::SavedModules;
pub use reader::HfWeightReader;
pub use stored_tensor::StoredTensor;
pub use tensors::{Weight, weights};
pub use tokenizer::{BosToken, GENERATION_CONFIG, TOKENIZER_FILE, TextFiles, end_tokens};
pub use write::{Contents, DEFAULT_FILE_BYTES, ExportSummary, WeightSource, stage, write};

/// The manifest of an export. It describes only that export, so an import does not keep it.
pub const PROVENANCE_FILE: &str = "provenance.json";
