//! Evidence files: the earlier results that one disputed operation reads.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::io::{BufReader, Seek};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::trace::{MAX_HEAD_BYTES, remove_old};
use super::{Error, ResultId};
use crate::crypto::Hash;
use crate::files;
use crate::metrics::read_json_line;

/// What a judge needs besides the trace.
#[derive(Clone, Debug)]
pub struct Evidence {
    /// Hash of the trace that it is about.
    pub trace: Hash,
    /// Steps done before the trace.
    pub from: u64,
    /// The optimizer step of the disputed operation, from 1.
    pub step: u64,
    /// Its number in the step, from 0.
    pub call: usize,
    /// Results of earlier operations.
    pub results: BTreeMap<ResultId, ResultBytes>,
}

/// The bytes of a result. Those in a file are read only once their expected size is known.
#[derive(Clone, Debug)]
pub enum ResultBytes {
    /// In memory.
    Kept(Vec<u8>),
    /// In a file.
    Saved {
        /// The file.
        file: Arc<File>,
        /// The byte offset in the file.
        offset: u64,
        /// The length in bytes.
        size: usize,
    },
}

/// The first line of the file. The bytes of all results follow.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Head {
    /// `neuroshard evidence`.
    format: String,
    version: u32,
    trace: Hash,
    from: u64,
    step: u64,
    call: usize,
    /// In ascending order.
    results: Vec<ResultSize>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ResultSize {
    step: u64,
    call: usize,
    result: usize,
    bytes: usize,
}

const FORMAT: &str = "neuroshard evidence";
const VERSION: u32 = 2;

impl ResultBytes {
    fn size(&self) -> usize {
        match self {
            Self::Kept(bytes) => bytes.len(),
            Self::Saved { size, .. } => *size,
        }
    }

    /// Copies them to `to`. `false` if it has another size.
    pub(super) fn read(&self, to: &mut [u8]) -> io::Result<bool> {
        if self.size() != to.len() {
            return Ok(false);
        }
        match self {
            Self::Kept(bytes) => to.copy_from_slice(bytes),
            Self::Saved { file, offset, .. } => file.read_exact_at(to, *offset)?,
        }
        Ok(true)
    }
}

impl Evidence {
    /// The disputed operation: its step and its number.
    pub fn place(&self) -> (u64, usize) {
        (self.step, self.call)
    }

    /// Removes older evidence at `path`; fails if anything else exists there.
    pub fn make_room(path: &Path) -> Result<(), Error> {
        remove_old::<Head>(path, "an evidence file")
    }

    /// Writes the file at `path`.
    pub fn write(&self, path: &Path) -> Result<(), Error> {
        let size = |(id, bytes): (&ResultId, &ResultBytes)| {
            let ResultId { step, call, result } = *id;
            ResultSize { step, call, result, bytes: bytes.size() }
        };
        let head = Head {
            format: FORMAT.to_owned(),
            version: VERSION,
            trace: self.trace,
            from: self.from,
            step: self.step,
            call: self.call,
            results: self.results.iter().map(size).collect(),
        };
        let cannot = || files::Error::new("write", path);
        let mut text = serde_json::to_vec(&head).map_err(io::Error::from).map_err(cannot())?;
        text.push(b'\n');
        for bytes in self.results.values() {
            let start = text.len();
            text.resize(start + bytes.size(), 0);
            bytes.read(&mut text[start..]).map_err(cannot())?;
        }
        Ok(files::replace(path, &text)?)
    }

    /// Opens the file at `path`.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let wrong = |why: &dyn std::fmt::Display| Error::UnusableFile(path.into(), why.to_string());
        let file = File::open(path).map_err(|error| wrong(&error))?;
        let mut reader = BufReader::new(file);
        let head: Option<Head> =
            read_json_line(&mut reader, MAX_HEAD_BYTES).map_err(|error| wrong(&error))?;
        let head = head.filter(|head| (head.format.as_str(), head.version) == (FORMAT, VERSION));
        let Head { trace, from, step, call, results: sizes, .. } =
            head.ok_or_else(|| wrong(&"it is not evidence from this version of neuroshard"))?;
        let mut offset = reader.stream_position().map_err(|error| wrong(&error))?;
        let file = Arc::new(reader.into_inner());
        let mut results = BTreeMap::new();
        for ResultSize { step, call, result, bytes: size } in sizes {
            let saved = ResultBytes::Saved { file: file.clone(), offset, size };
            results.insert(ResultId { step, call, result }, saved);
            offset = offset.saturating_add(size as u64);
        }
        if file.metadata().map_err(|error| wrong(&error))?.len() != offset {
            return Err(wrong(&"it is truncated, or has trailing data"));
        }
        Ok(Self { trace, from, step, call, results })
    }
}
