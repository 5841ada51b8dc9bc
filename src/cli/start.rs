//! How a training begins: anew, where its run has stopped, or from a checkpoint of another run.

use std::fs;
use std::path::Path;
use std::path::PathBuf;

use super::Failure;
use super::next::command_line;
use super::planned_growth::{check_growth, check_growth_is_ahead, has_grown};
use crate::checkpoint;
use crate::checkpoint::Manifest;
use crate::config;
use crate::config::RunConfig;
use crate::crypto::Hash;
use crate::job::{
    BEGAN_FROM, TOKENIZER_FILE, checkpoints_of, did_you_mean, explain, run_of, similar_run,
};
use crate::metrics::RunFolder;
use crate::model;
use crate::model::Dims;
use crate::model::Growth;
use crate::optim::Schedule;
use crate::train;
use crate::train::Parent;
use crate::train::Plan;
use crate::train::PrivacyStatement;
use crate::train::StartMode;

/// The arguments that say which run is trained, and what it begins with.
#[derive(Debug, clap::Args)]
pub struct StartArgs {
    /// The folder of the run, instead of run.dir.
    #[arg(value_name = "RUN")]
    run: Option<PathBuf>,
    /// The run file. Default: a small model on generated little stories.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Overrides a value of the run file, such as train.steps=1000 or model.preset=tiny. Can be
    /// repeated. docs/CONFIG.md lists all keys.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
    /// Continues the run from its latest checkpoint, bit for bit. Keys that are not given keep the
    /// run's values. An error if there is no run in the folder.
    #[arg(long)]
    resume: bool,
    /// As --resume if there is a run in the folder, else starts one. For job scripts.
    #[arg(long, conflicts_with = "resume")]
    resume_or_start: bool,
    /// Starts a new run with the weights, moments, steps and position in the data of another one: a
    /// run folder for its latest checkpoint, or a checkpoint. Keys that are not given have the values
    /// of that run. The model has the same shape, or a larger one: then it grows; see docs/GROWTH.md.
    #[arg(long, value_name = "RUN", conflicts_with = "resume")]
    from: Option<PathBuf>,
}

/// What a training begins with.
#[derive(Clone, Debug)]
pub struct Start {
    /// The settings.
    pub config: RunConfig,
    origin: Origin,
    /// Comments at the head of the run's `config.toml`.
    comments: String,
}

/// Where the first state comes from.
#[derive(Clone, Debug)]
enum Origin {
    /// Random weights.
    New,
    /// The run itself, of which this is the newest checkpoint, if it has one.
    Resumed(Option<Box<Manifest>>),
    /// The checkpoint of another run in this folder.
    Other(PathBuf, Box<Manifest>),
}

impl StartArgs {
    /// A new run in `run` that begins from the run or checkpoint `from`, with other settings.
    pub fn new_from(run: &Path, from: &Path, overrides: &[String]) -> Self {
        Self {
            run: Some(run.to_owned()),
            config: None,
            overrides: overrides.to_vec(),
            resume: false,
            resume_or_start: false,
            from: Some(from.to_owned()),
        }
    }

    /// Reads the settings, and checks that the folder of the run is as the arguments say.
    pub fn resolve(&self) -> Result<Start, Failure> {
        let dir = self.run_dir()?;
        if dir.to_str().is_none() {
            let why =
                "the settings keep this name as text, and it is not UTF-8; choose another one";
            return Err(format!("run.dir: {}: {why}", dir.display()).into());
        }
        if dir.starts_with("~") {
            return Err(
                format!("run.dir: {}: write the whole path, without ~", dir.display()).into()
            );
        }
        if dir.is_file() {
            return Err(format!("{} is a file; name a folder for the run", dir.display()).into());
        }
        let folder = RunFolder::new(&dir);
        if folder.has_run() && (self.resume || self.resume_or_start) {
            let start = self.resume(&folder)?;
            start.check_has_data()?;
            return Ok(start);
        }
        if self.resume {
            return Err(no_run(&dir).into());
        }
        let mut start = match &self.from {
            Some(from) => self.start_from(from)?,
            None => Start {
                config: RunConfig::load(self.config.as_deref(), &self.overrides)?,
                origin: Origin::New,
                comments: String::new(),
            },
        };
        if folder.has_run() {
            return Err(train::Error::RunExists { path: dir }.into());
        }
        if let Some(name) = folder.other_contents() {
            return Err(train::Error::FolderInUse { path: dir, name }.into());
        }
        start.config.run.dir = dir;
        start.check_has_data()?;
        let (growth, model) = (&start.config.growth, start.config.model.dims());
        if let Ok(dims) = model
            && growth.is_planned()
            && growth.dims(&dims).has_shape_of(&dims)
        {
            return Err(
                "growth.at_step: the model has these sizes already; take larger ones".into()
            );
        }
        Ok(start)
    }

