//! `neuroshard import`: creates a run from a Hugging Face model.

use std::path::PathBuf;

use neuroshard_base::metrics::RunDir;
use neuroshard_kernels::ops::Precision;
use neuroshard_train::checkpoint;

use super::next::{command_line, next_commands};
use super::output::Stdout;
use super::{CommandStatus, Failure};
use crate::job::{Import, ImportSummary};

#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub struct Args {
    /// A directory with a Llama, Mistral, Qwen 2 or Qwen 3 model and safetensors weights.
    #[arg(long, value_name = "DIR")]
    hf: PathBuf,
    /// A PEFT LoRA adapter for that model. Default: the one in its directory, if there is one.
    #[arg(long, value_name = "DIR")]
    adapter: Option<PathBuf>,
    /// The run directory to create. It must be empty or not exist.
    #[arg(long, value_name = "RUN")]
    out: PathBuf,
    /// The config file for further training. Its `[model]` comes from the imported model.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Override a setting, such as data.dir=data/books or train.steps=1000. Can be repeated.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
    /// Do not import the tokenizer. The model then takes only token IDs.
    #[arg(long)]
    no_tokenizer: bool,
}

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let import = Import {
        source: &args.hf,
        adapter: args.adapter.as_deref(),
        out: &args.out,
        config: args.config.as_deref(),
        overrides: &args.overrides,
        no_tokenizer: args.no_tokenizer,
    };
    let ImportSummary {
        source,
        adapter,
        plan,
        tokenizer,
        has_tokenizer,
        kept_files,
        unused_files,
        left_out,
        state_hash,
    } = import.run()?;
    let types = source.dtypes().into_iter().map(|(name, count)| format!("{count} of {name}"));
    let types = types.collect::<Vec<_>>().join(", ");
    let positions = source.model().positions;
    out.line(format_args!("source      {}", args.hf.display()))?;
    out.line(format_args!("weights     {} parameters; tensors: {types}", plan.dims.parameters()))?;
    if let Some(lora) = plan.dims.lora {
        let origin = adapter.map_or("new".into(), |it| format!("{} matrices read", it.matrices()));
        out.line(format_args!(
            "adapter     LoRA of rank {}, alpha {}: {origin}",
            lora.rank, lora.alpha
        ))?;
    }
    out.line(format_args!("tokenizer   {tokenizer}"))?;
    out.line(format_args!("kept        {kept_files} files for the next export"))?;
    if !unused_files.is_empty() {
        out.line(format_args!("not used    {} (only kept)", unused_files.join(", ")))?;
    }
    if !left_out.is_empty() {
        out.line(format_args!("left out    {}", left_out.join(", ")))?;
    }
    out.line(format_args!("profile     {}", plan.precision.name()))?;
    if plan.precision != Precision::F32 && source.dtypes().iter().any(|(name, _)| *name != "bf16") {
        out.line("            it rounds matrices to bf16; --set numerics.profile=f32 does not")?;
    }
    out.line(format_args!("seq_len     {} (model context: {positions})", plan.train.seq_len))?;
    let path = checkpoint::path_for_step(&RunDir::new(&args.out).checkpoints(), 0);
    out.line(format_args!("checkpoint  {}", path.display()))?;
    out.line(format_args!("state hash  {state_hash}"))?;
    print_next_commands(args, has_tokenizer, out)?;
    Ok(CommandStatus::Done)
}

fn print_next_commands(args: &Args, has_tokenizer: bool, out: &mut Stdout) -> Result<(), Failure> {
    let run = args.out.to_string_lossy();
    let next = if has_tokenizer {
        command_line(["chat", &run])
    } else {
        command_line(["eval", &run, "--logits", "1,2,3"])
    };
    let mut commands = vec![("try it", next)];
    if args.config.is_some() || !args.overrides.is_empty() {
        // `train --from` would derive a new length and new rates.
        commands.push(("train with these settings", command_line(["train", "--resume", &run])));
    }
    next_commands(out, &commands)
}

const AFTER_HELP: &str = "\
Creates a run at step 0. Use it with chat, eval, serve and export, or fine-tune it:

  neuroshard import --hf smol --out runs/pretrained
  neuroshard train --out runs/further --from runs/pretrained --set data.dir=data/smol

`train --from` chooses its own length, optimizer and learning rate. To train with those given to
`import` instead, run `train` on the imported run itself, with --resume.

Auxiliary files (chat template, generation config, license) are kept and written back on export.
Code and pickles are never read. If the model has an unsupported feature (another architecture,
RoPE scaling, biases, ...), the error names it. See docs/how-to/import-and-export.md.";
