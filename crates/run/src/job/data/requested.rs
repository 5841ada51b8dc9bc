//! The corpora and the evaluation texts that a request names for a new run.

use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::metrics::RunDir;
use neuroshard_base::naming::named;
use neuroshard_base::shell::quote;
use neuroshard_data as data;
use neuroshard_data::{Options, TextOptions, WeightedDir};
use neuroshard_train::Disclosure;

use super::corpora::CorpusPreparer;
use super::hub::find_split;
use super::locate::with_named_or_usual_columns;
use super::name::{HubText, NamedCorpus, at_commit, is_raw_setting, prepared_dir};
use super::{HubSelection, LocatedText, cache, check_text_options, names, options_for_text};
use crate::config::{GivenSettings, RunConfig, Settings};
use crate::job::conversion::ParentModel;
use crate::job::model::run_of;
use crate::job::request::{Length, invalid_weight};
use crate::job::{Error, PreparationLevel, Request};

impl Request {
    /// The same request for a new run in `run`, with pinned names, and with the datasets of its
    /// corpora as settings.
    pub(in crate::job) fn with_prepared_data(
        &self,
        run: &RunDir,
        parent: Option<&ParentModel>,
        level: PreparationLevel,
    ) -> Result<Self, Error> {
        let corpora = self.corpora()?;
        self.check_mixture(&corpora)?;
        let texts = self.locate_corpora(&corpora)?;
        let mut request = self.with_pinned_corpora(&texts).with_evaluation_texts(level)?;
        if corpora.is_empty() {
            return Ok(request);
        }
        let options = if self.has_raw_text() { self.text_options()? } else { Options::default() };
        let earlier = parent.map(|it| earlier_datasets(it, corpora.len())).unwrap_or_default();
        let dirs =
            CorpusPreparer { options, earlier: &earlier, beside: run.path() }.prepare(&texts)?;
        set_datasets(&mut request.settings, &with_datasets(Default::default(), &corpora, dirs));
        Ok(request)
    }

    /// This request with the pinned names of its raw text, which a later job will tokenize. Unless
    /// its `level` downloads that text, it only checks the subsets and splits.
    pub(in crate::job) fn with_located_text(&self, level: PreparationLevel) -> Result<Self, Error> {
        self.text_options()?;
        let corpora = self.corpora()?;
        self.check_mixture(&corpora)?;
        if level.downloads() || !self.names_hub_dataset(&corpora)? {
            let texts = self.locate_corpora(&corpora)?;
            return self.with_pinned_corpora(&texts).with_evaluation_texts(level);
        }
        let mut request = self.clone();
        for (index, corpus) in corpora.iter().enumerate() {
            let Some(text) = HubText::find(&corpus.names, &self.hub)? else { continue };
            let (dataset, _) = find_split(&text, self.token_budget())?;
            if let Some(argument) = request.data.get_mut(index) {
                *argument = at_commit(argument, dataset.commit());
            }
        }
        request.with_evaluation_texts(level)
    }

    /// Finds the corpora in `data` for a federation, checks their formats, and downloads what they
    /// need from the Hub.
    pub fn locate_texts(&self) -> Result<Vec<LocatedText>, Error> {
        for argument in &self.data {
            if let Some(problem) = invalid_weight(argument) {
                return Err(Diagnostic::new(format!("{} {problem}", quote(argument))).into());
            }
        }
        let corpora = if self.data.is_empty() { Vec::new() } else { self.corpora()? };
        self.locate_corpora(&corpora)
    }

    /// Those in `data`, or else those in the settings if any of them has to be tokenized.
    pub(super) fn corpora(&self) -> Result<Vec<NamedCorpus>, Error> {
        if self.data.is_empty() {
            return Ok(NamedCorpus::from_settings(
                &GivenSettings::new(&self.settings)?.config.data,
            ));
        }
        for key in ["data.dir", "data.mixture"] {
            if self.settings.command.has(key) {
                let reason = format!("the run already trains on {}; give one", names(&self.data));
                return Err(Error::invalid(key, reason));
            }
        }
        let corpora = NamedCorpus::from_arguments(&self.data)?;
        let joined = corpora.iter().filter(|it| it.names.len() > 1).flat_map(|it| &it.names);
        if let Some(dir) = joined.map(PathBuf::as_path).find(|it| data::is_prepared(it)) {
            let reason = format!(
                "{0} is a prepared dataset, and so a corpus of its own; to train on several, give \
                 each a weight, as in {0}=0.7",
                dir.display()
            );
            return Err(Error::invalid("DATA", reason));
        }
        Ok(corpora)
    }

