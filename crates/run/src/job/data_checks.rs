//! Whether a prepared dataset suits a job: its model, its privacy and its sequences.

use std::sync::Arc;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::naming::named;
use neuroshard_data::{
    ChoiceTask, Corpus, Dataset, InputList, ValidationText, open_validation_sets,
};
use neuroshard_train::Plan;

use super::data::is_stories;
use super::inputs::{FirstState, JobInputs};
use super::little_data::warn_of_little_data;
use super::model::check_tokenizer_of;
use super::private_text::{PrivateText, check_is_public};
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
            self.check_has_no_private_text(&dataset)?;
        }
        Ok(Some(dataset))
    }

    /// Checks that `dataset` and the validation sets have sequences for `plan`.
    pub(super) fn check_sequences(&self, plan: &Plan, dataset: &Arc<Dataset>) -> Result<(), Error> {
        let seq_len = plan.train.seq_len;
        for set in open_validation_sets(&self.config.data, dataset, seq_len)? {
            match &set.text {
                ValidationText::Dataset(text) => {
                    let usage = "the losses on data.validation are recorded without noise";
                    check_is_public(text.corpus().dir(), text.corpus().manifest(), usage)?;
                }
                ValidationText::Task(task, _) if self.is_new() => self.check_cuts(task, dataset)?,
                ValidationText::Task(..) => {}
            }
            if set.is_trained_text {
                warn_of_trained_text(&set.name);
            }
        }
        for corpus in dataset.corpora() {
            if corpus.is_trained_text() {
                warn_of_trained_text(&format!("the held-out part of {}", corpus.name()));
            }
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

    /// Checks that the run scores the same tokens of `task` as `eval` would.
    fn check_cuts(&self, task: &ChoiceTask, dataset: &Dataset) -> Result<(), Error> {
        let seq_len = self.config.train.seq_len;
        let cut = task.encode(dataset.tokenizer(), seq_len)?.truncated;
        let parent = self.new_run.as_ref().and_then(|run| run.parent.as_ref());
        let items = format!("{cut} items of {} have more than {seq_len} tokens", task.name);
        if cut > 0 && parent.is_some_and(|parent| parent.context > seq_len) {
            let problem = format!("{items}, so the run would cut what `eval` scores in full");
            let remedy = format!("raise {}, or score the task afterwards", named("train.seq_len"));
            return Err(Diagnostic::new(problem).with_remedy(remedy).into());
        } else if cut > 0 {
            tracing::warn!("{items}, and lose their start, as they do in `eval`");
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
}

fn warn_of_trained_text(text: &str) {
    tracing::warn!(
        "the model is trained on too much of {text}, so that score is labeled as one on trained \
         text, and decides nothing; to measure a loss, evaluate on new text"
    );
}
