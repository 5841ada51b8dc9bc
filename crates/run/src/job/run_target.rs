//! [`RunTarget`]: resolves a request for a run, be that new or resumed.

use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::{Blame, Diagnostic};
use neuroshard_base::files;
use neuroshard_base::metrics::RunDir;
use neuroshard_base::naming::named;
use neuroshard_base::shell::quote;
use neuroshard_formats::checkpoint;
use neuroshard_formats::checkpoint::Manifest;
use neuroshard_model as model;
use neuroshard_model::shortest_decimal;
use neuroshard_train as train;
use neuroshard_train::parallel::LAYOUT_KEYS;

use super::conversion::ParentModel;
use super::data::set_datasets;
use super::error::command_with;
use super::inputs::{FirstState, JobInputs, NewRun, newest_checkpoint};
use super::model::{run_of, similar_run};
use super::resolve::{Target, resolve};
use super::setup::warn_of_cut_chats;
use super::stored_config::{other_trained_config, read_stored_config};
use super::{
    Error, PreparationLevel, Request, ResolvedJob, ResumeMode, command_line, free_name,
    pool_directory,
};
use crate::config::{GivenSettings, Hardware, RunConfig, Settings, shape_of};

/// A run. Its settings say which devices to open, so it gets its hardware afterwards, in
/// [`JobInputs::resolve`].
struct RunTarget {
    run: RunDir,
    preparation: PreparationLevel,
}

impl Target for RunTarget {
    type Resolved = JobInputs;

    fn begin(&mut self, request: &Request) -> Result<Option<JobInputs>, Error> {
        let Self { run, preparation } = &*self;
        check_dir_name(run.path())?;
        // The last job may have run on another host, moments ago.
        files::refresh(&run.config());
        match (request.resume, run.has_run()) {
            (ResumeMode::Always, false) => Err(nothing_to_resume(run.path().to_owned())),
            (ResumeMode::Never, _) | (_, false) => {
                request.check_dir_is_free(run, *preparation)?;
                GivenSettings::new(&request.settings)?;
                let parent = request.settings.merged().text("run.parent");
                if let Some(parent) = parent.filter(|_| request.from.is_none()) {
                    preparation.refuse_here(lacks_parent(&parent))?;
                }
                Ok(None)
            }
            (_, true) => request.resumed_run(run, *preparation).map(Some),
        }
    }

    fn starting_run(&self) -> Option<&RunDir> {
        (self.preparation == PreparationLevel::Everything).then_some(&self.run)
    }

    fn prepare_text(
        &mut self,
        request: &Request,
        parent: Option<&ParentModel>,
    ) -> Result<Request, Error> {
        match self.leaves_text_open(request) {
            true => request.with_located_text(self.preparation),
            false => request.with_prepared_data(&self.run, parent, self.preparation),
        }
    }

    fn derive(
        self,
        request: &Request,
        prepared: Request,
        parent: Option<ParentModel>,
    ) -> Result<JobInputs, Error> {
        let is_text_open = self.leaves_text_open(request);
        let Self { run, preparation } = self;
        let given = GivenSettings::new(&prepared.settings)?;
        let mut inputs =
            JobInputs::new(given.config.clone(), FirstState::Random, request, preparation);
        let mut new_run = match parent {
            Some(parent) => inputs.start_from(parent, given)?,
            None => NewRun { given, parent: None },
        };
        run.path().clone_into(&mut new_run.given.config.run.dir);
        let first_step = new_run.first_step();
        request.set_length(&mut new_run.given.config, first_step)?;
        if is_text_open {
            new_run.leave_text_open();
        }
        inputs.new_run = Some(Box::new(new_run));
        inputs.pinned = Request { settings: request.settings.clone(), ..prepared };
        inputs.derive(Hardware::default(), None)?;
        inputs.check_parent()?;
        warn_of_cut_chats(&inputs.config);
        // Whether a trained model can read the stories shows only once they are prepared.
        let needs_data = preparation == PreparationLevel::Everything
            || !preparation.is_forecast() && request.from.is_some();
        if needs_data && !is_text_open {
            inputs.default_to_stories()?;
            inputs.check_has_data()?;
        }
        Ok(inputs)
    }
}

