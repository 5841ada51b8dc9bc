//! `neuroshard export`: writes a checkpoint's model as a Hugging Face folder.

use std::path::PathBuf;

use super::checkpoint::find;
use super::next::next_commands;
use super::output::Stdout;
use super::saved_model::SavedModel;
use super::{CommandStatus, Failure, device};
use crate::backend;
use crate::data::TextCodec;
use crate::export;
use crate::export::ExportDtype;
use crate::export::ExportSummary;
use crate::export::TextFiles;
use crate::launch::quote;
use crate::train::ExportOptions;
use crate::train::StopSignal;
use crate::train::export_checkpoint;

/// Arguments of `export`.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub struct Args {
    /// A checkpoint, or a run folder for its latest complete checkpoint.
    #[arg(value_name = "RUN_OR_CHECKPOINT")]
    checkpoint: PathBuf,
    /// The output folder, for Hugging Face's transformers. It must be empty or not exist.
    #[arg(long, value_name = "DIR")]
    hf: PathBuf,
    /// Type of the weights. f32 keeps every bit. bf16 rounds to the nearest value (ties to even),
    /// and needs half the space.
    #[arg(long, value_enum, default_value_t = Dtype::F32)]
    dtype: Dtype,
    /// The most bytes of weights in a file. Larger models get several files and an index.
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
    // Only hashing computes here, on all threads.
    let kernels = device::open(&backend::Config::cpu())?;
    let saved = SavedModel::from_checkpoint(find(&args.checkpoint)?, kernels)?;
    let text = saved.text()?;
    let dims = *saved.dims();
    let options = ExportOptions {
        text: match &text {
            TextCodec::Tokenizer(tokenizer) => TextFiles::from_tokenizer(tokenizer),
            TextCodec::Synthetic(language) => TextFiles::from_language(language, dims.vocab),
        },
        seq_len: saved.config.train.seq_len,
        dtype: match args.dtype {
            Dtype::F32 => ExportDtype::F32,
            Dtype::Bf16 => ExportDtype::Bf16,
        },
        max_file_bytes: args.max_file_bytes,
        stop: StopSignal::new(),
    };
    let ExportSummary { files, tensors, tensor_bytes } =
        export_checkpoint(&saved.saved, &options, &args.hf)?;
    let has_tokenizer = args.hf.join(export::TOKENIZER_FILE).exists();
    let of = saved.saved.path().display();
    out.line(format_args!("checkpoint  {of} (step {})", saved.saved.manifest().progress.step))?;
    out.line(format_args!(
        "weights     {} parameters in {tensors} tensors, {:.2} MB in {files} file{}",
        dims.parameters(),
        tensor_bytes as f64 / 1e6,
        if files == 1 { "" } else { "s" },
    ))?;
    out.line(format_args!(
        "tokenizer   {}",
        match &text {
            _ if !has_tokenizer => "none, as in the imported folder",
            _ if saved.check_has_tokenizer().is_err() => "that of the imported folder, unchanged",
            TextCodec::Tokenizer(_) => "the checkpoint's, unchanged",
            TextCodec::Synthetic(_) => "of the synthetic language, one word per token",
        }
    ))?;
    out.line(format_args!("folder      {}", args.hf.display()))?;
    if has_tokenizer {
        next_commands(out, &[("ask it", transformers_command(&args.hf.to_string_lossy()))])?;
    }
    Ok(CommandStatus::Done)
}

/// A line for a shell that continues a text with the exported model.
fn transformers_command(dir: &str) -> String {
    let dir = serde_json::Value::from(dir);
    let script = format!(
        "from transformers import pipeline; \
         print(pipeline(\"text-generation\", {dir})(\"The\")[0][\"generated_text\"])"
    );
    format!("python3 -c {}", quote(&script))
}

const AFTER_HELP: &str = "\
The folder holds config.json, model.safetensors (or model-00001-of-... with an index), tokenizer.json,
tokenizer_config.json and generation_config.json:

  transformers.AutoModelForCausalLM.from_pretrained(DIR)
  transformers.AutoTokenizer.from_pretrained(DIR)

A model that was imported gets the files of its folder back: chat template, end tokens, context length,
licence. Does not export the optimizer state. `neuroshard import` does the reverse. To write folders
during a training, set train.export_every.
docs/HUGGINGFACE.md is the guide.";
