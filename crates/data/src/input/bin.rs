//! Files of tokens: llm.c, Megatron and nanoGPT (docs/internals/datasets.md, "Token files").
//!
//! All hold little-endian integers, one document after the other. They differ in how the documents
//! are delimited: a header, an index file, or nothing.

use std::fs::File;
use std::io::{BufReader, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use neuroshard_base::naming::named;

use super::{Item, Visit, megatron_index};
use crate::DataError;

/// The layout of a token file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TokenFormat {
    /// A header of 256 i32: magic, version, number of tokens, zeros.
    LlmC,
    /// `NAME.bin`, described by `NAME.idx`.
    Megatron,
    /// Nothing but uint16 tokens, as nanoGPT writes them.
    Headerless,
}

impl TokenFormat {
    /// The format that a header or an index file identifies. `start` is the file's first bytes.
    pub fn detect(path: &Path, start: &[u8]) -> Option<Self> {
        let has_header = LLM_C.iter().any(|(magic, ..)| start.starts_with(&magic.to_le_bytes()));
        let has_index = index_of(path).is_some();
        has_index.then_some(Self::Megatron).or(has_header.then_some(Self::LlmC))
    }

    /// Its name in the manifest.
    pub fn name(self) -> &'static str {
        match self {
            Self::LlmC => "bin",
            Self::Megatron => "megatron",
            Self::Headerless => "uint16",
        }
    }
}

/// The token file that `path` is the index of, if both exist.
pub fn indexed_file(path: &Path) -> Option<PathBuf> {
    companion(path, "idx", "bin")
}

/// The index of the token file `path`, if it has one.
pub fn index_of(path: &Path) -> Option<PathBuf> {
    companion(path, "bin", "idx")
}

/// The file of the same name with the extension `other`, if it exists and `path` has `own`.
fn companion(path: &Path, own: &str, other: &str) -> Option<PathBuf> {
    let has_own = path.extension().is_some_and(|extension| extension == own);
    Some(path.with_extension(other)).filter(|other| has_own && other.is_file())
}

/// Why a file that begins with `start` cannot be uint16 tokens, if that is evident.
pub fn headerless_fault(start: &[u8], vocab_size: usize) -> Option<String> {
    let tokens: Vec<_> = start.as_chunks().0.iter().map(|&b| u16::from_le_bytes(b)).collect();
    let is_text_byte = |b: &u8| *b >= 0x20 || b.is_ascii_whitespace();
    let is_utf8 = std::str::from_utf8(start).err().is_none_or(|e| e.error_len().is_none());
    let mut runs = tokens[..tokens.len().min(512)].chunk_by(|a, b| a == b);
    Some(if vocab_size > 1 << 16 {
        format!("uint16 cannot hold the {vocab_size} tokens of this tokenizer")
    } else if start.len() % 2 == 1 {
        "it has an odd number of bytes".into()
    } else if is_utf8 && start.iter().all(is_text_byte) {
        "it is text, which needs the extension .txt".into()
    } else if runs.any(|run| run.len() > 256) {
        "it begins with padding or an unknown header".into()
    } else if tokens.len() > 1 && tokens.iter().skip(1).step_by(2).all(|&token| token == 0) {
        "every second token is 0, so its integers are wider".into()
    } else {
        let at = tokens.iter().position(|&token| usize::from(token) >= vocab_size)?;
        format!("token {} at {at} is not in the vocabulary of {vocab_size}", tokens[at])
    })
}

/// The integer type of the tokens in a file.
#[derive(Clone, Copy, Debug)]
pub struct TokenType {
    /// 1 to 8.
    pub bytes: u64,
    pub is_signed: bool,
}

impl TokenType {
    /// The unsigned type of this size.
    pub fn unsigned(bytes: u64) -> Self {
        Self { bytes, is_signed: false }
    }

    fn decode(self, bytes: &[u8]) -> i64 {
        let value = bytes.iter().rev().fold(0, |value, &byte| value << 8 | i64::from(byte));
        let unused = if self.is_signed { 64 - 8 * self.bytes } else { 0 };
        value << unused >> unused
    }
}

/// The number of tokens up to the end of each document. They never decrease, and the last is the
/// end of the file; otherwise there is an error.
pub type DocumentEnds = Box<dyn Iterator<Item = Result<u64, DataError>>>;

