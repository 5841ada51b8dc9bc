//! `neuroshard export`: writes a model for transformers, llama.cpp or PEFT.

use std::path::PathBuf;

use neuroshard_audit::FoundExport;
use neuroshard_base::shell::quote;
use neuroshard_formats::export::DEFAULT_FILE_BYTES;
use neuroshard_run::job::TOKENIZER_FILE;
use neuroshard_train::provenance::{
    ExportLocation, ExportManifest, ModelOrigin, check_destination,
};
use serde_json::json;

use super::model_args::{UncheckedArg, describe_source};
use super::next::next_commands;
use super::output::Stdout;
use super::terminal::count;
use super::{CommandStatus, Failure};
use crate::job::{
    ExportAudit, ExportDtype, ExportFormat, ExportSummary, ExportedWeights, Model, ModelOptions,
};

#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub struct Args {
    /// A run, a checkpoint, a member's directory, a Hugging Face model or an adapter.
    /// `volunteer` is the model that your volunteer trains.
    #[arg(value_parser = super::volunteer_dir::path_or_volunteer())]
    model: PathBuf,
    /// The directory or file to create.
    out: PathBuf,
    /// hf for transformers, gguf for llama.cpp, or adapter for PEFT. Default: gguf if OUT ends in
    /// .gguf, and otherwise hf. hf:BYTES limits the weights per file, which is 5 GB by default.
    #[arg(long, value_parser = parse_format)]
    format: Option<FormatName>,
    /// The number format of the weights. Default: f32 for hf, and f16 for gguf.
    #[arg(long, value_enum)]
    dtype: Option<Dtype>,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
    /// Export a private run of an earlier release whose tokenizer has words of its text.
    #[arg(long)]
    reveal_tokenizer: bool,
    /// Export a model that was trained on a private text without noise, and may recite it.
    #[arg(long)]
    reveal_private_text: bool,
    #[command(flatten)]
    unchecked: UncheckedArg,
}

/// The values of `--format`.
#[derive(Clone, Copy, Debug)]
enum FormatName {
    Hf { max_file_bytes: u64 },
    Gguf,
    Adapter,
}

/// Number formats for weights.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Dtype {
    /// Exactly the weights that chat, serve and eval use.
    F32,
    /// Half the size.
    Bf16,
    /// Half the size, more precise.
    F16,
    /// 8.5 bits per weight. GGUF only.
    #[value(name = "q8_0", alias = "Q8_0")]
    Q8_0,
    /// The optimizer's unrounded f32 weights, to train them further elsewhere.
    Master,
}

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let format = args.export_format()?;
    // Opening a model downloads it, or hashes all of it.
    check_destination(&args.out, format)?;
    let options = ModelOptions { member_weights: args.unchecked.weights(), ..Default::default() };
    let model = Model::open_with(&args.model, &options)?;
    let export = match (args.reveal_private_text, args.reveal_tokenizer) {
        (true, _) => Model::export_revealing_text,
        (false, true) => Model::export_revealing_tokenizer,
        (false, false) => Model::export,
    };
    let summary = export(&model, &args.out, format)?;
    let manifest = ExportLocation::new(&args.out).read_manifest()?;
    if let ModelOrigin::Federation(origin) = &manifest.origin
        && let Some(warning) = origin.conviction_warning()
    {
        tracing::warn!("{warning}");
    }
    if let Some(warning) = manifest.inherited_warning() {
        tracing::warn!("{warning}");
    }
    if let (ModelOrigin::Federation(origin), Some(_)) = (&manifest.origin, model.rounds()) {
        super::federation::warn_of_missing_history(&args.model, origin);
    }
    // `ExportAudit::open` would refuse a name that only an auditor has to distrust.
    if let Some(found) = FoundExport::find(&args.out)?
        && let Some(why) = ExportAudit::new(found)?.obstacle()?
    {
        tracing::warn!("no independent audit of this export can pass, because {why}");
    }
    if !args.json {
        print_summary(args, &model, &manifest, summary, out)?;
        return Ok(CommandStatus::Done);
    }
    let name = match format {
        ExportFormat::HuggingFace { .. } => "hf",
        ExportFormat::Gguf(_) => "gguf",
        ExportFormat::Adapter => "adapter",
    };
    out.json(&json!({
        "model": model.path().to_string_lossy(), "step": model.step(), "rounds": model.rounds(),
        "out": args.out.to_string_lossy(), "format": name, "files": summary.files,
        "tensors": summary.tensors, "tensor_bytes": summary.tensor_bytes,
        "manifest": manifest.hash(),
    }))?;
    Ok(CommandStatus::Done)
}