    /// Whether a corpus has to be tokenized. One that is named wrongly counts, and fails then.
    pub fn has_raw_text(&self) -> bool {
        !self.corpora().is_ok_and(|all| all.iter().all(|it| it.prepared_dir().is_some()))
    }

    /// The dataset, if `data` is one that is prepared already.
    pub fn prepared_dataset(&self) -> Option<&Path> {
        prepared_dir(&self.data)
    }

    /// The options for the raw files of a new run.
    pub(super) fn text_options(&self) -> Result<Options, Error> {
        let settings = GivenSettings::new(&self.settings)?.config;
        let tokenizer_of = |model| super::tokenizer_of(&named("from"), model);
        let tokenizer = self.from.as_deref().map(tokenizer_of).transpose()?;
        let seq_len = settings.given.contains("train.seq_len").then_some(settings.train.seq_len);
        let options = options_for_text(tokenizer, settings.model.vocab, seq_len);
        let options = Options { text: self.text.clone(), ..options };
        let may_learn = settings.privacy.may_depend_on_text(Disclosure::Tokenizer);
        Ok(if may_learn { options } else { options.for_private_text() })
    }

    /// Whether any of `corpora` is on the Hub. If not, it refuses a subset and a split.
    pub(super) fn names_hub_dataset(&self, corpora: &[NamedCorpus]) -> Result<bool, Error> {
        for corpus in corpora {
            if HubText::find(&corpus.names, &self.hub)?.is_some() {
                return Ok(true);
            }
        }
        self.hub.check_is_unused().map(|()| false)
    }

    /// Finds `corpora`, checks their formats, and downloads what they need from the Hub.
    fn locate_corpora(&self, corpora: &[NamedCorpus]) -> Result<Vec<LocatedText>, Error> {
        if self.eval.is_empty() && corpora.iter().all(|it| it.prepared_dir().is_some()) {
            check_text_options(&self.text, corpora.first().and_then(NamedCorpus::prepared_dir))?;
        }
        self.names_hub_dataset(corpora)?;
        // Each gets the whole budget, so that other weights change neither samples nor tokenizer.
        let find = |corpus: &NamedCorpus, text: &TextOptions| {
            LocatedText::find_checked(&corpus.names, &self.hub, text, self.token_budget())
        };
        if let [only] = corpora {
            return Ok(vec![find(only, &self.text)?]);
        }
        let mut texts = Vec::new();
        for corpus in corpora {
            texts.push(with_named_or_usual_columns(&self.text, |text| find(corpus, text))?.0);
        }
        let Some(lacking) = texts.iter().position(|it| it.text != self.text) else {
            return Ok(texts);
        };
        for text in texts.iter().filter(|it| it.text == self.text && it.prepared_dir().is_none()) {
            if data::first_columns(&text.paths, &text.text)?.is_some() {
                return Ok(texts);
            }
        }
        // No corpus has the named columns, and this says why.
        find(&corpora[lacking], &self.text).map(|_| texts)
    }

    /// Refuses what a run on several `corpora` cannot do, before they are prepared.
    fn check_mixture(&self, corpora: &[NamedCorpus]) -> Result<(), Error> {
        if corpora.len() < 2 {
            return Ok(());
        }
        if GivenSettings::new(&self.settings)?.config.privacy.is_on() {
            let reason = "private training samples all documents alike; leave out the weights";
            return Err(Error::invalid("DATA", reason));
        }
        self.length.map_or(Ok(()), |length| length.check_datasets(corpora.len()))
    }

