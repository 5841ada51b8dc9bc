//! `neuroshard checkpoint logits`: prints a checkpoint's logits as JSON.

use serde_json::json;

use super::model_args::ModelArgs;
use super::output::Stdout;
use super::{CommandStatus, Failure};

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    model: ModelArgs,
    /// The input as comma-separated token IDs, such as 1,2,3.
    #[arg(long, value_name = "TOKENS", value_delimiter = ',', required = true)]
    tokens: Vec<u32>,
}

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let mut model = args.model.open(None)?;
    let logits = model.logits(&args.tokens)?;
    let rows: Vec<&[f32]> = logits.chunks(model.dims().vocab).collect();
    // The shortest decimals that round-trip to the same f32.
    out.line(json!({ "tokens": args.tokens, "logits": rows }))?;
    Ok(CommandStatus::Done)
}
