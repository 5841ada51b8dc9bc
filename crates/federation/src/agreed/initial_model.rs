//! The trained model from which a new federation starts.

use std::path::{Path, PathBuf};

use neuroshard_base::files::StagedDir;
use neuroshard_data::Dataset;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::{
    Bundle, History, WEIGHTS_FILE, initial_file_name, write_initial_weights,
};
use neuroshard_formats::checkpoint::Attachment;
use neuroshard_formats::export::{BaseModelName, KeptFile, SOURCE_ADAPTER};
use neuroshard_model::{Dims, Lora, MergeLoss, TokenSet};
use neuroshard_protocol::BlobRef;
use neuroshard_run::job::{
    AgreedModel, Error, FederationError, MemberWeights, Model, ModelOptions, ModelReading,
    TOKENIZER_FILE, TextKind, TokenSearch, attachments, tokenizer_file, warn_of_short_context,
    with_local_data,
};
use neuroshard_train as train;
use neuroshard_train::PrivacyStatement;
use neuroshard_train::provenance::{Lineage, StageRecord};
use neuroshard_train::weights::StoredWeights;

/// Anything that [`Model::open`] takes, or a snapshot of another federation.
pub struct InitialModel {
    /// Its `tokenizer.json`, if it has one.
    pub tokenizer: Option<PathBuf>,
    /// Without an adapter.
    pub dims: Dims,
    source: Source,
}

enum Source {
    Model(Box<Model>),
    /// Its files are those that came with that federation's initial model.
    Snapshot(Box<AgreedModel>),
}

impl InitialModel {
    pub fn open(path: &Path, member_weights: MemberWeights) -> Result<Self, Error> {
        let model = Model::open_with(path, &ModelOptions { member_weights, ..Default::default() })?;
        model.check_text_settings(TextKind::DocumentsOrChats)?;
        Self::from_model(model)
    }

    /// For an audit, which repeats a founding whether that was wise or not.
    pub fn open_as_recorded(path: &Path, member_weights: MemberWeights) -> Result<Self, Error> {
        let options = ModelOptions { member_weights, ..Default::default() };
        Self::from_model(Model::open_as_recorded(path, &options)?)
    }

    fn from_model(model: Model) -> Result<Self, Error> {
        let dims = model.dims().without_lora();
        let files = model.weights();
        if model.config.privacy.is_on() || files.has_attachment(PrivacyStatement::FILE) {
            return Err(Error::private_parent(model.path()));
        }
        if model.lineage()?.reveals_private_text {
            let reason =
                "it was trained on a private text without noise, and every member would get it";
            return Err(Error::invalid(&model.path().display().to_string(), reason));
        }
        model.check_has_tokenizer()?;
        let tokenizer = match model.pretrained() {
            Some(weights) => {
                weights.warn_of_unused_files()?;
                files.has_attachment(TOKENIZER_FILE).then(|| weights.model.tokenizer_path())
            }
            None if model.rounds().is_some() => Some(tokenizer_file(model.path())?),
            None => tokenizer_in(model.path()),
        };
        Ok(Self { tokenizer, dims, source: Source::Model(Box::new(model)) })
    }

    /// The `snapshot` of a federation, whose `dataset` has the tokenizer.
    pub fn from_snapshot(snapshot: AgreedModel, dataset: Option<&Path>) -> Self {
        Self {
            tokenizer: dataset.and_then(tokenizer_in),
            dims: snapshot.dims().without_lora(),
            source: Source::Snapshot(Box::new(snapshot)),
        }
    }

    /// The model, unless it is a snapshot.
    pub fn model(&self) -> Option<&Model> {
        match &self.source {
            Source::Model(model) => Some(model),
            Source::Snapshot(..) => None,
        }
    }

    /// Whether `genesis` has its architecture.
    pub fn is_model_of(&self, genesis: &Genesis) -> Result<bool, Error> {
        Self::can_have(self.dims, genesis)
    }

    /// Whether the initial model of `genesis` can have `dims`.
    pub fn can_have(dims: Dims, genesis: &Genesis) -> Result<bool, Error> {
        Ok(Dims { cut_every: dims.cut_every, lora: None, ..genesis.model.dims()? } == dims)
    }

