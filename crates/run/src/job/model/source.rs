//! [`ModelSource`]: what the name of a model refers to. Every command resolves its model here.

use std::fmt;
use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_formats::export;
use neuroshard_formats::export::{
    BaseModelName, CONFIG_FILE, HfDir, HfListing, HfPart, TOKENIZER_FILE,
};

use super::locate::{check_directory, checkpoints_of, find_checkpoint};
use super::{ModelError, StoredModel};
use crate::hub::{HubName, HubSnapshot};

/// The kinds of models.
#[derive(Debug)]
pub enum ModelSource {
    /// A run or a checkpoint. Any other existing path is one too, and fails when it is opened.
    Run,
    /// The directory of a federation's member.
    Member,
    HuggingFace(Box<HfFiles>),
}

/// A Hugging Face model, possibly with a PEFT adapter.
#[derive(Debug)]
pub struct HfFiles {
    pub base: HfLocation,
    pub adapter: Option<HfLocation>,
    /// Whether the adapter's settings have chosen the base model, and not the user.
    pub is_base_implied: bool,
}

/// A directory on this machine, or a model on the Hub whose weights may not be here yet.
pub enum HfLocation {
    Local(PathBuf),
    Hub(Box<HubSnapshot>),
}

impl ModelSource {
    /// Resolves a path, `OWNER/MODEL[@REVISION]` or `BASE+ADAPTER`. An existing path wins. From the
    /// Hub, it downloads only settings and tokenizers.
    pub fn resolve(name: &Path) -> Result<Self, ModelError> {
        let files = if name.exists() {
            match StoredModel::find(name)? {
                Some(StoredModel::Member | StoredModel::Archive) => return Ok(Self::Member),
                Some(StoredModel::Checkpoint | StoredModel::Run(_)) | None => return Ok(Self::Run),
                Some(StoredModel::HuggingFace) => HfFiles::new(HfLocation::Local(name.to_owned()))?,
            }
        } else if let Some((base, adapter)) = split_at_plus(name) {
            let base = HfLocation::open(base)?;
            HfFiles { base, adapter: Some(HfLocation::open(adapter)?), is_base_implied: false }
        } else {
            HfFiles::new(HfLocation::open(name)?)?
        };
        Ok(Self::HuggingFace(Box::new(files)))
    }
}

/// The `tokenizer.json` of `model`, with the files that belong to it in the same directory. It
/// neither downloads weights nor needs a supported architecture. The file does not exist if the
/// model is a run that has none.
pub fn tokenizer_file(model: &Path) -> Result<PathBuf, ModelError> {
    let own = model.join(TOKENIZER_FILE);
    match ModelSource::resolve(model)? {
        ModelSource::Run if own.is_file() && checkpoints_of(model)?.is_none() => Ok(own),
        ModelSource::Run => Ok(find_checkpoint(model)?.path().join(TOKENIZER_FILE)),
        ModelSource::Member => Ok(super::member::tokenizer_dir(model)?.join(TOKENIZER_FILE)),
        ModelSource::HuggingFace(files) => {
            let locations = files.adapter.iter().chain([&files.base]);
            let found = locations.map(|it| it.dir().join(TOKENIZER_FILE)).find(|it| it.exists());
            let missing = || ModelError::NoTokenizer(model.into(), no_tokenizer(files.base.dir()));
            found.ok_or_else(missing)
        }
    }
}

/// What to do about a model in `dir` that has no tokenizer.
pub(super) fn no_tokenizer(dir: &Path) -> String {
    format!(
        "no {TOKENIZER_FILE}. To write one with transformers:\n  \
         AutoTokenizer.from_pretrained({dir:?}).save_pretrained({dir:?})"
    )
}

impl HfFiles {
    /// The model at `location`. If that is only an adapter, its settings name the base model.
    fn new(location: HfLocation) -> Result<Self, ModelError> {
        let dir = location.dir();
        if location.listing()?.main_part() == HfPart::Model {
            return Ok(Self { base: location, adapter: None, is_base_implied: false });
        }
        let BaseModelName { base_model_name_or_path, revision } = BaseModelName::from_adapter(dir)?;
        let name = base_model_name_or_path.unwrap_or_default();
        let pinned = revision.map_or_else(|| name.clone(), |it| format!("{name}@{it}"));
        // A stranger's adapter on the Hub must not choose among the models of this machine.
        let is_local = matches!(location, HfLocation::Local(_));
        let on_hub =
            if is_local { HubName::from_path(pinned.as_ref()) } else { HubName::parse(&pinned) };
        let base = if let Some(base) = is_local.then(|| find_base(dir, &name)).flatten() {
            HfLocation::open(&base)
        } else if let Some(name) = on_hub {
            HfLocation::on_hub(&name)
        } else {
            return Err(unknown_base(&location.origin(), &name).into());
        };
        let base = base.map_err(|error| location.blame_base(&error))?;
        Ok(Self { base, adapter: Some(location), is_base_implied: true })
    }

