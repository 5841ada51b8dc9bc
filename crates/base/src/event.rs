//! What the program tells people while it runs.
//!
//! Whoever knows that something has happened emits a typed event. The event's [`Event::notice`],
//! beside its definition, is its only wording. The log, the terminal and the page filter, lay out
//! and fold notices, and never word an event again.

use std::fmt::{self, Display};

use serde::{Deserialize, Serialize};

/// Something that has happened.
pub trait Event {
    /// Its severity and its wording.
    fn notice(&self) -> Notice;
}

/// How much an event matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Level {
    /// It happens all the time. A log has it, and a terminal leaves it out or sums it up.
    Routine,
    Info,
    /// A check has passed, or a problem is over.
    Success,
    Warning,
    /// A failure, a challenge or a fraud.
    Error,
}

/// An event in words. Its text may quote other machines, so a view must make it safe to print.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notice {
    pub level: Level,
    /// One sentence, without a capital or a period of its own.
    pub text: String,
    /// Further lines, such as a cause or a consequence.
    pub details: Vec<String>,
    /// What the reader can run about it.
    pub command: Option<SuggestedCommand>,
}

/// A command line that is ready to paste.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SuggestedCommand {
    /// Such as `check it yourself`.
    pub purpose: String,
    pub line: String,
}

impl Notice {
    pub fn new(level: Level, text: impl Display) -> Self {
        Self { level, text: text.to_string(), details: Vec::new(), command: None }
    }

    pub fn routine(text: impl Display) -> Self {
        Self::new(Level::Routine, text)
    }

    pub fn info(text: impl Display) -> Self {
        Self::new(Level::Info, text)
    }

    pub fn success(text: impl Display) -> Self {
        Self::new(Level::Success, text)
    }

    pub fn warning(text: impl Display) -> Self {
        Self::new(Level::Warning, text)
    }

    pub fn error(text: impl Display) -> Self {
        Self::new(Level::Error, text)
    }

    /// Adds a further line.
    pub fn detail(mut self, detail: impl Display) -> Self {
        self.details.push(detail.to_string());
        self
    }

    /// Adds the command `line`, which the reader can run for `purpose`.
    pub fn suggest(self, purpose: &str, line: impl Display) -> Self {
        let command = SuggestedCommand { purpose: purpose.to_owned(), line: line.to_string() };
        Self { command: Some(command), ..self }
    }
}

impl Event for Notice {
    fn notice(&self) -> Notice {
        self.clone()
    }
}

/// The notice as a log has it: on one line, so that `grep` finds all of it, and so that quoted text
/// cannot forge another line.
impl Display for Notice {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let label = match self.level {
            Level::Routine | Level::Info | Level::Success => "",
            Level::Warning => "warning: ",
            Level::Error => "error: ",
        };
        let mut parts = vec![self.text.clone()];
        parts.extend(self.details.iter().cloned());
        parts.extend(self.command.iter().map(|it| format!("{}: {}", it.purpose, it.line)));
        write!(formatter, "{label}{}", parts.join("; ").replace('\n', " "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_notice_is_one_line_of_a_log() {
        let notice = Notice::warning("ben is\nsilent").detail("for 2 min").suggest("look", "ls");
        assert_eq!(notice.to_string(), "warning: ben is silent; for 2 min; look: ls");
    }
}
