//! Finds tests that no step ran.
//!
//! nextest runs every test, except `#[ignore]`d ones and those that need the GPU emulator. Other
//! steps start these by name, so a renamed test or a stale filter could go unnoticed.

use std::collections::BTreeSet;

use super::build::{Binary, Build};
use super::report::nextest_summary;
use super::steps::EMULATOR_BINARIES;
use super::{log_dir, read_log};
use crate::Result;
use crate::process::Run;
use crate::skips::{Skip, skip};

/// Reports a skip for each test that was left to other steps and appears in no step's log.
///
/// `#[ignore = "<id>: <reason>"]` gives the skip that id. Otherwise it has the id `not-run`.
pub fn report() -> Result {
    let mut logs = String::new();
    for entry in log_dir().read_dir()? {
        let log = read_log(&entry?.path());
        // nextest's tests may have the same names in other binaries.
        if nextest_summary(&log).is_none() {
            logs += &log;
        }
    }
    let started = started_tests(&logs);
    for binary in Build::load()?.test_binaries() {
        let ignored = list(&binary, &["--ignored"])?;
        let is_delegated = EMULATOR_BINARIES.contains(&binary.name);
        let expected = if is_delegated { list(&binary, &[])? } else { ignored.clone() };
        for test in expected.iter().filter(|test| !started.contains(test.as_str())) {
            let mut why = Skip::parse("no step ran it");
            if ignored.contains(test) {
                why = ignore_reason(&binary.command().args(["--exact", test]).read()?);
            }
            let id = why.id.as_deref().unwrap_or("not-run");
            skip(id, format!("{} {test}: {}", binary.name, why.reason));
        }
    }
    Ok(())
}

fn list(binary: &Binary, flags: &[&str]) -> Result<Vec<String>> {
    let listed = binary.command().args(["--list", "--format", "terse"]).args(flags).read()?;
    Ok(listed.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
}

/// Returns the names in libtest's lines `test NAME ... RESULT`, unless the result is "ignored".
fn started_tests(log: &str) -> BTreeSet<&str> {
    let mut names = BTreeSet::new();
    for line in log.lines() {
        let Some((before, result)) = line.split_once(" ...") else { continue };
        let Some((_, name)) = before.rsplit_once("test ") else { continue };
        if !result.starts_with(" ignored") {
            names.insert(name.trim_end_matches(" - should panic"));
        }
    }
    names
}

/// Extracts the reason from libtest's output for an ignored test.
fn ignore_reason(output: &str) -> Skip {
    let reason = output.lines().find_map(|line| line.split_once(" ... ignored, "));
    Skip::parse(reason.map_or("it is ignored without a reason", |(_, reason)| reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_and_filtered_tests_do_not_count_as_started() {
        let log = "test a::ran ... ok\n\
                   test a::waits ... ignored, needs the lab\n\
                   test a::prints ... its own output\n\
                   test a::panics - should panic ... ok\n\
                   test result: ok. 0 passed; 0 failed; 0 ignored; 0 measured; 9 filtered out";
        assert_eq!(Vec::from_iter(started_tests(log)), ["a::panics", "a::prints", "a::ran"]);
    }

    #[test]
    fn only_an_id_in_the_ignore_reason_can_excuse_a_test() {
        let id = |output| ignore_reason(output).id;
        assert_eq!(id("test a ... ignored, measurement: slow").as_deref(), Some("measurement"));
        assert_eq!(id("test a ... ignored, needs the lab: scripts/lab/campus.sh"), None);
        assert_eq!(id("test a ... ignored"), None);
    }
}
