//! A federation's chain, exported as one file that anyone can verify. The fraud proofs of its
//! convictions may follow the end marker, each with its hash.

use std::fs::File;
use std::io;
use std::io::{BufRead, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::{Diagnose, Diagnostic, OtherVersion};
use neuroshard_base::files;
use neuroshard_diloco::history::check_tag;
use neuroshard_protocol::{Block, Ledger, MAX_BLOCK_BYTES, SnapshotError};

use super::store::StoredChain;
use super::{Error, PROOFS};

/// A reader for an exported chain.
pub struct ChainFile {
    path: PathBuf,
    reader: BufReader<File>,
    /// The text of the genesis file.
    pub genesis: String,
    /// The ledger before the first block of the file.
    pub base: Ledger,
}

/// Why a chain file cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ChainFileError {
    /// It cannot be read.
    #[error(transparent)]
    File(#[from] files::Error),
    /// It is malformed or truncated.
    #[error("{}: {what}; export it again", .path.display())]
    Damaged { path: PathBuf, what: &'static str },
    /// Another release has written it.
    #[error("{}: {versions}", .path.display())]
    OtherVersion { path: PathBuf, versions: OtherVersion },
    /// Its first ledger is damaged.
    #[error(transparent)]
    Ledger(#[from] SnapshotError),
}

impl Diagnose for ChainFileError {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::Ledger(SnapshotError::Version(versions)) => {
                versions.diagnose().at("the chain's ledger")
            }
            Self::OtherVersion { path, versions } => versions.diagnose().at(path.display()),
            _ => Diagnostic::from_error(self),
        }
    }
}

/// Writes all blocks that a node has.
pub(crate) fn write_chain(chain: &StoredChain, genesis: &str, path: &Path) -> Result<(), Error> {
    let base = chain.base()?;
    let failed = |error| files::Error::new("write", path)(error);
    let mut file = BufWriter::new(files::create_draft(path)?);
    file.write_all(MAGIC).map_err(failed)?;
    write_part(&mut file, genesis).map_err(failed)?;
    write_part(&mut file, &(base.root(), base.to_snapshot())).map_err(failed)?;
    for height in base.height() + 1.. {
        let Some(entry) = chain.block(height)? else { break };
        write_part(&mut file, &entry).map_err(failed)?;
    }
    write_part(&mut file, &END).and_then(|()| file.flush()).map_err(failed)?;
    Ok(files::publish_file(file.get_ref(), &files::draft_path(path), path)?)
}

/// Appends the fraud proofs that the node in `dir` keeps to an exported chain. Returns how many.
pub fn append_proofs(dir: &Path, path: &Path) -> Result<usize, Error> {
    let dir = dir.join(PROOFS);
    let mut count = 0;
    let names = files::list_names(&dir)?;
    let mut file =
        File::options().append(true).open(path).map_err(files::Error::new("write", path))?;
    for name in names {
        let Some(Ok(hash)) = name.strip_suffix(".proof").map(str::parse::<Hash>) else { continue };
        match files::read(&dir.join(&name))?.filter(|bytes| blake3::hash(bytes) == hash.0) {
            Some(bytes) => {
                write_part(&mut file, &(hash, bytes)).map_err(files::Error::new("write", path))?;
                count += 1;
            }
            None => tracing::warn!("{} is damaged, and is left out", dir.join(name).display()),
        }
    }
    file.sync_all().map_err(files::Error::new("write", path))?;
    Ok(count)
}

fn write_part(file: &mut impl Write, value: &(impl BorshSerialize + ?Sized)) -> io::Result<()> {
    let bytes = borsh::to_vec(value)?;
    file.write_all(&(bytes.len() as u64).to_le_bytes())?;
    file.write_all(&bytes)
}

impl ChainFile {
    /// Opens a file and reads its header.
    pub fn open(path: &Path) -> Result<Self, ChainFileError> {
        let file = File::open(path).map_err(files::Error::new("read", path))?;
        let mut reader = BufReader::new(file);
        let damaged = |what| ChainFileError::Damaged { path: path.to_owned(), what };
        check_tag(reader.fill_buf().map_err(files::Error::new("read", path))?, MAGIC)
            .map_err(|versions| ChainFileError::OtherVersion { path: path.to_owned(), versions })?;
        let mut magic = [0; MAGIC.len()];
        if reader.read_exact(&mut magic).is_err() || magic != *MAGIC {
            return Err(damaged("not a chain file"));
        }
        let genesis = read_part(&mut reader, MAX_GENESIS_BYTES).map_err(damaged)?;
        // A ledger has no fixed maximum size. The file's length bounds the allocation.
        let (root, base): (_, Vec<u8>) = read_part(&mut reader, usize::MAX).map_err(damaged)?;
        let base = Ledger::from_snapshot(&base, root)?;
        Ok(Self { path: path.to_owned(), reader, genesis, base })
    }

    /// The next block with its certificate. `None` after the last one.
    pub fn next_block(&mut self) -> Result<Option<(Block, Vec<u8>)>, ChainFileError> {
        let damaged = |what| ChainFileError::Damaged { path: self.path.clone(), what };
        let bytes = read_bytes(&mut self.reader, 3 * MAX_BLOCK_BYTES).map_err(damaged)?;
        if bytes == END {
            return Ok(None);
        }
        let entry =
            borsh::from_slice(&bytes).map_err(|_| damaged("it contains an invalid block"))?;
        Ok(Some(entry))
    }

    /// After the last block: the next fraud proof, of at most `max_bytes`, with its hash.
    pub fn next_proof(
        &mut self,
        max_bytes: u64,
    ) -> Result<Option<(Hash, Vec<u8>)>, ChainFileError> {
        if self.reader.fill_buf().map_err(files::Error::new("read", &self.path))?.is_empty() {
            return Ok(None);
        }
        let damaged = |what| ChainFileError::Damaged { path: self.path.clone(), what };
        let most = usize::try_from(max_bytes.saturating_add(64)).unwrap_or(usize::MAX);
        let record = read_bytes(&mut self.reader, most).map_err(damaged)?;
        let proof = borsh::from_slice::<(Hash, Vec<u8>)>(&record).ok();
        let proof = proof.filter(|(hash, bytes)| blake3::hash(bytes) == hash.0);
        proof.map(Some).ok_or_else(|| damaged("a fraud proof does not match its hash"))
    }
}

fn read_part<T: BorshDeserialize>(file: &mut impl Read, most: usize) -> Result<T, &'static str> {
    borsh::from_slice(&read_bytes(file, most)?).map_err(|_| "its header is corrupt")
}

/// Reads a length-prefixed record. Allocates only for bytes that exist.
fn read_bytes(file: &mut impl Read, most: usize) -> Result<Vec<u8>, &'static str> {
    let mut length = [0; 8];
    file.read_exact(&mut length).map_err(|_| TRUNCATED)?;
    let length = u64::from_le_bytes(length);
    if length > most as u64 {
        return Err("a record exceeds the size limit");
    }
    let mut bytes = Vec::new();
    match file.take(length).read_to_end(&mut bytes) {
        Ok(read) if read as u64 == length => Ok(bytes),
        _ => Err(TRUNCATED),
    }
}

const MAGIC: &[u8; 19] = b"neuroshard chain 7\n";
const TRUNCATED: &str = "it is truncated";
/// The end marker. No block is this short.
const END: [u8; 1] = [0];
const MAX_GENESIS_BYTES: usize = 1 << 22;