impl RunTarget {
    /// Whether a later job will tokenize the text.
    fn leaves_text_open(&self, request: &Request) -> bool {
        request.has_raw_text() && !self.preparation.tokenizes()
    }
}

impl Request {
    /// Works out what run this is on `hardware`. It leaves the run's directory as it is, except for
    /// a temporary copy of a model that must be converted.
    pub fn resolve(
        &self,
        preparation: PreparationLevel,
        hardware: Hardware,
    ) -> Result<ResolvedJob, Error> {
        self.find_inputs(preparation)?.resolve(hardware)
    }

    /// The first half of [`Self::resolve`], for a caller that needs the settings to learn its
    /// hardware: finds the run, the model and the text.
    pub fn find_inputs(&self, preparation: PreparationLevel) -> Result<JobInputs, Error> {
        resolve(self, RunTarget { run: RunDir::new(&self.dir_for(preparation)?), preparation })
    }

    /// The run directory. A forecast needs no name for a run that starts from a model.
    pub fn dir_for(&self, preparation: PreparationLevel) -> Result<PathBuf, Error> {
        let from = self.from.clone().filter(|_| !preparation.is_forecast());
        Self { from, ..self.clone() }.run_dir()
    }

    /// Checks that a new run may use its directory.
    fn check_dir_is_free(&self, run: &RunDir, preparation: PreparationLevel) -> Result<(), Error> {
        let error = match train::check_unused(run) {
            Ok(()) => return Ok(()),
            Err(train::Error::RunExists { path }) => run_exists(path),
            Err(error) => error.into(),
        };
        if self.dir.is_some() {
            Err(error)
        } else if self.data.is_empty() && preparation.is_forecast() {
            // It asks only about a size, and has not chosen a directory.
            Ok(())
        } else {
            preparation.refuse_here(error)
        }
    }

    /// The run in `dir`, which must be the job that this request describes.
    fn resumed_run(&self, dir: &RunDir, preparation: PreparationLevel) -> Result<JobInputs, Error> {
        dir.reject_links()?;
        let newest = newest_checkpoint(dir.path())?.map(|(_, manifest)| Box::new(manifest));
        let name = dir.config().display().to_string();
        let mut own = read_stored_config(dir, newest.as_deref())?;
        if let Some(newest) = &newest {
            // The comparison of the plans then refuses it.
            other_trained_config(dir, &own, newest);
        }
        if let (None, Some(parent)) = (&newest, &own.run.parent) {
            return Err(Diagnostic::new(format!(
                "{} has no readable checkpoint, and its initial weights were not random: it began \
                 from {parent}",
                dir.path().display()
            ))
            .with_remedy("start from there again, in a new directory")
            .blaming(Blame::Machine)
            .into());
        }
        if self.resume == ResumeMode::Always && !has_checkpoint(dir) {
            let run = dir.path().to_string_lossy();
            let command = start_again(dir.path());
            return Err(Diagnostic::new(format!("{run} has no checkpoint to resume from"))
                .with_remedy(format!("to start it again:\n  {command}"))
                .into());
        }
        own.find_inputs(dir.path());
        // A config file resets what is not part of the job, such as train.stop_after. The layout
        // stays, because the run may have chosen it.
        let has_file = self.settings.path.is_some();
        let inherits =
            |key: &str| !has_file || train::is_part_of_job(key) || LAYOUT_KEYS.contains(&key);
        let mut settings = self.resumed_settings(&own)?;
        let over =
            |it: &Settings| GivenSettings::new(it)?.over(&name, &own, inherits)?.into_existing();
        let mut config = over(&settings)?;
        config.run.parent.clone_from(&own.run.parent);
        if !config.given.contains("data.seen") {
            config.data.seen.clone_from(&own.data.seen);
        }
        let parent = newest.as_ref().and_then(|it| train::Parent::from_settings(&it.plan));
        dir.path().clone_into(&mut config.run.dir);
        self.find_resumed_data(&mut config, &own.data)?;
        self.find_resumed_evaluation_texts(&mut config, &own.data.validation, preparation)?;
        if config.data.real_share() < 1.0 {
            // The steps for a `train.tokens` depend on the chats, which may only now be back.
            set_datasets(&mut settings, &config.data);
            config.train.steps = over(&settings)?.train.steps;
        }
        self.check_same_request(dir, config.run.parent.as_deref(), parent)?;
        // The steps of a smaller model in the same run are its own.
        let other_run = parent.filter(|_| config.run.parent.is_some());
        self.repeat_length(&mut config, other_run.map_or(0, |parent| parent.step))?;
        let pinned = self.with_model_of(config.run.parent.as_deref());
        let state = FirstState::Resumed(newest);
        let inputs = JobInputs { pinned, ..JobInputs::new(config, state, self, preparation) };
        inputs.check_has_data().or_else(|error| preparation.refuse_here(error))?;
        Ok(inputs)
    }

