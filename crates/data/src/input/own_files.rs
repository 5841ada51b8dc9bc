//! Recognizes this program's own directories and secrets, which must never become training data.
//!
//! They often lie next to the text, because commands write into the working directory. A dataset
//! can be decoded, and the members of a federation fetch it, so a secret in it would be published.

use std::fs;
use std::io::Read;
use std::path::Path;

use neuroshard_base::crypto::KEY_FILE;
use neuroshard_base::files;
use neuroshard_base::metrics::RunDir;

use super::is_prepared;

/// What `dir` is, if this program wrote all of it.
pub(super) fn own_directory(dir: &Path) -> Option<&'static str> {
    let has_all = |names: &[&str]| names.iter().all(|name| dir.join(name).exists());
    LAYOUTS.iter().find(|(names, _)| has_all(names)).map(|(_, what)| *what)
}

/// Why a directory that was found inside another one is skipped. Unlike a directory that the user
/// names, it is also skipped if a command may only have begun to fill it.
pub(super) fn reason_to_skip(dir: &Path) -> Option<&'static str> {
    let is_demo = || {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).any(|path| has_key(&path))
    };
    if is_prepared(dir) {
        Some("prepared data")
    } else if let Some(what) = own_directory(dir) {
        Some(what)
    } else if has_key(dir) {
        Some("it holds a secret key")
    } else {
        (RunDir::new(dir).genesis().is_file() && is_demo()).then_some("a federation's demo")
    }
}

fn has_key(dir: &Path) -> bool {
    let mut start = [0; KEY_PREFIX.len()];
    let Ok(mut file) = files::open_regular(&dir.join(KEY_FILE)) else { return false };
    file.read_exact(&mut start).is_ok() && start == KEY_PREFIX.as_bytes()
}

/// The secret in the file `path`, whose contents begin with `start`.
pub(super) fn secret_in(path: &Path, start: &[u8]) -> Option<&'static str> {
    // A link may have any name.
    let is_named = |prefix: &str| {
        let target = fs::canonicalize(path).unwrap_or_default();
        let mut names = [path, &target].into_iter().filter_map(Path::file_name);
        names.any(|name| name.to_string_lossy().starts_with(prefix))
    };
    let text = String::from_utf8_lossy(start);
    // Logs and notes have other text around the secret.
    let has_code = |prefix: &str| {
        text.match_indices(prefix).any(|(at, _)| begins_with_code(&text[at + prefix.len()..]))
    };
    let has_secret_key = text.match_indices(KEY_PREFIX).any(|(at, _)| {
        let rest = text[at + KEY_PREFIX.len()..].trim_start_matches(|c: char| c.is_ascii_digit());
        rest.strip_prefix(' ').is_some_and(begins_with_code)
    });
    if has_secret_key {
        Some("a secret key")
    } else if has_code("neuroshard") {
        Some("an invitation")
    } else if has_code("neuro-") {
        Some("a customer's API key")
    } else if start.len() == PRIVACY_SECRET_BYTES && is_named("privacy-secret") {
        Some("the secret of a private run")
    } else if text.starts_with('{') && text.contains("\"token\":") && is_named("rendezvous") {
        Some("the secret with which the ranks of a job meet")
    } else {
        None
    }
}

/// Whether `path`, which begins with `start`, is a report that `status --out` wrote, or the card or
/// the manifest beside an exported GGUF file.
pub(super) fn is_report(path: &Path, start: &[u8]) -> bool {
    let name = path.to_string_lossy();
    [REPORT_START, RESULTS_START].iter().any(|it| start.starts_with(it.as_bytes()))
        || [".gguf.README.md", ".gguf.provenance.json", ".gguf.inputs.jsonl"]
            .iter()
            .any(|it| name.ends_with(it))
}

/// Whether `text` begins with an encoded secret, which is longer than any word.
fn begins_with_code(text: &str) -> bool {
    let code = text.as_bytes().get(..MIN_CODE_CHARS);
    code.is_some_and(|code| code.iter().all(|it| it.is_ascii_lowercase() || it.is_ascii_digit()))
}

/// The entries that together identify a directory, and what it then is.
const LAYOUTS: [(&[&str], &str); 11] = [
    (&["config.toml", "device.json"], "a run"),
    (&["config.toml", "metrics.jsonl"], "a run"),
    (&["device.json", "checkpoints"], "a run"),
    (&["manifest.json", "weights.safetensors"], "a checkpoint"),
    (&["genesis.toml", KEY_FILE], "a member's directory"),
    (&["genesis.toml", "spool"], "a member's directory"),
    (&["machines.json", "invitation"], "a pool's directory"),
    (&["rounds", "updates", "snapshots"], "a federation's history"),
    (&["config.json", "model.safetensors"], "a model"),
    (&["config.json", "model.safetensors.index.json"], "a model"),
    (&["adapter_config.json", "adapter_model.safetensors"], "a LoRA adapter"),
];
const REPORT_START: &str = "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\n\
    <meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; style-src";
const RESULTS_START: &str = "model,text,state,verdict,step,";
/// A version follows it.
const KEY_PREFIX: &str = "neuroshard key ";
const PRIVACY_SECRET_BYTES: usize = 32;
/// The shortest secret is a key in hexadecimal.
const MIN_CODE_CHARS: usize = 64;