    /// The settings of a run with these over those called `name`, whatever is in its folder.
    pub fn settings_over(&self, (name, other): (&str, &RunConfig)) -> Result<RunConfig, Failure> {
        let config = self.config.as_deref();
        Ok(RunConfig::load_over((name, other), |_| true, config, &self.overrides)?)
    }

    /// The folder of the run. It does not depend on what is in the folder.
    pub fn run_dir(&self) -> Result<PathBuf, Failure> {
        let given = |file| RunConfig::given_text(file, &self.overrides, "run", "dir");
        let set = given(None)?.map(PathBuf::from);
        match (&self.run, set) {
            (Some(run), Some(set)) if *run != set => {
                let (run, set) = (run.display(), set.display());
                Err(format!("the run has two folders, {run} and run.dir={set}; give one").into())
            }
            (Some(dir), _) => Ok(dir.clone()),
            (None, Some(dir)) => Ok(dir),
            (None, None) => match given(self.config.as_deref())? {
                Some(dir) => Ok(dir.into()),
                None if self.from.is_some() => {
                    Err("--from: name the folder of the new run: train NEW --from RUN".into())
                }
                None => Ok(train::Run::default().dir),
            },
        }
    }

    /// The run in `folder` goes on.
    fn resume(&self, folder: &RunFolder) -> Result<Start, Failure> {
        let newest = newest_checkpoint(folder.path())?.map(|(_, manifest)| Box::new(manifest));
        let place = folder.config();
        let text = match (fs::read_to_string(&place), &newest) {
            (Ok(text), _) => text,
            (Err(_), Some(manifest)) => manifest.config.clone(),
            (Err(error), None) => {
                return Err(format!("cannot read {}: {error}", place.display()).into());
            }
        };
        if let (None, Some(origin)) =
            (&newest, text.lines().find_map(|l| l.strip_prefix(BEGAN_FROM)))
        {
            return Err(format!(
                "{} has no checkpoint that can be read, and its weights were not random: it began from {origin} Begin \
                 there again, in a new folder",
                folder.path().display()
            )
            .into());
        }
        let name = place.display().to_string();
        let mut own = RunConfig::from_text(&name, &text, &[])?;
        own.find_inputs(folder.path());
        // A run file says anew what is no part of the job, such as train.stop_after.
        let takes = |key: &str| self.config.is_none() || train::is_part_of_job(key);
        let config = self.config.as_deref();
        let mut config = RunConfig::load_over((&name, &own), takes, config, &self.overrides)?;
        config.run.dir = folder.path().to_owned();
        if newest.as_ref().is_some_and(|manifest| has_grown(manifest, &config.growth)) {
            // A run file has the model of the beginning. The run's own settings have it only if it was interrupted
            // while it grew.
            let own = match own.growth.is_planned() {
                false => own,
                true => own.grown()?,
            };
            let recompute = config.model.recompute;
            config.model = model::Config { recompute, ..own.model };
            config.growth = own.growth;
        }
        if let Some(manifest) = &newest {
            check_growth_is_ahead(&config, manifest.progress.step)?;
        }
        let comments = text.lines().take_while(|line| line.starts_with('#'));
        let comments = comments.map(|line| format!("{line}\n")).collect();
        Ok(Start { config, origin: Origin::Resumed(newest), comments })
    }

