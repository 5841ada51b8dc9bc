//! Validation errors: every invalid setting of a config, collected so that the user can fix them
//! all at once.

use std::fmt::{self, Display};
use std::ops::RangeInclusive;

use crate::diagnostic::{Blame, Diagnose, Diagnostic};

/// One invalid setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {reason}")]
pub struct InvalidSetting {
    /// The setting's full key, such as `train.steps`.
    pub key: String,
    /// What is wrong with it, and how to fix it.
    pub reason: String,
}

/// A list of invalid settings. It is displayed on one line, or with `{:#}` on one indented line
/// per setting.
#[derive(Clone, Debug, Default, PartialEq, Eq, thiserror::Error)]
pub struct ValidationErrors(Vec<InvalidSetting>);

impl Diagnose for ValidationErrors {
    fn diagnose(&self) -> Diagnostic {
        Diagnostic::new(self).blaming(Blame::Settings)
    }
}

impl ValidationErrors {
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a list with one entry.
    pub fn single(key: impl Display, reason: impl Display) -> Self {
        Self(vec![InvalidSetting { key: key.to_string(), reason: reason.to_string() }])
    }

    /// Records that `key` is invalid.
    pub fn push(&mut self, key: impl Display, reason: impl Display) {
        self.0.push(InvalidSetting { key: key.to_string(), reason: reason.to_string() });
    }

    /// Records that `key` is invalid unless `condition` holds.
    pub fn require(&mut self, condition: bool, key: impl Display, reason: impl Display) {
        if !condition {
            self.push(key, reason);
        }
    }

    /// Records that `key` is invalid unless `range` contains its `value`.
    pub fn require_within<T>(&mut self, key: impl Display, value: T, range: RangeInclusive<T>)
    where
        T: PartialOrd + Display,
    {
        let start = range.start();
        let end = range.end();
        let reason = format!("{value} is not within {start}..={end}");
        self.require(range.contains(&value), key, reason);
    }

    /// Records that `key` is invalid unless its `value` is finite and positive.
    pub fn require_positive(&mut self, key: impl Display, value: f64) {
        let reason = format!("{value} is not a positive number");
        self.require(value.is_finite() && value > 0.0, key, reason);
    }

    /// Records the errors of another validation, or returns its value if it succeeded.
    pub fn merge<T>(&mut self, result: Result<T, Self>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(errors) => {
                self.0.extend(errors.0);
                None
            }
        }
    }

    /// Returns `Ok` if nothing was recorded.
    pub fn into_result(self) -> Result<(), Self> {
        if self.is_empty() { Ok(()) } else { Err(self) }
    }

    /// Whether nothing was recorded.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The invalid settings, in the order in which they were recorded.
    pub fn iter(&self) -> std::slice::Iter<'_, InvalidSetting> {
        self.0.iter()
    }
}

impl Display for ValidationErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines: Vec<_> = self.iter().map(InvalidSetting::to_string).collect();
        f.write_str(&lines.join(if f.alternate() { "\n  " } else { "; " }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_collected_in_order() {
        let mut errors = ValidationErrors::new();
        errors.require(true, "a", "valid");
        assert_eq!(errors.merge(Ok(7)), Some(7));
        assert_eq!(errors.clone().into_result(), Ok(()));
        errors.require(false, "b", "too small");
        assert_eq!(errors.merge::<()>(Err(ValidationErrors::single("c", "too large"))), None);
        let errors = errors.into_result().unwrap_err();
        assert_eq!(errors.to_string(), "b: too small; c: too large");
        assert_eq!(format!("{errors:#}"), "b: too small\n  c: too large");
    }
}
