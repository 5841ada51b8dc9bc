//! Whether a prepared dataset suits a job: its model, its privacy and its sequences.

use std::sync::Arc;

use neuroshard_data::{Corpus, Dataset, InputList, PASSAGE, RepeatedText, open_validation_sets};
use neuroshard_train::checkpoint::SavedCheckpoint;
use neuroshard_train::train::Plan;

use super::inputs::{FirstState, JobInputs};
use super::little_data::warn_of_little_data;
use super::model::check_tokenizer_of;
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
        if let Some(checkpoint) = self.parent_checkpoint() {
            let saved = match &self.pretrained {
                Some(model) => model.describe()?,
                None => SavedCheckpoint::open(checkpoint)?,
            };
            check_tokenizer_of(&saved, &dataset, dir)?;
        }
        check_vocab(vocab, &dataset)?;
        Corpus::expect_one_template(dataset.corpora())?;
        let lists = dataset.corpora().map(|it| InputList::load(it.dir(), &it.manifest().recipe));
        InputList::check_mixture(&lists.collect::<Result<Vec<_>, _>>()?)?;
        if self.config.privacy.is_on() {
            self.check_privacy(&dataset)?;
        }
        Ok(Some(dataset))
    }

    /// Checks that `dataset` and the validation sets have sequences for `plan`.
    pub(super) fn check_sequences(&self, plan: &Plan, dataset: &Arc<Dataset>) -> Result<(), Error> {
        let seq_len = plan.train.seq_len;
        open_validation_sets(&self.config.data, dataset, seq_len)?;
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
                "private training samples all sequences alike; prepare one dataset of them";
            return Err(Error::invalid("data.mixture", reason));
        }
        if let Some(problem) = dataset.corpus().manifest().split_chats() {
            return Err(Error::invalid("data.dir", problem));
        }
        self.check_noise(dataset)?;
        // Duplicated text is less private than epsilon implies.
        if self.is_new()
            && let Some(RepeatedText { sequences, most }) =
                dataset.repeated_text(self.config.train.seq_len)?
        {
            let unit = dataset.privacy_unit_name();
            tracing::warn!(
                "{sequences} training {unit}s share passages of {PASSAGE} tokens or more with \
                 other {unit}s; one passage is in {most} {unit}s. Text that occurs k times is only \
                 protected with k times epsilon. Deduplicate the text"
            );
        }
        Ok(())
    }

    /// Checks what the noise of a private run cannot make up for. Its parent must not have read the
    /// same dataset without noise, and a run that starts over must still have enough noise.
    fn check_noise(&mut self, dataset: &Dataset) -> Result<(), Error> {
        match &self.state {
            FirstState::Parent(path, manifest)
                if manifest.plan.get("data") == Some(&dataset.hash().to_string()) =>
            {
                let reason = format!(
                    "{} has read the same text without noise; start from a new model, or from one \
                     trained on other text",
                    path.display()
                );
                Err(Error::invalid("privacy.epsilon", reason))
            }
            // No checkpoint keeps its settings from changing.
            FirstState::Resumed(None) => {
                let sequences = dataset.num_privacy_units(self.config.train.seq_len)?;
                Ok(self.config.calibrate_noise(sequences, 0)?)
            }
            _ => Ok(()),
        }
    }
}
