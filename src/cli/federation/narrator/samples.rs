//! Shows what a member's model writes when a command starts, and when it ends.

use std::path::Path;

use neuroshard_page::SampleLog;

use crate::cli::terminal::ScreenLine;

/// Remembers the label of the sample that it has shown first.
#[derive(Default)]
pub struct ShownSamples {
    first: Option<String>,
}

impl ShownSamples {
    /// The latest sample in the member's `dir`, the first time that there is one.
    pub fn at_start(&mut self, dir: &Path) -> Vec<ScreenLine> {
        if self.first.is_some() {
            return Vec::new();
        }
        let Some(sample) = SampleLog::read(dir).pop() else { return Vec::new() };
        self.first = Some(sample.label.clone());
        vec![ScreenLine::Blank, ScreenLine::sample(sample), ScreenLine::Blank]
    }

    /// The latest sample, unless it has been shown.
    pub fn at_end(&self, dir: &Path) -> Vec<ScreenLine> {
        let sample = SampleLog::read(dir).pop().filter(|it| Some(&it.label) != self.first.as_ref());
        sample.map_or_else(Vec::new, |sample| vec![ScreenLine::Blank, ScreenLine::sample(sample)])
    }
}
