//! `neuroshard prepare`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use neuroshard_base::event::Level;
use neuroshard_data::{
    Corpus, Manifest, MaxBadRecords, Options, PrepareProgress, PrepareStage, Report,
};
use neuroshard_run::job::LocatedText;
use serde_json::json;

use super::events::print_message;
use super::hub_args::HubArgs;
use super::next::{command_line, next_commands};
use super::output::{Stdout, print_to_stderr};
use super::terminal::{self, StatusLine, StatusPart};
use super::text_args::TextArgs;
use super::{CommandStatus, Failure, dataset_report};
use crate::job;

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Files and directories: plain text, JSON Lines, JSON, CSV or TSV (also with gzip or zstd),
    /// Parquet, or the token files of Megatron, llm.c and nanoGPT. Chats are recognized. Or one
    /// OWNER/DATASET[@REVISION] on the Hub.
    #[arg(required = true, value_name = "INPUT")]
    inputs: Vec<PathBuf>,
    #[command(flatten)]
    hub: HubArgs,
    /// Take only the start of a dataset on the Hub: enough for this many tokens, such as 100M.
    #[arg(long, value_name = "N", value_parser = super::job_args::count)]
    tokens: Option<u64>,
    /// The dataset's directory, which must be empty or not exist.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Use the tokenizer and chat template of this model, dataset or tokenizer.json. Default: learn
    /// a new tokenizer from the inputs.
    #[arg(long, value_name = "MODEL|FILE")]
    tokenizer: Option<PathBuf>,
    /// The number of tokens of a new tokenizer. Default: 512 to 32768, by the amount of text.
    #[arg(long, value_name = "TOKENS", value_parser = clap::value_parser!(u64).range(1..))]
    vocab_size: Option<u64>,
    #[command(flatten)]
    text: TextArgs,
    /// The sequence length to prepare for. Chats are packed into sequences of this length, and
    /// longer ones are truncated. Default: fits all chats but rare outliers, from 256 up to the
    /// model's context or 8192.
    #[arg(long, value_name = "TOKENS")]
    seq_len: Option<u64>,
    /// Prepare the text for differential privacy: hold out only validation files, and learn no
    /// tokenizer. Without --tokenizer, each byte is a token.
    #[arg(long, conflicts_with_all = ["vocab_size", "heldout_one_in", "keep_duplicates"])]
    private: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten, next_help_heading = "Advanced")]
    advanced: AdvancedPrepareArgs,
}

#[derive(Debug, clap::Args)]
struct AdvancedPrepareArgs {
    /// The special token of --tokenizer that ends a document, such as "<|im_end|>". Default:
    /// eos_token in the files next to it, or else a token with a conventional name.
    #[arg(long, value_name = "TEXT", requires = "tokenizer")]
    end_token: Option<String>,
    /// Give the tokenizer a chat template: `chatml`, or a Jinja file. Each <|name|> in it becomes a
    /// special token, in place of a rare token. Models trained on the dataset keep both.
    #[arg(long, value_name = "chatml|FILE", requires = "tokenizer")]
    chat_template: Option<PathBuf>,
    /// Spell out special tokens in the text, such as <|endoftext|>, instead of parsing them. Use it
    /// for untrusted text. Chat messages are always read this way.
    #[arg(long)]
    split_special_tokens: bool,
    /// Skip at most this many unreadable records (lines, rows, text files): a count, or a
    /// percentage such as 0.1%. The unreadable tail of a corrupt file counts as one record, and
    /// only a count allows it. Default: 1%, but never a whole file or its tail.
    #[arg(long, value_name = "N|P%")]
    max_bad_records: Option<MaxBadRecords>,
    /// Record licences and sources from this TOML file. Each table ["NAME"] has `licence` and
    /// `source`. NAME is an input file or directory, or * for all others.
    #[arg(long, value_name = "FILE")]
    inputs_info: Option<PathBuf>,
    /// Sign the dataset with the key in this directory or file (see `neuroshard key`).
    #[arg(long, value_name = "KEYFILE")]
    sign: Option<PathBuf>,
    /// Hold out about one part in this many for evaluation, or more of a small corpus. 0: none.
    #[arg(long, value_name = "N", default_value_t = Options::default().heldout_one_in)]
    heldout_one_in: u64,
    /// Seed for shuffling chats.
    #[arg(long, value_name = "N", default_value_t = Options::default().seed)]
    seed: u64,
    /// Treat all inputs alike. By default, files and directories named as validation data (such as
    /// wiki.valid.tokens or dev/) are the held-out text, and those named as test data are
    /// kept for `eval --split test`.
    #[arg(long)]
    ignore_splits: bool,
    /// Document masking for text: in training, tokens attend only to their own document, and
    /// positions restart with each. Chats always have it.
    #[arg(long)]
    mask_documents: bool,
}