impl Args {
    fn export_format(&self) -> Result<ExportFormat, Failure> {
        let weights = |default| match self.dtype.unwrap_or(default) {
            Dtype::F32 => ExportedWeights::Rounded(ExportDtype::F32),
            Dtype::Bf16 => ExportedWeights::Rounded(ExportDtype::Bf16),
            Dtype::F16 => ExportedWeights::Rounded(ExportDtype::F16),
            Dtype::Q8_0 => ExportedWeights::Rounded(ExportDtype::Q8_0),
            Dtype::Master => ExportedWeights::Master,
        };
        let extension = self.out.extension().unwrap_or_default().to_string_lossy().to_lowercase();
        if self.format.is_none() && OTHER_FORMATS.contains(&extension.as_str()) {
            let failure = Failure::new(format!("cannot write a model as one .{extension} file"));
            return Err(failure.with_remedy("name a directory for transformers, or a .gguf file"));
        }
        let implied = if extension == "gguf" {
            FormatName::Gguf
        } else {
            FormatName::Hf { max_file_bytes: DEFAULT_FILE_BYTES }
        };
        match self.format.unwrap_or(implied) {
            FormatName::Hf { max_file_bytes } => {
                Ok(ExportFormat::HuggingFace { weights: weights(Dtype::F32), max_file_bytes })
            }
            FormatName::Gguf => Ok(ExportFormat::Gguf(weights(Dtype::F16))),
            FormatName::Adapter if self.dtype.is_none() => Ok(ExportFormat::Adapter),
            FormatName::Adapter => {
                Err("--dtype: an adapter is always exported in f32; leave it out".to_owned().into())
            }
        }
    }
}

fn parse_format(text: &str) -> Result<FormatName, &'static str> {
    match (text, text.strip_prefix("hf:").map(str::parse)) {
        ("hf", _) => Ok(FormatName::Hf { max_file_bytes: DEFAULT_FILE_BYTES }),
        ("gguf", _) => Ok(FormatName::Gguf),
        ("adapter", _) => Ok(FormatName::Adapter),
        (_, Some(Ok(max_file_bytes @ 1..))) => Ok(FormatName::Hf { max_file_bytes }),
        _ => Err("use hf, gguf, adapter, or hf:BYTES with a positive number of bytes per file"),
    }
}

fn print_summary(
    args: &Args,
    model: &Model,
    manifest: &ExportManifest,
    summary: ExportSummary,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let (kind, source) = describe_source(model);
    out.line(format_args!("{kind:12}{source}"))?;
    if let Some(note) = model.lineage()?.volunteer_warning() {
        out.line(format_args!("volunteers  {note}"))?;
    }
    out.line(format_args!("manifest    {}", manifest.hash()))?;
    let ExportSummary { files, tensors, tensor_bytes } = summary;
    let size = format!("{tensors} tensors, {:.2} MB", tensor_bytes as f64 / 1e6);
    let path = &args.out;
    let command = match manifest.export {
        ExportFormat::Adapter => {
            out.line(format_args!("adapter     {size}"))?;
            out.line(format_args!("directory   {}", path.display()))?;
            let code = format!("peft.AutoPeftModelForCausalLM.from_pretrained({path:?})");
            return out.line(format_args!("load it     {code}"));
        }
        ExportFormat::Gguf(_) => Some(format!("llama-server -m {}", quote(path))),
        ExportFormat::HuggingFace { .. } => {
            let has_tokenizer = path.join(TOKENIZER_FILE).exists();
            has_tokenizer.then(|| transformers_command(&path.to_string_lossy()))
        }
    };
    let parameters = model.dims().parameters();
    let files = count(files as u64, "file");
    out.line(format_args!("weights     {parameters} parameters in {size} in {files}"))?;
    out.line(format_args!("wrote       {}", path.display()))?;
    match command {
        Some(command) => next_commands(out, &[("try it", command)]),
        None => out.line("tokenizer   none, because the model has none"),
    }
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

/// A directory with such a name would pass for a file of that format.
const OTHER_FORMATS: [&str; 5] = ["bin", "onnx", "pt", "pth", "safetensors"];
const AFTER_HELP: &str = "\
Examples:
  neuroshard export runs/book book.gguf
  neuroshard export runs/book book-hf       # a directory for transformers

An export has the weights, the tokenizer, the chat template and the license, but not the optimizer's
state. A LoRA adapter is merged into the weights, unless you choose --format adapter. To export
during a run, set train.export_every. See docs/train/import-and-export.md.";