    /// Whether `genesis` has the settings of its adapter, and so can continue that.
    pub fn has_adapter_of(&self, genesis: &Genesis) -> Result<bool, Error> {
        let own = self.weights().dims().lora.map(|lora| Lora { base: None, ..lora });
        Ok(own.is_some() && own == genesis.model.dims()?.lora)
    }

    /// Checks that the tokens of `dataset` are the model's.
    pub fn check_dataset(&self, dataset: &Dataset) -> Result<(), Error> {
        // A model that came without a tokenizer may know these tokens.
        let Some(path) = self.tokenizer.clone() else { return Ok(()) };
        let corpus = dataset.corpus();
        if corpus.tokenizer().extends(&neuroshard_data::Tokenizer::load_pretrained(&path, None)?) {
            return Ok(());
        }
        Err(FederationError::OtherTokenizer(corpus.dir().to_owned(), path).into())
    }

    /// Adds its weights and its other files (license, chat template) to `history`, and names them
    /// in `genesis`. They are separate bundles, because a later member needs only the second.
    ///
    /// An adapter that `genesis` does not continue is merged. Returns what rounding loses of that.
    pub fn add_to(&self, genesis: &mut Genesis, history: &History) -> Result<MergeLoss, Error> {
        let staged = StagedDir::create(&history.dir().join("model"))?;
        let add = |names: Vec<String>| -> Result<BlobRef, Error> {
            let bundle = Bundle::from_files(staged.dir(), names)?;
            history.add_bundle(&bundle, |file| staged.dir().join(&file.name), |_| Ok(()))
        };
        let dims = genesis.model.dims()?;
        let keeps_adapter = genesis.has_initial_adapter() && self.has_adapter_of(genesis)?;
        let loss = self.write_weights(staged.dir(), keeps_adapter.then_some(&dims))?;
        let mut names = vec![WEIGHTS_FILE.to_owned()];
        names.extend(keeps_adapter.then(|| initial_file_name(&dims).to_owned()));
        genesis.federation.initial_weights = Some(add(names)?);
        let mut kept = self.files()?;
        // A checkpoint may come from a stranger, and members must not receive its code.
        let is_code =
            |file: &mut Attachment| KeptFile::from_checkpoint(&file.name, Vec::new()).is_none();
        for Attachment { name, .. } in kept.extract_if(.., is_code) {
            tracing::warn!("left out of the model: {name:?} (code, weights, or of unknown kind)");
        }
        // Only the founder has the model's tokenizer, and can tell what the dataset replaces.
        let dataset = Dataset::open(&with_local_data(genesis, history)?.data)?;
        let original = kept.clone();
        train::adapt_attachments(&mut kept, &attachments(&dataset));
        let omitted = [TOKENIZER_FILE, BaseModelName::FILE, SOURCE_ADAPTER];
        kept.retain(|file| !omitted.contains(&file.name.as_str()));
        if dims.lora.is_some() {
            if let Some(model) = self.model() {
                train::warn_of_adapter_context(model.context_length()?, genesis.train.seq_len);
            }
            train::warn_of_adapter_stop_tokens(original, kept.clone());
            kept.extend(self.name_as_base());
        }
        if keeps_adapter && let Some(base) = self.adapter_base()? {
            kept.extend(base.base_model_name_or_path.as_ref().and_then(|_| attachment(&base)));
        } else if self.weights().dims().lora.is_some() {
            Lineage { has_merged_adapter: true, ..Lineage::from_attachments(&kept)? }
                .attach(&mut kept);
        }
        if let Some(model) = self.model() {
            if let Lineage { has_private_work: true, budgets, .. } = model.lineage()? {
                Lineage { has_private_work: true, budgets, ..Lineage::from_attachments(&kept)? }
                    .attach(&mut kept);
            }
            warn_of_short_context(model.context_length()?, genesis.train.seq_len);
            train::keep_context(&mut kept, model.context_length()?, genesis.train.seq_len);
        }
        for file in kept.iter() {
            staged.write(&file.name, &file.bytes)?;
        }
        let names = Vec::from_iter(kept.into_iter().map(|file| file.name));
        genesis.federation.model_files = (!names.is_empty()).then(|| add(names)).transpose()?;
        Ok(loss)
    }

