//! The status of a run: is it learning, is it done, and what comes next.

use std::path::Path;

use neuroshard_base::metrics::RunDir;
use neuroshard_base::units::{format_duration, format_si};
use neuroshard_data::{Manifest, Report};
use neuroshard_train::train::Disclosure;
use serde_json::json;

use super::StatusView;
use super::model::{describe_dims, print_provenance, row};
use crate::cli::Failure;
use crate::cli::next::{command_line, next_commands};
use crate::cli::output::Stdout;
use crate::job::{RunState, RunStatus, resume_command};
use crate::report;

pub fn view(dir: &Path, status: RunStatus, pool: Option<StatusView>) -> StatusView {
    let json = json!({
        "state": state_name(&status.state),
        "step": status.step,
        "steps": status.config.train.steps,
        "seconds_left": status.seconds_left(),
        "tokens": status.last_step.map(|last| last.tokens),
        "first_loss": status.first_step.map(|first| first.loss),
        "loss": status.last_step.map(|last| last.loss),
        "heldout": status.last_eval,
        "model": status.dims,
        "parameters": status.dims.parameters(),
        "data": Vec::from_iter(status.config.data.dirs().map(Path::to_string_lossy)),
        "parent": status.config.run.parent,
        "checkpoints": status.checkpoints,
        "checkpoint": status.latest_checkpoint().map(|path| path.display().to_string()),
        "state_hash": status.latest.as_ref().map(|saved| saved.manifest().state_hash),
        "has_receipts": RunDir::new(dir).receipts().exists(),
        "pool_leader": pool.as_ref().map(|pool| &pool.json),
    });
    let dir = dir.to_owned();
    StatusView::new(json, move |out| {
        let setback = report::setback(&dir);
        print(&dir, &status, pool.is_some(), out)?;
        print_warnings(&dir, &status, setback.as_deref(), out)?;
        if let Some(pool) = pool {
            out.line("\nPool")?;
            (pool.print)(out)?;
        }
        print_next(&dir, &status, setback.is_none(), out)
    })
}

/// The run in one line.
pub fn summary(status: &RunStatus) -> String {
    let state = state_name(&status.state);
    let size = format_si(status.dims.parameters() as f64, "");
    if status.step == 0 && status.latest.is_some() && status.state == RunState::Stopped {
        return format!("a model of {size} parameters, not trained in this directory");
    }
    let loss = match (status.last_eval, status.last_step) {
        _ if !has_losses(status) => String::new(),
        (Some(eval), _) if eval.step < status.step => {
            format!(", held-out loss {:.4} at step {}", eval.loss, eval.step)
        }
        (Some(eval), _) => format!(", held-out loss {:.4}", eval.loss),
        (None, Some(last)) => format!(", loss {:.4}", last.loss),
        (None, None) => String::new(),
    };
    format!(
        "{state}, step {} of {}{loss}, {size} parameters",
        status.step, status.config.train.steps
    )
}

/// A private run records none.
fn has_losses(status: &RunStatus) -> bool {
    status.config.privacy.may_depend_on_text(Disclosure::Losses)
}

fn state_name(state: &RunState) -> &'static str {
    match state {
        RunState::Running(_) => "running",
        RunState::Stopped => "stopped",
        RunState::Finished => "finished",
    }
}

fn print(dir: &Path, status: &RunStatus, has_pool: bool, out: &mut Stdout) -> Result<(), Failure> {
    let state = match &status.state {
        RunState::Running(process) => format!("running, as {process}"),
        RunState::Stopped if has_pool => "not training; see its pool below".to_owned(),
        state => state_name(state).to_owned(),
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
        let start = format!("{:.4} at step {}", first.loss, first.step);
        row(out, "loss", format_args!("{:.4} at step {}; it was {start}", last.loss, last.step))?;
    }
    if let Some(eval) = status.last_eval.filter(|_| has_losses(status)) {
        row(out, "held-out loss", format_args!("{:.4} at step {}", eval.loss, eval.step))?;
    }
    row(out, "checkpoints", describe_checkpoints(&status.checkpoints))?;
    if let Some(saved) = &status.latest {
        print_provenance(saved, out)?;
    }
    Ok(())
}

fn print_warnings(
    dir: &Path,
    status: &RunStatus,
    setback: Option<&str>,
    out: &mut Stdout,
) -> Result<(), Failure> {
    if status.last_step.is_none() {
        return Ok(());
    }
    let mut warnings = report::diagnose(&[dir.to_owned()])?;
    // A short run can get worse without a finding that says why.
    let unexplained = setback.filter(|text| !warnings.iter().any(|it| it.ends_with(text)));
    warnings.extend(unexplained.map(str::to_owned));
    warnings.iter().try_for_each(|warning| row(out, "warning", warning))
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

/// Only a `promising` run is worth more training.
fn print_next(
    dir: &Path,
    status: &RunStatus,
    promising: bool,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let run = &*dir.to_string_lossy();
    let mut commands = Vec::new();
    if status.latest.is_some() {
        if promising && status.state == RunState::Stopped && RunDir::new(dir).config().exists() {
            let is_paused = (1..=status.step).contains(&status.config.train.stop_after);
            commands.extend(resume_command(dir, is_paused).map(|it| ("keep training", it)));
        }
        commands.push(("try the model", command_line(["chat", run])));
    }
    if status.last_step.is_some() && has_losses(status) {
        commands.push(("plot the loss", command_line(["status", run, "--out", "report.html"])));
    }
    next_commands(out, &commands)
}