const EXAMPLES: &str = "\
Examples:
  neuroshard prepare books/ --out data/books
  neuroshard prepare books/ --out data/more --tokenizer runs/book
`train` prepares raw files by itself. Use this command for a large corpus, or for its options.
docs/internals/datasets.md describes the input formats, what is skipped, and the output layout.";

impl Args {
    fn options(&self) -> Options {
        let advanced = &self.advanced;
        Options {
            vocab_size: self.vocab_size.unwrap_or(0) as usize,
            tokenizer: self.tokenizer.clone(),
            end_token: advanced.end_token.clone(),
            chat_template: advanced.chat_template.clone(),
            split_special_tokens: advanced.split_special_tokens,
            text: self.text.options(),
            max_bad_records: advanced.max_bad_records.unwrap_or_default(),
            inputs_info: advanced.inputs_info.clone(),
            sign: advanced.sign.clone(),
            seq_len: self.seq_len.unwrap_or(0),
            heldout_one_in: advanced.heldout_one_in,
            seed: advanced.seed,
            ignore_splits: advanced.ignore_splits,
            mask_documents: advanced.mask_documents,
            ..Options::default()
        }
    }
}

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let options = if args.private { args.options().for_private_text() } else { args.options() };
    let selection = args.hub.selection();
    let text = LocatedText::find(&args.inputs, &selection, &options.text, args.tokens)?;
    if args.tokens.is_some() && text.paths == args.inputs {
        let reason = "applies only to a dataset on the Hub, named as OWNER/DATASET";
        return Err(job::Error::invalid("--tokens", reason).into());
    }
    let options = text.options(options);
    let display = PrepareDisplay::start();
    let manifest = job::prepare(&text.paths, &args.out, &options, |it| display.show(it))?;
    drop(display);
    let report = Report::load(&args.out, &manifest);
    if args.json {
        out.json(&json!({
            "dir": args.out.to_string_lossy(),
            "dataset_hash": manifest.dataset_hash(),
            "report": report,
            "manifest": manifest,
        }))?;
        // Its warnings go to stderr.
        dataset_report::print(&report, &mut Stdout::quiet())?;
    } else {
        dataset_report::print(&report, out)?;
        print_result(&manifest, args, out)?;
    }
    Ok(CommandStatus::Done)
}

/// Shows the progress of a preparation until it is dropped.
pub struct PrepareDisplay {
    /// Without a terminal, a thread prints `phase` periodically instead.
    bar: Option<StatusLine>,
    phase: Arc<Mutex<Phase>>,
    /// Dropping it ends that thread.
    _running: mpsc::Sender<()>,
}

/// The name of a phase, and its bytes done and in all.
type Phase = (&'static str, Option<(u64, u64)>);

impl PrepareDisplay {
    pub fn start() -> Self {
        let bar = terminal::has_status_line().then(StatusLine::new);
        let phase = Arc::new(Mutex::new(("starting", None)));
        let (running, ended) = mpsc::channel();
        if bar.is_none() {
            // Also while a step reports nothing for minutes.
            let phase = phase.clone();
            thread::spawn(move || print_lines(&phase, ended));
        }
        Self { bar, phase, _running: running }
    }

    pub fn show(&self, progress: PrepareProgress) {
        let done = progress.done_bytes;
        let total = progress.total_bytes;
        let current = match progress.stage {
            PrepareStage::Resumed => {
                return print_message(
                    Level::Info,
                    &format!(
                        "resuming an interrupted preparation: keeping {:.1} MB of tokens",
                        megabytes(done)
                    ),
                );
            }
            PrepareStage::Restarted => {
                return print_message(
                    Level::Info,
                    "restarting: the interrupted preparation had different inputs or options",
                );
            }
            PrepareStage::Hash => ("hashing", Some((done, total))),
            PrepareStage::Check => ("checking", Some((done, total))),
            PrepareStage::TrainTokenizer => ("tokenizer: counting words", Some((done, total))),
            PrepareStage::MergePairs => ("tokenizer: merging pairs", None),
            PrepareStage::Encode => ("encoding", Some((done, total))),
        };
        if let Some(bar) = &self.bar {
            bar.set(match current {
                (what, Some((done, total))) => StatusPart::bytes(what, done, total),
                (what, None) => vec![StatusPart::new(0, format!("{what} …"))],
            });
        } else if let Ok(mut shown) = self.phase.lock() {
            *shown = current;
        }
    }
}

/// Prints a line periodically until the sender of `ended` is dropped.
fn print_lines(phase: &Mutex<Phase>, ended: Receiver<()>) {
    let begun = Instant::now();
    while ended.recv_timeout(TIME_PER_LINE) == Err(RecvTimeoutError::Timeout) {
        let Ok((name, bytes)) = phase.lock().map(|current| *current) else { return };
        let seconds = begun.elapsed().as_secs();
        match bytes {
            Some((done, total)) => {
                let done = megabytes(done);
                let total = megabytes(total);
                print_to_stderr(format_args!(
                    "{name}: {done:.1} of {total:.1} MB, {seconds} s since the start\n"
                ));
            }
            None => print_to_stderr(format_args!("{name}, {seconds} s since the start\n")),
        }
    }
}

fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / 1e6
}