    /// Writes its weights to `dir`, and beside them the adapter of `continued`, if that is given.
    fn write_weights(&self, dir: &Path, continued: Option<&Dims>) -> Result<MergeLoss, Error> {
        let mut loss = MergeLoss::default();
        let path = dir.join(WEIGHTS_FILE);
        let Some(dims) = continued else {
            write_initial_weights(&path, &self.dims, |name, to| self.read(name, to, &mut loss))?;
            return Ok(loss);
        };
        let weights = self.weights();
        write_initial_weights(&path, &self.dims, |name, to| {
            weights.read_base(name, to).map_err(Error::from)
        })?;
        write_initial_weights(&dir.join(initial_file_name(dims)), dims, |name, to| {
            weights.read_trainable(name, to).map_err(Error::from)
        })?;
        Ok(loss)
    }

    /// The name of its adapter's base model, unless more than the adapter has changed that.
    fn adapter_base(&self) -> Result<Option<BaseModelName>, Error> {
        if self.model().map(Model::has_changed_base).transpose()? == Some(true) {
            return Ok(None);
        }
        let mut base = self.weights().base_name()?;
        if let (Some(name), None) = (&mut base.base_model_name_or_path, &base.revision) {
            *name = Path::new(name).file_name().unwrap_or_default().to_string_lossy().into_owned();
        }
        Ok(Some(base))
    }

    /// The file with which adapters name it, if it is an unchanged Hugging Face model. Members do
    /// not learn the founder's paths, so a directory has only its last component.
    fn name_as_base(&self) -> Option<Attachment> {
        let model = self.model()?;
        let weights = model.pretrained().filter(|_| model.dims().lora.is_none())?;
        let revision = weights.model.files.base.name_as_base().revision;
        attachment(&BaseModelName { base_model_name_or_path: Some(model.name()), revision })
    }

    /// The special tokens of the public `dataset` that it has not learned.
    pub fn untrained_tokens(&self, dataset: &Dataset, seq_len: usize) -> Result<TokenSet, Error> {
        let Some(tokenizer) = &self.tokenizer else { return Ok(TokenSet::default()) };
        let search = TokenSearch {
            dims: &self.dims,
            tokenizer,
            files: &self.files()?,
            dataset,
            seq_len: Some(seq_len),
        };
        search.find(&|name, values| self.read(name, values, &mut MergeLoss::default()))
    }

    pub fn files(&self) -> Result<Vec<Attachment>, Error> {
        let mut files = self.weights().attachments()?;
        // The list of stages begins anew at a federation.
        files.retain(|file| file.name != StageRecord::FILE);
        self.weights().texts()?.attach(&mut files);
        Ok(files)
    }

    /// What it has been trained on.
    pub fn reading(&self) -> Result<ModelReading, Error> {
        if let Some(model) = self.model() {
            return Ok(model.reading()?);
        }
        let weights = self.weights();
        let is_whole = weights.origin()?.began_at_random();
        let path = weights.path().to_owned();
        Ok(ModelReading { texts: weights.texts()?, is_whole, path, ..ModelReading::default() })
    }

    fn weights(&self) -> &dyn StoredWeights {
        match &self.source {
            Source::Model(model) => model.weights(),
            Source::Snapshot(snapshot) => &**snapshot,
        }
    }

    fn read(&self, name: &str, values: &mut [f32], loss: &mut MergeLoss) -> Result<(), Error> {
        let precision = match &self.source {
            Source::Model(model) => model.precision(),
            Source::Snapshot(snapshot) => snapshot.plan().precision,
        };
        Ok(self.weights().read_merged(precision, name, values, loss)?)
    }
}

fn attachment(base: &BaseModelName) -> Option<Attachment> {
    Some(Attachment { name: BaseModelName::FILE.into(), bytes: serde_json::to_vec(base).ok()? })
}

fn tokenizer_in(dir: &Path) -> Option<PathBuf> {
    Some(dir.join(TOKENIZER_FILE)).filter(|path| path.is_file())
}