    /// This request with the commits that its corpora were found at, as `texts`.
    pub fn with_pinned_corpora(&self, texts: &[LocatedText]) -> Self {
        let mut request = self.clone();
        for (argument, text) in request.data.iter_mut().zip(texts) {
            *argument = text.pin(argument);
        }
        request
    }

    /// This request with the pinned names of its evaluation texts, also in `data.validation`. They
    /// are checked now, and tokenized once there is a tokenizer.
    fn with_evaluation_texts(mut self, level: PreparationLevel) -> Result<Self, Error> {
        if self.eval.is_empty() {
            let given = GivenSettings::new(&self.settings)?.config.data.validation;
            for name in given.iter().filter(|it| is_raw_setting(it)) {
                self.locate_evaluation_text(name, level)?;
            }
            return Ok(self);
        }
        let locate = |name: &PathBuf| self.locate_evaluation_text(name, level);
        self.eval = self.eval.iter().map(locate).collect::<Result<_, _>>()?;
        self.settings.command.insert("data.validation", &self.eval);
        Ok(self)
    }

    /// Checks the evaluation text `name`, and returns its pinned name.
    pub(super) fn locate_evaluation_text(
        &self,
        name: &Path,
        level: PreparationLevel,
    ) -> Result<PathBuf, Error> {
        if data::is_prepared(name) {
            return Ok(name.to_owned());
        }
        if level == PreparationLevel::Nothing
            && let Some(text) = HubText::parse(name, &HubSelection::default())
        {
            return Ok(at_commit(name, text.find_evaluation_split()?.0.commit()));
        }
        let located = LocatedText::find_for_evaluation(name, None)?;
        let is_task = located.read_task(name, &super::TaskRequest::default())?.is_some();
        Ok(if is_task { located } else { located.for_evaluation(&self.text)? }.pin(name))
    }

    /// The tokens that a run or a federation is asked to train on, if that is known.
    fn token_budget(&self) -> Option<u64> {
        let settings = self.settings.merged();
        let set = settings.get::<f64>("train.tokens").or(settings.get("federation.tokens"));
        match self.length {
            Some(Length::Tokens(tokens)) => Some(tokens),
            Some(Length::Steps(_)) => None,
            Some(Length::Epochs(_)) | None => set.map(|tokens| tokens as u64),
        }
    }
}

/// The `settings` with the datasets `dirs` of `corpora`. A mixture of one is that dataset.
pub(super) fn with_datasets(
    settings: data::Config,
    corpora: &[NamedCorpus],
    mut dirs: Vec<PathBuf>,
) -> data::Config {
    if dirs.len() == 1 {
        return data::Config { dir: dirs.pop(), mixture: Vec::new(), ..settings };
    }
    let weighted = |(dir, corpus): (_, &NamedCorpus)| WeightedDir { dir, weight: corpus.weight };
    let mixture = dirs.into_iter().zip(corpora).map(weighted).collect();
    data::Config { dir: None, mixture, ..settings }
}

/// Puts the datasets of `data` in place of any that `settings` name.
pub(in crate::job) fn set_datasets(settings: &mut Settings, data: &data::Config) {
    for layer in [&mut settings.file, &mut settings.command] {
        layer.remove("data.dir");
        layer.remove("data.mixture");
    }
    match &data.dir {
        Some(dir) => settings.command.insert("data.dir", dir),
        None => settings.command.insert("data.mixture", &data.mixture),
    }
}

/// The cached datasets of the `parent`, if it or a child with so many `corpora` has a mixture.
fn earlier_datasets(parent: &ParentModel, corpora: usize) -> Vec<PathBuf> {
    // Inheriting its settings reports an error in them.
    let Ok(mut config) = RunConfig::from_text("", &parent.manifest.config, &[]) else {
        return Vec::new();
    };
    if let Some(run) = run_of(&parent.path) {
        config.find_inputs(run);
    }
    let has_mixture = corpora > 1 || !config.data.mixture.is_empty();
    config.data.dirs().filter(|it| has_mixture && cache::contains(it)).map(Path::to_owned).collect()
}