    /// Checks that the base model is supported and complete, without downloading its weights.
    pub fn open_base(&self) -> Result<HfDir, ModelError> {
        self.base.open_without_weights().map_err(|error| match &self.adapter {
            Some(adapter) if self.is_base_implied => adapter.blame_base(&error),
            _ => error,
        })
    }

    /// Each location, with the part that it supplies.
    pub fn parts(&self) -> impl Iterator<Item = (&HfLocation, HfPart)> {
        let adapter = self.adapter.iter().map(|it| (it, HfPart::Adapter));
        adapter.chain([(&self.base, HfPart::Model)])
    }

    /// A name for these files that does not depend on the working directory or on the Hub's state.
    pub fn origin(&self) -> String {
        match &self.adapter {
            Some(adapter) => format!("{}+{}", self.base.origin(), adapter.origin()),
            None => self.base.origin(),
        }
    }

    /// The base model for an export of the unchanged adapter. If that names one on the Hub, a
    /// directory here does not replace it, since nobody else could load it.
    pub fn base_of_adapter(&self) -> BaseModelName {
        let dir = self.adapter.as_ref().unwrap_or(&self.base).dir();
        let named = BaseModelName::from_adapter(dir).unwrap_or_default();
        let on_hub =
            named.base_model_name_or_path.as_ref().and_then(|it| HubName::from_path(it.as_ref()));
        match (&self.base, on_hub) {
            (HfLocation::Local(_), Some(_)) => named,
            _ => self.base.name_as_base(),
        }
    }

    /// The name of the adapter, or else of the model, for display.
    pub fn short_name(&self) -> String {
        match self.adapter.as_ref().unwrap_or(&self.base) {
            HfLocation::Local(dir) => directory_name(dir),
            HfLocation::Hub(snapshot) => snapshot.pinned_name().repository().to_owned(),
        }
    }
}

impl HfLocation {
    fn open(name: &Path) -> Result<Self, ModelError> {
        if let Some(name) = HubName::from_path(name).filter(|_| !name.exists()) {
            return Self::on_hub(&name);
        }
        check_directory(name)?;
        StoredModel::find(name)?;
        Ok(Self::Local(name.to_owned()))
    }

    fn on_hub(name: &HubName) -> Result<Self, ModelError> {
        Ok(Self::Hub(Box::new(HubSnapshot::open(name)?)))
    }

    pub fn dir(&self) -> &Path {
        match self {
            Self::Local(dir) => dir,
            Self::Hub(snapshot) => snapshot.dir(),
        }
    }

    /// Its files. On the Hub, these include those that have not been downloaded.
    pub fn listing(&self) -> Result<HfListing, ModelError> {
        match self {
            Self::Local(dir) => Ok(HfListing::read(dir)?),
            Self::Hub(snapshot) => Ok(snapshot.listing()),
        }
    }

    /// The names of the files with the weights of `part`.
    pub fn weight_files(&self, part: HfPart) -> Result<Vec<String>, ModelError> {
        self.listing()?.weight_files(part).map_err(|error| self.name_in(error))
    }

    /// Downloads the weights of `part`, unless they are here.
    pub fn fetch_weights(&self, part: HfPart) -> Result<(), ModelError> {
        let files = self.weight_files(part)?;
        match self {
            Self::Local(_) => Ok(()),
            Self::Hub(snapshot) => Ok(snapshot.download(&files)?),
        }
    }

    /// Downloads a `file` that belongs to the weights, if the model has it.
    pub(super) fn fetch_if_present(&self, file: &str) -> Result<(), ModelError> {
        match self {
            Self::Hub(snapshot) if snapshot.listing().has(file) => {
                Ok(snapshot.download(&[file.to_owned()])?)
            }
            _ => Ok(()),
        }
    }