    /// A new run begins where `from` is now.
    fn start_from(&self, from: &Path) -> Result<Start, Failure> {
        let (path, manifest) = newest_checkpoint(from)?.ok_or_else(|| {
            let missing = checkpoint::Error::NotACheckpoint { path: from.to_owned() };
            format!("--from: {}", explain(from, missing))
        })?;
        let name = format!("{} (its run file)", path.display());
        let mut other = RunConfig::from_text(&name, &manifest.config, &[])?;
        if let Some(run) = run_of(&path) {
            other.find_inputs(run);
        }
        if other.privacy.is_on() || PrivacyStatement::is_in(&manifest) {
            return Err(format!(
                "{} is private training, and nobody would count what it reveals together with another one; go on with \
                 the run itself (--resume), or begin with a public model",
                path.display()
            )
            .into());
        }
        let dims: Dims = serde_json::from_value(manifest.model.clone())
            .map_err(|error| format!("{}: its model: {error}", path.display()))?;
        other.model.vocab = Some(dims.vocab);
        let file = self.config.as_deref();
        let has_preset = RunConfig::given_text(file, &self.overrides, "model", "preset")?.is_some();
        let kind = RunConfig::given_text(file, &self.overrides, "optim", "kind")?;
        let has_other_kind = kind.is_some_and(|kind| kind != other.optim.kind.name());
        let mut leaves_linear = false;
        for (section, key) in NEED_CONSTANT_RATE {
            let is_given = RunConfig::given_text(file, &self.overrides, section, key)?.is_some();
            leaves_linear |= is_given && other.optim.schedule == Schedule::Linear;
        }
        let takes = |key: &str| {
            if has_other_kind && OF_OPTIMIZER.contains(&key) {
                return false;
            }
            // A planned growth is about the model and the steps of the other run.
            let is_own = NOT_FROM_PARENT.contains(&key) || key.starts_with("growth.");
            let is_own = is_own || key == "optim.schedule" && leaves_linear;
            !(is_own || has_preset && OF_PRESET.contains(&key))
        };
        let mut config = RunConfig::load_over((&name, &other), takes, file, &self.overrides)?;
        // Else it would follow from a new width or number of heads, and a model keeps it when it grows.
        if !has_preset && !config.given.contains("model.head_dim") {
            config.model.head_dim = Some(dims.head_dim);
        }
        let mut now = config.model.dims()?;
        let (done, steps) = (manifest.progress.step, config.train.steps);
        check_growth_is_ahead(&config, done)?;
        if now.width > dims.width && !config.given.contains("model.norm_eps") {
            now.norm_eps = Growth::norm_eps(&dims, now.width);
            config.model.norm_eps = Some(model::shortest_decimal(now.norm_eps));
        }
        if !now.has_shape_of(&dims) {
            config.fit_to_grown(&now);
            check_growth(from, (&dims, &now), &config, done)?;
        }
        if steps <= done {
            return Err(format!(
                "train.steps: {steps}, but {} has done {done} steps already; say how many they are \
                 to be in all, such as --set train.steps={}",
                path.display(),
                2 * done.max(1)
            )
            .into());
        }
        let comments = format!(
            "{BEGAN_FROM}{}, step {done}.\n# Its state: {}\n# Its plan:  {}\n",
            std::path::absolute(&path).unwrap_or_else(|_| path.clone()).display(),
            manifest.state_hash,
            manifest.plan_hash
        );
        Ok(Start { config, origin: Origin::Other(path, Box::new(manifest)), comments })
    }

    /// The command that begins a new run where `run` is, with the settings of this command.
    fn command_from(&self, run: &Path, manifest: &Manifest) -> String {
        let (new, name) = (free_name(run), run.display().to_string());
        let mut words = vec!["train".to_owned(), new, "--from".into(), name];
        if let Some(config) = &self.config {
            words.extend(["--config".into(), config.display().to_string()]);
        }
        let edited = fs::read_to_string(RunFolder::new(run).config()).unwrap_or_default();
        let edits = config::changes(&manifest.config, &edited, train::is_part_of_job);
        for set in edits.iter().chain(&self.overrides) {
            let key = set.split('=').next().unwrap_or_default().trim();
            if !NOT_FROM_PARENT.contains(&key) {
                words.extend(["--set".into(), set.clone()]);
            }
        }
        command_line(words)
    }

