//! A self-contained HTML report of runs, with no scripts and no network access.
//!
//! It depends only on files, not on the modules that wrote them: run directories of
//! `neuroshard train` (`metrics.jsonl`, `config.toml`), those of federation members, or directories
//! of these. Missing or unreadable files become warnings on the page, and the rest is still shown.
//! All file contents are escaped.

mod diagnosis;
mod difference;
mod error;
mod find;
mod lines;
mod page;
mod run_table;
mod steps;
mod training;

use std::path::PathBuf;

pub use error::Error;
use page::Page;
use training::TrainingRun;

/// Renders the page for all runs in `paths`, with this `title`.
pub fn render_html(paths: &[PathBuf], title: &str) -> Result<String, Error> {
    let mut page = Page::new(title);
    training::show(&read_runs(paths)?, &mut page);
    Ok(page.finish())
}

/// Renders the loss curves of all training runs in `paths` as an SVG.
pub fn render_loss_svg(paths: &[PathBuf], title: &str) -> Result<String, Error> {
    Ok(training::loss_chart(&read_runs(paths)?, title).svg())
}

/// Diagnoses problems of the training runs in `paths`, each with its cause and remedy.
pub fn diagnose(paths: &[PathBuf]) -> Result<Vec<String>, Error> {
    Ok(read_runs(paths)?.iter().flat_map(TrainingRun::diagnosis).collect())
}

/// Reads the training runs in `paths`.
fn read_runs(paths: &[PathBuf]) -> Result<Vec<TrainingRun>, Error> {
    let mut dirs = Vec::new();
    for path in paths {
        find::find_runs(path, &mut dirs)?;
    }
    find::without_repeats(&mut dirs);
    let names = find::names(&dirs);
    dirs.iter().zip(names).map(|(dir, name)| TrainingRun::read(dir, name)).collect()
}
