//! [`AgreedModel`]: the outer state of a federation as stored weights.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_base::metrics::RunDir;
use neuroshard_data::{Corpus, Dataset, WeightedDir};
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::{History, InitialWeights, OuterReader, OuterSetup};
use neuroshard_formats::checkpoint::{Attachment, SavedCheckpoint};
use neuroshard_formats::export::{BaseModelName, KeptFile};
use neuroshard_formats::{checkpoint, export};
use neuroshard_model as model;
use neuroshard_model::Dims;
use neuroshard_protocol::{Doubt, ModelHistory};
use neuroshard_train::provenance::{FederationOrigin, Lineage, ModelOrigin, TrainingTexts};
use neuroshard_train::weights::{ModelFiles, StoredWeights, context_length_in};
use neuroshard_train::{Plan, StopSignal, expected_weights, merge_attachments, weights};

use super::clean::{check_trained, describe_doubt, lineage_with_history};
use super::genesis::{federation_settings, genesis_in};
use super::history::{
    RoundMixture, lineage_of, model_files, newest_mixture, node_history, origin_of, training_texts,
    with_local_data,
};
use super::signed::{LoadedModel, ModelLoader, read_model_history, read_status};
use super::work::ModelWork;
use crate::config::RunConfig;
use crate::job::model::initial_state::{step_zero, write_base, write_step_zero};
use crate::job::model::store::MemberModel;
use crate::job::{Error, FederationError, MemberWeights, attachments};

/// The weights of a federation after some rounds. Its files stay readable even if the node prunes
/// them meanwhile.
pub struct AgreedModel {
    /// The directory of the member or the archive, or else of its history.
    dir: PathBuf,
    /// Whether `dir` has a chain.
    has_chain: bool,
    pub(super) history: History,
    pub(super) genesis: Genesis,
    pub(super) origin: FederationOrigin,
    is_clean: bool,
    /// The doubts that were last found not to concern these weights. `None` unless they were opened
    /// as clean ones.
    checked_doubts: Option<Mutex<Vec<Doubt>>>,
    /// The federation's settings, with the current model and datasets.
    config: RunConfig,
    plan: Plan,
    outer: Mutex<OuterReader>,
    /// With LoRA, the base model.
    frozen: Option<InitialWeights>,
    /// The file with which the founder has named that.
    base_name: Option<Attachment>,
    pub(super) files: Vec<Attachment>,
    /// In tokens.
    pub(super) context: usize,
}

impl AgreedModel {
    /// Opens these `weights` of the archive or the member in `dir`. Its node may be running.
    pub fn open(dir: &Path, weights: MemberWeights) -> Result<Self, Error> {
        files::reject_links_out_of(dir)?;
        Self::open_with(dir, &with_local_data(&genesis_in(dir)?, &node_history(dir))?, weights)
    }

    /// Like [`Self::open`], with a `genesis` file that names the dataset on this machine.
    pub fn open_with(dir: &Path, genesis: &Genesis, weights: MemberWeights) -> Result<Self, Error> {
        let setup = OuterSetup::new(genesis, &genesis.member_plan(0)?)?;
        let loader = ModelLoader { dir, genesis, setup: &setup, weights };
        let LoadedModel { history, outer, known, has_private_work } =
            loader.load(node_history(dir))?;
        let mixture = newest_mixture(&history)?;
        let model = Self::new(genesis, &history, outer, mixture.as_ref())?;
        let model = model.with_files(&known, weights, has_private_work)?;
        let checked_doubts = (weights == MemberWeights::LastClean).then(|| known.doubts.into());
        Ok(Self { dir: dir.to_owned(), has_chain: true, checked_doubts, ..model })
    }

