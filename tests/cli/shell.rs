//! Completions in a real bash.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use crate::process::{PROGRAM, neuroshard};
use crate::transcript::Transcript;

/// Runs a tool if this machine has it. If not, prints that the test was skipped.
fn tool(name: &str, args: &[&str]) -> Option<Output> {
    let ran = Command::new(name).args(args).env("PROGRAM", PROGRAM).output();
    if ran.is_err() {
        eprintln!("SKIPPED no-shell: {name} is not installed");
    }
    ran.ok()
}

fn said(output: &Output) -> String {
    let out = &output.stdout;
    let err = &output.stderr;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(err));
    assert!(err.is_empty(), "{}", String::from_utf8_lossy(err));
    String::from_utf8_lossy(out).into_owned()
}

/// The completions that bash offers for the last word of a line.
fn offered(script: &Path, words: &[&str]) -> Option<Vec<String>> {
    let ask = r#"
        source "$1"; shift
        complete -p neuroshard | grep -q -- '-F _neuroshard' ||
            { echo "nothing is registered" >&2; exit 1; }
        COMP_WORDS=(neuroshard "$@"); COMP_CWORD=$#
        _neuroshard neuroshard "${COMP_WORDS[COMP_CWORD]}" "${COMP_WORDS[COMP_CWORD - 1]}"
        printf '%s\n' "${COMPREPLY[@]}""#;
    let args = ["--noprofile", "--norc", "-c", ask, "bash", script.to_str().unwrap()];
    let output = tool("bash", &[&args, words].concat())?;
    Some(said(&output).lines().map(str::to_owned).collect())
}

#[test]
fn bash_completes_commands_flags_and_values() {
    let temp = tempfile::tempdir().unwrap();
    let script = temp.path().join("neuroshard.bash");
    fs::write(&script, neuroshard(&["completions", "bash"]).ok().stdout).unwrap();
    let cases: [(&[&str], &[&str]); 5] = [
        (&["tr"], &["train"]),
        (&["train", "--resume-"], &["--resume-or-start"]),
        (&["ve"], &["verify"]),
        (&["prepare", "--voc"], &["--vocab-size"]),
        (&["completions", "f"], &["fish"]),
    ];
    for (words, expected) in cases {
        let Some(offered) = offered(&script, words) else { return };
        assert_eq!(offered, expected, "{words:?}");
    }
}

#[test]
fn every_shell_has_completions() {
    let _transcript = Transcript::start();
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let script = neuroshard(&["completions", shell]).ok().stdout;
        for word in ["neuroshard", "simulate", "completions", "vocab-size", "settings"] {
            assert!(script.contains(word), "{shell}: no {word}");
        }
    }
    neuroshard(&["completions", "tcsh"]).refused(2);
}
