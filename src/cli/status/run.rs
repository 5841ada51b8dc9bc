//! The status of a run: is it learning, is it done, and what comes next.

use std::path::{Path, PathBuf};

use neuroshard_base::metrics::RunDir;
use neuroshard_base::units::{format_duration, format_si};
use neuroshard_data::{Manifest, Report};
use neuroshard_train::Disclosure;
use neuroshard_view::report::{Judgment, ResultsTable, TrainingRun};
use serde_json::{Value, json};

use super::StatusView;
use super::model::{describe_dims, print_provenance, row};
use crate::cli::Failure;
use crate::cli::next::{command_line, next_commands};
use crate::cli::output::Stdout;
use crate::job::{RunState, RunStatus};

/// All that `status` reads about a run.
pub struct ReadRun {
    pub dir: PathBuf,
    pub run: TrainingRun,
    status: RunStatus,
}

impl ReadRun {
    /// Reads the run in `dir`, which tables call `name`.
    pub fn read(dir: &Path, name: String) -> Result<Self, Failure> {
        let status = RunStatus::read(dir)?;
        Ok(Self { dir: dir.to_owned(), run: TrainingRun::read(dir, name, Some(&status))?, status })
    }

    /// Its JSON, without its rows of the table of results.
    pub fn to_json(&self) -> Value {
        let Self { dir, run, status } = self;
        let Judgment { verdict, evidence } = run.judgment();
        let advice = run.advice();
        // The name of a cached dataset is a hash of its text, and an error may name a file.
        let is_public = status.config.privacy.may_depend_on_text(Disclosure::Provenance);
        let data = status.config.data.dirs().filter(|_| is_public);
        let failure = status.failure.as_ref().filter(|_| is_public);
        json!({
            "name": run.name(),
            "state": run.state(),
            "verdict": verdict.to_string(),
            "evidence": evidence,
            "advice": Some(&advice.text).filter(|text| !text.is_empty()),
            "command": advice.command().map(|(_, command)| command),
            "failure": failure.map(|failure| failure.report()),
            "step": status.step,
            "steps": status.config.train.steps,
            "seconds_left": status.seconds_left(),
            "tokens": status.last_step.map(|last| last.tokens),
            "first_loss": status.first_step.map(|first| first.loss),
            "loss": status.last_step.map(|last| last.loss),
            "heldout": status.last_eval,
            "model": status.dims,
            "parameters": status.dims.parameters(),
            "settings": run.settings(),
            "data": Vec::from_iter(data.map(Path::to_string_lossy)),
            "parent": status.config.run.parent,
            "checkpoints": status.checkpoints,
            "checkpoint": status.latest_checkpoint().map(|path| path.display().to_string()),
            "state_hash": status.latest.as_ref().map(|saved| saved.manifest().state_hash),
            "has_receipts": RunDir::new(dir).receipts().exists(),
        })
    }

    /// The same with its `pool`, and with its own rows among all `results`.
    pub fn to_full_json(&self, results: &Value, pool: Option<&StatusView>) -> Value {
        let rows = results.as_array().into_iter().flatten();
        let mut json = self.to_json();
        json["results"] = rows.filter(|row| row["model"] == self.run.name()).cloned().collect();
        json["pool_leader"] = json!(pool.map(|pool| &pool.json));
        json
    }
}

pub fn view(read: ReadRun, pool: Option<StatusView>) -> StatusView {
    let table = ResultsTable::from_runs([&read.run]);
    StatusView::new(read.to_full_json(&table.to_json(), pool.as_ref()), move |out| {
        print(&read, pool.is_some(), out)?;
        let Judgment { verdict, evidence } = read.run.judgment();
        let advice = read.run.advice();
        row(out, "verdict", format_args!("{verdict}. {evidence}"))?;
        if !advice.text.is_empty() {
            row(out, "advice", &advice.text)?;
        }
        read.run.warnings().iter().try_for_each(|warning| row(out, "warning", warning))?;
        if table.has_several_rows() {
            out.print(&format!("\n{}\n", table.lines().join("\n")))?;
        }
        if let Some(pool) = pool {
            out.line("\nPool")?;
            (pool.print)(out)?;
        }
        let mut commands = Vec::from_iter(advice.train.into_iter().chain(advice.chat));
        if read.status.last_step.is_some() && has_losses(&read.status) {
            let dir = read.dir.to_string_lossy();
            commands
                .push(("plot the loss", command_line(["status", &dir, "--out", "report.html"])));
        }
        next_commands(out, &commands)
    })
}

/// A private run records none.
fn has_losses(status: &RunStatus) -> bool {
    status.config.privacy.may_depend_on_text(Disclosure::Losses)
}

fn print(read: &ReadRun, has_pool: bool, out: &mut Stdout) -> Result<(), Failure> {
    let ReadRun { dir, run, status } = read;
    let state = match (&status.state, run.state().unwrap_or_default()) {
        (RunState::Running(process), _) => format!("running, as {process}"),
        (_, "stopped") if has_pool => "not training; see its pool below".to_owned(),
        (_, state) => state.to_owned(),
    };
    row(out, "run", format_args!("{}: {state}", dir.display()))?;
    row(out, "model", describe_dims(&status.dims))?;
    if let Some(parent) = &status.config.run.parent {
        row(out, "from", parent)?;
    }
    row(out, "data", describe_data(status))?;
    let mut progress = format!("step {} of {}", status.step, status.config.train.steps);
    if let Some(last) = status.last_step {
        progress += &format!(", {} tokens", format_si(last.tokens as f64, ""));
    }
    if let Some(seconds) = status.seconds_left().filter(|seconds| *seconds >= 1.0) {
        progress += &format!(", about {} left", format_duration(seconds));
    }
    row(out, "progress", progress)?;
    if let Some((first, last)) = status.first_step.zip(status.last_step)
        && has_losses(status)
    {
        let start = crate::cli::summary::first_loss(first.loss, first.step);
        row(out, "loss", format_args!("{:.4} at step {}{start}", last.loss, last.step))?;
    }
    if let Some(eval) = status.last_eval.filter(|_| has_losses(status)) {
        let error = eval.loss_se.map(|error| format!(" ± {error:.4}")).unwrap_or_default();
        row(out, "held-out loss", format_args!("{:.4}{error} at step {}", eval.loss, eval.step))?;
    }
    row(out, "checkpoints", describe_checkpoints(&status.checkpoints))?;
    if let Some(saved) = &status.latest {
        print_provenance(saved, out)?;
    }
    Ok(())
}

/// The files that the data was prepared from, which say more than the name of its directory.
fn describe_data(status: &RunStatus) -> String {
    let describe = |dir: &Path| match Manifest::load(dir) {
        Ok(manifest) => {
            let names = Report::load(dir, &manifest).input_names(&manifest);
            let tokens = format_si(manifest.tokens as f64, "");
            format!("{names} ({tokens} tokens)")
        }
        Err(_) => format!("{} (not available here)", dir.display()),
    };
    let datasets = Vec::from_iter(status.config.data.dirs().map(describe));
    if datasets.is_empty() { "none".to_owned() } else { datasets.join("; ") }
}

fn describe_checkpoints(steps: &[u64]) -> String {
    match steps {
        [] => "none".to_owned(),
        [step] => format!("step {step}"),
        [first, _, _, _, _, .., last] => format!("{}, from step {first} to {last}", steps.len()),
        _ => format!("steps {}", Vec::from_iter(steps.iter().map(u64::to_string)).join(", ")),
    }
}
