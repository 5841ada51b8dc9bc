//! The bytes by which a dataset's root covers its recipe (docs/internals/datasets.md, section 4).
//!
//! They are written out here, in Borsh, so that they do not follow the structs. Every struct is
//! taken apart in full, and a new field does not compile until it is listed. It must then add
//! nothing while it has the value that a stored recipe implies.

use borsh::BorshSerialize;
use neuroshard_base::crypto::{Domain, Hash};

use crate::{
    Columns, FilterEntry, HubSource, InputEntry, InputFile, Manifest, MaxBadRecords, NamedSplit,
    Options, Recipe, TextOptions,
};

/// See [`Recipe::hash`].
pub(super) fn hash_recipe(Recipe { options, tokenizer, template, inputs }: &Recipe) -> Hash {
    let mut out = Encoder::default();
    out.put(RECIPE_VERSION);
    out.put_options(options);
    out.put((tokenizer, template, inputs.len() as u32));
    for InputEntry { name, file, columns, split, licence, source } in inputs {
        let InputFile { format, bytes, hash, index } = file;
        out.put((name, format, bytes, hash, index));
        out.put_columns(columns.as_ref());
        out.put((split_code(*split), licence, source));
    }
    Hash::digest(Domain::Preparation, &out.0)
}

/// The hash of a manifest's recipe, and of what became of its inputs.
pub(super) fn hash_provenance(manifest: &Manifest) -> Hash {
    let mut out = Encoder::default();
    out.put((manifest.recipe.hash(), &manifest.documents_by_input, manifest.filters.len() as u32));
    for FilterEntry { name, version, dropped } in &manifest.filters {
        out.put((name, version, dropped));
    }
    out.put(manifest.tokenizer_settings);
    Hash::digest(Domain::Provenance, &out.0)
}

pub(super) fn split_code(split: NamedSplit) -> u8 {
    match split {
        NamedSplit::Train => 0,
        NamedSplit::Validation => 1,
        NamedSplit::Test => 2,
    }
}

#[derive(Default)]
struct Encoder(Vec<u8>);

impl Encoder {
    fn put(&mut self, value: impl BorshSerialize) {
        // Writing to memory cannot fail for these types.
        _ = value.serialize(&mut self.0);
    }

    fn put_options(&mut self, options: &Options) {
        let Options {
            vocab_size,
            tokenizer: _,
            end_token,
            chat_template: _,
            add_missing_template,
            split_special_tokens,
            text: TextOptions { columns, keep_duplicates },
            hub,
            rows,
            max_bad_records,
            inputs_info: _,
            sign: _,
            shard_tokens,
            block_tokens,
            seq_len,
            max_seq_len,
            heldout_one_in,
            seed,
            ignore_splits,
            mask_documents,
        } = options;
        self.put((*vocab_size as u64, end_token, add_missing_template, split_special_tokens));
        self.put_columns(columns.as_ref());
        let hub = hub.as_ref().map(|HubSource { repository, commit, subset, split, files }| {
            (repository, commit, subset, split, files)
        });
        self.put((keep_duplicates, hub, rows));
        match max_bad_records {
            MaxBadRecords::Few => self.put(0u8),
            MaxBadRecords::Count(count) => self.put((1u8, count)),
            MaxBadRecords::PerMillion(count) => self.put((2u8, count)),
        }
        self.put((shard_tokens, block_tokens, seq_len, max_seq_len, heldout_one_in, seed));
        self.put((ignore_splits, mask_documents));
    }

    fn put_columns(&mut self, columns: Option<&Columns>) {
        self.put(columns.is_some());
        match columns {
            None => {}
            Some(Columns::Text(field)) => self.put((0u8, field)),
            Some(Columns::Chats) => self.put(1u8),
            Some(Columns::QuestionAndAnswer(question, answer)) => self.put((2u8, question, answer)),
        }
    }
}

/// The version of the manifest that introduced recipes.
const RECIPE_VERSION: u32 = 3;
