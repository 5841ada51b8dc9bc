//! `neuroshard eval`: loss and perplexity on any text or dataset.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use neuroshard_base::plot::format_duration;
use serde_json::json;

use super::model_args::ModelArgs;
use super::output::{Stdout, print_to_stderr, printable};
use super::{CommandStatus, Failure};
use crate::job::{EvalOptions, EvalReport, Evaluation, MaxBadRecords, NamedSplit};

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    model: ModelArgs,
    /// A file or directory in any format that `data prepare` reads, or a prepared dataset.
    /// Default: the run's dataset.
    #[arg(value_name = "DATA", group = "input")]
    path: Option<PathBuf>,
    /// Same as DATA.
    #[arg(long, value_name = "DATA", group = "input")]
    data: Option<PathBuf>,
    /// The part to score. Without validation files, a dataset's held-out blocks are its validation
    /// split. Default: all of DATA, or the validation split of the run's dataset.
    #[arg(long, value_name = "train|validation|test", value_parser = parse_split)]
    split: Option<NamedSplit>,
    /// Score only the first N sequences. Default: all.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    sequences: Option<u64>,
    /// Tokens per sequence. Default: as in training; for a DATA of chats, enough for them.
    #[arg(long, value_name = "TOKENS")]
    seq_len: Option<usize>,
    /// The JSON field or table column that contains the text. Default: text.
    #[arg(long, value_name = "NAME", requires = "input")]
    field: Option<String>,
    /// Skip at most this many unreadable records, as in `data prepare`.
    #[arg(long, value_name = "N|P%", requires = "input")]
    max_bad_records: Option<MaxBadRecords>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

fn parse_split(name: &str) -> Result<NamedSplit, &'static str> {
    let found = NamedSplit::ALL.into_iter().find(|split| split.to_string() == name);
    found.ok_or("expected train, validation or test")
}

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let model = args.model.open(args.seq_len)?;
    let options = EvalOptions {
        data: args.path.clone().or_else(|| args.data.clone()),
        split: args.split,
        sequences: args.sequences,
        seq_len: args.seq_len,
        field: args.field.clone(),
        max_bad_records: args.max_bad_records.unwrap_or_default(),
    };
    let report = model.evaluate_with(&options, &mut progress_printer())?;
    let EvalReport { evaluation, sources, seq_len, bits_per_byte, entropy_floor, .. } = report;
    let Evaluation { loss, tokens, sequences } = evaluation;
    if args.json {
        out.json(&json!({
            "checkpoint": model.path(),
            "step": model.step(),
            "profile": model.profile(),
            "device": model.device(),
            "loss": loss,
            "bits_per_byte": bits_per_byte,
            "perplexity": evaluation.perplexity(),
            "tokens": tokens,
            "sequences": sequences,
            "seq_len": seq_len,
            "text_bytes": report.text_bytes,
            "scored": report.scored,
            "left_out": report.left_out,
            "entropy_floor": entropy_floor,
            "sources": sources,
        }))?;
        return Ok(CommandStatus::Done);
    }
    out.line(format_args!("checkpoint   {} (step {})", model.path().display(), model.step()))?;
    out.line(format_args!("profile      {} on {}", model.profile(), model.device()))?;
    for scored in &report.scored {
        out.line(format_args!("scored       {}", printable(scored)))?;
    }
    let nothing = report.left_out.is_empty().then(|| "nothing".to_owned());
    for what in report.left_out.iter().chain(&nothing) {
        out.line(format_args!("left out     {}", printable(what)))?;
    }
    out.line(format_args!("tokens       {tokens} in {sequences} sequences of at most {seq_len}"))?;
    let bits = bits_per_byte.map_or_else(String::new, |bits| format!(", {bits:.4} bits per byte"));
    out.line(format_args!("loss         {loss:.6} nats per token{bits}"))?;
    super::summary::print_source_losses(&sources, out)?;
    out.line(format_args!("perplexity   {:.4}", evaluation.perplexity()))?;
    if let Some(floor) = entropy_floor {
        out.line(format_args!("floor        {floor:.6} nats: the lowest possible loss here"))?;
    }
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
