//! `neuroshard export`: writes a checkpoint in the Hugging Face format.

use std::path::{Path, PathBuf};

use super::next::next_commands;
use super::output::Stdout;
use super::{CommandStatus, Failure};
use crate::export;
use crate::export::{ExportDtype, ExportSummary};
use crate::files::ScratchDir;
use crate::job::{ExportedTokenizer, Model};
use crate::launch::quote;

/// Arguments of `export`.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub struct Args {
    /// A checkpoint, a run for its latest complete checkpoint, or a federation member's directory.
    #[arg(value_name = "RUN_OR_CHECKPOINT")]
    checkpoint: PathBuf,
    /// The output directory. It must be empty or not exist.
    #[arg(long, value_name = "DIR")]
    hf: PathBuf,
    /// Data type of the weights. f32 is lossless; bf16 rounds to nearest even and halves the size.
    #[arg(long, value_enum, default_value_t = Dtype::F32)]
    dtype: Dtype,
    /// Maximum bytes of weights per file. Larger models get several files and an index.
    #[arg(long, value_name = "BYTES", default_value_t = export::DEFAULT_FILE_BYTES,
          value_parser = clap::value_parser!(u64).range(1..))]
    max_file_bytes: u64,
}

/// Number formats for weights.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Dtype {
    /// IEEE binary32.
    F32,
    /// bfloat16.
    Bf16,
}

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let (model, source, _scratch) = open_model(&args.checkpoint)?;
    let dtype = match args.dtype {
        Dtype::F32 => ExportDtype::F32,
        Dtype::Bf16 => ExportDtype::Bf16,
    };
    let (ExportSummary { files, tensors, tensor_bytes }, tokenizer) =
        model.export(&args.hf, dtype, args.max_file_bytes)?;
    out.line(source)?;
    out.line(format_args!(
        "weights     {} parameters in {tensors} tensors, {:.2} MB in {files} file{}",
        model.dims().parameters(),
        tensor_bytes as f64 / 1e6,
        if files == 1 { "" } else { "s" },
    ))?;
    out.line(match tokenizer {
        ExportedTokenizer::None => "tokenizer   none, as in the imported model",
        ExportedTokenizer::Imported => "tokenizer   the imported model's, unchanged",
        ExportedTokenizer::Checkpoint => "tokenizer   the checkpoint's, unchanged",
        ExportedTokenizer::Synthetic => "tokenizer   the synthetic language's, one token per word",
    })?;
    out.line(format_args!("directory   {}", args.hf.display()))?;
    if tokenizer != ExportedTokenizer::None {
        next_commands(out, &[("try it", transformers_command(&args.hf.to_string_lossy()))])?;
    }
    Ok(CommandStatus::Done)
}

/// Opens the model, and describes its source. A member's model is first written as a run, which
/// lasts as long as the returned directory. That is not in /tmp, which is often too small.
fn open_model(path: &Path) -> Result<(Model, String, Option<ScratchDir>), Failure> {
    #[cfg(feature = "federation")]
    if crate::metrics::RunDir::new(path).is_member() {
        let scratch = ScratchDir::create_in(path)?;
        let run = scratch.path().join("run");
        let rounds = super::federation::write_model(path, &run)?;
        let source = format!("member      {} (after {rounds} rounds)", path.display());
        return Ok((Model::open(&run)?, source, Some(scratch)));
    }
    let model = Model::open(path)?;
    let source = format!("checkpoint  {} (step {})", model.path().display(), model.step());
    Ok((model, source, None))
}

/// A shell command that generates text with the exported model.
fn transformers_command(dir: &str) -> String {
    let dir = serde_json::Value::from(dir);
    let script = format!(
        "from transformers import pipeline; \
         print(pipeline(\"text-generation\", {dir})(\"The\")[0][\"generated_text\"])"
    );
    format!("python3 -c {}", quote(&script))
}

const AFTER_HELP: &str = "\
Writes config.json, model.safetensors (or model-00001-of-... with an index), tokenizer.json,
tokenizer_config.json and generation_config.json:

  transformers.AutoModelForCausalLM.from_pretrained(DIR)
  transformers.AutoTokenizer.from_pretrained(DIR)

An imported model gets its auxiliary files back: chat template, stop tokens, context length,
license. The optimizer state is not exported. `neuroshard import` does the reverse. To export during
a run, set train.export_every. See docs/HUGGINGFACE.md.";
