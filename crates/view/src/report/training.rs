//! A run directory, as far as its verdict, its results and its page need it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files::check_link;
use neuroshard_base::metrics::{Difference, RunDir, TextScore, read_scores};
use neuroshard_base::{bounded_toml, files};
use neuroshard_run::config::RunConfig;
use neuroshard_run::job::{Replicate, RunState, RunStatus};
use neuroshard_train::{Disclosure, PrivacyConfig, is_retired};
use toml::Table;

use super::advice::Advice;
use super::condition::RunCondition;
use super::judgment::Judgment;
use super::settings::FlatSettings;
use super::steps::Steps;
use super::texts::RunTexts;
use super::{diagnosis, settings};

/// What a run has logged, with its settings and its state.
#[derive(Debug, Default)]
pub struct TrainingRun {
    pub(super) dir: PathBuf,
    /// Its name in tables and on pages.
    pub(super) name: String,
    pub(super) steps: Steps,
    pub(super) condition: RunCondition,
    /// Its first and its latest score on each text.
    pub(super) scores: BTreeMap<Option<String>, [TextScore; 2]>,
    pub(super) texts: RunTexts,
    pub(super) replicate: Option<Replicate>,
    /// The model that it began with, unless its weights were random.
    pub(super) parent: Option<String>,
    /// The device it ran on.
    pub(super) device: Option<String>,
    /// Whether it is a federation member's directory, whose steps are rounds.
    pub(super) is_member: bool,
    /// The name and the hash of its settings file, unless they are private.
    pub(super) settings_file: Option<String>,
    pub(super) settings: FlatSettings,
    /// Off for a member, whose metrics are about the public text.
    pub(super) privacy: PrivacyConfig,
    /// Why its settings could not be read.
    settings_problem: Option<String>,
}

impl TrainingRun {
    /// A run of which nothing has been read yet.
    pub(super) fn new(dir: &Path, name: String, condition: RunCondition) -> Self {
        Self { dir: dir.to_owned(), name, condition, ..Self::default() }
    }

    /// Reads the run in `dir`, whose `status` is known unless its settings are unreadable.
    ///
    /// # Errors
    /// If it has metrics that cannot be read.
    pub fn read(dir: &Path, name: String, status: Option<&RunStatus>) -> Result<Self, Diagnostic> {
        let mut run =
            Self::new(dir, name, status.map(RunCondition::from_status).unwrap_or_default());
        run.read_settings(status.map(|status| &status.config));
        let metrics = RunDir::new(dir).metrics();
        if files::exists(&metrics) || status.is_none() {
            run.steps = Steps::read(&metrics, run.privacy)?;
            run.read_scores();
        }
        // The results of a sweep are often kept without its checkpoints.
        let RunCondition { state, lacks_checkpoint, failure, .. } = &run.condition;
        let is_undecided =
            state.is_none() || *state == Some(RunState::Stopped) && *lacks_checkpoint;
        let has_logged_all =
            run.number("train.steps").is_some_and(|it| (1..=run.step()).contains(&it));
        if is_undecided && has_logged_all && failure.is_none() && !run.is_member {
            run.condition.state = Some(RunState::Finished);
        }
        Ok(run)
    }

    /// How it is doing.
    pub fn judgment(&self) -> Judgment {
        Judgment::new(self)
    }

    /// What to do about it.
    pub fn advice(&self) -> Advice {
        Advice::new(self, self.judgment().verdict)
    }

    /// Its problems that do not decide the verdict, each with its remedy.
    pub fn warnings(&self) -> Vec<String> {
        diagnosis::diagnose(self, self.judgment().verdict).into_iter().map(|it| it.text).collect()
    }