    /// Checks that the run that is resumed is the job of `plan`.
    pub fn check_resumed(&self, start: &Start, plan: &Plan) -> Result<(), Failure> {
        let Origin::Resumed(Some(manifest)) = &start.origin else { return Ok(()) };
        let differences = plan.differences(&manifest.plan, manifest.plan_hash);
        if differences.is_empty() {
            return Ok(());
        }
        let (dir, what) = (&start.config.run.dir, differences.join("; "));
        let then: Result<Dims, _> = serde_json::from_value(manifest.model.clone());
        let same_shape = then.is_ok_and(|then| {
            differing_extents(&then, &plan.dims).is_ok_and(|differences| differences.is_empty())
        });
        let remedy = match same_shape {
            _ if PrivacyStatement::is_in(manifest) => {
                "undo the change: the noise of a private run is for these settings only".to_owned()
            }
            true => format!(
                "undo the change, or go on as a new run from there:\n  {}",
                self.command_from(dir, manifest)
            ),
            false => "undo the change, or begin a new run in another folder".to_owned(),
        };
        Err(format!("{} is another job: {what}; {remedy}", dir.display()).into())
    }
}

impl Start {
    /// This run with other settings, from its newest checkpoint on.
    pub fn after_growth(&self, config: RunConfig) -> Result<Self, Failure> {
        let newest = newest_checkpoint(&config.run.dir)?.map(|(_, manifest)| Box::new(manifest));
        Ok(Self { config, origin: Origin::Resumed(newest), comments: self.comments.clone() })
    }

    /// How the training treats its folder.
    pub fn mode(&self) -> StartMode<'_> {
        match &self.origin {
            Origin::New => StartMode::New,
            Origin::Resumed(_) => StartMode::Resume,
            Origin::Other(path, _) => StartMode::From(path),
        }
    }

    /// Whether settings that are not given may follow from the data and the ranks.
    pub fn is_new(&self) -> bool {
        !matches!(self.origin, Origin::Resumed(_))
    }

    /// Whether the run begins now, with random weights.
    pub fn is_from_scratch(&self) -> bool {
        matches!(self.origin, Origin::New)
    }

    /// Whether the run has done steps already. Then all its settings are fixed.
    pub fn has_begun(&self) -> bool {
        matches!(self.origin, Origin::Resumed(Some(_)))
    }

    /// Checks that a model with a tokenizer has data of its own: the generated stories are made of
    /// other tokens, and it would unlearn what it knows.
    fn check_has_data(&self) -> Result<(), Failure> {
        let (manifest, run) = match &self.origin {
            Origin::New | Origin::Resumed(None) => return Ok(()),
            Origin::Resumed(Some(manifest)) => (manifest, self.config.run.dir.clone()),
            Origin::Other(path, manifest) => (manifest, run_of(path).unwrap_or(path).to_owned()),
        };
        // Also one that was only kept at an import.
        let has_tokenizer = manifest.files.iter().any(|file| file.name.ends_with(TOKENIZER_FILE));
        if self.config.data.dir.is_some() || !has_tokenizer {
            return Ok(());
        }
        let name = run.display().to_string();
        let command = ["train", &free_name(&run), "--from", &name, "--set", "data.dir=data/NAME"];
        Err(format!(
            "{name} has a model with its own tokenizer, and no text to train on; prepare one with \
             --tokenizer and the {TOKENIZER_FILE} of the model, and begin there:\n  {}",
            command_line(command)
        )
        .into())
    }

    /// The plan of this run, which may have begun from a checkpoint of another one.
    pub fn with_parent(&self, plan: Plan) -> Plan {
        let parent = match &self.origin {
            Origin::New | Origin::Resumed(None) => None,
            Origin::Resumed(Some(manifest)) => Parent::from_settings(&manifest.plan),
            Origin::Other(_, manifest) => Some(Parent::new(manifest, &plan)),
        };
        match parent {
            Some(parent) => plan.with_parent(parent),
            None => plan,
        }
    }

    /// Steps of other runs before this one.
    pub fn steps_before(&self) -> u64 {
        match &self.origin {
            Origin::New | Origin::Resumed(None) => 0,
            Origin::Resumed(Some(manifest)) => {
                Parent::from_settings(&manifest.plan).map_or(0, |parent| parent.step)
            }
            Origin::Other(_, manifest) => manifest.progress.step,
        }
    }

    /// Checks that a private run does not begin with a model that has read the same data without noise.
    pub fn check_parent_is_public(&self, data: Hash) -> Result<(), Failure> {
        if let Origin::Other(path, manifest) = &self.origin
            && manifest.plan.get("data") == Some(&data.to_string())
        {
            let path = path.display();
            return Err(format!(
                "privacy.epsilon: {path} has read the same text without noise already; begin with a new model, or with one \
                 of other text"
            )
            .into());
        }
        Ok(())
    }

    /// The checkpoint of another run that this one begins with.
    pub fn other_checkpoint(&self) -> Option<&Path> {
        match &self.origin {
            Origin::Other(path, _) => Some(path),
            Origin::New | Origin::Resumed(_) => None,
        }
    }

    /// The text of the run's `config.toml`, for `config`, which has every value that is in force.
    pub fn config_text(&self, config: &RunConfig) -> Result<String, config::Error> {
        Ok(format!("{}{}", self.comments, config.with_absolute_paths().to_toml()?))
    }
}

