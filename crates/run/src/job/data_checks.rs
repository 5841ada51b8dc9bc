//! Whether a prepared dataset suits a job: its model, its privacy and its sequences.

use std::sync::Arc;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_data::{Corpus, Dataset, InputList, ValidationText, open_validation_sets};
use neuroshard_train::train::Plan;
use neuroshard_train::train::provenance::Lineage;

use super::data::is_stories;
use super::inputs::{FirstState, JobInputs};
use super::little_data::warn_of_little_data;
use super::model::check_tokenizer_of;
use super::private_text::{PrivateText, check_inputs_are_known, check_is_public};
use super::{Error, PreparationLevel, check_vocab};

impl JobInputs {
    /// Opens the dataset, and checks that it suits the model. `None` if the job has yet to prepare
    /// it, or if a forecast does without it.
    pub(super) fn open_dataset(&mut self) -> Result<Option<Dataset>, Error> {
        let data = &self.config.data;
        let is_assumed =
            matches!(self.preparation, PreparationLevel::Forecast { sequences: Some(_) });
        let Some(dir) = data.first_dir().filter(|_| !is_assumed) else { return Ok(None) };
        let vocab = self.config.model.dims()?.vocab;
        let dataset = match Dataset::open(data) {
            Err(error) if !dir.exists() => {
                return self.preparation.refuse_here(error.into()).map(|()| None);
            }
            opened => opened?,
        };
        if let Some(saved) = self.open_parent()? {
            check_tokenizer_of(&*saved, &dataset, dir)?;
        }
        check_vocab(vocab, &dataset)?;
        Corpus::expect_one_template(dataset.corpora())?;
        let lists = dataset.corpora().map(|it| InputList::load(it.dir(), &it.manifest().recipe));
        InputList::check_mixture(&lists.collect::<Result<Vec<_>, _>>()?)?;
        if self.config.privacy.is_on() {
            self.check_privacy(&dataset)?;
        } else {
            let usage = "the run adds no noise without privacy.epsilon";
            dataset.corpora().try_for_each(|it| check_is_public(it.dir(), it.manifest(), usage))?;
        }
        Ok(Some(dataset))
    }

    /// Checks that `dataset` and the validation sets have sequences for `plan`.
    pub(super) fn check_sequences(&self, plan: &Plan, dataset: &Arc<Dataset>) -> Result<(), Error> {
        let seq_len = plan.train.seq_len;
        for set in open_validation_sets(&self.config.data, dataset, seq_len)? {
            let ValidationText::Dataset(text) = &set.text else { continue };
            let corpus = text.corpus();
            let usage = "the losses on data.validation are recorded without noise";
            check_is_public(corpus.dir(), corpus.manifest(), usage)?;
            // Of a dataset that the run trains on, only the held-out text is scored.
            let hash = corpus.manifest().dataset_hash();
            if dataset.corpora().all(|it| it.manifest().dataset_hash() != hash) {
                self.warn_if_parent_has_read(&set.name, corpus)?;
            }
        }
        for corpus in dataset.corpora() {
            // The end of the run says it too, which is enough for a tiny text or a user's choice.
            let is_unexpected = corpus.manifest().split.validation_tokens > 0
                || !corpus.manifest().split.has_streams();
            if let Some(why) = corpus.why_no_heldout(seq_len).filter(|_| is_unexpected) {
                tracing::warn!("the run measures no held-out loss on {}: {why}", corpus.name());
            }
        }
        let loader = plan.loader(dataset.clone())?;
        if self.is_new() {
            warn_of_little_data(&self.explanations, plan, &loader);
        }
        Ok(())
    }

    /// Checks that a private run can train on `dataset`.
    fn check_privacy(&mut self, dataset: &Dataset) -> Result<(), Error> {
        if !dataset.sources().is_empty() {
            let reason =
                "private training samples all documents alike; prepare one dataset of them";
            return Err(Error::invalid("data.mixture", reason));
        }
        if let Some(problem) = dataset.corpus().manifest().split_chats() {
            return Err(Error::invalid("data.dir", problem));
        }
        let privacy = self.config.privacy;
        let seq_len = self.config.train.seq_len;
        if let FirstState::Resumed(None) = self.state {
            // No checkpoint keeps its settings from changing.
            let units = dataset.num_privacy_units(privacy.unit(), seq_len)?;
            self.config.calibrate_noise(units, 0)?;
        }
        if !self.is_new() {
            return Ok(());
        }
        let text = PrivateText::open(dataset, privacy)?;
        self.check_private_parent(&text, dataset)?;
        // The built-in stories are public, and only for trials.
        if is_stories(dataset.corpus().dir()) {
            return Ok(());
        }
        text.check_preparation(self.config.given.contains("train.seq_len").then_some(seq_len), None)
    }

    /// Checks that the parent has not spent anything on the private `text` in `dataset`.
    fn check_private_parent(&self, text: &PrivateText<'_>, dataset: &Dataset) -> Result<(), Error> {
        let Some((saved, name)) = self.open_parent()?.zip(self.request.from.as_ref()) else {
            return Ok(());
        };
        let texts = self.parent_texts(&saved)?;
        let mut has_read = saved.manifest().plan.get("data") == Some(&dataset.hash().to_string())
            || text.is_among(&texts)?;
        let parent = self.new_run.as_ref().and_then(|run| run.parent.as_ref());
        for dir in parent.iter().flat_map(|it| it.config.data.dirs()) {
            has_read |= text.is_in_dataset(dir)?;
        }
        let problem = if has_read {
            "or an ancestor of it has read the same text without noise"
        } else if Lineage::from_checkpoint(&saved)?.has_private_work {
            "was trained by a private member, whose text may be this one and would get a second \
             budget"
        } else {
            return check_inputs_are_known(&texts, name.display());
        };
        Err(Diagnostic::new(format!("{} {problem}", name.display()))
            .with_remedy("start from a new model, or from one that was trained on other text")
            .into())
    }
}
