//! Data errors. Each names the location and a remedy.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use neuroshard_base::crypto::KeyError;
use neuroshard_base::diagnostic::{Blame, Diagnose, Diagnostic, OtherVersion, Section};
use neuroshard_base::files;
use neuroshard_base::naming::named;
use thiserror::Error;

use crate::input::{SAVE_AS_UTF8, is_damage};
use crate::storage::lengths::MIN_DEFAULT_SEQ_LEN;

/// A failure to prepare, open or read data.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum DataError {
    #[error("cannot read {}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    /// The directory contains no prepared data.
    #[error("{}: {}", dir.display(), why_not_prepared(dir))]
    NotPrepared { dir: PathBuf },
    /// A file could not be written. No partial output is left.
    #[error("cannot write {}: {source}{}", path.display(), write_remedy(source))]
    Write { path: PathBuf, source: io::Error },
    /// The inputs contain no text.
    #[error(
        "{}: nothing to prepare here; expected text, JSON lines, CSV (optionally with gzip or \
         zstd), Parquet or token files, or directories that contain them{}{passed_over}",
        path.display(), if passed_over.is_empty() { "" } else { "; skipped:" }
    )]
    NoText {
        path: PathBuf,
        /// The first files that were skipped, with reasons, one per line.
        passed_over: String,
    },
    /// Too many records cannot be read.
    #[error(
        "{bad} of {records} records cannot be read:{places}\nfix them, or skip them with {option}",
        option = named("max_bad_records").with(bad).in_command("prepare")
    )]
    BadRecords {
        /// Number of lines, rows and text files that cannot be read.
        bad: u64,
        /// Total number of records.
        records: u64,
        /// The first few of them, with reasons, one per line.
        places: String,
    },
    /// An input, or a file about inputs, cannot be used.
    #[error("{}: {reason}", path.display())]
    Input { path: PathBuf, reason: String },
    /// A line or row of an input cannot be used.
    #[error("{}, {row} {number}: {reason}", path.display())]
    Row {
        path: PathBuf,
        /// `line`, counted from 1, or `row`, from 0.
        row: &'static str,
        number: u64,
        /// What is wrong, and what to do.
        reason: String,
    },
    #[error(transparent)]
    Key(#[from] KeyError),
    /// A reader was cancelled. Never leaves the module.
    #[error("stopped")]
    Stopped,
    /// No input has any text.
    #[error("{} is empty, and no other input has any text", path.display())]
    EmptyText { path: PathBuf },
    /// The file contains many NUL bytes, so it is not text.
    #[error(
        "{} is binary: NUL bytes starting at offset {offset}; if it is text, {SAVE_AS_UTF8}",
        path.display()
    )]
    BinaryText { path: PathBuf, offset: u64 },
    /// The file contains bytes that are not UTF-8.
    #[error(
        "{} is not UTF-8: invalid byte at offset {offset}; {SAVE_AS_UTF8}",
        path.display()
    )]
    InvalidUtf8 { path: PathBuf, offset: u64 },
    /// An input changed between the check and the use.
    #[error(
        "{} changed while it was being prepared; run again once it is no longer being modified",
        path.display()
    )]
    InputChanged { path: PathBuf },
    /// The files are not the inputs of a recipe.
    #[error("these are not the files that the dataset was prepared from: {name} {problem}")]
    OtherInput { name: String, problem: &'static str },
    /// Two datasets of a mixture, counted from 1, were prepared from the same file.
    #[error(
        "datasets {} and {} of the mixture have the same file, which is input {number} of the \
         latter; keep it in one, and raise the weight of that",
        datasets[0],
        datasets[1]
    )]
    RepeatedInput { number: usize, datasets: [usize; 2] },
    /// The output directory is not empty.
    #[error(
        "{} exists and is not an empty directory that can be replaced; choose another {out} or \
         remove it",
        path.display(),
        out = named("out")
    )]
    OutputExists { path: PathBuf },
    /// A number is out of range.
    #[error("{key} = {value}: must be {bounds}")]
    OutOfRange { key: &'static str, value: u64, bounds: &'static str },
    /// There are too few training tokens.
    #[error(
        "the text is too short to train on: it has {tokens} tokens, and sequences of {seq_len} \
         need at least {least}; add text{}",
        if *seq_len > MIN_DEFAULT_SEQ_LEN { format!(", or lower {}", named("seq_len")) }
        else { String::new() }
    )]
    TooLittleText { tokens: u64, seq_len: u64, least: u64 },
    /// The sequences are longer than the blocks of the corpus.
    #[error(
        "seq_len = {seq_len}, but the blocks of {} allow at most {max}; lower \
         train.seq_len or prepare the data again with {seq_len_option} {seq_len}",
        path.display(),
        seq_len_option = named("seq_len")
    )]
    SequenceTooLong {
        path: PathBuf,
        seq_len: usize,
        /// The largest length that the blocks allow.
        max: u64,
    },
    /// The tokenizer cannot be used.
    #[error("tokenizer {}: {reason}", path.display())]
    Tokenizer {
        path: PathBuf,
        /// What is wrong, and what to do.
        reason: String,
    },
    /// A chat template cannot be read or applied.
    #[error(
        "chat template in {}{}: {reason}",
        path.display(), line.map(|line| format!(", line {line}")).unwrap_or_default()
    )]
    Template { path: PathBuf, line: Option<usize>, reason: String },
    #[error("{}", self.diagnose())]
    Manifest { path: PathBuf, reason: String },
    /// Another release has prepared the data.
    #[error("{}", self.diagnose())]
    Version { path: PathBuf, versions: OtherVersion },
    /// The shard does not match the manifest.
    #[error("{}", self.diagnose())]
    Shard {
        path: PathBuf,
        /// The corrupt byte range, if known.
        bytes: Option<Range<u64>>,
        reason: String,
    },
    /// The sequence does not exist.
    #[error("sequence {index} of {count}: no such {part} sequence")]
    NoSuchSequence {
        /// `training` or `held-out`.
        part: &'static str,
        index: u64,
        count: u64,
    },
    /// The settings name no dataset.
    #[error(
        "there is no dataset; name one with {set}",
        set = named("data.dir").with("DIR")
    )]
    NoDataset,
}

