//! `neuroshard data prepare`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use neuroshard_data as data;
use neuroshard_data::{
    Manifest, MaxBadRecords, NamedSplit, Options, PrepareProgress, PrepareStage, RecordReport,
};
use neuroshard_train::train;

use super::super::next::{command_line, next_commands};
use super::super::output::{Stdout, print_to_stderr, printable};
use super::super::{CommandStatus, Failure};
use super::bar::bytes_bar;

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLE)]
pub struct Args {
    /// Input files and directories: plain text (one document per file), JSON Lines or JSON arrays
    /// (one per object) and CSV or TSV (one per row), optionally compressed with gzip or zstd;
    /// Parquet (one per row); token files of Megatron (.bin and .idx), llm.c and nanoGPT. Formats
    /// are detected from the contents. Skipped files are listed.
    #[arg(required = true)]
    inputs: Vec<PathBuf>,
    /// The output directory, which must be empty or not exist.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Vocabulary size of the tokenizer that is trained on the inputs.
    #[arg(long, value_name = "TOKENS", default_value_t = Options::default().vocab_size)]
    vocab_size: usize,
    /// Use this byte-level BPE tokenizer.json instead of training one.
    #[arg(long, value_name = "FILE")]
    tokenizer: Option<PathBuf>,
    /// The end-of-document token of --tokenizer, such as "<|im_end|>". Default: eos_token in the
    /// files next to it, or else a token with a conventional name.
    #[arg(long, value_name = "TEXT", requires = "tokenizer")]
    end_token: Option<String>,
    /// Give --tokenizer a chat template: `chatml`, or a Jinja file. Each <|name|> in it becomes a
    /// special token, in place of a rare token. Models trained on the dataset keep both.
    #[arg(long, value_name = "chatml|FILE", requires = "tokenizer")]
    chat_template: Option<PathBuf>,
    /// Spell out special tokens in the text, such as <|endoftext|>, instead of parsing them. Use it
    /// for untrusted text. Chat messages are always read this way.
    #[arg(long)]
    split_special_tokens: bool,
    /// Read this JSON field or table column as plain text, even if the records are chats. Use dots
    /// for a nested field: meta.body. Default: text.
    #[arg(long, value_name = "NAME")]
    field: Option<String>,
    /// Insist that all records are chats. `messages`, `conversations` and instruction records are
    /// recognized anyway. Chats need a --tokenizer with a chat template, and only their answers
    /// count in the loss.
    #[arg(long)]
    chat: bool,
    /// The train.seq_len to prepare for. Chats are packed into sequences of this length, and longer
    /// ones are truncated. Default: fits the longest chat, from 256 to 2048.
    #[arg(long, value_name = "TOKENS", conflicts_with = "block_tokens")]
    seq_len: Option<u64>,
    /// Skip at most this many unreadable records (lines, rows, text files): a count, or a
    /// percentage such as 0.1%. The unreadable tail of a corrupt file counts as one record, and
    /// only a count allows it. Default: 1% or 10, whichever is larger, but never a whole file or
    /// its tail.
    #[arg(long, value_name = "N|P%")]
    max_bad_records: Option<MaxBadRecords>,
    /// Record this licence for all inputs in the manifest, such as CC0-1.0.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    #[arg(alias = "license")]
    licence: String,
    /// Record this source for all inputs in the manifest, such as a URL.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    source: String,
    /// Read per-input licences and sources from this TOML file. Each table ["NAME"] has `licence`
    /// and `source`; NAME is an input file or directory.
    #[arg(long, value_name = "FILE")]
    inputs_info: Option<PathBuf>,
    /// Sign the dataset with the key in this directory or file (see `neuroshard key`).
    #[arg(long, value_name = "KEYFILE")]
    sign: Option<PathBuf>,
    /// Maximum number of tokens per shard.
    #[arg(long, value_name = "TOKENS", default_value_t = Options::default().shard_tokens)]
    shard_tokens: u64,
    /// Tokens per block. Whole blocks are held out, and training sequences must be shorter than a
    /// block. Default: depends on the size of the corpus.
    #[arg(long, value_name = "TOKENS")]
    block_tokens: Option<u64>,
    /// Hold out one in this many blocks for evaluation.
    #[arg(long, value_name = "N", default_value_t = Options::default().heldout_one_in)]
    heldout_one_in: u64,
    /// Seed for choosing the held-out blocks, and for shuffling chats.
    #[arg(long, value_name = "N", default_value_t = Options::default().seed)]
    seed: u64,
    /// Treat all inputs alike. By default, files and directories named as validation data (such as
    /// wiki.valid.tokens or dev/) replace the held-out blocks, and those named as test data are
    /// kept for `eval --split test`.
    #[arg(long)]
    ignore_splits: bool,
    /// Document masking for text: in training, tokens attend only to their own document, and
    /// positions restart with each. Chats always have it.
    #[arg(long)]
    mask_documents: bool,
}

