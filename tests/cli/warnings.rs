//! Warnings reach the user, unless RUST_LOG filters them.

use std::fs;

use crate::process::{shell, train};
use crate::transcript::{self, Transcript};

#[test]
fn a_warning_is_printed_in_the_form_of_other_messages() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let run = temp.path().join("run");
    train(&run, &["train.steps=4", "train.checkpoint_every=2"]).ok();
    // The older checkpoint is intact, so the command succeeds.
    fs::write(run.join("checkpoints/00000004/weights.safetensors"), "").unwrap();
    let hash = |variable: &str| {
        let script = format!("env -u RUST_LOG {variable} \"$PROGRAM\" status \"$1\"");
        shell(&script, &[run.to_str().unwrap()]).ok().stderr
    };
    let words = hash("");
    transcript::record(&words);
    assert_eq!(hash("RUST_LOG=warn"), words);
    assert_eq!(hash("RUST_LOG=error"), "");
}