    fn open_without_weights(&self) -> Result<HfDir, ModelError> {
        let open = || HfDir::open_without_weights(self.dir()).map_err(|error| self.name_in(error));
        let listing = self.listing()?;
        let files = self.weight_files(HfPart::Model);
        // Nobody should fetch other files of a model whose architecture is not supported.
        if files.is_err() && listing.has(CONFIG_FILE) && listing.main_part() == HfPart::Model {
            open()?;
        }
        files.and_then(|_| open())
    }

    /// Makes an `error` about its files name the model on the Hub, and not the cache.
    pub fn name_in(&self, error: export::Error) -> ModelError {
        match (self, error) {
            (Self::Hub(snapshot), export::Error::Rejected { path, what, remedy }) => {
                let mut name = PathBuf::from(snapshot.pinned_name().repository());
                name.extend(path.strip_prefix(snapshot.dir()).unwrap_or(&path));
                export::Error::Rejected { path: name, what, remedy }.into()
            }
            (_, error) => error.into(),
        }
    }

    /// The `error` of the base model that this adapter names. An adapter from QLoRA, for example,
    /// names a quantized copy, and also works with the original.
    fn blame_base(&self, error: &ModelError) -> ModelError {
        let adapter = match self {
            Self::Local(dir) => dir.display().to_string(),
            Self::Hub(snapshot) => snapshot.pinned_name().to_string(),
        };
        let cause = error.diagnose();
        let own = cause.remedy().map(|it| format!("{it}. ")).unwrap_or_default();
        let remedy = format!("{own}To choose another base model, name both: BASE+{adapter}");
        let message = format!("cannot use the base model that the adapter {adapter} names");
        cause.context(message).with_remedy(remedy).into()
    }

    /// The absolute path, or `OWNER/MODEL@COMMIT`.
    fn origin(&self) -> String {
        match self {
            Self::Local(dir) => {
                std::path::absolute(dir).unwrap_or_else(|_| dir.clone()).display().to_string()
            }
            Self::Hub(snapshot) => snapshot.pinned_name().to_string(),
        }
    }

    /// How an adapter for this model names it.
    pub fn name_as_base(&self) -> BaseModelName {
        let (name, revision) = match self {
            Self::Local(_) => (self.origin(), None),
            Self::Hub(snapshot) => {
                let pinned = snapshot.pinned_name();
                (pinned.repository().to_owned(), Some(pinned.revision().to_owned()))
            }
        };
        BaseModelName { base_model_name_or_path: Some(name), revision }
    }
}

impl fmt::Debug for HfLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.origin())
    }
}

/// The last component of the real path of `dir`.
pub(super) fn directory_name(dir: &Path) -> String {
    let dir = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    dir.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Splits `BASE+ADAPTER`, either of which may contain a plus sign too.
pub fn split_at_plus(name: &Path) -> Option<(&Path, &Path)> {
    let text = name.to_str()?;
    let is_known = |part: &Path| part.exists() || HubName::from_path(part).is_some();
    let split = |(at, _)| (Path::new(&text[..at]), Path::new(&text[at + 1..]));
    let splits = text.match_indices('+').map(split);
    // With one unknown part, the error names that part.
    let known_parts = |&(base, adapter): &_| u8::from(is_known(base)) + u8::from(is_known(adapter));
    splits.filter(|parts| known_parts(parts) > 0).max_by_key(known_parts)
}

/// The directory that the `adapter` calls its base: from the working directory, as for PEFT. An
/// export has only its last part, so it may also be beside the adapter or a directory above that.
fn find_base(adapter: &Path, name: &str) -> Option<PathBuf> {
    let path = Path::new(name);
    if path.is_dir() {
        return Some(path.to_owned());
    }
    let adapter =
        adapter.canonicalize().ok().filter(|_| path.file_name() == Some(name.as_ref()))?;
    let mut candidates = adapter.ancestors().skip(1).map(|dir| dir.join(name));
    candidates.find(|dir| dir.join(CONFIG_FILE).is_file())
}

fn unknown_base(adapter: &str, base: &str) -> Diagnostic {
    let problem = match base {
        "" => "names no base model".to_owned(),
        _ => format!("names the base model {base:?}, which is not available"),
    };
    Diagnostic::new(format!("{adapter} is an adapter, and its adapter_config.json {problem}"))
        .with_remedy(format!("name the base model too: BASE+{adapter}"))
}
