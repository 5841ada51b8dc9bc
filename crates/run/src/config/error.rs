//! Config errors, each with its location and remedy.

use std::path::PathBuf;
use std::{fmt, io};

use neuroshard_base::diagnostic::{Blame, Diagnose, Diagnostic, OtherVersion};

/// An invalid setting and its source location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingError {
    /// The file, or `--set`.
    pub place: String,
    /// Line in the file, from 1; none for `--set` and for defaults.
    pub line: Option<usize>,
    /// Such as `train.steps`.
    pub key: String,
    /// What is wrong, and the remedy.
    pub why: String,
}

impl fmt::Display for SettingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            Some(line) => write!(f, "{}:{line}: {}: {}", self.place, self.key, self.why),
            None => write!(f, "{}: {}: {}", self.place, self.key, self.why),
        }
    }
}

/// A failure to load a config.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum Error {
    /// The file cannot be read.
    #[error("cannot read the settings in {}", .path.display())]
    Read { path: PathBuf, source: io::Error },
    /// The file is not TOML.
    #[error("{place}:{line}: not TOML: {why}")]
    Syntax { place: String, line: usize, why: String },
    /// The file as a whole is invalid.
    #[error("{place}: {why}")]
    InvalidFile { place: String, why: String },
    /// Another release has written the file.
    #[error("{place}: {versions}")]
    OtherVersion { place: String, versions: OtherVersion },
    /// All invalid settings.
    #[error("{}", listed(.0))]
    Invalid(Vec<SettingError>),
}

impl Diagnose for Error {
    fn diagnose(&self) -> Diagnostic {
        let diagnostic = match self {
            Self::OtherVersion { place, versions } => versions.diagnose().at(place),
            _ => Diagnostic::from_error(self),
        };
        diagnostic.blaming(Blame::Settings)
    }
}

impl Error {
    pub(super) fn invalid_file(place: &str, why: String) -> Self {
        Self::InvalidFile { place: place.to_owned(), why }
    }
}

/// Formats one error per line.
fn listed(errors: &[SettingError]) -> String {
    let mut lines: Vec<_> = errors.iter().take(MAX_LISTED).map(SettingError::to_string).collect();
    if errors.len() > MAX_LISTED {
        lines.push(format!("and {} more", errors.len() - MAX_LISTED));
    }
    match errors.len() {
        1 => lines.concat(),
        n => format!("{n} errors in the configuration\n  {}", lines.join("\n  ")),
    }
}

const MAX_LISTED: usize = 100;
