//! The founding corpora.

use neuroshard_base::crypto::Hash;
use neuroshard_base::validation::ValidationErrors;
use neuroshard_protocol::{
    BlobRef, Corpora, CorpusEntry, CorpusSize, CorpusWeight, DataSource, PublicCorpus, Seat,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Genesis;

/// `[[corpora]]`: a public corpus, as `federation create` writes it. Unlike a member's name, all of
/// it is part of the federation's identity. Without these tables, the federation begins with the
/// dataset of `federation.data_bundle`, only members with votes can propose data, and each such
/// proposal restates the whole mixture.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct GenesisCorpus {
    /// 1 to 64 letters, digits, `-`, `_`, `.`. The corpora of one owner have different names.
    pub name: String,
    /// The founder that is paid for it, counted from 0. Default: nobody.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<u32>,
    /// How often it is sampled, relative to the others: 0.000001 to 4096.
    #[schemars(with = "f64")]
    pub weight: CorpusWeight,
    /// Its tokens.
    pub tokens: u64,
    /// The bytes of text that they stand for.
    pub text_bytes: u64,
    /// One line of up to 200 bytes. Default: not stated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub license: Option<String>,
    /// The bundle of its files. One corpus has that of `federation.data_bundle`. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<serde_json::Map<String, serde_json::Value>>")]
    pub bundle: Option<BlobRef>,
}

impl Default for GenesisCorpus {
    fn default() -> Self {
        Self {
            name: "corpus".into(),
            owner: None,
            weight: CorpusWeight::ONE,
            tokens: 0,
            text_bytes: 0,
            license: None,
            bundle: None,
        }
    }
}

impl GenesisCorpus {
    /// `None` without a bundle, which validation refuses.
    fn to_public(&self) -> Option<PublicCorpus> {
        Some(PublicCorpus {
            name: self.name.clone(),
            owner: self.owner.map_or(PublicCorpus::NO_OWNER, Seat),
            weight: self.weight,
            bundle: self.bundle?,
            size: CorpusSize { tokens: self.tokens, text_bytes: self.text_bytes },
            license: self.license.clone(),
        })
    }
}

impl Genesis {
    /// The genesis dataset as a part of a mixture. Without `[[corpora]]`, seat 0 owns it.
    pub fn data_source(&self) -> Option<DataSource> {
        let bundle = self.federation.data_bundle?;
        let contributor = self.first_corpora().find(bundle).map_or(Seat(0), |corpus| corpus.owner);
        Some(DataSource { bundle, weight: 1, contributor })
    }

    /// The corpora at the start: the public ones, and then those of the private founders.
    pub fn corpus_entries(&self) -> Vec<CorpusEntry> {
        let rules = self.rules(Hash([0; 32]), &[]);
        rules.first_charter.corpus_entries(&rules)
    }

    /// The bundles of the founding corpora, apart from that of the genesis dataset.
    pub fn other_founding_bundles(&self) -> impl Iterator<Item = BlobRef> {
        let bundles = self.corpora.iter().filter_map(|corpus| corpus.bundle);
        bundles.filter(|bundle| Some(*bundle) != self.federation.data_bundle)
    }

    pub(super) fn first_corpora(&self) -> Corpora {
        if self.corpora.is_empty() {
            return Corpora::default();
        }
        Corpora::Named(self.corpora.iter().filter_map(GenesisCorpus::to_public).collect())
    }

    /// Checks what the ledger's rules cannot.
    pub(super) fn validate_corpora(&self) -> Result<(), ValidationErrors> {
        let mut errors = ValidationErrors::new();
        let federation = &self.federation;
        let model = [federation.initial_weights, federation.model_files];
        for GenesisCorpus { owner, bundle, .. } in &self.corpora {
            let is_founder = owner.is_none_or(|index| (index as usize) < self.members.len());
            errors.require(is_founder, "corpora.owner", "is no founder; they are counted from 0");
            let is_dataset = bundle.is_some() && !model.contains(bundle);
            errors.require(is_dataset, "corpora.bundle", WRITE_WITH_CREATE);
        }
        let has_dataset = self.corpora.iter().any(|it| it.bundle == federation.data_bundle);
        let reason = "none has federation.data_bundle; write the file with `federation create`";
        errors.require(has_dataset || self.corpora.is_empty(), "corpora", reason);
        errors.into_result()
    }
}

const WRITE_WITH_CREATE: &str = "names no dataset; write the file with `federation create`";