/// The newest checkpoint in a run folder, or the one that `dir` is. Its tensors are not read yet.
pub fn newest_checkpoint(dir: &Path) -> Result<Option<(PathBuf, Manifest)>, Failure> {
    let Some(checkpoints) = checkpoints_of(dir) else {
        return match Manifest::read(dir) {
            Ok(manifest) => Ok(Some((dir.to_owned(), manifest))),
            Err(checkpoint::Error::NotACheckpoint { .. }) => Ok(None),
            Err(error) => Err(explain(dir, error).into()),
        };
    };
    let steps = checkpoint::list_steps(&checkpoints)?;
    let paths = steps.iter().rev().map(|&step| checkpoint::path_for_step(&checkpoints, step));
    Ok(paths.filter_map(|path| Some((path.clone(), Manifest::read(&path).ok()?))).next())
}

/// A name for a run that continues `run`: of a folder beside it that does not exist.
pub fn free_name(run: &Path) -> String {
    let name = run.display().to_string();
    let names = (2..).map(|n| format!("{}-{n}", name.trim_end_matches('/')));
    names.into_iter().find(|name| !Path::new(name).exists()).unwrap_or(name)
}

/// Why a run cannot be resumed, with the run that was probably meant.
fn no_run(dir: &Path) -> String {
    let (shown, meant) = (dir.display(), did_you_mean(similar_run(dir).as_deref()));
    if let Some(run) = run_of(dir).filter(|_| dir.is_dir()) {
        return format!(
            "{shown} is a checkpoint; resume its run {}, or begin a new run there with --from",
            run.display()
        );
    }
    format!(
        "there is no run in {shown} to resume{meant}\n  \
         --resume-or-start begins one where there is none"
    )
}

/// The extents that differ between two models, in words. What is no extent may change.
fn differing_extents(then: &Dims, now: &Dims) -> Result<Vec<String>, Failure> {
    let (then, now) = (serde_json::to_value(then)?, serde_json::to_value(now)?);
    let keys = then.as_object().into_iter().flatten();
    let keys = keys.filter(|(key, _)| !["norm_eps", "rope_base"].contains(&key.as_str()));
    let differing = keys.filter(|(key, value)| now.get(key.as_str()) != Some(*value));
    Ok(differing.map(|(key, value)| format!("model.{key} was {value}, is {}", now[key])).collect())
}

/// Keys whose values a new run does not take from the run that it begins from.
const NOT_FROM_PARENT: [&str; 2] = ["run.dir", "train.stop_after"];
/// Keys whose values a new run takes from its preset, if it has one, and not from the other run.
const OF_PRESET: [&str; 6] =
    ["model.width", "model.layers", "model.heads", "model.kv_heads", "model.head_dim", "model.ffn"];
/// Keys with which a new run chooses its schedule anew, if that of the other run is linear.
const NEED_CONSTANT_RATE: [(&str, &str); 3] =
    [("growth", "at_step"), ("growth", "when_flat"), ("optim", "decay_steps")];
/// Keys whose values are good for one optimizer only.
const OF_OPTIMIZER: [&str; 5] = [
    "optim.betas",
    "optim.lr",
    "optim.min_lr",
    "optim.embedding_lr_factor",
    "optim.query_key_lr_factor",
];
