//! `provenance.json`: the files of an export, and where they came from.

mod version_1;
pub(super) mod version_3;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::sync::LazyLock;

use neuroshard_base::crypto::Hash;
use neuroshard_base::error_chain::abbreviate;
use neuroshard_base::files;
use neuroshard_base::format::{self, Evidence};
use neuroshard_base::naming::named;
use neuroshard_data::{DatasetIdentity, InputLists};
use neuroshard_formats::checkpoint::ARITHMETIC;
use neuroshard_formats::export::{DEFAULT_FILE_BYTES, Error, ExportDtype};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::texts::is_same;
use super::{
    ConvictedWork, HeldOutLoss, Lineage, RunOrigin, Statement, TrainingTexts, public_name,
};
use neuroshard_kernels::ops::Profile;

/// What an export claims about itself. It is not signed, so only an audit shows that it is true.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExportManifest {
    format: String,
    version: u32,
    /// The version of the program that wrote it.
    pub program: String,
    /// The version of docs/internals/arithmetic.md.
    pub arithmetic: u32,
    pub export: ExportFormat,
    /// The profile whose rounding the weights have.
    pub profile: Profile,
    /// Every file of the model. These names are only compared, and never opened.
    /// A GGUF file may be renamed, so it is always listed as `model.gguf`.
    pub files: BTreeMap<String, ExportedFile>,
    pub origin: ModelOrigin,
    pub lineage: Lineage,
    /// `None` unless a run on public text has measured it for these very weights.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub heldout: Option<HeldOutLoss>,
    /// The other datasets that the weights have read without noise, such as those of ancestors.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier_datasets: Vec<DatasetIdentity>,
    /// The hashes of the datasets and mixtures that they have read, but whose recipes are lost.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unknown_datasets: BTreeSet<Hash>,
    /// The file with the lists of the inputs of all datasets, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub input_lists: Option<ExportedFile>,
    /// What that file is to hold.
    #[serde(skip)]
    pub(super) lists: InputLists,
    /// The hash of the file that it was read from.
    #[serde(skip)]
    stored_hash: Option<Hash>,
}

/// What decides every byte of an export's files, given its model and its [`ExportFormat`]. Each is
/// named after a version of the manifest, and never changes: other bytes need another version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ExportWriter {
    Version3 = 3,
    Version4 = 4,
    Version5 = 5,
}

/// The form of an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ExportFormat {
    /// A directory for transformers. Any adapter is merged into the weights.
    HuggingFace {
        /// The number format of the weights.
        weights: ExportedWeights,
        /// The maximum bytes of weights per file. A larger model gets several, and an index.
        max_file_bytes: u64,
    },
    /// One file for llama.cpp. Any adapter is merged into the weights.
    Gguf(ExportedWeights),
    /// A directory for PEFT, with only the LoRA adapter, in f32.
    Adapter,
}

/// The values of exported weights.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExportedWeights {
    /// The weights that inference uses, stored in this type. Its matrices are rounded to bf16,
    /// unless the model's profile is `f32`, or an adapter is merged into them.
    Rounded(ExportDtype),
    /// The optimizer's unrounded weights in f32, to train them further elsewhere.
    Master,
}

/// A file of an export. Its hash is the one that the Hub shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExportedFile {
    pub size_bytes: u64,
    pub sha256: Hash,
}

/// How a model was made. A `parent` is a [`public_name`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ModelOrigin {
    Run(Box<RunOrigin>),
    /// A run with differential privacy, which covers the weights and nothing else about it.
    Private {
        parent: Option<String>,
    },
    /// A Hugging Face model that was exported without training.
    Converted {
        parent: Option<String>,
    },
    Federation(Box<FederationOrigin>),
}

/// The model of a federation after some rounds.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FederationOrigin {
    /// The federation's hash.
    pub hash: Hash,
    /// The part of the genesis file that the hash covers.
    pub genesis: String,
    /// The hash of the weights that it began with. `None` if they were random.
    pub initial_weights: Option<Hash>,
    pub rounds: u64,
    /// The round whose mixture of datasets has supplied the chat template, if any has.
    pub mixture_round: Option<u64>,
    /// Whether a host has published it, which leaves out some files of the initial model.
    pub is_from_site: bool,
    /// `None` if it was exported without access to the chain.
    pub chain: Option<ChainSummary>,
}