    /// The model after `rounds` of `history`, from the snapshot before them. Its lineage gets what
    /// is `known`.
    pub fn after_rounds(
        genesis: &Genesis,
        history: &History,
        rounds: Range<u64>,
        mixture: Option<&RoundMixture>,
        known: &ModelHistory,
    ) -> Result<Self, Error> {
        let genesis = &with_local_data(genesis, history)?;
        let model = Self::new(genesis, history, open_rounds(genesis, history, rounds)?, mixture)?;
        model.with_files(known, MemberWeights::Newest, false)
    }

    /// The snapshot before `round`, with these `files` and none of a dataset.
    pub fn from_snapshot(
        genesis: &Genesis,
        history: &History,
        round: u64,
        files: Vec<Attachment>,
    ) -> Result<Self, Error> {
        let outer = open_rounds(genesis, history, round..round)?;
        Ok(Self { files, ..Self::new(genesis, history, outer, None)? })
    }

    /// The hash of the outer state before `round` that follows from the history of the node in
    /// `dir`, if that reaches it.
    pub fn state_hash_in(&self, dir: &Path, round: u64) -> Option<Hash> {
        let history = node_history(dir);
        let first = history.snapshots().ok()?.into_iter().rfind(|n| *n <= round).unwrap_or(0);
        open_rounds(&self.genesis, &history, first..round).ok()?.hash().ok()
    }

    /// The model without its files.
    fn new(
        genesis: &Genesis,
        history: &History,
        outer: OuterReader,
        mixture: Option<&RoundMixture>,
    ) -> Result<Self, Error> {
        let mut config = federation_settings(genesis, Path::new("federation"));
        let dims = *outer.setup().format().dims(outer.size());
        if dims != genesis.model.dims()? || mixture.is_some() {
            config.model = model::Config::of_dims(&dims);
        }
        for source in mixture.iter().flat_map(|mixture| &mixture.sources) {
            history.open_bundle(source.bundle)?;
            let dir = history.bundle_dir(source.bundle);
            config.data.dir = None;
            config.data.mixture.push(WeightedDir { dir, weight: source.weight });
        }
        let frozen = dims.lora.map(|_| history.frozen_weights(outer.setup())).transpose()?;
        if let Some(frozen) = &frozen {
            let weights = expected_weights(&dims.without_lora());
            let read = |name: &str, values: &mut [f32]| frozen.read(name, 0, values);
            config.model.lora_base = Some(checkpoint::weights_root(&weights, read)?);
        }
        config.run.parent = Some(format!("round {} of a federation", outer.next()));
        let dataset = genesis.federation.dataset.unwrap_or(Hash([0; 32]));
        Ok(Self {
            dir: history.dir().to_owned(),
            has_chain: false,
            history: history.clone(),
            genesis: genesis.clone(),
            origin: origin_of(genesis, outer.next(), mixture),
            is_clean: true,
            checked_doubts: None,
            plan: Plan::new(&config.parts(), dataset)?,
            config: config.with_absolute_paths(),
            outer: Mutex::new(outer),
            frozen,
            base_name: None,
            files: Vec::new(),
            context: genesis.train.seq_len,
        })
    }

    /// Adds the files of its datasets and of the initial model, and the records of what is `known`.
    fn with_files(
        mut self,
        known: &ModelHistory,
        weights: MemberWeights,
        has_private_work: bool,
    ) -> Result<Self, Error> {
        let (genesis, history, end) = (&self.genesis, &self.history, self.origin.rounds);
        let mut kept = model_files(genesis, history)?;
        let mut lineage = lineage_of(&kept, history.volunteer_totals()?)?;
        if has_private_work || self.origin.has_private_work() {
            lineage.add_private_work(&self.origin);
        }
        lineage_with_history(lineage, genesis.hash(), known, end, weights).attach(&mut kept);
        training_texts(genesis, history, &kept)?.attach(&mut kept);
        let bytes = serde_json::to_vec(&self.origin).unwrap_or_default();
        kept.retain(|file| file.name != FederationOrigin::FILE);
        kept.push(Attachment { name: FederationOrigin::FILE.into(), bytes });
        // The weights do not need the synthetic language of earlier releases.
        if genesis.require_stored_text().is_ok() {
            let dataset = open_dataset(genesis, &self.config)?;
            self.plan = Plan::new(&self.config.parts(), dataset.hash())?;
            self.files = attachments(&dataset);
        }
        merge_attachments(&mut self.files, kept);
        self.base_name = self.files.extract_if(.., |it| it.name == BaseModelName::FILE).last();
        self.context = context_length_in(&self.files, self.context);
        self.is_clean = known.is_clean(end) && check_trained(known, end, genesis).is_ok();
        Ok(self)
    }

