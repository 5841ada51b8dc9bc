//! Reads a Hugging Face model directory, which may be unsupported, damaged or malicious.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use neuroshard_base::files::is_untrusted_link;
use safetensors::Dtype;

use super::config::{CONFIG_FILE, HfConfig};
use super::header::TensorEntry;
use super::kept::{KeptFile, KeptFiles};
use super::listing::{ADAPTER_WEIGHTS, HfListing, HfPart, INDEX_FILE, SINGLE_FILE};
use super::peft_modules::ReplacedWeights;
use super::reader::{HfWeightReader, TensorReader};
use super::side_files::remove_stale_vocabulary;
use super::tensors::{EMBEDDING, LM_HEAD, Weight, weights};
use super::tokenizer::TOKENIZER_FILE;
use super::{Error, header};

/// A directory with a supported model. Unless it was opened without weights, all tensors exist and
/// have the right shapes; their values have not been checked yet.
#[derive(Debug)]
pub struct HfDir {
    dir: PathBuf,
    /// A directory whose tokenizer and other files take precedence.
    overlay: Option<PathBuf>,
    model: HfConfig,
    ignored_settings: Vec<String>,
    weights: Vec<Weight>,
    tensors: BTreeMap<String, TensorLocation>,
    /// An adapter's tensors that take precedence.
    replaced: Option<ReplacedWeights>,
}

/// A tensor of the directory.
#[derive(Debug)]
struct TensorLocation {
    file: String,
    entry: TensorEntry,
}