const EXAMPLE: &str = "\
Example:
  neuroshard data prepare books/ --out data/books --vocab-size 8192
The last line of the output is the command to train on the dataset.
docs/reference/datasets.md describes the input formats, what is skipped, and the output layout.";

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let options = Options {
        vocab_size: args.vocab_size,
        tokenizer: args.tokenizer.clone(),
        end_token: args.end_token.clone(),
        chat_template: args.chat_template.clone(),
        split_special_tokens: args.split_special_tokens,
        field: args.field.clone().unwrap_or(data::DEFAULT_FIELD.into()),
        chat: args.chat,
        plain_text: args.field.as_deref().is_some_and(|name| !data::CHAT_FIELDS.contains(&name)),
        max_bad_records: args.max_bad_records.unwrap_or_default(),
        licence: args.licence.clone(),
        source: args.source.clone(),
        inputs_info: args.inputs_info.clone(),
        sign: args.sign.clone(),
        shard_tokens: args.shard_tokens,
        block_tokens: args.block_tokens,
        seq_len: args.seq_len.unwrap_or(0),
        heldout_one_in: args.heldout_one_in,
        seed: args.seed,
        ignore_splits: args.ignore_splits,
        mask_documents: args.mask_documents,
    };
    let display = PrepareDisplay::start();
    let manifest = data::prepare(&args.inputs, &args.out, &options, &|it| display.show(it))?;
    let records = display.printer.records.get().cloned().unwrap_or_default();
    drop(display);
    print_records(&records, out)?;
    print_result(&manifest, &args.out, out)?;
    Ok(CommandStatus::Done)
}

/// Shows the progress of a preparation until it is dropped.
pub struct PrepareDisplay {
    printer: Arc<Printer>,
    /// Dropping it ends the thread that prints lines.
    _running: mpsc::Sender<()>,
}

impl PrepareDisplay {
    pub fn start() -> Self {
        let current = Mutex::new(("starting", None));
        let printer = Arc::new(Printer {
            bar: bytes_bar(),
            begun: Instant::now(),
            current,
            records: OnceLock::new(),
        });
        let (running, ended) = mpsc::channel();
        if printer.bar.is_none() {
            // Also while a step reports nothing for minutes.
            let printer = printer.clone();
            thread::spawn(move || printer.print_lines(ended));
        }
        Self { printer, _running: running }
    }

    pub fn show(&self, progress: PrepareProgress) {
        self.printer.show(progress);
    }
}

impl Drop for PrepareDisplay {
    fn drop(&mut self) {
        if let Some(bar) = &self.printer.bar {
            bar.finish_and_clear();
        }
    }
}

/// Shows progress: a bar on a terminal, otherwise periodic lines.
struct Printer {
    bar: Option<ProgressBar>,
    begun: Instant,
    /// The current phase and its progress.
    current: Mutex<(&'static str, Option<(u64, u64)>)>,
    /// Kept for the summary.
    records: OnceLock<RecordReport>,
}

impl Printer {
    fn show(&self, progress: PrepareProgress) {
        let done = progress.done_bytes;
        let total = progress.total_bytes;
        let current = match progress.stage {
            PrepareStage::LeftOut(left_out) => return self.line(&left_out.to_string()),
            PrepareStage::Records(report) => {
                _ = self.records.set(report);
                return;
            }
            PrepareStage::Resumed => {
                return self.line(&format!(
                    "resuming an interrupted preparation: keeping {:.1} MB of tokens",
                    megabytes(done)
                ));
            }
            PrepareStage::Restarted => {
                return self.line(
                    "restarting: the interrupted preparation had different inputs or options",
                );
            }
            PrepareStage::Check => ("checking", Some((done, total))),
            PrepareStage::TrainTokenizer => ("tokenizer: counting words", Some((done, total))),
            PrepareStage::MergePairs => ("tokenizer: merging pairs", None),
            PrepareStage::Encode => ("encoding", Some((done, total))),
        };
        if let Some(bar) = &self.bar {
            bar.set_message(current.0);
            if let Some((done, total)) = current.1 {
                bar.set_length(total);
                bar.set_position(done);
            }
        } else if let Ok(mut shown) = self.current.lock() {
            *shown = current;
        }
    }