    /// The number of rounds that the weights include.
    pub fn rounds(&self) -> u64 {
        self.origin.rounds
    }

    /// Whether the weights were clean and trained when they were opened.
    pub fn is_clean(&self) -> bool {
        self.is_clean
    }

    /// Fails if they were opened as clean weights, and a conviction has since put them in doubt. It
    /// reads only the member's status, unless that has a new one.
    pub fn check_still_clean(&self) -> Result<(), Error> {
        let Self { dir, genesis, checked_doubts: Some(checked), .. } = self else { return Ok(()) };
        let mut checked = checked.lock().unwrap_or_else(PoisonError::into_inner);
        let stated = read_status(dir, genesis).map(|status| status.model_history().doubts);
        let Some(stated) = stated.filter(|stated| *stated != *checked) else { return Ok(()) };
        let known = read_model_history(dir, genesis, self.rounds()).unwrap_or_default();
        if let Some(work) = known.doubted_work(self.rounds()).first() {
            let problem = format!("these weights are no longer clean: {}", describe_doubt(work));
            return Err(Diagnostic::new(problem).with_remedy("start again, for clean ones").into());
        }
        *checked = stated;
        Ok(())
    }

    pub fn config(&self) -> &RunConfig {
        &self.config
    }

    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// The hash that receipts name as their outer state.
    pub fn state_hash(&self) -> Result<Hash, Error> {
        Ok(self.outer().hash()?)
    }

    /// The bytes of one of the node's snapshots.
    pub fn snapshot_bytes(&self) -> u64 {
        let outer = self.outer();
        outer.setup().format().snapshot_bytes(outer.size())
    }

    /// The checkpoint that [`Self::write_run`] would write, in memory and without tensors.
    pub fn describe(&self) -> Result<SavedCheckpoint, Error> {
        let contents = step_zero(&self.config.to_toml()?, &self.plan, self.files.clone());
        Ok(SavedCheckpoint::without_tensors(&self.dir, contents))
    }

    /// Writes the model as a run without steps, one tensor at a time. `out` must be empty or not
    /// exist. Returns the directory of the checkpoint.
    pub fn write_run(&self, out: &Path) -> Result<PathBuf, Error> {
        let staging = export::stage(out).map_err(FederationError::Export)?;
        if self.frozen.is_some() {
            // Only the founder had the original settings, and was warned of any differences.
            let settings = self.files.iter().filter(|it| KeptFile::is_base_setting(&it.name));
            let files = self.base_name.iter().chain(settings).cloned().collect();
            let read = |name: &str, values: &mut [f32]| Ok(self.read_base(name, values)?);
            write_base(&read, staging.dir(), &self.plan, files)?;
        }
        let mut config = self.config.clone();
        out.clone_into(&mut config.run.dir);
        let config = config.with_absolute_paths().to_toml()?;
        let read = |name: &str, values: &mut [f32]| Ok(self.read_trainable(name, values)?);
        write_step_zero(&read, staging.dir(), &config, &self.plan, self.files.clone())?;
        let written = staging.write("config.toml", config.as_bytes());
        let published = written.and_then(|()| staging.publish());
        published.map_err(|error| FederationError::Export(error.into()))?;
        Ok(checkpoint::path_for_step(&RunDir::new(out).checkpoints(), 0))
    }

