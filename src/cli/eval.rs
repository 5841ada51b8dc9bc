//! `neuroshard eval`: loss and perplexity on any text or dataset.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use neuroshard_base::units::format_duration;
use serde_json::json;

use super::model_args::{ModelArgs, describe_source};
use super::output::{Stdout, print_to_stderr};
use super::{CommandStatus, Failure};
use crate::job::{EvalOptions, EvalReport, Evaluation, Model, NamedSplit};

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    model: ModelArgs,
    /// The text to score: a file, a directory or a prepared dataset. Default: the held-out text
    /// that the run scored, which gives the loss that `train` printed.
    data: Option<PathBuf>,
    /// Score all of one part of the data. Without validation files, a dataset's held-out text is
    /// its validation split.
    #[arg(long, value_name = "train|validation|test", value_parser = parse_split)]
    split: Option<NamedSplit>,
    /// Estimate the loss from the first N sequences.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    sequences: Option<u64>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Tokens per sequence. Default: as in training; for a DATA of chats, enough for them.
    #[arg(long, value_name = "TOKENS", help_heading = "Advanced")]
    seq_len: Option<usize>,
    /// Instead of a loss, print the logits for these token IDs as JSON, to compare them with
    /// another implementation's. Separate the IDs with commas.
    #[arg(long, value_name = "IDS", value_delimiter = ',', help_heading = "Advanced")]
    #[arg(conflicts_with_all = ["data", "split", "sequences", "seq_len"])]
    logits: Vec<u32>,
}

const EXAMPLES: &str = "\
Examples:
  neuroshard eval runs/book
  neuroshard eval runs/book --split validation   # all of the held-out text
  neuroshard eval runs/book books/ --sequences 16";

fn parse_split(name: &str) -> Result<NamedSplit, &'static str> {
    let found = NamedSplit::ALL.into_iter().find(|split| split.to_string() == name);
    found.ok_or("expected train, validation or test")
}

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    if !args.logits.is_empty() {
        return print_logits(args, out);
    }
    let model = args.model.open_to_measure(args.seq_len)?;
    let options = EvalOptions {
        data: args.data.clone(),
        split: args.split,
        sequences: args.sequences,
        seq_len: args.seq_len,
        ..EvalOptions::default()
    };
    let report = model.evaluate_with(&options, &mut progress_printer())?;
    print_report(args, &model, report, out)
}

fn print_report(
    args: &Args,
    model: &Model,
    report: EvalReport,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    let EvalReport { evaluation, sources, seq_len, bits_per_byte, .. } = report;
    let Evaluation { loss, tokens, sequences, endings, .. } = evaluation;
    if args.json {
        out.json(&json!({
            "checkpoint": model.path(),
            "step": model.step(),
            "profile": model.profile(),
            "device": model.device(),
            "loss": loss,
            "is_estimate": report.is_estimate,
            "bits_per_byte": bits_per_byte,
            "perplexity": evaluation.perplexity(),
            "tokens": tokens,
            "sequences": sequences,
            "seq_len": seq_len,
            "text_bytes": report.text_bytes,
            "scored": report.scored,
            "left_out": report.left_out,
            "sources": sources,
            "answers": endings.answers,
            "answers_ended": endings.ended,
        }))?;
        return Ok(CommandStatus::Done);
    }
    let (kind, source) = describe_source(model);
    out.line(format_args!("{kind:13}{source}"))?;
    out.line(format_args!("profile      {} on {}", model.profile(), model.device()))?;
    for scored in &report.scored {
        out.line(format_args!("scored       {scored}"))?;
    }
    for what in &report.left_out {
        out.line(format_args!("left out     {what}"))?;
    }
    out.line(format_args!("tokens       {tokens} in {sequences} sequences of at most {seq_len}"))?;
    let bits = bits_per_byte.map_or_else(String::new, |bits| format!(", {bits:.4} bits per byte"));
    let estimate = if report.is_estimate { " (estimated from a sample)" } else { "" };
    out.line(format_args!("loss         {loss:.4} nats per token{bits}{estimate}"))?;
    for source in &sources {
        out.line(format_args!("{:13}{}", "", super::summary::source_loss(source)))?;
    }
    out.line(format_args!("perplexity   {:.2}", evaluation.perplexity()))?;
    if endings.answers > 0 {
        out.line(format_args!("answers      {endings}"))?;
    }
    Ok(CommandStatus::Done)
}

fn print_logits(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let mut model = args.model.open_to_measure(None)?;
    let logits = model.logits(&args.logits)?;
    let rows: Vec<&[f32]> = logits.chunks(model.dims().vocab).collect();
    // The shortest decimals that round-trip to the same f32.
    out.line(json!({ "tokens": args.logits, "logits": rows }))?;
    Ok(CommandStatus::Done)
}

/// Prints a progress line to stderr periodically.
fn progress_printer() -> impl FnMut(&Evaluation, u64) {
    let mut begun = Instant::now();
    let mut last_line = Instant::now();
    move |&Evaluation { loss, sequences, .. }, total| {
        // Restart the timer at the first sequence of each dataset of a mixture.
        if sequences == 1 {
            begun = Instant::now();
        } else if last_line.elapsed() >= TIME_PER_LINE {
            last_line = Instant::now();
            let each = begun.elapsed().as_secs_f64() / (sequences - 1) as f64;
            let left = format_duration((each * total.saturating_sub(sequences) as f64).round());
            print_to_stderr(format_args!(
                "{sequences} of {total} sequences, loss {loss:.4} so far, {left} left\n"
            ));
        }
    }
}

const TIME_PER_LINE: Duration = Duration::from_secs(10);