    /// Prints a line periodically until the sender of `ended` is dropped.
    fn print_lines(&self, ended: Receiver<()>) {
        while ended.recv_timeout(TIME_PER_LINE) == Err(RecvTimeoutError::Timeout) {
            let Ok((name, bytes)) = self.current.lock().map(|current| *current) else { return };
            let seconds = self.begun.elapsed().as_secs();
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

    fn line(&self, text: &str) {
        match &self.bar {
            Some(bar) => bar.println(text),
            None => print_to_stderr(format_args!("{text}\n")),
        }
    }
}

fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / 1e6
}

/// Prints the first chat with its loss mask, and the fields that were not used.
fn print_records(report: &RecordReport, out: &mut Stdout) -> Result<(), Failure> {
    if !report.first_chat.is_empty() {
        out.print("first chat   only ")?;
        out.print_highlighted("this")?;
        out.print(" counts in the loss:\n    ")?;
        for (text, is_target) in &report.first_chat {
            let text = printable(&shorten(text)).replace('\n', "\n    ");
            if *is_target { out.print_highlighted(&text)? } else { out.print(&text)? }
        }
        out.line("")?;
    }
    if report.split_chats > 0 {
        out.line(format_args!(
            "split        {} chats into several examples: the template rewrites earlier turns",
            report.split_chats
        ))?;
    }
    if !report.unused_fields.is_empty() {
        let names: Vec<_> = report.unused_fields.iter().map(|name| format!("{name:?}")).collect();
        out.line(format_args!("not used     {}", names.join(", ")))?;
    }
    Ok(())
}

/// Omits the middle of a long text.
fn shorten(text: &str) -> String {
    if text.len() <= 3 * SHOWN_BYTES {
        return text.into();
    }
    let start = &text[..text.floor_char_boundary(SHOWN_BYTES)];
    let end = &text[text.floor_char_boundary(text.len() - SHOWN_BYTES)..];
    format!("{start} ... {end}")
}

/// Prints a summary of the dataset, and the command that trains on it.
fn print_result(manifest: &Manifest, dir: &Path, out: &mut Stdout) -> Result<(), Failure> {
    let tokens = manifest.tokens;
    let bytes: u64 = manifest.inputs.iter().map(|i| i.bytes).sum();
    let mut kinds = BTreeMap::new();
    for origin in manifest.inputs.iter().map(|input| &input.origin) {
        *kinds.entry(&origin.kind[..]).or_insert(0) += 1;
    }
    let by_kind: Vec<_> = kinds.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
    out.line(format_args!("inputs       {} ({:.1} MB)", by_kind.join(", "), megabytes(bytes)))?;
    out.line(format_args!("tokens       {tokens} in {} shards", manifest.shards.len()))?;
    out.line(format_args!("documents    {}", manifest.documents))?;
    super::show::show_mask(manifest, dir, out)?;
    print_splits(manifest, out)?;
    if manifest.split.validation_tokens + manifest.split.test_tokens > 0 {
        out.line("             (recognized by their names; --ignore-splits trains on them)")?;
    }
    for filter in manifest.filters.iter().filter(|f| f.dropped > 0) {
        out.line(format_args!("left out     {} ({})", filter.dropped, filter.name))?;
    }
    out.line(format_args!("vocabulary   {} tokens", manifest.vocab_size))?;
    if kinds.keys().all(|kind| *kind == "txt") {
        out.line(format_args!("bytes/token  {:.3}", bytes as f64 / tokens.max(1) as f64))?;
    }
    out.line(format_args!("dataset      {}", manifest.dataset_hash()))?;
    out.line(format_args!("root         {}", manifest.root))?;
    out.line(format_args!("written      {}", dir.display()))?;
    next_commands(out, &[("train on it", train_command(manifest, dir))])
}

/// Lists the validation and test files, and how they are used.
pub fn print_splits(manifest: &Manifest, out: &mut Stdout) -> Result<(), Failure> {
    let splits = [
        (NamedSplit::Validation, manifest.split.validation_tokens, "the held-out set"),
        (NamedSplit::Test, manifest.split.test_tokens, "only for `eval --split test`"),
    ];
    for (split, tokens, purpose) in splits.into_iter().filter(|(_, tokens, _)| *tokens > 0) {
        let inputs = manifest.inputs.iter();
        let own = inputs.filter(|it| it.origin.split == split);
        let names: Vec<_> = own.map(|input| &input.name[..]).collect();
        let names = printable(&data::list_names(&names, names.len() as u64));
        out.line(format_args!("{split:<12} {tokens} tokens, {purpose}: {names}"))?;
    }
    Ok(())
}

/// The command that trains a small model on the data.
fn train_command(manifest: &Manifest, dir: &Path) -> String {
    let dir = dir.display().to_string();
    let name = dir.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    let runs = (1..).map(|n| if n == 1 { name.to_owned() } else { format!("{name}-{n}") });
    let run = runs.map(|name| format!("runs/{name}")).find(|run| !Path::new(run).exists());
    let run = run.unwrap_or_default();
    let mut words = vec!["train".to_owned(), dir.clone(), "--out".into(), run];
    let longest = manifest.split.block_tokens - 1;
    if longest < train::Config::default().seq_len as u64 {
        words.extend(["--seq-len".into(), longest.to_string()]);
    }
    if manifest.is_masked() {
        words.extend(["--from".into(), "MODEL".into()]);
    }
    command_line(words)
}

/// The interval between progress lines without a terminal.
const TIME_PER_LINE: Duration = Duration::from_secs(10);
/// How much is shown of each end of a long message.
const SHOWN_BYTES: usize = 200;