    fn outer(&self) -> MutexGuard<'_, OuterReader> {
        self.outer.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl MemberModel for AgreedModel {
    fn config(&self) -> &RunConfig {
        self.config()
    }

    fn plan(&self) -> &Plan {
        self.plan()
    }

    fn rounds(&self) -> u64 {
        self.rounds()
    }

    fn check_still_clean(&self) -> Result<(), Error> {
        self.check_still_clean()
    }

    fn corpus_name(&self, corpus: &Corpus) -> String {
        self.corpus_name(corpus)
    }

    fn describe(&self) -> Result<SavedCheckpoint, Error> {
        self.describe()
    }

    fn write_run(&self, out: &Path) -> Result<PathBuf, Error> {
        self.write_run(out)
    }
}

impl ModelFiles for AgreedModel {
    fn path(&self) -> &Path {
        &self.dir
    }

    fn has_attachment(&self, name: &str) -> bool {
        self.files.iter().any(|file| file.name == name)
    }

    fn attachment(&self, name: &str) -> Result<Option<Vec<u8>>, weights::Error> {
        Ok(self.files.iter().find(|file| file.name == name).map(|file| file.bytes.clone()))
    }

    fn attachments(&self) -> Result<Vec<Attachment>, weights::Error> {
        Ok(self.files.clone())
    }
}

impl StoredWeights for AgreedModel {
    fn dims(&self) -> &Dims {
        &self.plan.dims
    }

    fn context_length(&self) -> Result<usize, weights::Error> {
        Ok(self.context)
    }

    fn origin(&self) -> Result<ModelOrigin, weights::Error> {
        let summarize = || ModelWork::summarize_for_export(&self.dir, &self.genesis, self.rounds());
        let mut chain = self.has_chain.then(summarize).flatten();
        self.complete_statement(chain.as_mut(), &StopSignal::new());
        Ok(ModelOrigin::Federation(Box::new(FederationOrigin { chain, ..self.origin.clone() })))
    }

    fn lineage(&self) -> Result<Lineage, weights::Error> {
        Ok(Lineage::from_model_files(&self.files)?)
    }

    fn texts(&self) -> Result<TrainingTexts, weights::Error> {
        Ok(TrainingTexts::from_attachments(&self.files)?)
    }

    fn read_trainable(&self, name: &str, values: &mut [f32]) -> Result<(), weights::Error> {
        Ok(self.outer().read_tensor(name, values).map_err(Diagnostic::from)?)
    }

    fn read_base(&self, name: &str, values: &mut [f32]) -> Result<(), weights::Error> {
        match &self.frozen {
            Some(frozen) => Ok(frozen.read(name, 0, values).map_err(Diagnostic::from)?),
            None => self.read_trainable(name, values),
        }
    }

    fn base_name(&self) -> Result<BaseModelName, weights::Error> {
        let file = self.base_name.as_ref().filter(|_| self.frozen.is_some());
        Ok(file.and_then(|file| serde_json::from_slice(&file.bytes).ok()).unwrap_or_default())
    }
}

fn open_rounds(
    genesis: &Genesis,
    history: &History,
    rounds: Range<u64>,
) -> Result<OuterReader, Error> {
    let setup = OuterSetup::new(genesis, &genesis.member_plan(0)?)?;
    Ok(OuterReader::new(&setup, history, rounds.start, rounds.end)?)
}

/// The datasets of `config`, for their tokenizer. A single one must be that of `genesis`.
pub(super) fn open_dataset(genesis: &Genesis, config: &RunConfig) -> Result<Dataset, Error> {
    genesis.require_stored_text()?;
    let dataset = Dataset::open_without_shards(&config.data)?;
    let found = dataset.hash();
    match genesis.federation.dataset.filter(|_| config.data.dir.is_some()) {
        Some(expected) if expected != found => {
            Err(FederationError::OtherDataset { found, expected }.into())
        }
        _ => Ok(dataset),
    }
}
