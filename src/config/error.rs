//! Config errors, each with its location and remedy.

use std::fmt;
use std::io;
use std::path::PathBuf;

/// One thing that is wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diagnostic {
    /// The file, or `--set`.
    pub place: String,
    /// Line in the file, from 1; none for `--set` and for defaults.
    pub line: Option<usize>,
    /// Such as `train.steps`.
    pub key: String,
    /// What is wrong, and the remedy.
    pub why: String,
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            Some(line) => write!(f, "{}:{line}: {}: {}", self.place, self.key, self.why),
            None => write!(f, "{}: {}: {}", self.place, self.key, self.why),
        }
    }
}

/// Why there is no configuration.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file cannot be read.
    #[error("cannot read the settings in {}", .path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The system's words.
        source: io::Error,
    },
    /// The file is not TOML.
    #[error("{place}:{line}: not TOML: {why}")]
    Syntax {
        /// The file.
        place: String,
        /// From 1.
        line: usize,
        /// The parser's words.
        why: String,
    },
    /// The file as a whole cannot be.
    #[error("{place}: {why}")]
    InvalidFile {
        /// The file.
        place: String,
        /// What is wrong.
        why: String,
    },
    /// All that is wrong, at once.
    #[error("{}", listed(.0))]
    Invalid(Vec<Diagnostic>),
}

impl Error {
    /// An [`Error::InvalidFile`].
    pub(super) fn invalid_file(place: &str, why: String) -> Self {
        Self::InvalidFile { place: place.to_owned(), why }
    }
}

/// One complaint a line.
fn listed(diagnostics: &[Diagnostic]) -> String {
    let lines: Vec<_> = diagnostics.iter().map(Diagnostic::to_string).collect();
    match lines.len() {
        1 => lines.concat(),
        n => format!("{n} errors in the configuration\n  {}", lines.join("\n  ")),
    }
}
