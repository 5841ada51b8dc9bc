//! Parquet input, decoded in a worker process.
//!
//! The parquet crate trusts the counts in a file, so 200 bytes can make it allocate 64 GiB. The
//! worker gets the file as its standard input and a [`Query`] as its argument, and writes
//! [`Frame`]s.

use std::collections::BTreeSet;
use std::env;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::fd::AsFd;
use std::path::Path;

use borsh::{BorshDeserialize, BorshSerialize};
use serde_json::Value;

use super::json::MAX_RECORD_BYTES;
use super::parquet_decoder::{DecodeError, Query, decode};
use super::{BadRecord, Visit, visit_document};
use crate::DataError;
use crate::worker::{self, Worker, WorkerRole};

/// Reads the texts that `query` asks for. A null is an empty text.
pub(crate) fn read(path: &Path, query: &Query, visit: Visit<'_>) -> Result<(), DataError> {
    for_each_record(path, query, |row, bytes| match String::from_utf8(bytes) {
        Ok(text) => visit_document(path, text, visit),
        Err(error) => {
            let at = error.utf8_error().valid_up_to();
            let reason = format!("not UTF-8: invalid byte at offset {at} of the text");
            visit(Err(BadRecord::new("row", row, reason)))
        }
    })
}

/// The names of the top-level columns.
pub(super) fn column_names(path: &Path) -> Result<BTreeSet<String>, DataError> {
    let mut names = BTreeSet::new();
    for_each_record(path, &Query::ColumnNames, |_, name| {
        names.insert(String::from_utf8_lossy(&name).into_owned());
        Ok(())
    })?;
    Ok(names)
}

/// Calls `visit` with the number of each row, and an object of the columns that `query` asks for.
pub(crate) fn read_chats(
    path: &Path,
    query: &Query,
    mut visit: impl FnMut(Result<(u64, Value), BadRecord>) -> Result<(), DataError>,
) -> Result<(), DataError> {
    for_each_record(path, query, |row, json| {
        let chat = if json.len() as u64 > MAX_RECORD_BYTES {
            Err(format!("longer than {MAX_RECORD_BYTES} bytes as JSON; split the chat"))
        } else {
            serde_json::from_slice(&json).map_err(|error| format!("as JSON: {error}"))
        };
        visit(chat.map(|chat| (row, chat)).map_err(|reason| BadRecord::new("row", row, reason)))
    })
}

/// The output of a worker.
#[derive(BorshSerialize, BorshDeserialize)]
enum Frame {
    Record(Vec<u8>),
    /// Why the rest of the file cannot be read.
    Invalid(String),
    /// Distinguishes the end of the file from the death of the worker.
    End,
}

/// Calls `visit` with the index and the bytes of each record.
fn for_each_record(
    path: &Path,
    query: &Query,
    mut visit: impl FnMut(u64, Vec<u8>) -> Result<(), DataError>,
) -> Result<(), DataError> {
    let invalid = |reason| DataError::Input { path: path.to_path_buf(), reason };
    let file = File::open(path).map_err(DataError::read(path))?;
    let mut records = 0;
    let mut emit = |record| {
        records += 1;
        visit(records - 1, record)
    };
    let worker = start_worker(&file, query).unwrap_or_else(|error| {
        // A login node may have no process to spare.
        tracing::warn!("{}: decoded without resource limits: no worker: {error}", path.display());
        None
    });
    let Some(mut worker) = worker else {
        return decode(file, query, &mut emit).map_err(|error| match error {
            DecodeError::Invalid(reason) => invalid(reason),
            DecodeError::Emit(error) => error,
        });
    };
    loop {
        match Frame::deserialize_reader(&mut worker.socket) {
            Ok(Frame::Record(record)) => emit(record)?,
            Ok(Frame::Invalid(reason)) => return Err(invalid(reason)),
            Ok(Frame::End) => return Ok(()),
            Err(_) => return Err(worker_died(path)),
        }
    }
}

/// `None` if this executable cannot be a worker.
fn start_worker(file: &File, query: &Query) -> io::Result<Option<Worker>> {
    let Some(mut command) = PARQUET_WORKER.command() else { return Ok(None) };
    command.arg(serde_json::to_string(query)?);
    Worker::start(command, Some(file.try_clone()?)).map(Some)
}

/// A read error, which `--max-bad-records` cannot skip: a dataset must not depend on the speed of
/// the machine or on its OOM killer.
fn worker_died(path: &Path) -> DataError {
    DataError::read(path)(io::Error::other(format!(
        "the Parquet decoder crashed or exceeded its limits on CPU time or memory ({} GiB); remove \
         the file if it is corrupt, or else convert it to JSON lines",
        MAX_MEMORY_BYTES >> 30
    )))
}

fn run_parquet_worker() -> io::Result<()> {
    // A busy decoder would not notice its closed socket.
    worker::die_with_parent();
    let query = serde_json::from_str(&env::args().nth(2).unwrap_or_default())?;
    let file = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    worker::limit_memory(MAX_MEMORY_BYTES);
    let mut budget = CpuBudget::default();
    budget.credit(file.metadata()?.len());
    // `Stdout` would split the writes at newlines.
    let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let mut output = BufWriter::with_capacity(PIPE_BYTES, output);
    let mut emit = |record: Vec<u8>| {
        budget.credit(record.len().max(1) as u64);
        Frame::Record(record).serialize(&mut output)
    };
    let last = match decode(file, &query, &mut emit) {
        Ok(()) => Frame::End,
        Err(DecodeError::Invalid(reason)) => Frame::Invalid(reason),
        Err(DecodeError::Emit(error)) => return Err(error),
    };
    last.serialize(&mut output)?;
    output.flush()
}

/// Keeps a worker's CPU time linear in the size of its input and output. The input alone is no
/// measure, because chats that share their tools compress by orders of magnitude.
#[derive(Default)]
struct CpuBudget {
    bytes: u64,
    seconds: u64,
}

impl CpuBudget {
    fn credit(&mut self, bytes: u64) {
        self.bytes += bytes;
        let seconds = BASE_CPU_S + self.bytes / MIN_BYTES_PER_S;
        if seconds > self.seconds {
            self.seconds = seconds;
            worker::limit_cpu(seconds.min(worker::used_cpu_s() + MAX_UNSPENT_CPU_S));
        }
    }
}

/// The worker that decodes a Parquet file.
pub const PARQUET_WORKER: WorkerRole =
    WorkerRole { argument: "--parquet-worker", main: run_parquet_worker };
/// Room for a page of 2 GiB, the largest of the format, next to its compressed bytes.
const MAX_MEMORY_BYTES: u64 = 4 << 30;
const BASE_CPU_S: u64 = 5;
/// Enough for the largest page. Otherwise cheap records would pay for hours in one expensive one.
const MAX_UNSPENT_CPU_S: u64 = 120;
/// The slowest tolerated decoding. Real text decodes at megabytes per second.
const MIN_BYTES_PER_S: u64 = 20_000;
/// The capacity of a pipe on Linux.
const PIPE_BYTES: usize = 64 << 10;
