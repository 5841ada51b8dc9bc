//! Datasets of version 3, frozen: their stored types, and the preparation that gives their roots.
//!
//! The preparation shares only those readers of `input` whose results no version has changed. This
//! file converts between those types and the ones that the rest of the program uses.

mod chats;
mod encode;
mod prepare;
mod read;
pub(crate) mod recipe;
mod scan;
mod table;
mod tokenizer;

use neuroshard_base::crypto::Hash;
use serde::de::Error;

pub(crate) use self::prepare::prepare;
use self::recipe::{Columns, InputEntry, InputFile, Manifest, NamedSplit, Options, TextOptions};
use crate::{HubFiles, HubSource, SplitRule};

/// Parses a manifest.
pub(crate) fn read(bytes: &[u8]) -> serde_json::Result<crate::Manifest> {
    let stored: Manifest = serde_json::from_slice(bytes)?;
    let provenance = stored.hash_provenance();
    stored.convert(provenance)
}

impl Manifest {
    pub(crate) fn convert(self, provenance: Hash) -> serde_json::Result<crate::Manifest> {
        let counts = self.documents_by_input;
        if counts.len() != self.recipe.inputs.len()
            || counts.iter().copied().fold(0, u64::saturating_add) != self.documents
        {
            return Err(Error::custom("documents_by_input does not fit its inputs and documents"));
        }
        let trained = self.recipe.inputs.iter().zip(counts);
        let trained = trained.filter(|(input, _)| input.split == NamedSplit::Train);
        let training_documents = trained.map(|(_, count)| count).fold(0, u64::saturating_add);
        let recipe::SplitRule { block_tokens, heldout_one_in, seed, .. } = self.split;
        Ok(crate::Manifest {
            version: self.version,
            root: self.root,
            signed: self.signed,
            tokenizer: self.tokenizer,
            tokenizer_settings: self.tokenizer_settings,
            vocab_size: self.vocab_size,
            token_bytes: self.token_bytes,
            tokens: self.tokens,
            documents: self.documents,
            training_documents,
            separator: self.separator,
            split: SplitRule {
                validation_tokens: self.split.validation_tokens,
                test_tokens: self.split.test_tokens,
                ..SplitRule::new(block_tokens, heldout_one_in, seed)
            },
            filters: self.filters,
            shards: self.shards,
            recipe: crate::Recipe::with_names(self.version, self.recipe),
            provenance,
        })
    }
}

impl Options {
    /// Those of `options` that `train` can set. The others have their defaults.
    pub(crate) fn for_training(options: &crate::Options) -> Self {
        Self {
            vocab_size: options.vocab_size,
            end_token: options.end_token.clone(),
            add_missing_template: options.add_missing_template,
            text: TextOptions {
                columns: options.text.columns.clone().map(Into::into),
                keep_duplicates: options.text.keep_duplicates,
            },
            seq_len: options.seq_len,
            max_seq_len: options.max_seq_len,
            ..Self::default()
        }
    }

    /// Those that concern anything but the preparation itself. The others have their defaults.
    pub(crate) fn convert(&self) -> crate::Options {
        crate::Options {
            vocab_size: self.vocab_size,
            end_token: self.end_token.clone(),
            add_missing_template: self.add_missing_template,
            split_special_tokens: self.split_special_tokens,
            text: crate::TextOptions {
                columns: self.text.columns.clone().map(Into::into),
                keep_duplicates: self.text.keep_duplicates,
            },
            hub: self.hub.clone().map(|it| HubSource {
                files: HubFiles::new(&it.files),
                repository: it.repository,
                commit: it.commit,
                subset: it.subset,
                split: it.split,
            }),
            rows: self.rows,
            seq_len: self.seq_len,
            max_seq_len: self.max_seq_len,
            ignore_splits: self.ignore_splits,
            ..crate::Options::default()
        }
    }
}

impl InputEntry {
    pub(crate) fn with_name(entry: &crate::InputEntry, name: &str) -> Self {
        let crate::InputFile { format, bytes, hash, index, .. } = entry.file.clone();
        Self {
            name: name.to_owned(),
            file: InputFile { format, bytes, hash, index },
            columns: entry.columns.clone().map(Into::into),
            split: match entry.split {
                crate::NamedSplit::Train => NamedSplit::Train,
                crate::NamedSplit::Validation => NamedSplit::Validation,
                crate::NamedSplit::Test => NamedSplit::Test,
            },
            licence: String::new(),
            source: String::new(),
        }
    }

    pub(crate) fn without_name(&self) -> crate::InputEntry {
        let InputFile { format, bytes, hash, index } = self.file.clone();
        crate::InputEntry {
            file: crate::InputFile { format, bytes, hash, index, text: None },
            columns: self.columns.clone().map(Into::into),
            split: match self.split {
                NamedSplit::Train => crate::NamedSplit::Train,
                NamedSplit::Validation => crate::NamedSplit::Validation,
                NamedSplit::Test => crate::NamedSplit::Test,
            },
        }
    }
}

impl From<Columns> for crate::Columns {
    fn from(columns: Columns) -> Self {
        match columns {
            Columns::Text(field) => Self::Text(field),
            Columns::Chats => Self::Chats,
            Columns::QuestionAndAnswer(first, second) => Self::QuestionAndAnswer(first, second),
        }
    }
}

impl From<crate::Columns> for Columns {
    fn from(columns: crate::Columns) -> Self {
        use crate::Columns::{Chats, QuestionAndAnswer, Text};
        match columns {
            Text(field) => Self::Text(field),
            Chats => Self::Chats,
            QuestionAndAnswer(first, second) => Self::QuestionAndAnswer(first, second),
        }
    }
}
