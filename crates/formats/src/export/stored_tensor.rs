//! Lists the tensors in the files of an export, whatever else their headers say.
//!
//! GGUF is specified in <https://github.com/ggml-org/ggml/blob/master/docs/gguf.md>.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek};
use std::path::Path;

use neuroshard_base::crypto::Hash;
use neuroshard_base::files;
use neuroshard_base::files::StoredFile;

use super::{Error, header};
use crate::checkpoint::hash_range;

/// A tensor in a file. Equal ones have the same name, type, shape and bytes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredTensor {
    pub name: String,
    dtype: String,
    shape: Vec<u64>,
    hash: Hash,
}

impl StoredTensor {
    pub fn list_safetensors(path: &Path) -> Result<BTreeSet<Self>, Error> {
        let entries = header::read(path)?.into_iter().map(|(name, entry)| Entry {
            name,
            dtype: format!("{:?}", entry.dtype),
            shape: entry.shape.iter().map(|&extent| extent as u64).collect(),
            offset: entry.offset,
        });
        Self::hash_all(path, entries.collect()).map_err(Error::io("read", path))
    }

    pub fn list_gguf(path: &Path) -> Result<BTreeSet<Self>, Error> {
        let list = || Self::hash_all(path, GgufReader::open(path)?.read_entries()?);
        list().map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
                Error::rejected(path, "not a GGUF file that an export has", "get it again")
            }
            _ => Error::io("read", path)(error),
        })
    }

    /// A tensor's bytes reach to the next one, or to the end of the file.
    fn hash_all(path: &Path, mut entries: Vec<Entry>) -> io::Result<BTreeSet<Self>> {
        let file = files::open_regular(path)?;
        let mut end = file.metadata()?.len();
        let file = StoredFile::from(file);
        entries.sort_by_key(|entry| entry.offset);
        let mut all = BTreeSet::new();
        for Entry { name, dtype, shape, offset } in entries.into_iter().rev() {
            let hash = hash_range(&file, offset, end.checked_sub(offset).ok_or_else(malformed)?)?;
            all.insert(Self { name, dtype, shape, hash });
            end = offset;
        }
        Ok(all)
    }
}

/// What a header says of a tensor.
struct Entry {
    name: String,
    dtype: String,
    shape: Vec<u64>,
    /// In the file.
    offset: u64,
}

struct GgufReader(BufReader<File>);

impl GgufReader {
    fn open(path: &Path) -> io::Result<Self> {
        Ok(Self(BufReader::new(files::open_regular(path)?)))
    }

    fn read_entries(mut self) -> io::Result<Vec<Entry>> {
        if self.bytes()? != *b"GGUF\x03\0\0\0" {
            return Err(malformed());
        }
        let tensors = self.number_up_to(MAX_TENSORS)?;
        for _ in 0..self.number()? {
            // It would move the tensors.
            if self.name()? == "general.alignment" {
                return Err(malformed());
            }
            let (kind, count) = match self.code()? {
                ARRAY => (self.code()?, self.number()?),
                kind => (kind, 1),
            };
            for _ in 0..count {
                self.skip_value(kind)?;
            }
        }
        let mut entries = Vec::new();
        for _ in 0..tensors {
            let name = self.name()?;
            let rank = Some(self.code()?).filter(|rank| *rank <= MAX_RANK).ok_or_else(malformed)?;
            let shape = (0..rank).map(|_| self.number()).collect::<io::Result<_>>()?;
            let dtype = self.code()?.to_string();
            entries.push(Entry { name, dtype, shape, offset: self.number()? });
        }
        let start = self.0.stream_position()?.next_multiple_of(ALIGNMENT);
        for entry in &mut entries {
            entry.offset = entry.offset.saturating_add(start);
        }
        Ok(entries)
    }

    /// Knows only the types that exports have.
    fn skip_value(&mut self, kind: u32) -> io::Result<()> {
        let size_bytes = match kind {
            4..=6 => 4,
            7 => 1,
            8 => self.number()?,
            _ => return Err(malformed()),
        };
        let skipped = io::copy(&mut (&mut self.0).take(size_bytes), &mut io::sink())?;
        if skipped == size_bytes { Ok(()) } else { Err(malformed()) }
    }

    fn name(&mut self) -> io::Result<String> {
        let mut bytes = vec![0; self.number_up_to(MAX_NAME_BYTES)? as usize];
        self.0.read_exact(&mut bytes)?;
        String::from_utf8(bytes).map_err(|_| malformed())
    }

    fn number_up_to(&mut self, most: u64) -> io::Result<u64> {
        Some(self.number()?).filter(|number| *number <= most).ok_or_else(malformed)
    }

    fn number(&mut self) -> io::Result<u64> {
        self.bytes().map(u64::from_le_bytes)
    }

    fn code(&mut self) -> io::Result<u32> {
        self.bytes().map(u32::from_le_bytes)
    }

    fn bytes<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.0.read_exact(&mut bytes).map(|()| bytes)
    }
}

fn malformed() -> io::Error {
    io::ErrorKind::InvalidData.into()
}

const ARRAY: u32 = 9;
const ALIGNMENT: u64 = 32;
const MAX_RANK: u32 = 4;
const MAX_TENSORS: u64 = 1 << 16;
const MAX_NAME_BYTES: u64 = 1 << 10;
