//! Fixes the passages that a run or a federation scores, in its setting `data.seen`.

use std::path::Path;
use std::sync::Arc;

use neuroshard_base::crypto::Hash;
use neuroshard_data::{
    self as data, Corpus, Dataset, Overlap, ScoredText, ScoredTokens, SeenText, ValidationSet,
    ValidationText, open_validation_sets,
};
use neuroshard_formats::checkpoint::SavedCheckpoint;
use neuroshard_train::provenance::{ModelOrigin, TrainingTexts};
use neuroshard_train::{self as train, Disclosure};

use super::data::{has_stories, scored_files};
use super::inputs::{FirstState, JobInputs, newest_checkpoint};
use super::{Error, ModelReading, PreparationLevel, RunConfig, TrainedText};

impl TrainedText {
    /// Notes in `data` what has been trained on of the held-out sequences that `train` scores, for
    /// each of the `corpora` and the `sets`. What `data` has already stays left out.
    pub fn note_seen(
        &self,
        data: &mut data::Config,
        train: &train::Config,
        corpora: &[&Corpus],
        sets: &[&ValidationSet],
    ) {
        let mut samples = Vec::new();
        let mut tasks: Vec<(Hash, &dyn ScoredText)> = Vec::new();
        let mut corpora = corpora.to_vec();
        for set in sets {
            match &set.text {
                ValidationText::Dataset(dataset) => corpora.push(dataset.corpus()),
                ValidationText::Task(task, _) => tasks.push((task.id(), &**task)),
            }
        }
        for corpus in corpora.into_iter().filter(|corpus| !has_stories(corpus)) {
            // A damaged shard is reported when the run reads it.
            let sample = ScoredTokens::from_heldout(corpus, train.seq_len, train.eval_sequences);
            let sample = sample.ok().filter(|sample| sample.targets() > 0);
            samples.extend(sample.map(|sample| (corpus.manifest().dataset_hash(), sample)));
        }
        let samples = samples.iter().map(|(hash, sample)| (*hash, sample as &dyn ScoredText));
        let (hashes, texts): (Vec<_>, Vec<_>) = samples.chain(tasks).unzip();
        for (hash, seen) in hashes.into_iter().zip(self.search(&texts)) {
            let earlier = data.seen_text(hash).unwrap_or(SeenText::NOTHING);
            data.set_seen_text(hash, &seen.with(&earlier));
        }
    }
}

impl JobInputs {
    /// Finds the text that the run and its ancestors train on. Where that is not here, the hashes
    /// of files decide which datasets of a new run get no held-out loss.
    pub(super) fn find_trained_text(&mut self) -> Result<TrainedText, Error> {
        let mut trained = TrainedText::new(Some(&self.config.run.dir));
        let own = Vec::from_iter(self.config.data.dirs().map(Path::to_owned));
        if self.config.privacy.may_depend_on_text(Disclosure::Settings) {
            own.iter().for_each(|dir| trained.add_dataset(dir));
        } else {
            trained.add_unknown_text();
        }
        if !self.is_new() {
            return Ok(trained);
        }
        self.edit_settings(|config| config.data.forget_passages());
        let Some(saved) = self.open_parent()? else { return Ok(trained) };
        let parent = self.new_run.as_ref().and_then(|run| run.parent.as_ref());
        let mut config = parent.map(|parent| parent.config.clone()).unwrap_or_default();
        // A member's model is a checkpoint in another place.
        config.run.parent.clone_from(&self.config.run.parent);
        let is_whole = match &self.pretrained {
            Some(model) => model.began_at_random(),
            None => began_at_random(&saved),
        };
        let texts = self.parent_texts(&saved)?;
        trained.add_model(&ModelReading { texts, is_whole, config, path: saved.path().into() });
        for dir in &own {
            if trained.may_have_heldout(dir)? {
                let hash = data::Manifest::load(dir)?.dataset_hash();
                self.edit_settings(|config| config.data.set_seen_text(hash, &SeenText::FILES));
            }
        }
        Ok(trained)
    }

    /// Searches the `trained` text for what a run on `dataset` is about to score. A resumed run
    /// keeps its passages, unless it is to score more. Returns the dataset with those passages.
    pub(super) fn fix_passages(
        &mut self,
        mut trained: TrainedText,
        dataset: Arc<Dataset>,
    ) -> Result<Arc<Dataset>, Error> {
        let RunConfig { data: before, train, privacy, run, .. } = self.config.clone();
        let stored = match &self.state {
            FirstState::Resumed(Some(newest)) => RunConfig::from_text("", &newest.config, &[]).ok(),
            _ => None,
        };
        let keeps_sample = stored.is_some_and(|it| it.train.eval_sequences >= train.eval_sequences);
        let has_new_texts = self.config.given.contains("data.validation");
        let starts = self.preparation == PreparationLevel::Everything;
        if !starts || train.eval_sequences == 0 || keeps_sample && !has_new_texts {
            return Ok(dataset);
        }
        let sets = open_validation_sets(&before, &dataset, train.seq_len)?;
        let is_own = |set: &ValidationSet| {
            dataset.corpora().any(|corpus| corpus.manifest().dataset_hash() == set.hash())
        };
        let is_due = |it: &&ValidationSet| !keeps_sample || before.seen_text(it.hash()).is_none();
        let sets = Vec::from_iter(sets.iter().filter(|set| !is_own(set)).filter(is_due));
        let is_public = privacy.may_depend_on_text(Disclosure::Settings);
        let corpora = Vec::from_iter(dataset.corpora().filter(|_| is_public && !keeps_sample));
        if sets.is_empty() && corpora.is_empty() {
            return Ok(dataset);
        }
        if !self.is_new()
            && let Some((path, _)) = newest_checkpoint(&run.dir)?
        {
            let saved = SavedCheckpoint::open_groups(&path, &[])?;
            let texts = TrainingTexts::with_moved_data(&saved, Some(&before))?;
            let is_whole = began_at_random(&saved);
            trained.add_model(&ModelReading { texts, is_whole, config: self.config.clone(), path });
        }
        let mut data = before.clone();
        for set in &sets {
            if let ValidationText::Dataset(text) = &set.text
                && trained.has_any_file(|| scored_files(text.corpus().dir()))?
            {
                data.set_seen_text(
                    set.hash(),
                    &SeenText { overlap: Overlap::Most, is_checked: false },
                );
            }
        }
        trained.note_seen(&mut data, &train, &corpora, &sets);
        self.edit_settings(|config| config.data.seen.clone_from(&data.seen));
        let is_plain = |corpus: &Corpus| {
            data.seen_text(corpus.manifest().dataset_hash())
                .is_none_or(|it| it == SeenText::NOTHING)
        };
        let is_unchanged = dataset.corpora().all(is_plain);
        Ok(if is_unchanged { dataset } else { Arc::new(Dataset::open(&data)?) })
    }

    /// What the parent has read, whose checkpoint is `saved`.
    pub(super) fn parent_texts(&self, saved: &SavedCheckpoint) -> Result<TrainingTexts, Error> {
        let parent = self.new_run.as_ref().and_then(|run| run.parent.as_ref());
        Ok(TrainingTexts::with_moved_data(saved, parent.map(|it| &it.config.data))?)
    }
}

/// An imported model has no steps.
fn began_at_random(saved: &SavedCheckpoint) -> bool {
    ModelOrigin::from_checkpoint(saved, None).is_ok_and(|origin| {
        let is_import = matches!(&origin, ModelOrigin::Run(run) if run.step == 0);
        origin.began_at_random() && !is_import
    })
}
