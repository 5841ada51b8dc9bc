//! A self-contained HTML report of runs, with no scripts and no network access.
//!
//! It depends only on files, not on the modules that wrote them: run directories of
//! `neuroshard train` (`metrics.jsonl`, `config.toml`), results of `neuroshard simulate`
//! (`rounds.jsonl`, `summary.json`, `scenario.toml`), or directories of these. Missing or
//! unreadable files become warnings on the page, and the rest is still shown. All file contents are
//! escaped.

mod diagnosis;
mod difference;
mod error;
mod find;
mod groups;
mod heatmap;
mod lines;
mod page;
mod rounds;
mod run_table;
mod simulation;
mod steps;
mod sweep;
mod training;

pub use error::Error;

use std::path::PathBuf;

use find::FoundRun;
use page::Page;
use simulation::SimulationRun;
use training::TrainingRun;

/// The page of all runs in `paths`, called `title`.
pub fn render_html(paths: &[PathBuf], title: &str) -> Result<String, Error> {
    let (trained, simulated) = read_runs(paths)?;
    let mut page = Page::new(title);
    if !simulated.is_empty() {
        sweep::show(&simulated, &mut page);
    }
    if !trained.is_empty() {
        training::show(&trained, &mut page);
    }
    Ok(page.finish())
}

/// Renders the loss curves of all training runs in `paths` as an SVG.
pub fn render_loss_svg(paths: &[PathBuf], title: &str) -> Result<String, Error> {
    let (trained, _) = read_runs(paths)?;
    if trained.is_empty() {
        Err(Error::NoTraining)
    } else {
        Ok(training::loss_chart(&trained, title).svg())
    }
}

/// Diagnoses problems of the training runs in `paths`, each with its cause and remedy.
pub fn diagnose(paths: &[PathBuf]) -> Result<Vec<String>, Error> {
    let (trained, _) = read_runs(paths)?;
    Ok(trained.iter().flat_map(TrainingRun::diagnosis).collect())
}

/// Reads the training runs and simulations in `paths`.
fn read_runs(paths: &[PathBuf]) -> Result<(Vec<TrainingRun>, Vec<SimulationRun>), Error> {
    let mut dirs = Vec::new();
    for path in paths {
        find::find_runs(path, &mut dirs)?;
    }
    find::without_repeats(&mut dirs);
    let names = find::names(&dirs);
    let (mut trained, mut simulated) = (Vec::new(), Vec::new());
    for (dir, name) in dirs.iter().zip(names) {
        match dir {
            FoundRun::Training(path) => trained.push(TrainingRun::read(path, name)?),
            FoundRun::Simulation(path) => simulated.push(SimulationRun::read(path, name)?),
        }
    }
    Ok((trained, simulated))
}
