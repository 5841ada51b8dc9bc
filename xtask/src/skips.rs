//! The skip policy.
//!
//! A test, script or step that cannot check something prints `SKIPPED <id>: <reason>` and goes on.
//! The runner collects these lines from the logs. In strict mode, a skip fails the run unless its
//! id is listed in [`ALLOWED_FILE`].

use std::collections::BTreeSet;
use std::fmt;

use crate::Result;
use crate::process::read_file;

/// The ids that strict mode accepts, one `<id>: <reason>` per line.
pub const ALLOWED_FILE: &str = ".ci/allowed-skips.txt";

const MARKER: &str = "SKIPPED";

/// Reports that something was not checked.
pub fn skip(id: &str, reason: impl fmt::Display) {
    println!("{MARKER} {id}: {reason}");
}

/// Something that was not checked.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Skip {
    /// The cause, such as `no-gpu`. A skip without one is never allowed in strict mode.
    pub id: Option<String>,
    /// What was not checked, and why.
    pub reason: String,
}

impl Skip {
    /// Parses `<id>: <reason>`. Any other text becomes the reason of a skip without an id.
    pub fn parse(text: &str) -> Self {
        let is_id_char = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        match text.trim().split_once(": ") {
            Some((id, reason)) if !id.is_empty() && id.chars().all(is_id_char) => {
                Self { id: Some(id.to_owned()), reason: reason.trim().to_owned() }
            }
            _ => Self { id: None, reason: text.trim().to_owned() },
        }
    }
}

impl fmt::Display for Skip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.id.as_deref().unwrap_or("(no id)"), self.reason)
    }
}

/// Returns the distinct skips in a log. The marker counts anywhere in a line, because test
/// harnesses indent and prefix what tests print.
pub fn find(log: &str) -> BTreeSet<Skip> {
    let is_word_char = |c: char| c.is_alphanumeric() || c == '_';
    let mut skips = BTreeSet::new();
    for line in log.lines() {
        for (start, _) in line.match_indices(MARKER) {
            let rest = &line[start + MARKER.len()..];
            let before = &line[..start];
            // Compilers and rustfmt quote the string literals that print skips.
            let is_source = before.ends_with('"');
            if !is_source && !before.ends_with(is_word_char) && !rest.starts_with(is_word_char) {
                skips.insert(Skip::parse(rest));
            }
        }
    }
    skips
}

/// Decides which skips are failures.
pub enum Policy {
    /// Every skip is reported and none is a failure.
    Lenient,
    /// Only skips with these ids are not failures.
    Strict(BTreeSet<String>),
}

impl Policy {
    /// Reads the strict policy from [`ALLOWED_FILE`].
    pub fn strict() -> Result<Self> {
        Self::parse(&read_file(crate::workspace::root().join(ALLOWED_FILE))?)
    }

    /// Parses a list of allowed skips. Fails if an entry has no reason.
    pub fn parse(list: &str) -> Result<Self> {
        let mut allowed = BTreeSet::new();
        for line in list.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let Some(id) = Skip::parse(line).id else {
                return Err(format!("{ALLOWED_FILE}: expected `<id>: <reason>`: {line}").into());
            };
            allowed.insert(id);
        }
        Ok(Self::Strict(allowed))
    }

    /// Returns whether a run may pass despite this skip.
    pub fn allows(&self, skip: &Skip) -> bool {
        match self {
            Self::Lenient => true,
            Self::Strict(allowed) => skip.id.as_ref().is_some_and(|id| allowed.contains(id)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(log: &str) -> Vec<Option<String>> {
        find(log).into_iter().map(|skip| skip.id).collect()
    }

    fn passes(policy: &Policy, log: &str) -> bool {
        find(log).iter().all(|skip| policy.allows(skip))
    }

    #[test]
    fn skips_are_found_behind_indentation_and_prefixes() {
        let log = "    SKIPPED no-gpu: no driver\ntest a::b ... SKIPPED no-ipv6: no ::1\nok";
        assert_eq!(ids(log), [Some("no-gpu".into()), Some("no-ipv6".into())]);
    }

    #[test]
    fn repeated_skips_count_once() {
        assert_eq!(find("SKIPPED no-gpu: a\nSKIPPED no-gpu: a\nSKIPPED no-gpu: b").len(), 2);
    }

    #[test]
    fn source_code_and_prose_are_not_skips() {
        assert!(find("const MOST_SKIPPED: usize\nSKIPPED_STEPS=1\n3 steps skipped").is_empty());
        assert!(find(r#"12 |     println!("SKIPPED no-gpu: {why}");"#).is_empty());
    }

    #[test]
    fn strict_mode_allows_only_listed_ids() {
        let policy = Policy::parse("# A comment.\n\nno-gpu: CI has none.\n").unwrap();
        assert!(passes(&policy, "SKIPPED no-gpu: no driver"));
        assert!(!passes(&policy, "SKIPPED no-gpu-kernels: no compiler"));
        assert!(!passes(&policy, "SKIPPED no-gpu: no driver\nSKIPPED nccl: pip failed"));
        assert!(!passes(&policy, "SKIPPED no-gpu: no driverSKIPPED_ SKIPPED nccl: interleaved"));
    }

    #[test]
    fn strict_mode_rejects_skips_without_an_id() {
        let policy = Policy::parse("no-gpu: CI has none.").unwrap();
        for line in ["SKIPPED", "SKIPPED: no-gpu: x", "SKIPPED LOUDLY: no-gpu", "SKIPPED no-gpu"] {
            assert!(!passes(&policy, line), "{line}");
            assert!(passes(&Policy::Lenient, line), "{line}");
        }
    }

    #[test]
    fn every_allowed_skip_needs_a_reason() {
        for list in ["no-gpu", "no-gpu:", "no-gpu:  ", ": a reason"] {
            assert!(Policy::parse(list).is_err(), "{list}");
        }
    }

    #[test]
    fn ci_never_accepts_a_missing_tool_or_emulator() {
        let policy = Policy::strict().unwrap();
        for id in crate::tools::names().chain(["cuda-compiler", "no-emulator", "no-kernels"]) {
            assert!(!passes(&policy, &format!("SKIPPED {id}: missing")), "{id}");
        }
    }
}
