//! What `train` shows on a terminal, and when it prints its log instead.

use std::path::Path;
use std::process::Command;

use rustix::process::Signal;

use crate::process::{PROGRAM, small_run};
use crate::terminal::OnTerminal;

const ENDLESS: &str = "train.steps=10000000";

fn train(dir: &Path, sets: &[&str]) -> Command {
    let mut command = Command::new(PROGRAM);
    command.args(small_run(dir, sets));
    command
}

/// Whether a line begins with the timestamp of the log.
fn has_log_line(text: &str) -> bool {
    text.lines().any(|line| line.starts_with("20") && line.get(19..20) == Some("Z"))
}

#[test]
fn a_run_has_an_opening_events_and_a_result() {
    let temp = tempfile::tempdir().unwrap();
    let mut run = OnTerminal::start(train(temp.path(), &["train.eval_every=20"]), 120);
    assert_eq!(run.finish(), 0);
    let text = run.text();
    let page = temp.path().join("index.html").display().to_string();
    let mut rest = text.as_str();
    for words in [
        "Training a model of",
        &page,
        "At the start, the model writes:",
        "\n · step 20: held-out loss ",
        "After step 40, the model writes:",
        "Trained up to step 40",
        "state hash",
        "try the model",
    ] {
        rest = rest.split_once(words).unwrap_or_else(|| panic!("no `{words}` in\n{text}")).1;
    }
    assert!(!has_log_line(&text) && !text.contains("tokens/s"), "{text}");
    assert!(!text.contains("optimizer"), "a routine line of the opening is shown:\n{text}");
    assert!(run.written().contains("\x1b[1m"));
}

#[test]
fn a_narrow_terminal_without_color_or_unicode_stays_live() {
    let temp = tempfile::tempdir().unwrap();
    let mut command = train(temp.path(), &[ENDLESS]);
    command.env("NO_COLOR", "1").env("LC_ALL", "C");
    let mut run = OnTerminal::start(command, 40);
    run.wait_until(|run| run.status_line().contains(" -> "));
    let first = run.status_line();
    run.wait_until(|run| run.status_line().contains(" -> ") && run.status_line() != first);
    run.process.signal(Signal::INT);
    assert_eq!(run.finish(), 85);
    let text = run.text();
    assert!(text.contains(&format!("train --resume {}", temp.path().display())), "{text}");
    assert!(!text.contains("0%"), "a status line has remained:\n{text}");
    let written = run.written().replace("\x1b[J", "");
    assert!(written.is_ascii() && !written.contains('\x1b'), "{written}");
}

#[test]
fn an_error_keeps_all_its_words_in_a_narrow_terminal() {
    let temp = tempfile::tempdir().unwrap();
    let file = temp.path().join("file");
    std::fs::write(&file, "").unwrap();
    let command = || train(&file.join("run"), &[]);
    let logged = String::from_utf8(command().output().unwrap().stderr).unwrap();
    let (_, error) = logged.split_once("error: ").unwrap();
    let mut run = OnTerminal::start(command(), 40);
    assert_eq!(run.finish(), 1);
    let words = |text: &str| Vec::from_iter(text.split_whitespace()).join(" ");
    assert!(words(&run.text()).ends_with(&format!("✗ error: {}", words(error))), "{}", run.text());
}

#[test]
fn verbose_and_a_dumb_terminal_get_the_log() {
    let temp = tempfile::tempdir().unwrap();
    let mut verbose = train(&temp.path().join("verbose"), &[]);
    verbose.arg("--verbose");
    let mut dumb = train(&temp.path().join("dumb"), &[]);
    dumb.env("TERM", "dumb");
    for command in [verbose, dumb] {
        let mut run = OnTerminal::start(command, 120);
        assert_eq!(run.finish(), 0);
        let written = run.written();
        assert!(has_log_line(&written) && written.contains("\nstate hash  "), "{written}");
        assert!(!written.contains('\x1b'), "{written}");
    }
}