fn unknown_vocabulary() -> String {
    format!(
        "contains tokens of an unknown vocabulary; pass the tokenizer.json that produced them with \
         {} (that of gpt2 for GPT-2 tokens)",
        named("tokenizer")
    )
}

/// Reads a token file. A document ends where the index says so, at the separator of `tokens`, and
/// at the end of the file.
pub fn read(
    path: &Path,
    format: TokenFormat,
    tokens: Option<(u32, usize)>,
    visit: Visit<'_>,
) -> Result<(), DataError> {
    let fail = |reason: String| DataError::Input { path: path.to_path_buf(), reason };
    let (separator, vocab_size) = tokens.ok_or_else(|| fail(unknown_vocabulary()))?;
    let mut file = File::open(path).map_err(DataError::read(path))?;
    let length = file.metadata().map_err(DataError::read(path))?.len();
    let unindexed = |(bytes, tokens)| -> (_, DocumentEnds) {
        (TokenType::unsigned(bytes), Box::new(std::iter::once(Ok(tokens))))
    };
    let (token_type, ends) = match format {
        TokenFormat::Megatron => megatron_index::open(&path.with_extension("idx"), length)?,
        TokenFormat::LlmC => unindexed(read_header(path, &mut file, length)?),
        TokenFormat::Headerless if length % 2 == 0 => unindexed((2, length / 2)),
        TokenFormat::Headerless => {
            return Err(fail(format!("{length} bytes are not whole uint16 tokens; {COPY_AGAIN}")));
        }
    };
    let mut file = BufReader::with_capacity(1 << 20, file);
    let mut at = 0;
    for end in ends {
        let end = end?;
        let mut open = false;
        while at < end {
            let mut bytes = vec![0; ((end - at).min(CHUNK_TOKENS) * token_type.bytes) as usize];
            file.read_exact(&mut bytes).map_err(DataError::read(path))?;
            let mut tokens = Vec::with_capacity(bytes.len() / token_type.bytes as usize);
            for token in bytes.chunks(token_type.bytes as usize).map(|it| token_type.decode(it)) {
                if !(0..vocab_size as i64).contains(&token) {
                    return Err(fail(format!(
                        "token {token} at {at} is not in the vocabulary of {vocab_size}: use its \
                         own tokenizer"
                    )));
                }
                tokens.push(token as u32);
                at += 1;
            }
            for (i, part) in tokens.split(|&t| t == separator).enumerate() {
                if i > 0 && std::mem::take(&mut open) {
                    visit(Ok(Item::End))?;
                }
                if !part.is_empty() {
                    open = true;
                    visit(Ok(Item::Tokens(part.to_vec())))?;
                }
            }
        }
        if open {
            visit(Ok(Item::End))?;
        }
    }
    Ok(())
}

/// Checks the header of llm.c against the file's `length`, and moves past it. Returns the bytes per
/// token, and the number of tokens.
fn read_header(path: &Path, file: &mut File, length: u64) -> Result<(u64, u64), DataError> {
    let fail = |reason: String| Err(DataError::Input { path: path.to_path_buf(), reason });
    let Some(payload) = length.checked_sub(HEADER_BYTES) else {
        return fail(format!("truncated: {length} bytes, less than a header; {COPY_AGAIN}"));
    };
    let mut words = [[0; 4]; 3];
    file.read_exact(words.as_flattened_mut()).map_err(DataError::read(path))?;
    file.seek(SeekFrom::Start(HEADER_BYTES)).map_err(DataError::read(path))?;
    let [magic, version, count] = words.map(u32::from_le_bytes);
    let Some(&(.., bytes)) = LLM_C.iter().find(|it| (it.0, it.1) == (magic, version)) else {
        return fail(format!("magic {magic} with version {version} is no known format of llm.c"));
    };
    if payload != u64::from(count) * bytes {
        return fail(format!(
            "its header says {count} tokens, but the file has {length} bytes; {COPY_AGAIN}"
        ));
    }
    Ok((bytes, count.into()))
}

/// Magic, version and bytes per token: for GPT-2, and for Llama 3.
const LLM_C: [(u32, u32, u64); 2] = [(20_240_520, 1, 2), (20_240_801, 7, 4)];
const HEADER_BYTES: u64 = 1024;
const CHUNK_TOKENS: u64 = 1 << 20;
const COPY_AGAIN: &str = "copy or write the file again";
