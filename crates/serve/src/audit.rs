//! Replays a completion of the inference server against its receipt.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use neuroshard_audit::{AuditOutcome, AuditReport, AuditSubject};
use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_kernels::backend::Config as DeviceConfig;
use neuroshard_run::job::{MAX_TOKENS, Model, ModelOptions};
use serde_json::json;

use super::load_served;
use crate::{CompletionMismatch, SavedCompletion, Usage, verify};

/// Checks that `model` generates the response `text`, which is from the file `path`.
pub fn audit_completion(
    path: &Path,
    text: &str,
    model: &Path,
    device: DeviceConfig,
) -> Result<AuditOutcome, Diagnostic> {
    let place = path.display();
    let saved = SavedCompletion::parse(text).map_err(|error| match error {
        crate::Error::Version(_) => error.diagnose().at(&place),
        // Its text has its cause already.
        _ => format!("{place}: {error}").into(),
    })?;
    let positions = saved.positions();
    if positions > MAX_TOKENS {
        return Err(format!("{place}: {positions} tokens exceed any model's context").into());
    }
    let options = ModelOptions { context: Some(positions.max(1)), device, ..Default::default() };
    let mut report = AuditReport::new(AuditSubject::Completion);
    report.named(format!("the model {}", model.display()));
    let model = Model::open_as_recorded(model, &options)?;
    model.check_is_grid("audits")?;
    let model = Arc::new(load_served(&model, positions.max(1))?);
    let signer = saved.receipt.signer();
    let signer = signer.ok_or_else(|| format!("{place}: the receipt's signature is invalid"))?;
    let started = Instant::now();
    let mismatch = verify(&saved, &model)?;
    let seconds = started.elapsed().as_secs_f64();
    let usage = Usage::from_choices(&saved.receipt.choices);
    if let Some(mismatch) = &mismatch {
        report_mismatch(mismatch, &mut report);
    } else {
        for same in saved.receipt.choices.chunk_by(|a, b| a.prompt_tokens == b.prompt_tokens) {
            let prompt = model.tokenizer.decode(&same[0].prompt_tokens)?;
            report.fact("prompt", format!("{:?}", shortened(&prompt)));
        }
        report_settings(&saved, &mut report);
        report.equal(usage.to_string());
    }
    match (signer, &mismatch) {
        (Some(signer), Some(CompletionMismatch::Shown { .. })) => report.limit(format!(
            "The signature of {signer} covers only the tokens, which are correct. Anyone could \
             have changed the rest."
        )),
        (Some(signer), _) => report.fact("signed by", signer.to_string()),
        (None, _) => (),
    }
    let details = json!({
        "model": model.hash, "difference": mismatch, "usage": usage, "seconds": seconds,
        "signed_by": signer, "receipt": saved.receipt,
    });
    Ok(AuditOutcome { report, details })
}

/// What the user must compare with the request.
fn report_settings(saved: &SavedCompletion, report: &mut AuditReport) {
    let receipt = &saved.receipt;
    report.fact("sampling", json!(receipt.sampling).to_string());
    let limits = receipt.choices.iter().filter_map(|choice| choice.max_tokens);
    let limit = limits.fold(receipt.max_tokens, usize::min);
    let stop = shortened(&format!("{:?}", receipt.stop));
    report.fact("max_tokens", format!("{limit}, stop {stop}"));
    if !receipt.output.is_default() {
        // In full: a schema can dictate the whole answer.
        report.fact("output", json!(receipt.output).to_string());
    }
    if receipt.echo {
        report.fact("echo", "the text begins with the prompt");
    }
    if !receipt.logit_bias.is_empty() {
        report.fact("logit_bias", json!(receipt.logit_bias).to_string());
    }
    if !receipt.token_rules.is_empty() {
        report.fact("token_rules", json!(receipt.token_rules).to_string());
    }
}

fn report_mismatch(mismatch: &CompletionMismatch, report: &mut AuditReport) {
    let (place, claimed, computed) = match mismatch {
        CompletionMismatch::Token { choice, position, claimed, computed, .. } => {
            let text = |token: &Option<String>| match token {
                Some(text) => format!("{text:?}"),
                None => "the end".into(),
            };
            let place = format!("token {} of choices[{choice}]", position + 1);
            (place, text(claimed), text(computed))
        }
        CompletionMismatch::Shown { field, claimed, computed } => {
            (shortened(field), shortened(claimed), shortened(computed))
        }
    };
    report.different(place, format!("the response has {claimed}, the replay gives {computed}"));
}

/// `text`, or only its end if it is long.
fn shortened(text: &str) -> String {
    let start = text.char_indices().rev().nth(MAX_CHARS - 1).map_or(0, |(at, _)| at);
    format!("{}{}", if start == 0 { "" } else { "..." }, &text[start..])
}

const MAX_CHARS: usize = 200;
