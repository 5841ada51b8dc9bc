//! Errors in an `attack` table.

use thiserror::Error;

use crate::validation::ValidationErrors;

/// An invalid `attack` table.
#[derive(Clone, Debug, PartialEq, Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum Error {
    /// A parameter that the attack does not use.
    #[error("attack.{field}: {kind} does not use it; it uses {}", reads(.allowed))]
    Unread {
        /// The parameter.
        field: &'static str,
        /// The attack.
        kind: &'static str,
        /// The parameters that the attack uses.
        allowed: Vec<&'static str>,
    },
    /// A value that is not possible.
    #[error("attack.{field}: {value} is invalid; {bounds}")]
    OutOfRange { field: &'static str, value: String, bounds: &'static str },
}

impl Error {
    /// Reports this error as an invalid setting of the table `clusters.{group}`.
    pub(crate) fn in_group(&self, group: usize) -> ValidationErrors {
        let text = self.to_string();
        let (key, reason) = text.split_once(": ").unwrap_or(("attack", &text));
        ValidationErrors::single(format!("clusters.{group}.{key}"), reason)
    }
}

fn reads(allowed: &[&str]) -> String {
    if allowed.is_empty() { "no parameter".to_owned() } else { allowed.join(", ") }
}