    /// The settings for a run whose stored ones are `own`. One that grows keeps its size.
    fn resumed_settings(&self, own: &RunConfig) -> Result<Settings, Error> {
        let mut settings = self.settings.clone();
        if self.grow {
            let dims = own.model.dims()?;
            let norm_eps = Some(shortest_decimal(dims.norm_eps));
            settings
                .command
                .insert_table("model", &model::Config { norm_eps, ..shape_of(&dims) })?;
            settings.command.insert("optim.lr", own.optim.lr);
            settings.command.insert("optim.min_lr", own.optim.min_lr);
        }
        Ok(settings)
    }
}

/// The settings of a fine-tuning or a stage would otherwise train random weights.
fn lacks_parent(parent: &str) -> Error {
    let from = named("from").with(neuroshard_base::shell::quote(parent));
    let reason = format!(
        "these settings are of a run that began with another model; add {from}, or remove this key \
         to train random weights"
    );
    Error::invalid("run.parent", reason)
}

fn check_dir_name(dir: &Path) -> Result<(), Error> {
    let problem = if dir.to_str().is_none() {
        "is stored as text, but is not UTF-8; choose another name"
    } else if dir.starts_with("~") {
        "is not expanded; write the whole path, without ~"
    } else if dir.is_file() {
        "is a file; name a directory for the run"
    } else {
        return Ok(());
    };
    Err(Error::invalid("run.dir", format!("{} {problem}", dir.display())))
}

fn nothing_to_resume(dir: PathBuf) -> Error {
    match run_of(&dir).filter(|_| files::is_dir(&dir)) {
        Some(run) => Diagnostic::new(format!("{} is a checkpoint", dir.display()))
            .with_remedy(format!(
                "resume its run {}, or start a new run from it with {from}",
                run.display(),
                from = named("from")
            ))
            .into(),
        None => Error::NothingToResume(dir.clone(), similar_run(&dir)),
    }
}

/// Whether the run has a checkpoint, be it readable or not.
fn has_checkpoint(run: &RunDir) -> bool {
    let dir = run.checkpoints();
    files::is_dir(&dir) && !checkpoint::list_steps(&dir).is_ok_and(|steps| steps.is_empty())
}

/// The command for a `run` that has no checkpoint.
fn start_again(run: &Path) -> String {
    command_with(&["train"], &[named("out").with(quote(run)), named("resume_or_start")])
}

/// Says what to do about the run that is where a new one should go.
fn run_exists(dir: PathBuf) -> Error {
    let run = dir.display().to_string();
    let new = free_name(&dir);
    let to = |purpose: &str, command: String| format!("{purpose}:\n  {command}");
    let advice = match newest_checkpoint(&dir) {
        // Only its curves tell whether more training would help.
        Ok(Some((_, manifest))) if is_finished(&manifest) => to(
            "It has finished. To see how it went, and what to do next",
            command_line(["status", &run]),
        ),
        _ if pool_directory(&dir).is_some() => {
            format!(
                "To continue it, repeat the `pool start` that began it, with {}",
                named("resume_or_start")
            )
        }
        _ if has_checkpoint(&RunDir::new(&dir)) => {
            to("To continue it", command_with(&["train"], &[named("resume").with(quote(&run))]))
        }
        _ => to("To start it again", start_again(&dir)),
    };
    let remedy = format!("for a new one, use {out} {}. {advice}", quote(&new), out = named("out"));
    Error::RunExists { dir, remedy }
}

/// Whether a checkpoint is the last of its schedule, and another run may start from it.
fn is_finished(manifest: &Manifest) -> bool {
    let config = RunConfig::from_text("", &manifest.config, &[]);
    config.is_ok_and(|it| manifest.progress.step >= it.train.steps && !it.privacy.is_on())
}
