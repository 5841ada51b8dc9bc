//! The `.idx` files of Megatron, which say where the documents of a token file end.
//!
//! An index may be larger than memory, so its entries are read and checked one at a time.

use std::fs::File;
use std::io::{BufReader, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use super::bin::{DocumentEnds, TokenType};
use crate::DataError;

/// The first bytes of a Megatron index.
pub const MEGATRON_MAGIC: &[u8] = b"MMIDIDX\0\0";

/// Opens the index of a Megatron `.bin` of `data_bytes`.
///
/// It has the magic, the version (u64), a dtype code (u8), and the numbers of sequences and of
/// document boundaries (u64 each). Then come each sequence's length (i32), each sequence's byte
/// offset (i64), the boundaries as sequence numbers (i64), and perhaps a mode per sequence (i8).
pub fn open(path: &Path, data_bytes: u64) -> Result<(TokenType, DocumentEnds), DataError> {
    let mut index = IndexReader::open(path, 0)?;
    if index.file_bytes < HEADER_BYTES || index.array::<9>()? != MEGATRON_MAGIC {
        return Err(index.fault("no MMIDIDX header (Megatron's mmap format)".into()));
    }
    let version = index.number()?;
    let [code] = index.array()?;
    let sequences = index.number()?;
    let boundaries = index.number()?;
    let token_type = match (version, code) {
        (1, 1) => TokenType::unsigned(1),
        (1, 2..=5) => TokenType { bytes: 1 << (code - 2), is_signed: true },
        (1, 8) => TokenType::unsigned(2),
        (1, _) => return Err(index.fault(format!("dtype code {code} is not an integer type"))),
        _ => return Err(index.fault(format!("version {version}, but only 1 is known"))),
    };
    let needed = 12 * u128::from(sequences) + 8 * u128::from(boundaries);
    let found = u128::from(index.file_bytes - HEADER_BYTES);
    if found != needed && found != needed + u128::from(sequences) {
        return Err(index.fault(format!(
            "{found} bytes follow the header, but {sequences} sequences and {boundaries} document \
             boundaries take {needed}"
        )));
    }
    let mut offsets = IndexReader::open(path, HEADER_BYTES + 4 * sequences)?;
    let mut documents = IndexReader::open(path, HEADER_BYTES + 12 * sequences)?;
    // Writers that never end a document leave only the leading 0: each sequence is then a document.
    let has_documents = boundaries > 1;
    let mut sequence = 0;
    let mut at = 0;
    let count = if has_documents { boundaries } else { sequences + 1 };
    let end = move |i: u64| {
        let boundary = if has_documents { documents.number()? } else { i };
        let least = if i + 1 == count { sequences } else { sequence };
        if !(least..=sequences).contains(&boundary) {
            let bounds = format!("not within {least} to {sequences}");
            return Err(index.fault(format!("boundary {i} is at sequence {boundary}, {bounds}")));
        }
        while sequence < boundary {
            let length = i32::from_le_bytes(index.array()?);
            let offset = offsets.number()?;
            let next = u64::try_from(length).map(|length| at + length * token_type.bytes);
            let Some(next) = next.ok().filter(|&next| offset == at && next <= data_bytes) else {
                return Err(index.fault(format!(
                    "sequence {sequence} has {length} tokens at byte {offset}, but the previous \
                     one ends at byte {at}, and the .bin has {data_bytes} bytes"
                )));
            };
            sequence += 1;
            at = next;
        }
        if i + 1 == count && at != data_bytes {
            let reason = format!("the sequences have {at} bytes, but the .bin has {data_bytes}");
            return Err(index.fault(reason));
        }
        Ok(at / token_type.bytes)
    };
    Ok((token_type, Box::new((0..count).map(end))))
}

/// Reads the numbers of an index file in order.
struct IndexReader {
    path: PathBuf,
    file: BufReader<File>,
    file_bytes: u64,
}

impl IndexReader {
    fn open(path: &Path, offset: u64) -> Result<Self, DataError> {
        let mut file = File::open(path).map_err(DataError::read(path))?;
        let file_bytes = file.metadata().map_err(DataError::read(path))?.len();
        file.seek(SeekFrom::Start(offset)).map_err(DataError::read(path))?;
        Ok(Self { path: path.to_owned(), file: BufReader::new(file), file_bytes })
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], DataError> {
        let mut bytes = [0; N];
        self.file.read_exact(&mut bytes).map_err(DataError::read(&self.path))?;
        Ok(bytes)
    }

    fn number(&mut self) -> Result<u64, DataError> {
        self.array().map(u64::from_le_bytes)
    }

    fn fault(&self, what: String) -> DataError {
        let reason = format!("invalid .idx file: {what}; copy or write both files again");
        DataError::Input { path: self.path.clone(), reason }
    }
}

const HEADER_BYTES: u64 = 34;
