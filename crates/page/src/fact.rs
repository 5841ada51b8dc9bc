//! One line of a status, as both the page and the terminal show it.

use std::fmt::Display;

use serde::{Deserialize, Serialize};

/// One line of a status.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Fact {
    /// What it is about.
    pub name: String,
    /// Its value, in few words.
    pub value: String,
    /// An explanation; may be empty.
    pub detail: String,
    /// Since when, as Unix time.
    pub time: Option<u64>,
    /// Whether it needs attention.
    pub severity: Severity,
    /// The command that deals with it.
    pub command: Option<String>,
}

/// Whether something needs the operator's attention.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// No attention is needed.
    #[default]
    Good,
    /// Something is waiting, which is normal.
    Waiting,
    /// The operator should investigate.
    Warning,
    /// Something is broken.
    Critical,
}

impl Severity {
    /// Its CSS class.
    pub(crate) fn class(self) -> &'static str {
        match self {
            Self::Good => "good",
            Self::Waiting => "waiting",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

impl Fact {
    /// Creates a fact that needs no attention.
    pub fn new(name: impl Display, value: impl Display) -> Self {
        Self { name: name.to_string(), value: value.to_string(), ..Self::default() }
    }

    /// Adds an explanation.
    pub fn detail(self, detail: impl Display) -> Self {
        Self { detail: detail.to_string(), ..self }
    }

    /// Adds the Unix time since which it holds.
    pub fn at(self, time: u64) -> Self {
        Self { time: Some(time), ..self }
    }

    /// Sets how much attention it needs.
    pub fn with_severity(self, severity: Severity) -> Self {
        Self { severity, ..self }
    }

    /// Adds the command that deals with it.
    pub fn fix_with(self, command: &str) -> Self {
        Self { command: Some(command.to_owned()), ..self }
    }

    /// Returns the value, followed by its detail in parentheses.
    pub fn text(&self) -> String {
        let Self { value, detail, .. } = self;
        if detail.is_empty() { value.clone() } else { format!("{value} ({detail})") }
    }
}
