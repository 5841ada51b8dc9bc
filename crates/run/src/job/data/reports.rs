//! The reports that a new run shows about its datasets.

use neuroshard_data::{Manifest, Report};
use neuroshard_train::Disclosure;

use super::is_stories;
use crate::config::RunConfig;

/// The report of one of a run's datasets.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct NamedReport {
    /// The dataset's label.
    pub name: String,
    /// For a private run, it quotes nothing from the text.
    pub report: Report,
}

/// The reports of the datasets that a run with these `settings` trains on. One that cannot be read
/// has none, and fails when it is opened.
pub(crate) fn dataset_reports(settings: &RunConfig) -> Vec<NamedReport> {
    let mut reports = Vec::new();
    let labels = settings.data.weighted_labels(&settings.run.dir);
    for (dir, (name, _)) in settings.data.dirs().zip(labels).filter(|(dir, _)| !is_stories(dir)) {
        let Ok(manifest) = Manifest::load(dir) else { continue };
        let mut report = Report::load(dir, &manifest);
        if !settings.privacy.may_depend_on_text(Disclosure::Quotations) {
            report = report.without_text();
        }
        reports.push(NamedReport { name, report });
    }
    reports
}
