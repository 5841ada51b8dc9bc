//! What a model has been trained on, and the held-out loss that its export states.

use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files::ScratchDir;
use neuroshard_base::metrics::{RunDir, read_scores};
use neuroshard_data::{
    self as data, Dataset, DatasetIdentity, Manifest, Options, SeenText, WeightedDir,
};
use neuroshard_formats::export::ExportDtype;
use neuroshard_train::provenance::{ExportFormat, ExportedWeights, HeldOutLoss, ModelOrigin};
use neuroshard_train::{self as train, Disclosure};

use super::eval_text::RunData;
use super::{EvalObserver, EvalOptions, EvalReport, EvalText, Model, ModelError, Scoring, run_of};
use crate::job::{
    Error, HubSelection, LocatedText, ModelReading, TrainedText, find_tokenizer, prepare_cached,
};

impl Model {
    /// What it and its ancestors have been trained on.
    #[doc(hidden)]
    pub fn reading(&self) -> Result<ModelReading, ModelError> {
        let weights = self.weights();
        let is_whole = match self.pretrained() {
            Some(weights) => weights.model.began_at_random(),
            None => weights.origin()?.began_at_random(),
        };
        let config = self.config.clone();
        Ok(ModelReading { texts: weights.texts()?, is_whole, config, path: self.path().into() })
    }

