//! `neuroshard export`: writes a checkpoint in the Hugging Face format, or as GGUF.

use std::path::{Path, PathBuf};

use neuroshard_base::files::ScratchDir;
use neuroshard_base::shell::quote;
use neuroshard_kernels::ops::Precision;
use neuroshard_train::export;
use neuroshard_train::export::{ExportDtype, ExportSummary};

use super::next::next_commands;
use super::output::Stdout;
use super::{CommandStatus, Failure};
use crate::job::{ExportedTokenizer, Model};

#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP, group = clap::ArgGroup::new("format").required(true))]
pub struct Args {
    /// A checkpoint, a run for its latest complete checkpoint, or a federation member's directory.
    #[arg(value_name = "RUN_OR_CHECKPOINT")]
    checkpoint: PathBuf,
    /// Write a Hugging Face directory. It must be empty or not exist.
    #[arg(long, value_name = "DIR", group = "format")]
    hf: Option<PathBuf>,
    /// Write a GGUF file for llama.cpp. It must not exist.
    #[arg(long, value_name = "FILE", group = "format", conflicts_with = "max_file_bytes")]
    gguf: Option<PathBuf>,
    /// Write only the LoRA adapter, for PEFT. --hf and --gguf merge it into the model.
    #[arg(long, value_name = "DIR", group = "format",
          conflicts_with_all = ["dtype", "master_weights", "max_file_bytes"])]
    adapter: Option<PathBuf>,
    /// Data type of the weights. Default: f32 for --hf, f16 for --gguf.
    #[arg(long, value_enum)]
    dtype: Option<Dtype>,
    /// Export the optimizer's f32 master weights, to train them further elsewhere. By default,
    /// weights are rounded to bf16 wherever eval, chat and serve round them.
    #[arg(long)]
    master_weights: bool,
    /// Maximum bytes of weights per file. Larger models get several files and an index.
    #[arg(long, value_name = "BYTES", default_value_t = export::DEFAULT_FILE_BYTES,
          value_parser = clap::value_parser!(u64).range(1..))]
    max_file_bytes: u64,
}

/// Number formats for weights.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Dtype {
    /// No further rounding.
    F32,
    /// Half the size.
    Bf16,
    /// Half the size, more precise.
    F16,
    /// 8.5 bits per weight. GGUF only.
    #[value(name = "q8_0", alias = "Q8_0")]
    Q8_0,
}

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let (model, source, _scratch) = open_model(&args.checkpoint)?;
    let dtype =
        match args.dtype.unwrap_or(if args.gguf.is_some() { Dtype::F16 } else { Dtype::F32 }) {
            Dtype::F32 => ExportDtype::F32,
            Dtype::Bf16 => ExportDtype::Bf16,
            Dtype::F16 => ExportDtype::F16,
            Dtype::Q8_0 => ExportDtype::Q8_0,
        };
    let precision = if args.master_weights { Precision::F32 } else { model.precision() };
    if let Some(dir) = &args.hf {
        let (summary, tokenizer) = model.export(dir, dtype, precision, args.max_file_bytes)?;
        print_summary(&model, &source, summary, precision, out)?;
        print_directory(dir, tokenizer, out)?;
    }
    if let Some(dir) = &args.adapter {
        let ExportSummary { tensors, tensor_bytes, .. } = model.export_adapter(dir)?;
        out.line(&source)?;
        out.line(format_args!(
            "adapter     {tensors} tensors, {:.2} MB",
            tensor_bytes as f64 / 1e6
        ))?;
        out.line(format_args!("directory   {}", dir.display()))?;
        out.line(format_args!("load it     peft.PeftModel.from_pretrained(base_model, {dir:?})"))?;
    }
    if let Some(file) = &args.gguf {
        let summary = model.export_gguf(file, dtype, precision)?;
        print_summary(&model, &source, summary, precision, out)?;
        out.line(format_args!("file        {}", file.display()))?;
        let command = format!("llama-server -m {}", quote(file));
        next_commands(out, &[("try it", command)])?;
    }
    Ok(CommandStatus::Done)
}

fn print_summary(
    model: &Model,
    source: &str,
    summary: ExportSummary,
    precision: Precision,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let ExportSummary { files, tensors, tensor_bytes } = summary;
    out.line(source)?;
    out.line(format_args!(
        "weights     {} parameters in {tensors} tensors, {:.2} MB in {files} file{}",
        model.dims().parameters(),
        tensor_bytes as f64 / 1e6,
        if files == 1 { "" } else { "s" },
    ))?;
    if precision != model.precision() {
        out.line("values      f32 master weights; eval, chat and serve round them to bf16")?;
    } else if precision != Precision::F32 {
        out.line("values      matrices rounded to bf16, as in eval, chat and serve")?;
        out.line("            (--master-weights exports them unrounded)")?;
    }
    Ok(())
}

fn print_directory(
    dir: &Path,
    tokenizer: ExportedTokenizer,
    out: &mut Stdout,
) -> Result<(), Failure> {
    out.line(match tokenizer {
        ExportedTokenizer::None => "tokenizer   none, as in the imported model",
        ExportedTokenizer::Imported => "tokenizer   the imported model's, unchanged",
        ExportedTokenizer::Checkpoint => "tokenizer   the checkpoint's, unchanged",
        ExportedTokenizer::Synthetic => "tokenizer   the synthetic language's, one token per word",
    })?;
    out.line(format_args!("directory   {}", dir.display()))?;
    if tokenizer != ExportedTokenizer::None {
        next_commands(out, &[("try it", transformers_command(&dir.to_string_lossy()))])?;
    }
    Ok(())
}

/// Opens the model, and describes its source. A member's model is first written as a run, which
/// lasts as long as the returned directory. That is not in /tmp, which is often too small.
fn open_model(path: &Path) -> Result<(Model, String, Option<ScratchDir>), Failure> {
    #[cfg(feature = "federation")]
    if neuroshard_base::metrics::RunDir::new(path).is_member() {
        let scratch = ScratchDir::create_in(path)?;
        let run = scratch.path().join("run");
        let rounds = crate::job::federation::NodeDir::new(path).write_model(&run)?;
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
--hf writes config.json, model.safetensors (or model-00001-of-... with an index),
tokenizer.json, tokenizer_config.json and generation_config.json:

  transformers.AutoModelForCausalLM.from_pretrained(DIR)
  transformers.AutoTokenizer.from_pretrained(DIR)

--gguf writes one file with the weights, the tokenizer and the chat template.

An imported model gets its auxiliary files back: chat template, stop tokens, context length,
license. The optimizer state is not exported. `neuroshard import` does the reverse. To export during
a run, set train.export_every. See docs/how-to/import-and-export.md.";