/// What the blocks of a chain up to `height` say about the rounds in a model.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ChainSummary {
    pub height: u64,
    /// The first round that is counted. It is 0 unless the chain has been pruned.
    pub first_round: u64,
    pub tokens: TokenCounts,
    /// Every dataset that those tokens have come from, in the order of its first use.
    pub datasets: Vec<DatasetShare>,
    /// The last snapshot that the model builds on.
    pub snapshot: Option<AgreedSnapshot>,
    /// Every conviction, oldest first.
    pub convictions: Vec<ConvictedWork>,
    /// For the card. A manifest has no names, because no audit could check them.
    #[serde(skip)]
    pub statement: Option<Statement>,
}

/// A dataset of a federation, and its part of the tokens in the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DatasetShare {
    /// The hash of its bundle, by which the chain knows it, or else that of its tokens.
    pub hash: Hash,
    /// The tokens of each round, divided by the weights of that round's mixture.
    pub tokens: u64,
}

impl ModelOrigin {
    /// Whether its weights were random before the training that it describes.
    pub fn began_at_random(&self) -> bool {
        match self {
            Self::Run(run) => run.parent_state().is_none(),
            Self::Federation(federation) => federation.initial_weights.is_none(),
            Self::Private { .. } | Self::Converted { .. } => false,
        }
    }
}

impl FederationOrigin {
    /// Names every conviction, and what remains of that member's work. `None` without convictions.
    pub fn conviction_warning(&self) -> Option<String> {
        let chain = self.chain.as_ref().filter(|chain| !chain.convictions.is_empty())?;
        let mut sentences = Vec::new();
        for work in &chain.convictions {
            let name = format!("The member {:.16}", work.author.to_string());
            sentences.push(work.describe(&name) + ".");
        }
        if chain.convictions.iter().any(ConvictedWork::has_false_update) {
            let text =
                "So this model contains work that was proven false, and will fail its audit.";
            sentences.push(text.to_owned());
        } else if chain.convictions.iter().any(|it| it.is_proven_false && it.round >= self.rounds) {
            let text = "These weights are from before that false update. A later model that still \
                        has it will fail its audit.";
            sentences.push(text.to_owned());
        }
        if chain.first_round > 0 {
            let first = chain.first_round;
            sentences.push(format!("This leaves out the rounds before {first}."));
        }
        Some(sentences.join(" "))
    }
}

/// The tokens of the updates in a federation's model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenCounts {
    pub total: u64,
    /// Those that another member has replayed and attested.
    pub replayed: u64,
    /// Those of private members, by their nominal batch size.
    pub private: u64,
    pub volunteers: u64,
    /// Those of volunteers with a public code, which admits anybody.
    pub anonymous: u64,
}

/// The outer state before a round, as the validators have confirmed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AgreedSnapshot {
    pub round: u64,
    pub state: Hash,
}

impl ExportManifest {
    /// The size of the largest one that is read.
    pub const MAX_BYTES: u64 = 64 << 20;

    /// A manifest without files, for [`publish`](super::publish).
    pub fn new(
        export: ExportFormat,
        profile: Profile,
        origin: ModelOrigin,
        lineage: Lineage,
    ) -> Self {
        Self {
            format: FORMAT.to_owned(),
            version: NEWEST_WRITER as u32,
            program: env!("CARGO_PKG_VERSION").to_owned(),
            arithmetic: match &origin {
                ModelOrigin::Run(run) => run.log.head.arithmetic,
                _ => ARITHMETIC,
            },
            export,
            profile,
            files: BTreeMap::new(),
            origin,
            lineage,
            heldout: None,
            earlier_datasets: Vec::new(),
            unknown_datasets: BTreeSet::new(),
            input_lists: None,
            lists: InputLists::default(),
            stored_hash: None,
        }
    }

