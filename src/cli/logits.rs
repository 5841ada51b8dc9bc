//! `neuroshard checkpoint logits`: prints a checkpoint's logits as JSON.

use serde_json::json;

use super::model_args::ModelArgs;
use super::output::Stdout;
use super::{CommandStatus, Failure};

/// Arguments of `checkpoint logits`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    model: ModelArgs,
    /// The input as comma-separated token IDs, such as 1,2,3.
    #[arg(long, value_name = "TOKENS", value_delimiter = ',', required_unless_present = "prompt")]
    tokens: Vec<u32>,
    /// The input as text, tokenized as by `generate`.
    #[arg(long, value_name = "TEXT", conflicts_with = "tokens", allow_hyphen_values = true)]
    prompt: Option<String>,
    /// Print only the logits after the last token.
    #[arg(long)]
    last: bool,
}

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let mut model = args.model.open()?;
    let tokens = args.prompt.as_ref().map_or(Ok(args.tokens.clone()), |text| model.encode(text))?;
    let logits = model.logits(&tokens)?;
    let rows: Vec<&[f32]> = logits.chunks(model.dims().vocab).collect();
    let rows = if args.last { &rows[rows.len() - 1..] } else { &rows[..] };
    // The shortest decimals that round-trip to the same f32.
    out.line(json!({ "tokens": tokens, "logits": rows }))?;
    Ok(CommandStatus::Done)
}
