//! What a user or a model has written cannot control a terminal.

use std::fs;
use std::process::Command;

use serde_json::Value;

use crate::process::{PROGRAM, neuroshard, train};
use crate::terminal::OnTerminal;

/// It sets the window's title, clears the screen in two ways, and reverses the rest of the line.
const HOSTILE: &str = "a\x1b]0;b\x07\x1b[2J\u{9b}2J\u{202e}c";
const SHOWN: &str = r"a\u001b]0;b\u0007\u001b[2J\u009b2J\u202ec";

fn is_text(output: &str) -> bool {
    !["\x1b]", "\x1b[2J", "\x07", "\u{9b}", "\u{202e}"].iter().any(|it| output.contains(it))
}

fn on_terminal(args: &[&str]) -> String {
    let mut command = Command::new(PROGRAM);
    command.args(args);
    let mut terminal = OnTerminal::start(command, 200);
    terminal.finish();
    terminal.written()
}

#[test]
fn names_stay_text_in_logs_and_on_terminals_and_json_is_exact() {
    let temp = tempfile::tempdir().unwrap();
    let run = temp.path().join(HOSTILE);
    let name = run.to_str().unwrap();
    fs::create_dir(&run).unwrap();
    let missing = format!("{name}/missing");
    let mut outputs = Vec::new();
    for args in [&["status", name][..], &["chat", &missing, ""], &["verify", "a", name]] {
        let ran = neuroshard(args);
        outputs.extend([ran.stdout + &ran.stderr, on_terminal(args)]);
    }
    let renamed = temp.path().join("run");
    train(&renamed, &["train.steps=1"]).ok();
    fs::rename(renamed, &run).unwrap();
    let status = neuroshard(&["status", name]).ok().stdout;
    assert!(status.contains(SHOWN), "{status}");
    let json = neuroshard(&["status", name, "--json"]).ok().stdout;
    assert_eq!(serde_json::from_str::<Value>(&json).unwrap()["path"], name);
    for output in outputs.iter().chain([&status, &json]) {
        assert!(is_text(output), "{output:?}");
    }
}

#[test]
fn only_a_pipe_gets_an_answer_as_it_is() {
    let temp = tempfile::tempdir().unwrap();
    let run = temp.path().join("run");
    train(&run, &["train.steps=1"]).ok();
    // A base model's answer begins with the prompt.
    let chat = ["chat", run.to_str().unwrap(), HOSTILE, "--tokens=2"];
    assert!(neuroshard(&chat).ok().stdout.starts_with(HOSTILE));
    let screen = on_terminal(&chat);
    assert!(screen.contains(SHOWN) && is_text(&screen), "{screen:?}");
    let screen = on_terminal(&[&chat[..], &["--json"]].concat());
    let record = screen.lines().find_map(|line| Some(&line[line.find('{')?..])).unwrap();
    assert_eq!(serde_json::from_str::<Value>(record).unwrap()["prompt"], HOSTILE);
    assert!(is_text(&screen), "{screen:?}");
}