    /// What any of the `models` has been trained on.
    pub(crate) fn trained_text<'a>(
        models: impl IntoIterator<Item = &'a Self>,
    ) -> Result<TrainedText, ModelError> {
        let models = Vec::from_iter(models);
        let mut trained = TrainedText::new(models.iter().find_map(|model| run_of(model.path())));
        for model in models {
            trained.add_model(&model.reading()?);
        }
        Ok(trained)
    }

    /// The loss that its run has logged for these weights, if it has fixed its passages.
    pub(super) fn logged_heldout_loss(&self) -> Option<HeldOutLoss> {
        let config = &self.config;
        let planned = self.store.planned("numerics.profile")?;
        let has_profile = [self.profile().to_string(), "bf16".into()].contains(planned);
        let is_public = config.privacy.may_depend_on_text(Disclosure::Losses);
        if !is_public || !has_profile || !config.data.has_passages() {
            return None;
        }
        let scores = read_scores(&RunDir::new(run_of(self.checkpoint()?.path())?));
        let score = scores.into_iter().find(|it| it.step == self.step() && it.text.is_none())?;
        let ModelOrigin::Run(run) = self.weights().origin().ok()? else { return None };
        let mut own = data::Config::default();
        for DatasetIdentity { hash, .. } in &run.datasets {
            if let Some(seen) = config.data.seen_text(*hash) {
                own.set_seen_text(*hash, &seen);
            }
        }
        let loss = (score.loss?.value * 1e6).round() / 1e6;
        let sequences = config.train.eval_sequences;
        (loss.is_finite() && own.has_passages()).then_some(HeldOutLoss {
            loss,
            tokens: score.tokens,
            sequences,
            seen: own.seen,
        })
    }

    /// The held-out loss that this export states, in nats per token.
    pub fn stated_heldout_loss(&self) -> Option<f64> {
        Some(self.pretrained()?.model.export_manifest()?.heldout?.loss)
    }

    /// Whether `loss` is the one that it states. The last digits may differ if the export has
    /// rounded the weights, or if the run has computed in `bf16`.
    pub fn has_heldout_loss(&self, loss: f64) -> bool {
        let manifest = self.pretrained().and_then(|weights| weights.model.export_manifest());
        let Some(manifest) = manifest else { return false };
        let is_rounded = matches!(
            manifest.export,
            ExportFormat::HuggingFace { weights: ExportedWeights::Rounded(dtype), .. }
                if dtype != ExportDtype::F32
        );
        let is_inexact = matches!(
            &manifest.origin,
            ModelOrigin::Run(run) if run.planned("numerics.profile") == "bf16"
        );
        let tolerance = if is_rounded || is_inexact { 5e-3 } else { 5e-5 };
        manifest.heldout.is_some_and(|stated| (loss - stated.loss).abs() < tolerance)
    }

    /// Computes that loss again from the `texts` that its run was given, as `neuroshard eval
    /// --reproduce` does. It prepares them in a temporary directory.
    ///
    /// # Errors
    /// If it is no export that states a loss, a text is missing, or as [`Model::evaluate`].
    pub fn reproduce_heldout_loss(
        &self,
        texts: &[PathBuf],
        observer: EvalObserver<'_>,
    ) -> Result<EvalReport, ModelError> {
        let manifest = self.pretrained().and_then(|weights| weights.model.export_manifest());
        let Some((ModelOrigin::Run(run), Some(stated))) =
            manifest.map(|it| (it.origin, it.heldout))
        else {
            let problem =
                format!("{} is no export that states a held-out loss", self.path().display());
            return Err(Diagnostic::new(problem)
                .with_remedy("score a text without this option")
                .into());
        };
        let scratch = ScratchDir::create().map_err(Error::from)?;
        let claimed = data::Config { seen: stated.seen.clone(), ..data::Config::default() };
        let mut config = data::Config::default();
        for (dataset, &weight) in run.datasets.iter().zip(&run.dataset_weights) {
            let dir = self.prepare_again(dataset, texts, &scratch.path().join("run"))?;
            let seen = claimed.seen_text(dataset.hash).unwrap_or(SeenText::NOTHING);
            config.set_seen_text(Manifest::load(&dir)?.dataset_hash(), &seen);
            config.mixture.push(WeightedDir { dir, weight });
        }
        let seq_len = run.planned("train.seq_len").parse().unwrap_or(0);
        self.score_passages(&config, seq_len, stated.sequences, observer)
    }

    /// The dataset among `texts`, or one that this model's tokenizer makes of all or one of them.
    fn prepare_again(
        &self,
        dataset: &DatasetIdentity,
        texts: &[PathBuf],
        beside: &Path,
    ) -> Result<PathBuf, Error> {
        let recipe = &dataset.recipe;
        let is_same = |dir: &Path| {
            let has_same =
                |it: Manifest| it.recipe.inputs == recipe.inputs && Some(it.split) == dataset.split;
            Manifest::load(dir).is_ok_and(has_same)
        };
        if let Some(dir) = texts.iter().find(|it| data::is_prepared(it) && is_same(it)) {
            return Ok(dir.clone());
        }
        let tokenizer = Some(find_tokenizer(self.path())?);
        let options = Options {
            tokenizer,
            vocab_size: 0,
            shares_tokenizer: false,
            add_missing_template: true,
            ..recipe.options.clone()
        };
        let all = Some(texts).filter(|texts| texts.len() > 1);
        for names in texts.chunks(1).chain(all) {
            let found = LocatedText::find(names, &HubSelection::default(), &options.text, None);
            let Ok(LocatedText { paths, .. }) = found else { continue };
            let preparation = data::Preparation::new(&paths, &options, &|_| {});
            if preparation.is_ok_and(|it| it.recipe().inputs == recipe.inputs) {
                let dir = prepare_cached(&paths, &options, beside)?;
                if is_same(&dir) {
                    return Ok(dir);
                }
            }
        }
        let (files, bytes) = (recipe.inputs.files, recipe.inputs.bytes);
        let problem =
            format!("none of these texts is the export's corpus of {bytes} bytes in {files} files");
        let remedy =
            "name each corpus as its run was given it, or let `neuroshard audit` find the files";
        Err(Diagnostic::new(problem).with_remedy(remedy).into())
    }

    /// For an audit, which has trained this model on the `datasets` of its stages: the passages
    /// that its run should have fixed, and the loss on those that are `stated`.
    #[doc(hidden)]
    pub fn recompute_heldout_loss(
        &self,
        stated: &HeldOutLoss,
        datasets: &[&Path],
    ) -> Result<(data::Config, EvalReport), ModelError> {
        let mut trained = TrainedText::new(None);
        datasets.iter().for_each(|dir| trained.add_dataset(dir));
        trained.add_model(&self.reading()?);
        let mut found = data::Config { seen: Default::default(), ..self.config.data.clone() };
        let dataset = Dataset::open(&found)?;
        let train = train::Config { eval_sequences: stated.sequences, ..self.config.train.clone() };
        trained.note_seen(&mut found, &train, &Vec::from_iter(dataset.corpora()), &[]);
        let claimed = data::Config { seen: stated.seen.clone(), ..found.clone() };
        Ok((found, self.score_passages(&claimed, train.seq_len, stated.sequences, &mut |_, _| {})?))
    }

    /// Repeats the evaluation of a run on `data`.
    fn score_passages(
        &self,
        data: &data::Config,
        seq_len: usize,
        sequences: u64,
        observer: EvalObserver<'_>,
    ) -> Result<EvalReport, ModelError> {
        let dataset = Dataset::open(data)?;
        let dir = dataset.corpus().dir().to_owned();
        let run =
            RunData { dataset, dir, seq_len, sequences, keeps_passages: true, has_passages: false };
        let options = &EvalOptions::default();
        let scoring = Scoring { context: seq_len, options, trained: &TrainedText::default() };
        self.evaluate_text(&EvalText::Own(run), scoring, observer)
    }
}