    /// The same manifest, for a model that has read these `texts`.
    #[must_use]
    pub fn with_texts(self, texts: TrainingTexts) -> Self {
        let TrainingTexts { mut datasets, lists, unknown } = texts;
        if let ModelOrigin::Run(run) = &self.origin {
            datasets.retain(|dataset| !run.datasets.iter().any(|own| is_same(own, dataset)));
        }
        Self { earlier_datasets: datasets, unknown_datasets: unknown, lists, ..self }
    }

    /// The writer of its files. `None` for version 1, of whose files only the tensors can be made
    /// again.
    pub fn writer(&self) -> Option<ExportWriter> {
        let all = [ExportWriter::Version3, ExportWriter::Version4, ExportWriter::Version5];
        all.into_iter().find(|writer| *writer as u32 == self.version)
    }

    /// The manifest with which an audit writes this export again, with its true `lineage`.
    #[must_use]
    pub fn for_replay(&self, lineage: Lineage) -> Self {
        let version = self.writer().unwrap_or(ExportWriter::Version3) as u32;
        Self { version, ..Self::new(self.export, self.profile, self.origin.clone(), lineage) }
    }

    /// Reads a stranger's manifest.
    ///
    /// # Errors
    /// If it is too large or malformed, or contradicts itself.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let reject = |what: &str| Error::rejected(path, abbreviate(what, 300), "get it again");
        files::check_link(path).map_err(Error::io("read", path))?;
        let json = files::read_regular(path, Self::MAX_BYTES).map_err(Error::io("read", path))?;
        let is_ours = || serde_json::from_slice(&json).is_ok_and(|it: Head| it.format == FORMAT);
        let manifest = VERSIONS.parse(&json).map_err(|error| match error {
            format::Error::Version(versions) if is_ours() => {
                Error::Version { path: path.to_owned(), versions }
            }
            format::Error::Version(_) => reject(&format!("not the format {FORMAT:?}")),
            format::Error::Damaged(why) => reject(&format!("not the manifest of an export: {why}")),
        })?;
        if let Some(problem) = manifest.find_problem() {
            return Err(reject(&problem));
        }
        let stored = serde_json::from_slice(&json).map_err(|it| reject(&it.to_string()))?;
        Ok(Self { stored_hash: Some(hash_text(&canonical_text(stored))), ..manifest })
    }

    fn find_problem(&self) -> Option<String> {
        if self.format != FORMAT {
            Some(format!("not the format {FORMAT:?}"))
        } else if self.is_gguf() && !self.files.keys().eq([GGUF_NAME]) {
            Some(format!("it lists other files than {GGUF_NAME}"))
        } else if self.files.is_empty() {
            Some("it lists no files".to_owned())
        } else if self.origin.parent().is_some_and(|name| public_name(name).is_none()) {
            Some("parent is not of the form OWNER/MODEL@COMMIT".to_owned())
        } else if let ModelOrigin::Run(run) = &self.origin {
            run.find_problem()
        } else {
            None
        }
    }

    pub(super) fn is_gguf(&self) -> bool {
        matches!(self.export, ExportFormat::Gguf(_))
    }

    /// The SHA-256 of its canonical form, which commits to the whole export. For a manifest that
    /// was read, that is the JSON in its file, whatever this program has made of it.
    pub fn hash(&self) -> Hash {
        self.stored_hash.unwrap_or_else(|| hash_text(&self.to_json()))
    }

    /// Why no audit on other hardware can exit with 0, if that is so.
    pub fn audit_obstacle(&self) -> Option<&'static str> {
        match &self.origin {
            _ if self.writer().is_none() => Some("this release does not write the same files"),
            ModelOrigin::Private { .. } => Some("its data and its noise are private"),
            ModelOrigin::Run(run) if run.planned("numerics.profile") == "bf16" => {
                Some(&ONLY_SAME_GPU)
            }
            ModelOrigin::Run(run) if run.datasets.is_empty() => {
                Some("the run's dataset is gone, has changed, or is too old to have a recipe")
            }
            _ if self.has_private_members() => {
                Some("nobody can replay the work of its private members")
            }
            _ => None,
        }
    }

    /// Whether it is the model of a federation in which private members have trained.
    pub fn has_private_members(&self) -> bool {
        let ModelOrigin::Federation(federation) = &self.origin else { return false };
        federation.chain.as_ref().is_some_and(super::ChainSummary::has_private_work)
    }

    /// Its canonical form.
    pub(super) fn to_json(&self) -> String {
        canonical_text(serde_json::json!(self))
    }
}

