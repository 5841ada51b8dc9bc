//! The web page of a run, or of several runs side by side.
//!
//! It is made from files: run directories of `neuroshard train` (`metrics.jsonl`, `config.toml`),
//! those of federation members, or directories of these. Missing or unreadable files become
//! warnings on the page, and the rest is still shown.

mod answers;
mod diagnosis;
mod difference;
mod find;
mod live;
mod page;
mod run_table;
mod steps;
mod text_chart;
mod training;

use std::path::{Path, PathBuf};

use answers::RunCondition;
pub use live::{LivePage, live_page_path};
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_page::Page;
use training::TrainingRun;

/// The page for all runs in `paths`, with this `title`.
pub fn read_page(paths: &[PathBuf], title: &str) -> Result<Page, Diagnostic> {
    Ok(match &read_runs(paths)?[..] {
        [run] if !run.is_member => page::of_run(run, &RunCondition::read(run), title),
        runs => page::of_comparison(runs, title),
    })
}

/// Diagnoses problems of the training runs in `paths`, each with its cause and remedy.
pub fn diagnose(paths: &[PathBuf]) -> Result<Vec<String>, Diagnostic> {
    let mut all = Vec::new();
    for run in read_runs(paths)? {
        all.extend(run.diagnosis().iter().map(|finding| format!("{}: {}", run.name, finding.text)));
    }
    Ok(all)
}

/// Why more of the same training would harm the run in `dir`, in the words of its page: it
/// overfits, diverges, or is worse than its parent. `None` also if its metrics cannot be read.
pub fn setback(dir: &Path) -> Option<String> {
    answers::setback(&TrainingRun::read(dir, String::new()).ok()?)
}

/// The loss curve of the run in `dir` as rows of text, if it has grown its model.
pub fn growth_chart(dir: &Path) -> Option<Vec<String>> {
    let run = TrainingRun::read(dir, String::new()).ok()?;
    let growths = run.growths();
    (!growths.is_empty()).then(|| text_chart::draw(&run.steps.curves.loss, &growths))
}

/// Reads the training runs in `paths`.
fn read_runs(paths: &[PathBuf]) -> Result<Vec<TrainingRun>, Diagnostic> {
    let mut dirs = Vec::new();
    for path in paths {
        find::find_runs(path, &mut dirs)?;
    }
    find::without_repeats(&mut dirs);
    let names = find::names(&dirs);
    dirs.iter().zip(names).map(|(dir, name)| TrainingRun::read(dir, name)).collect()
}
