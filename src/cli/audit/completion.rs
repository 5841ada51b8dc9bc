//! `neuroshard audit FILE --model MODEL`: replays a completion from `neuroshard serve`.

use std::fs;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use neuroshard_serve::{CompletionMismatch, SavedCompletion, Usage, verify};
use serde_json::json;

use super::Args;
use crate::cli::output::{Stdout, printable};
use crate::cli::{CommandStatus, Failure};
use crate::config::RunConfig;
use crate::job::{MAX_TOKENS, Model, ModelOptions, PathKind};

pub fn run(args: &Args, model: &Path, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let place = args.path.display();
    let text = read(&args.path).map_err(|error| Failure::from(error).at(&place))?;
    let saved = SavedCompletion::parse(&text).map_err(|error| format!("{place}: {error}"))?;
    let positions = saved.positions();
    if positions > MAX_TOKENS {
        return Err(format!("{place}: {positions} tokens exceed any model's context").into());
    }
    let device = RunConfig::load(None, &args.overrides)?.device;
    let options = ModelOptions { context: Some(positions.max(1)), device, ..Default::default() };
    let model = Model::open_with(model, &options)?;
    model.check_is_grid("audits")?;
    let model = Arc::new(model.load_served(positions.max(1))?);
    let signer = saved.receipt.signer();
    let signer = signer.ok_or_else(|| format!("{place}: the receipt's signature is invalid"))?;
    let started = Instant::now();
    let mismatch = verify(&saved, &model)?;
    let seconds = started.elapsed().as_secs_f64();
    let usage = Usage::from_choices(&saved.receipt.choices);
    let status = if mismatch.is_none() { CommandStatus::Done } else { CommandStatus::Failed };
    if args.json {
        out.json(&json!({
            "kind": PathKind::Completion,
            "equal": mismatch.is_none(), "model": model.hash, "difference": mismatch,
            "usage": usage, "seconds": seconds, "signed_by": signer, "receipt": saved.receipt,
        }))?;
        return Ok(status);
    }
    if let Some(mismatch) = &mismatch {
        print_mismatch(mismatch, out)?;
    } else {
        out.line(format_args!("equal      {usage}, replayed in {seconds:.2} s"))?;
        for same in saved.receipt.choices.chunk_by(|a, b| a.prompt_tokens == b.prompt_tokens) {
            let prompt = model.tokenizer.decode(&same[0].prompt_tokens)?;
            out.line(format_args!("prompt     {:?}", shortened(&prompt)))?;
        }
        print_settings(&saved, out)?;
    }
    match (signer, mismatch) {
        (Some(signer), Some(CompletionMismatch::Shown { .. })) => out.line(format_args!(
            "signature  of {signer} covers only the tokens, which are correct; anyone could have \
             changed the rest"
        ))?,
        (Some(signer), _) => out.line(format_args!("signed by  {signer}"))?,
        (None, _) => (),
    }
    Ok(status)
}

/// What the user must compare with the request.
fn print_settings(saved: &SavedCompletion, out: &mut Stdout) -> Result<(), Failure> {
    out.line(format_args!("sampling   {}", json!(saved.receipt.sampling)))?;
    let limits = saved.receipt.choices.iter().filter_map(|choice| choice.max_tokens);
    let limit = limits.fold(saved.receipt.max_tokens, usize::min);
    let stop = shortened(&format!("{:?}", saved.receipt.stop));
    out.line(format_args!("max_tokens {limit}, stop {stop}"))?;
    if !saved.receipt.output.is_default() {
        // In full: a schema can dictate the whole answer.
        let options = printable(&json!(saved.receipt.output).to_string());
        out.line(format_args!("output     {options}"))?;
    }
    if saved.receipt.echo {
        out.line(format_args!("echo       the text begins with the prompt"))?;
    }
    if !saved.receipt.logit_bias.is_empty() {
        out.line(format_args!("logit_bias {}", json!(saved.receipt.logit_bias)))?;
    }
    Ok(())
}

fn read(file: &Path) -> Result<String, std::io::Error> {
    if file != Path::new("-") {
        return fs::read_to_string(file);
    }
    let mut text = String::new();
    std::io::stdin().read_to_string(&mut text)?;
    Ok(text)
}

fn print_mismatch(mismatch: &CompletionMismatch, out: &mut Stdout) -> Result<(), Failure> {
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
            let show = |json: &str| printable(&shortened(json));
            (shortened(field), show(claimed), show(computed))
        }
    };
    out.line(format_args!(
        "DIFFERENT  {place}: the response has {claimed}, the replay gives {computed}"
    ))
}

/// `text`, or only its end if it is long.
fn shortened(text: &str) -> String {
    let start = text.char_indices().rev().nth(MAX_CHARS - 1).map_or(0, |(at, _)| at);
    format!("{}{}", if start == 0 { "" } else { "..." }, &text[start..])
}

const MAX_CHARS: usize = 200;
