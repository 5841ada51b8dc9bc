//! `neuroshard eval`: loss and perplexity on held-out data.

use std::path::PathBuf;

use serde_json::json;

use super::model_args::ModelArgs;
use super::output::Stdout;
use super::{CommandStatus, Failure};
use crate::job::{EvalOptions, EvalReport, Evaluation};

/// Arguments of `eval`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    model: ModelArgs,
    /// A dataset created by `data prepare`. Default: the held-out split of the run's dataset.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Evaluate only the first N held-out sequences. Default: all.
    #[arg(long, value_name = "N")]
    sequences: Option<u64>,
    /// Tokens per sequence. Default: as in training.
    #[arg(long, value_name = "TOKENS")]
    seq_len: Option<usize>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let model = args.model.open()?;
    let options =
        EvalOptions { data: args.data.clone(), sequences: args.sequences, seq_len: args.seq_len };
    let EvalReport { evaluation, sources, heldout_sequences, bits_per_byte, entropy_floor } =
        model.evaluate(&options)?;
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
            "entropy_floor": entropy_floor,
            "sources": sources,
        }))?;
        return Ok(CommandStatus::Done);
    }
    out.line(format_args!("checkpoint   {} (step {})", model.path().display(), model.step()))?;
    out.line(format_args!("profile      {} on {}", model.profile(), model.device()))?;
    out.line(format_args!(
        "tokens       {tokens} in {sequences} held-out sequences of {heldout_sequences}"
    ))?;
    let bits = bits_per_byte.map_or_else(String::new, |bits| format!(", {bits:.4} bits per byte"));
    out.line(format_args!("loss         {loss:.6} nats per token{bits}"))?;
    super::summary::print_source_losses(&sources, out)?;
    out.line(format_args!("perplexity   {:.4}", evaluation.perplexity()))?;
    if let Some(floor) = entropy_floor {
        out.line(format_args!("floor        {floor:.6} nats: the lowest possible loss here"))?;
    }
    Ok(CommandStatus::Done)
}