impl Diagnose for DataError {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::Manifest { path, reason } => Diagnostic::new(reason)
                .at(path.display())
                .with_remedy("prepare the data again, or restore the file")
                .blaming(Blame::Machine),
            Self::Version { path, versions } if versions.found > versions.own => {
                let remedy = "upgrade to the release that wrote it, or prepare the data again";
                versions.diagnose().at(path.display()).with_remedy(remedy)
            }
            Self::Version { path, versions } => versions.diagnose().at(path.display()).with_remedy(
                "remove its directory and prepare the data again, or use the release that \
                 prepared it",
            ),
            Self::Shard { path, bytes, reason } => {
                Diagnostic::new(format!("shard {}: {reason}{}", path.display(), place(bytes)))
                    .with_remedy(
                        "restore the file, or prepare the data again (in a node's spool, delete \
                         the file, and the node fetches it from another member)",
                    )
                    .blaming(Blame::Machine)
            }
            Self::NotPrepared { .. } => Diagnostic::new(self).blaming(Blame::Machine),
            Self::Tokenizer { .. } => Diagnostic::new(self).see(Section::Tokenizer),
            _ => Diagnostic::from_error(self),
        }
    }
}

impl DataError {
    /// Describes an error that affects only one input file. `None` for an I/O error.
    pub(super) fn file_fault(&self) -> Option<String> {
        match self {
            Self::InvalidUtf8 { offset, .. } => {
                Some(format!("not UTF-8: invalid byte at offset {offset}; {SAVE_AS_UTF8}"))
            }
            Self::BinaryText { offset, .. } => Some(format!(
                "binary: NUL bytes starting at offset {offset}; if it is text, {SAVE_AS_UTF8}"
            )),
            Self::Input { reason, .. } => Some(reason.clone()),
            Self::Row { row, number, reason, .. } => Some(format!("{row} {number}: {reason}")),
            Self::Read { source, .. } if is_damage(source) => Some(source.to_string()),
            _ => None,
        }
    }

    /// For `map_err` on reads of `path`.
    pub(super) fn read(path: &Path) -> impl FnOnce(io::Error) -> Self + '_ {
        |source| Self::Read { path: path.to_path_buf(), source }
    }

    /// For `map_err` on writes of `path`.
    pub(super) fn write(path: &Path) -> impl FnOnce(io::Error) -> Self + '_ {
        |source| Self::Write { path: path.to_path_buf(), source }
    }
}

impl From<files::Error> for DataError {
    fn from(error: files::Error) -> Self {
        Self::Write { path: error.path, source: error.source }
    }
}

fn why_not_prepared(dir: &Path) -> &'static str {
    if dir.parent().is_some_and(|parent| parent.ends_with(crate::CACHE_DIR)) {
        "this prepared copy of a run's text has been deleted; to restore it, name the same files \
         again: neuroshard train DATA --resume RUN"
    } else {
        "no prepared data here (no manifest.json); create it with neuroshard prepare"
    }
}

fn place(bytes: &Option<Range<u64>>) -> String {
    match bytes {
        Some(bytes) => format!(" (bytes {} to {})", bytes.start, bytes.end),
        None => String::new(),
    }
}

fn write_remedy(source: &io::Error) -> &'static str {
    match source.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => " (nothing was left behind)",
        _ => "",
    }
}
