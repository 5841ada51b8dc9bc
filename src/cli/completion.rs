//! `neuroshard audit completion`: computes an answer of `neuroshard serve` again.

use std::fs;
use std::io::Read;
use std::path::Path;
use std::path::PathBuf;
use std::time::Instant;

use serde_json::json;

use super::device::DeviceArgs;
use super::output::Stdout;
use super::{CommandStatus, Failure};
use crate::job::Model;
use crate::serve::AnswerDifference;
use crate::serve::SavedAnswer;
use crate::serve::Usage;
use crate::serve::verify;

/// Arguments of `audit completion`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLE)]
pub struct Args {
    /// The response of the server as JSON, or all events of a stream. `-`: reads stdin.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// The model that should have written it: a run folder for its latest complete checkpoint, or a checkpoint.
    #[arg(long, value_name = "MODEL")]
    model: PathBuf,
    #[command(flatten)]
    device: DeviceArgs,
    /// Prints JSON.
    #[arg(long)]
    json: bool,
}

const EXAMPLE: &str = "\
With a server (`neuroshard serve runs/books`) in another terminal:
  curl http://127.0.0.1:8000/v1/completions -d '{\"prompt\": \"It was\"}' >answer.json
  neuroshard audit completion answer.json --model runs/books
Exit codes: 0 equal, 1 the model has not written this, 2 it cannot be checked.";

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let place = args.file.display();
    let text = read(&args.file).map_err(|error| format!("{place}: {error}"))?;
    let answer = SavedAnswer::parse(&text).map_err(|error| format!("{place}: {error}"))?;
    let positions = answer.positions();
    if positions > MAX_POSITIONS {
        return Err(format!("{place}: {positions} tokens are more than any model reads").into());
    }
    let saved = Model::open_with(&args.model, &args.device.model_options())?;
    let model = saved.load_served(positions.max(1))?;
    let signer = answer
        .record
        .signer()
        .ok_or_else(|| format!("{place}: its signature belongs to another answer"))?;
    let begun = Instant::now();
    let difference = verify(&answer, &model)?;
    let (seconds, usage) =
        (begun.elapsed().as_secs_f64(), Usage::from_choices(&answer.record.choices));
    if args.json {
        let (equal, hash) = (difference.is_none(), model.hash);
        let value = json!({
            "equal": equal, "model": hash, "difference": difference, "usage": usage, "seconds": seconds,
            "signed_by": signer,
        });
        out.json(&value)?;
    } else {
        match &difference {
            None => {
                out.line(format_args!("equal      {usage}, computed again in {seconds:.2} s"))?;
                let prompt = model.codec.decode(&answer.record.choices[0].prompt_tokens)?;
                out.line(format_args!("prompt     {}", shortened(&prompt)))?;
            }
            Some(difference) => print_difference(difference, out)?,
        }
    }
    if let Some(signer) = signer.filter(|_| !args.json) {
        match &difference {
            Some(AnswerDifference::Shown { .. }) => out.line(format_args!(
                "signature  of {signer}, for the tokens alone, which are right: anybody can have changed the rest"
            ))?,
            _ => out.line(format_args!("signed by  {signer}"))?,
        }
    }
    Ok(if difference.is_none() { CommandStatus::Done } else { CommandStatus::Failed })
}

fn read(file: &Path) -> Result<String, std::io::Error> {
    if file != Path::new("-") {
        return fs::read_to_string(file);
    }
    let mut text = String::new();
    std::io::stdin().read_to_string(&mut text)?;
    Ok(text)
}

fn print_difference(difference: &AnswerDifference, out: &mut Stdout) -> Result<(), Failure> {
    let (place, claimed, computed) = match difference {
        AnswerDifference::Token { choice, position, claimed, computed, .. } => {
            let text = |token: &Option<String>| match token {
                Some(text) => format!("{text:?}"),
                None => "the end".into(),
            };
            let place = format!("token {} of choices[{choice}]", position + 1);
            (place, text(claimed), text(computed))
        }
        AnswerDifference::Shown { field, claimed, computed } => {
            (field.clone(), shortened(claimed), shortened(computed))
        }
    };
    out.line(format_args!(
        "DIFFERENT  {place}: the answer has {claimed}, the model says {computed}"
    ))
}

/// A text in quotes. Of a long one, only the end.
fn shortened(text: &str) -> String {
    let start = text.char_indices().rev().nth(MAX_CHARS - 1).map_or(0, |(at, _)| at);
    format!("{}{:?}", if start == 0 { "" } else { "..." }, &text[start..])
}

const MAX_CHARS: usize = 200;
/// More must be an error.
const MAX_POSITIONS: usize = 1 << 20;
