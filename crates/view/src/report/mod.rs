//! How runs are doing: the judgment of one, the table of results of several, and their pages.
//!
//! All of it is made from files: run directories of `neuroshard train`, those of federation
//! members, or directories of these. Missing or unreadable files become warnings on the page, and
//! the rest is still shown.

mod advice;
mod answers;
mod charts;
mod condition;
mod cost_table;
mod diagnosis;
mod find;
mod judgment;
mod live;
mod page;
mod results;
mod settings;
mod steps;
mod text_chart;
mod texts;
mod training;

use std::path::PathBuf;

pub use advice::{Advice, Suggestion};
pub use find::{find_runs, relative_to_here, run_names};
pub use judgment::{Judgment, Verdict};
pub use live::{LivePage, live_page_path};
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::metrics::RunDir;
use neuroshard_page::Page;
use neuroshard_run::job::RunStatus;
pub use results::{ResultRow, ResultsTable};
pub use settings::FlatSettings;
pub use training::TrainingRun;

/// Reads all runs in `paths`, for a page or a file.
pub fn read_runs(paths: &[PathBuf]) -> Result<Vec<TrainingRun>, Diagnostic> {
    let dirs = find_runs(paths)?;
    let read = |(dir, name): (&PathBuf, String)| {
        // Their commands are shown to other people too.
        let dir = &find::relative_to_here(dir);
        let status = (!RunDir::new(dir).is_member()).then(|| RunStatus::read(dir).ok()).flatten();
        TrainingRun::read(dir, name, status.as_ref())
    };
    dirs.iter().zip(run_names(&dirs)).map(read).collect()
}

/// The page of one run, or the one that compares several.
pub fn page(runs: &[TrainingRun], title: &str) -> Page {
    match runs {
        [run] if !run.is_member => page::of_run(run, title),
        runs => page::of_comparison(runs, title),
    }
}

/// The page for all runs in `paths`, with this `title`.
pub fn read_page(paths: &[PathBuf], title: &str) -> Result<Page, Diagnostic> {
    Ok(page(&read_runs(paths)?, title))
}

/// The problems of `runs`, each after the name of its run, and with its remedy.
pub fn problems(runs: &[TrainingRun]) -> Vec<String> {
    let mut all = Vec::new();
    for run in runs {
        let trouble = answers::trouble(run).map(|it| format!("{}. {}", it.value, it.detail));
        let texts = trouble.into_iter().chain(run.warnings());
        all.extend(texts.map(|text| format!("{}: {text}", run.name)));
    }
    all
}

/// The loss curve of `run` as rows of text, if it has grown its model.
pub fn growth_chart(run: &TrainingRun) -> Option<Vec<String>> {
    let growths = charts::growths(run);
    (!growths.is_empty()).then(|| text_chart::draw(&run.steps.curves.loss, &growths))
}