impl HfDir {
    /// Opens the directory `dir`. Only names and dimensions are kept in memory.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        HfListing::read(dir)?.weight_files(HfPart::Model)?;
        Self::open_without_weights(dir)?.with_weights()
    }

    /// Checks only that the architecture is supported. The weights need not be there yet.
    pub fn open_without_weights(dir: &Path) -> Result<Self, Error> {
        let path = dir.join(CONFIG_FILE);
        let text = header::read_bounded(&path, MAX_CONFIG_BYTES)?;
        let (model, ignored_settings) = HfConfig::from_json(&path, &text)?;
        let dir = dir.to_owned();
        Ok(Self {
            dir,
            overlay: None,
            model,
            ignored_settings,
            weights: Vec::new(),
            tensors: BTreeMap::new(),
            replaced: None,
        })
    }

    /// Finds the tensors, and checks them against the architecture.
    pub fn with_weights(&self) -> Result<Self, Error> {
        let Self { dir, overlay, model, .. } = self;
        let mut tensors = with_usual_names(find_tensors(dir)?);
        // Some programs save a tied table under its other name.
        if model.dims.tied && !tensors.contains_key(EMBEDDING) {
            let head = tensors.remove(LM_HEAD);
            tensors.extend(head.map(|table| (EMBEDDING.to_owned(), table)));
        }
        if model.dims.layers > tensors.len() {
            let layers = model.dims.layers;
            let count = tensors.len();
            let what = format!("num_hidden_layers: {layers}, but the files have {count} tensors");
            return Err(Error::rejected(&dir.join(CONFIG_FILE), what, OTHER_MODEL));
        }
        let weights = weights(&model.dims);
        let this = Self {
            dir: dir.clone(),
            overlay: overlay.clone(),
            model: *model,
            ignored_settings: self.ignored_settings.clone(),
            weights,
            tensors,
            replaced: None,
        };
        this.check_tensors()?;
        Ok(this)
    }

    /// Prefers the tokenizer, the chat template and the other side files in `dir` to its own. An
    /// adapter has those that it was trained with.
    pub fn overlay_side_files(&mut self, dir: &Path) {
        self.overlay = Some(dir.to_owned());
    }

    /// Reads the whole weights that `adapter` has in place of its own, which must have been found.
    pub fn replace_weights(&mut self, adapter: &super::PeftAdapter) {
        self.model.dims = adapter.replaced.dims;
        self.weights = weights(&self.model.dims);
        self.replaced = Some(adapter.replaced.clone());
    }

    pub fn model(&self) -> &HfConfig {
        &self.model
    }

    /// The settings of its `config.json` that have no effect, although their author may expect one.
    pub fn ignored_settings(&self) -> &[String] {
        &self.ignored_settings
    }

    /// Its weights, in canonical order.
    pub fn weights(&self) -> &[Weight] {
        &self.weights
    }

    /// Where its `tokenizer.json` is, if it has one.
    pub fn tokenizer_path(&self) -> PathBuf {
        let overlay = self.overlay.as_ref().filter(|dir| dir.join(TOKENIZER_FILE).exists());
        overlay.unwrap_or(&self.dir).join(TOKENIZER_FILE)
    }

    /// Path and bytes of its `tokenizer.json`. `None` if it has none.
    pub fn tokenizer(&self) -> Result<Option<(PathBuf, Vec<u8>)>, Error> {
        let path = self.tokenizer_path();
        match header::read_bounded(&path, MAX_TOKENIZER_BYTES) {
            Ok(bytes) => Ok(Some((path, bytes))),
            Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Its `tokenizer.json`, to be exported again without being parsed. The file is empty if there
    /// is none, or if it is an untrusted symlink.
    pub fn kept_tokenizer(&self) -> Result<KeptFile, Error> {
        let bytes = match self.tokenizer()? {
            Some((path, bytes)) if !is_untrusted_link(&path) => bytes,
            Some((path, _)) => {
                tracing::warn!("left out {}: an untrusted symlink", path.display());
                Vec::new()
            }
            None => Vec::new(),
        };
        Ok(KeptFile { name: TOKENIZER_FILE.into(), bytes })
    }

    /// The files that describe the model and that this program does not need.
    pub fn kept_files(&self) -> Result<KeptFiles, Error> {
        let mut kept = KeptFiles::read(&self.dir)?;
        for name in neuroshard_base::files::list_names(&self.dir)? {
            // An adapter is either applied, or has a warning of its own.
            let is_read =
                name == ADAPTER_WEIGHTS || self.tensors.values().any(|it| it.file == name);
            if name.ends_with(".safetensors") && !name.starts_with('.') && !is_read {
                kept.left_out.push(format!("{name} (weights that are not the model's)"));
            }
        }
        if let Some(dir) = &self.overlay {
            let read =
                |dir: &Path| header::read_bounded(&dir.join(TOKENIZER_FILE), MAX_TOKENIZER_BYTES);
            if let (Ok(old), Ok(new)) = (read(&self.dir), read(dir)) {
                kept.replaced = remove_stale_vocabulary(&mut kept.files, &old, &new);
            }
            kept.overlay(KeptFiles::read(dir)?);
        }
        kept.left_out.sort();
        kept.left_out.dedup();
        Ok(kept)
    }

    /// The files for which [`KeptFile::is_base_setting`] holds, without an adapter's changes.
    pub fn base_settings(&self) -> Result<Vec<KeptFile>, Error> {
        let mut files = KeptFiles::read(&self.dir)?.files;
        files.retain(|file| KeptFile::is_base_setting(&file.name));
        Ok(files)
    }

    /// Reads the values of `weight`, one of [`Self::weights`]. bf16 and f16 are converted to f32
    /// exactly. An infinite value or NaN is an error.
    ///
    /// # Panics
    /// If `values` and the weight differ in length (a caller bug).
    pub fn read(&self, weight: &Weight, values: &mut [f32]) -> Result<(), Error> {
        assert_eq!(values.len(), weight.shape.iter().product::<usize>(), "{}", weight.name);
        self.open_parts(weight)?.read_elements(0, values)
    }

    /// [`Self::read`] of the weight `name`.
    pub fn read_named(&self, name: &str, values: &mut [f32]) -> Result<(), Error> {
        self.read(self.weight(name)?, values)
    }

    /// Opens the files of the weight `name`, to read it in parts.
    pub fn open_weight(&self, name: &str) -> Result<HfWeightReader, Error> {
        self.open_parts(self.weight(name)?)
    }

    fn weight(&self, name: &str) -> Result<&Weight, Error> {
        let missing = || Error::rejected(&self.dir, format!("no weight {name}"), OTHER_MODEL);
        self.weights.iter().find(|it| it.name == name).ok_or_else(missing)
    }

    fn open_parts(&self, weight: &Weight) -> Result<HfWeightReader, Error> {
        let parts = weight.parts.iter().map(|part| self.open_tensor(&part.name));
        Ok(HfWeightReader::new(parts.collect::<Result<_, _>>()?))
    }

    fn open_tensor(&self, name: &str) -> Result<TensorReader, Error> {
        if let Some(replaced) = &self.replaced
            && let Some(entry) = replaced.tensors.get(name)
        {
            return TensorReader::open(&replaced.file, name, entry);
        }
        // An adapter may replace an embedding, but not the head that was tied to it.
        let name =
            if name == LM_HEAD && !self.tensors.contains_key(name) { EMBEDDING } else { name };
        let missing = || Error::rejected(&self.dir, format!("no tensor {name}"), OTHER_MODEL);
        let TensorLocation { file, entry } = self.tensors.get(name).ok_or_else(missing)?;
        TensorReader::open(&self.dir.join(file), name, entry)
    }

    /// Checks that the files contain exactly the model's tensors.
    fn check_tensors(&self) -> Result<(), Error> {
        let mut left: BTreeSet<&str> = self.tensors.keys().map(String::as_str).collect();
        for part in self.weights.iter().flat_map(|w| &w.parts) {
            let Some(TensorLocation { file, entry }) = self.tensors.get(&part.name) else {
                let own = format!(".{}", part.name.trim_start_matches("model."));
                if let Some(other) = self.tensors.keys().find(|name| name.ends_with(&own)) {
                    let what = format!("tensor {} is called {other}", part.name);
                    let remedy = "save the language model alone, without this prefix";
                    return Err(Error::rejected(&self.dir, what, remedy));
                }
                let remedy = if part.name == LM_HEAD {
                    "if the embedding is its LM head, set tie_word_embeddings to true"
                } else {
                    OTHER_MODEL
                };
                let what = format!("tensor {} is missing", part.name);
                return Err(Error::rejected(&self.dir, what, remedy));
            };
            left.remove(&part.name[..]);
            let path = self.dir.join(file);
            if entry.shape != part.shape {
                let got = &entry.shape;
                let want = &part.shape;
                let what = format!("tensor {} is {got:?}, should be {want:?}", part.name);
                return Err(Error::rejected(&path, what, OTHER_MODEL));
            }
            if !is_float(entry.dtype) {
                let what = format!("tensor {} is of type {}", part.name, entry.dtype);
                let remedy = "F32, BF16 and F16 are supported: save the model in one of them";
                return Err(Error::rejected(&path, what, remedy));
            }
        }
        if left.contains(LM_HEAD) && self.head_is_copy()? {
            left.remove(LM_HEAD);
        }
        // Other heads, such as that of a reward, do not affect the next token.
        let (unknown, heads): (Vec<_>, Vec<_>) = (left.into_iter())
            .filter(|name| !name.ends_with(DERIVED))
            .partition(|name| name.starts_with("model.") || name.starts_with("lm_head."));
        let Some(&name) = unknown.first() else {
            if let Some(first) = heads.first() {
                tracing::warn!("left out the tensors of other heads, such as {first:?}");
            }
            return Ok(());
        };
        let path = self.tensors.get(name).map_or(self.dir.clone(), |t| self.dir.join(&t.file));
        let remedy = if name == LM_HEAD {
            "tie_word_embeddings is true, but it differs from the embedding: set that to false"
        } else {
            OTHER_MODEL
        };
        Err(Error::rejected(&path, format!("tensor {name} does not belong to the model"), remedy))
    }

    /// Whether the stored LM head equals the embedding, as in Qwen 3's tied models.
    fn head_is_copy(&self) -> Result<bool, Error> {
        let shape = [self.model.dims.vocab, self.model.dims.width];
        let head = self.tensors.get(LM_HEAD).map(|head| &head.entry);
        if !head.is_some_and(|head| head.shape == shape && is_float(head.dtype)) {
            return Ok(false);
        }
        let len = shape[0] * shape[1];
        let tensors = [self.open_tensor(EMBEDDING)?, self.open_tensor(LM_HEAD)?];
        for first in (0..len).step_by(PIECE_ELEMENTS) {
            let [table, head] = tensors.each_ref().map(|tensor| {
                let mut piece = vec![0.0f32; PIECE_ELEMENTS.min(len - first)];
                tensor.read(first, &mut piece).map(|()| piece)
            });
            if table? != head? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// All tensors of a directory, by name.
fn find_tensors(dir: &Path) -> Result<BTreeMap<String, TensorLocation>, Error> {
    if HfListing::read(dir)?.weight_files(HfPart::Model)? != [SINGLE_FILE] {
        return find_sharded(dir, &dir.join(INDEX_FILE));
    }
    let entries = header::read(&dir.join(SINGLE_FILE))?.into_iter();
    let tensor = |(name, entry)| (name, TensorLocation { file: SINGLE_FILE.to_owned(), entry });
    Ok(entries.map(tensor).collect())
}

/// `tensors` under the names of a model with its head. transformers also loads them without the
/// prefix `model.`, and torch.compile and DistributedDataParallel add their own.
fn with_usual_names(tensors: BTreeMap<String, TensorLocation>) -> BTreeMap<String, TensorLocation> {
    let usual = |name: &str| {
        let parts = name.split('.').filter(|part| !WRAPPERS.contains(part));
        let name = Vec::from_iter(parts).join(".");
        let is_bare = ["embed_tokens.", "layers.", "norm."].iter().any(|it| name.starts_with(it));
        if is_bare { format!("model.{name}") } else { name }
    };
    if BTreeSet::from_iter(tensors.keys().map(|name| usual(name))).len() < tensors.len() {
        return tensors;
    }
    tensors.into_iter().map(|(name, tensor)| (usual(&name), tensor)).collect()
}

/// The tensors in the files that an index names.
fn find_sharded(dir: &Path, index: &Path) -> Result<BTreeMap<String, TensorLocation>, Error> {
    let map = header::read_index(index)?;
    let files: BTreeSet<&String> = map.values().collect();
    let mut tensors: BTreeMap<String, TensorLocation> = BTreeMap::new();
    for file in files {
        let path = dir.join(file);
        for (name, entry) in header::read(&path)? {
            if let Some(other) = tensors.get(&name) {
                let what = format!("tensor {name} is in {} too", other.file);
                return Err(Error::rejected(&path, what, "a tensor may be in one file only"));
            }
            match map.get(&name) {
                Some(meant) if meant == file => {}
                Some(meant) => {
                    let what = format!("tensor {name} is here; {INDEX_FILE} says in {meant}");
                    return Err(Error::rejected(&path, what, OTHER_FILES));
                }
                None => {
                    let what = format!("tensor {name} is not in {INDEX_FILE}");
                    return Err(Error::rejected(&path, what, OTHER_FILES));
                }
            }
            tensors.insert(name, TensorLocation { file: file.clone(), entry });
        }
    }
    if let Some((name, file)) = map.iter().find(|(name, _)| !tensors.contains_key(*name)) {
        let what = format!("weight_map: tensor {name} is not in {file}");
        return Err(Error::rejected(index, what, OTHER_FILES));
    }
    Ok(tensors)
}

/// Whether this program can read tensors of this type.
pub(super) fn is_float(dtype: Dtype) -> bool {
    matches!(dtype, Dtype::F32 | Dtype::BF16 | Dtype::F16)
}

/// End of the name of a tensor in old directories. Its values follow from `rope_theta`.
const DERIVED: &str = ".self_attn.rotary_emb.inv_freq";
/// Number of elements that are compared at once.
const PIECE_ELEMENTS: usize = 1 << 20;
/// A configuration has a few kB.
const MAX_CONFIG_BYTES: u64 = 1 << 20;
/// A tokenizer has a few MB.
const MAX_TOKENIZER_BYTES: u64 = 256 << 20;
const OTHER_MODEL: &str = "config.json and weights belong to different models: get both again";
const OTHER_FILES: &str = "index and files belong to different models: get all again";
const WRAPPERS: [&str; 4] =
    ["_orig_mod", "module", "_checkpoint_wrapped_module", "_fsdp_wrapped_module"];