fn canonical_text(mut json: Value) -> String {
    json.sort_all_objects();
    format!("{json:#}\n")
}

fn hash_text(text: &str) -> Hash {
    Hash(Sha256::digest(text).into())
}

impl Default for ExportFormat {
    fn default() -> Self {
        let weights = ExportedWeights::Rounded(ExportDtype::F32);
        Self::HuggingFace { weights, max_file_bytes: DEFAULT_FILE_BYTES }
    }
}

impl ExportedFile {
    /// Whether `path` is this file.
    pub(super) fn describes(&self, path: &Path) -> Result<bool, Error> {
        if !files::exists(path) {
            return Ok(false);
        }
        let found = files::metadata(path).map_err(Error::io("read", path))?;
        Ok(found.is_file() && found.len() == self.size_bytes && Self::from_path(path)? == *self)
    }

    /// Hashes a regular file, without holding it in memory.
    pub(super) fn from_path(path: &Path) -> Result<Self, Error> {
        let hash = || -> std::io::Result<Self> {
            let file = files::open_regular(path)?;
            let size_bytes = file.metadata()?.len();
            // Some files in /proc have no size and no end.
            let mut reader = BufReader::with_capacity(1 << 20, file.take(size_bytes));
            let mut hasher = Sha256::new();
            while let piece @ [_, ..] = reader.fill_buf()? {
                hasher.update(piece);
                let length = piece.len();
                reader.consume(length);
            }
            Ok(Self { size_bytes, sha256: Hash(hasher.finalize().into()) })
        };
        files::retry(path, hash).map_err(Error::io("read", path))
    }
}

impl ModelOrigin {
    /// The name of the parent model, if that is on the Hub.
    pub fn parent(&self) -> Option<&str> {
        match self {
            Self::Run(run) => run.parent.as_deref(),
            Self::Private { parent } | Self::Converted { parent } => parent.as_deref(),
            Self::Federation(_) => None,
        }
    }
}

impl FederationOrigin {
    /// Its file in the checkpoint of a federation's model.
    pub const FILE: &str = "neuroshard-federation.json";
}

impl std::fmt::Display for TokenCounts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [replayed, private, volunteers, anonymous] =
            [self.replayed, self.private, self.volunteers, self.anonymous]
                .map(|tokens| percent(tokens, self.total));
        write!(
            f,
            "{} ({replayed:.1}% replayed by other members, {private:.1}% private, \
             {volunteers:.1}% from volunteers, {anonymous:.1}% anonymous)",
            self.total
        )
    }
}

/// A single update can plant a backdoor, so no share is rounded to none or to all.
pub(super) fn percent(part: u64, total: u64) -> f64 {
    match part {
        0 => 0.0,
        _ if part == total => 100.0,
        _ => (100.0 * part as f64 / total as f64).clamp(0.1, 99.9),
    }
}

/// What every version of a manifest has.
#[derive(Deserialize)]
struct Head {
    format: String,
}

pub(super) const GGUF_NAME: &str = "model.gguf";
pub(super) const FORMAT: &str = "neuroshard export";
const NEWEST_WRITER: ExportWriter = ExportWriter::Version5;
/// No release has written version 2.
const VERSIONS: Evidence<ExportManifest> = Evidence(&[
    (1, version_1::read),
    (3, version_3::read),
    (4, |bytes| serde_json::from_slice(bytes)),
    (5, |bytes| serde_json::from_slice(bytes)),
]);
static ONLY_SAME_GPU: LazyLock<String> = LazyLock::new(|| {
    format!(
        "only the same kind of GPU repeats the profile bf16. To avoid that, train with {}",
        named("numerics.profile").with("grid")
    )
});