/// Prints a summary of the dataset, and the command that trains on it.
fn print_result(manifest: &Manifest, args: &Args, out: &mut Stdout) -> Result<(), Failure> {
    let dir = &args.out;
    let tokens = manifest.tokens;
    let bytes = manifest.recipe.inputs.bytes;
    let list = neuroshard_data::InputList::load(dir, &manifest.recipe)?;
    let mut kinds = BTreeMap::new();
    for input in list.entries() {
        *kinds.entry(&input.file.format[..]).or_insert(0) += 1;
    }
    let by_kind: Vec<_> = kinds.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
    out.line(format_args!("inputs       {} ({:.1} MB)", by_kind.join(", "), megabytes(bytes)))?;
    out.line(format_args!("tokens       {tokens} in {} shards", manifest.shards.len()))?;
    out.line(format_args!("documents    {}", manifest.documents))?;
    show_mask(manifest, dir, out)?;
    out.line(format_args!("vocabulary   {} tokens", manifest.vocab_size))?;
    if kinds.keys().all(|kind| *kind == "txt") {
        out.line(format_args!("bytes/token  {:.3}", bytes as f64 / tokens.max(1) as f64))?;
    }
    out.line(format_args!("dataset      {}", manifest.dataset_hash()))?;
    out.line(format_args!("root         {}", manifest.root))?;
    out.line(format_args!("written      {}", dir.display()))?;
    next_commands(out, &[("train on it", train_command(args))])
}

/// Prints how many tokens of a dataset of chats count in the loss, and if documents are masked.
pub fn show_mask(manifest: &Manifest, dir: &Path, out: &mut Stdout) -> Result<(), Failure> {
    if manifest.is_masked() {
        let unmasked = Corpus::open(dir)?.unmasked_tokens()?;
        let percent = 100.0 * unmasked as f64 / manifest.tokens as f64;
        out.line(format_args!(
            "loss mask    {unmasked} tokens ({percent:.1}%) count; chats are packed for \
             train.seq_len = {}",
            manifest.split.block_tokens - 1
        ))?;
    }
    if manifest.separator.is_some() {
        out.line("attention    only within each document")?;
    }
    Ok(())
}

/// Prints what is held out of the training files.
pub fn show_heldout(manifest: &Manifest, out: &mut Stdout) -> Result<(), Failure> {
    let split = manifest.split;
    let text = match split.validation_tokens {
        _ if split.has_validation_files() => return Ok(()),
        _ if !split.has_streams() => format!(
            "one of {} blocks of {} tokens, seed {}",
            split.heldout_one_in, split.block_tokens, split.seed
        ),
        0 => "nothing".to_owned(),
        tokens => format!("{tokens} tokens, chosen by their contents"),
    };
    out.line(format_args!("held out     {text}"))
}

/// The command that trains on the dataset.
fn train_command(args: &Args) -> String {
    let mut words = vec!["train".to_owned(), args.out.display().to_string()];
    let is_model = |path: &&Path| !path.is_file() && Manifest::load(path).is_err();
    if let Some(model) = args.tokenizer.as_deref().filter(is_model) {
        words.extend(["--from".to_owned(), model.display().to_string()]);
    }
    if args.private {
        words.extend(["--set".to_owned(), "privacy.epsilon=8".to_owned()]);
    }
    command_line(words)
}

/// The interval between progress lines without a terminal.
const TIME_PER_LINE: Duration = Duration::from_secs(10);