    /// `running`, `stopped`, `failed` or `finished`. `None` if its files do not tell.
    pub fn state(&self) -> Option<&'static str> {
        Some(match self.condition.state.as_ref()? {
            RunState::Running(_) => "running",
            RunState::Stopped if self.condition.failure.is_some() => "failed",
            RunState::Stopped => "stopped",
            RunState::Finished => "finished",
        })
    }

    /// Its name in tables and on pages.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its settings, with names in place of paths, and without anything about a private text.
    pub fn settings(&self) -> &FlatSettings {
        &self.settings
    }

    /// Reads the settings and the device. `config` is what its status has found: it follows
    /// datasets that have moved, and a checkpoint supplies it if the file is lost.
    pub(super) fn read_settings(&mut self, config: Option<&RunConfig>) {
        let dir = RunDir::new(&self.dir);
        self.device = dir.read_device().map(|record| record.device).filter(|it| !it.is_empty());
        self.is_member = dir.is_member();
        let path = if self.is_member { dir.genesis() } else { dir.config() };
        let file = path.file_name().unwrap_or_default().to_string_lossy();
        let text = check_link(&path).and_then(|()| neuroshard_run::config::read_text(&path));
        let table = text.as_ref().map_err(ToString::to_string);
        let table = table
            .and_then(|t| bounded_toml::from_str::<Table>(t).map_err(|e| e.message().to_owned()));
        self.settings_problem = table.as_ref().err().map(|why| format!("{file}: {why}"));
        let stored = || config?.to_toml().ok()?.parse().ok();
        let table = table.ok().filter(|it| !it.is_empty()).or_else(stored).unwrap_or_default();
        self.settings = settings::flatten(&table);
        self.parent = table.get("run").and_then(|it| it.get("parent")?.as_str().map(str::to_owned));
        let privacy = table.get("privacy").and_then(|it| it.clone().try_into().ok());
        self.privacy = privacy.filter(|_| !self.is_member).unwrap_or_default();
        if !self.privacy.may_depend_on_text(Disclosure::Provenance) {
            self.settings.retain(|key, _| !ABOUT_TEXT.iter().any(|start| key.starts_with(start)));
            return;
        }
        let describe = |text: String| format!("{file}, BLAKE3 {}", blake3::hash(text.as_bytes()));
        self.settings_file = text.ok().map(describe);
        let written = || {
            let mut data = table.get("data")?.as_table()?.clone();
            data.retain(|key, _| !is_retired(&format!("data.{key}")));
            data.try_into().ok()
        };
        if let Some(data) = config.map(|config| config.data.clone()).or_else(written) {
            self.texts = RunTexts::read(&self.dir, &data);
            self.texts.name_in(&mut self.settings);
            let identity = format!(
                "{:?}",
                (self.texts.training_data().identity, self.settings.get(settings::DATA_HASH))
            );
            self.replicate = config.and_then(|config| Replicate::new(config, &identity));
        }
    }

    /// Reads the scores, with the result of each sequence.
    pub(super) fn read_scores(&mut self) {
        self.scores.clear();
        let mut all = read_scores(&RunDir::new(&self.dir));
        // An earlier release has logged the loss on a private text.
        all.retain(|score| score.text.is_some() || self.shows_losses());
        for score in all {
            let ends = self.scores.entry(score.text.clone());
            let ends = ends.or_insert_with(|| [score.clone(), TextScore::default()]);
            ends[1] = score;
        }
    }

    /// Its latest score on `text` minus its parent's, if it has evaluated both.
    pub(super) fn difference_to_parent(&self, text: Option<&str>) -> Option<Difference> {
        let [first, last] = self.scores.get(&text.map(str::to_owned))?;
        let is_parents = first.step == self.first_step() && last.step > first.step;
        last.compare(first).filter(|_| is_parents && !self.is_member)
    }

    /// What could not be read.
    pub(super) fn file_problems(&self) -> impl Iterator<Item = &String> {
        self.steps.warnings.iter().chain(&self.settings_problem)
    }

    /// The value of a setting that is a count.
    pub(super) fn number(&self, key: &str) -> Option<u64> {
        self.settings.get(key)?.as_u64()
    }

    /// The value of a setting that is any number.
    pub(super) fn real(&self, key: &str) -> Option<f64> {
        self.settings.get(key)?.as_f64()
    }

    /// The steps that were done before its first.
    pub(super) fn first_step(&self) -> u64 {
        self.steps.steps.first().map_or(self.step(), |(first, _)| first.step.saturating_sub(1))
    }

    /// The last step that it has taken.
    pub(super) fn step(&self) -> u64 {
        self.steps.steps.last().map_or(0, |(last, _)| last.step).max(self.condition.step)
    }

    /// The tokens up to that step, with those of its parent.
    pub(super) fn tokens(&self) -> Option<u64> {
        self.steps.steps.last().map(|(last, _)| last.tokens).filter(|tokens| *tokens > 0)
    }

    /// How often it has read its text at most, if that is known.
    pub(super) fn epochs(&self) -> Option<f64> {
        self.texts.epochs(self.tokens()?)
    }

    pub(super) fn is_finished(&self) -> bool {
        self.condition.state == Some(RunState::Finished)
    }

    /// Whether its losses may be shown.
    pub(super) fn shows_losses(&self) -> bool {
        self.privacy.may_depend_on_text(Disclosure::Losses)
    }
}

/// How the keys begin whose values name the text, or follow from its size.
const ABOUT_TEXT: [&str; 3] = ["data.", "privacy.delta", "privacy.noise"];
