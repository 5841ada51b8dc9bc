//! `neuroshard verify`: checks hashes, signatures and proofs.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::output::Stdout;
use super::progress::SlowNotice;
use super::{CommandStatus, Failure, print_error};
use crate::job;
use crate::job::{Check, PathKind, TrustAnchor, Verification, VerifyOutcome};

#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub struct Args {
    /// A run, checkpoint, model, dataset, member's directory, archive, exported chain, fraud proof,
    /// inclusion proof, genesis file or invitation. A model may be OWNER/MODEL on the Hub.
    #[arg(value_parser = super::volunteer_dir::path_or_volunteer())]
    path: PathBuf,
    /// What you got from a source that you trust: a run's `chain` or state hash, the hash of an
    /// export's manifest or of another model's weights, a dataset's root or signer, or
    /// a federation's hash or genesis file.
    #[arg(long, value_name = "HASH|GENESIS_FILE", value_parser = parse_trust)]
    trust: Option<TrustAnchor>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[arg(from_global)]
    verbose: bool,
}

const AFTER_HELP: &str = "\
Examples:
  neuroshard verify runs/book
  neuroshard verify data/books

This checks whatever has a hash, and says what it has not checked. It trains nothing. To replay the
work itself, use `neuroshard audit`.

Exit codes: 0 verified, 1 something does not match, 2 it cannot be checked.";

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let notice = SlowNotice::new("verifying");
    let found = job::verify(&args.path, args.trust.as_ref())?;
    drop(notice);
    let printed =
        if args.json { out.json(&to_json(&found)) } else { print(&found, args.verbose, out) };
    let status = match found.outcome() {
        VerifyOutcome::Verified => CommandStatus::Done,
        VerifyOutcome::Invalid => CommandStatus::Failed,
        VerifyOutcome::NotCovered | VerifyOutcome::Inconclusive => CommandStatus::Unusable,
    };
    super::keep_verdict(printed, status)
}

/// Parses the value of `--trust`.
pub fn parse_trust(text: &str) -> Result<TrustAnchor, &'static str> {
    match text.parse() {
        Ok(hash) => Ok(TrustAnchor::Hash(hash)),
        Err(_) if Path::new(text).exists() => Ok(TrustAnchor::Genesis(text.into())),
        Err(_) => Err("expected a hash of 64 hexadecimal digits, or a genesis file that exists"),
    }
}

fn print(found: &Verification, is_verbose: bool, out: &mut Stdout) -> Result<(), Failure> {
    // Names come from the files, and must not be able to forge a line.
    let one_row = |text: &str| text.replace('\n', " ");
    let facts = found.facts.iter().filter(|(name, _)| is_verbose || !MINOR_FACTS.contains(name));
    for (name, value) in facts {
        let value = value.as_str().map_or_else(|| value.to_string(), one_row);
        out.line(format_args!("{:11} {value}", label(name)))?;
    }
    let mut checks = Vec::from_iter(&found.checks);
    // The limits come first, so that the checks that decide are next to the verdict.
    checks.sort_by_key(|check| (check.outcome != VerifyOutcome::NotCovered, check.outcome));
    for check in checks {
        let label = match check.outcome {
            VerifyOutcome::Verified => "verified",
            VerifyOutcome::NotCovered => "not checked",
            VerifyOutcome::Inconclusive => "NO VERDICT",
            VerifyOutcome::Invalid => "INVALID",
        };
        out.line(format_args!("{label:11} {}", one_row(&check.text)))?;
        if let Some(cause) = &check.cause {
            print_error(cause, &[]);
        }
    }
    let verdict = match found.outcome() {
        VerifyOutcome::Verified if found.kind == PathKind::FraudProof => "the fraud is proven",
        VerifyOutcome::Verified => "the checks above hold; this is not an audit",
        VerifyOutcome::Invalid => "it FAILS",
        VerifyOutcome::NotCovered | VerifyOutcome::Inconclusive => "no verdict",
    };
    out.line(format_args!("{:11} {verdict}", "result"))
}

/// The label of a fact, which fits the first column.
fn label(name: &str) -> String {
    if name == "federation_name" { "name".to_owned() } else { name.replace('_', " ") }
}

fn to_json(found: &Verification) -> Value {
    let text = |check: &Check| match &check.cause {
        Some(cause) => format!("{}: {cause}", check.text),
        None => check.text.clone(),
    };
    let outcome = found.outcome();
    let checks = found.checks.iter().map(|it| json!({ "outcome": it.outcome, "text": text(it) }));
    let mut value = json!({
        "kind": found.kind,
        "valid": outcome == VerifyOutcome::Verified,
        "outcome": outcome,
        "checks": Vec::from_iter(checks),
    });
    if outcome != VerifyOutcome::Verified {
        value["reason"] = json!(found.checks.iter().find(|it| it.outcome == outcome).map(text));
    }
    for (name, fact) in &found.facts {
        value[name] = fact.clone();
    }
    value
}

/// The facts that only `--verbose` and `--json` print.
const MINOR_FACTS: [&str; 5] = ["member", "key", "founder", "span_start", "federation_name"];
