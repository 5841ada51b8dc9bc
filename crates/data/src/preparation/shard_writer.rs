//! Writes a token shard.

use std::fs::File;
use std::io;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use neuroshard_base::crypto::{ByteTree, Domain, GROUP_BYTES, Hash};
use neuroshard_base::files;

use crate::DataError;
use crate::storage::shard_header::ShardHeader;

/// Writes a shard under a temporary name. [`ShardWriter::finish`] renames it.
pub(crate) struct ShardWriter {
    path: PathBuf,
    draft: PathBuf,
    file: BufWriter<File>,
    token_bytes: u32,
    tokens: u64,
    tree: ByteTree,
    /// Values of the complete groups, except for the last one.
    values: Vec<[u8; 32]>,
    /// Bytes that are not in such a group yet: at most one group, plus those of a call.
    group: Vec<u8>,
}

impl ShardWriter {
    /// Starts the shard for `path`. `token_bytes` is 2 or 4.
    pub fn create(path: &Path, token_bytes: u32) -> Result<Self, DataError> {
        let draft = files::draft_path(path);
        let mut file = BufWriter::new(files::create_draft(path)?);
        file.write_all(&[0; ShardHeader::BYTES]).map_err(DataError::write(&draft))?;
        Ok(Self {
            path: path.to_path_buf(),
            draft,
            file,
            token_bytes,
            tokens: 0,
            tree: ByteTree::new(Domain::TokenShard),
            values: Vec::new(),
            group: Vec::new(),
        })
    }

    /// Number of tokens so far.
    pub fn tokens(&self) -> u64 {
        self.tokens
    }

    /// Appends tokens, which must fit the shard's width.
    pub fn write(&mut self, tokens: &[u32]) -> Result<(), DataError> {
        if self.token_bytes == 2 {
            self.group.extend(tokens.iter().flat_map(|&t| (t as u16).to_le_bytes()));
        } else {
            self.group.extend(tokens.iter().flat_map(|&t| t.to_le_bytes()));
        }
        self.tokens += tokens.len() as u64;
        // The last group must wait: a file with only one group has a different value for it.
        let groups = self.group.len().saturating_sub(1) / GROUP_BYTES as usize;
        let bytes = groups * GROUP_BYTES as usize;
        for group in self.group[..bytes].as_chunks::<{ GROUP_BYTES as usize }>().0 {
            self.values.push(self.tree.group_value(self.values.len() as u64, group, u64::MAX));
        }
        self.file.write_all(&self.group[..bytes]).map_err(DataError::write(&self.path))?;
        self.group.drain(..bytes);
        Ok(())
    }

    /// Completes the file, syncs and renames it. Returns the hash of the tokens' bytes.
    pub fn finish(mut self) -> Result<Hash, DataError> {
        let len = self.tokens * u64::from(self.token_bytes);
        self.values.push(self.tree.group_value(self.values.len() as u64, &self.group, len));
        let path = self.path.clone();
        let token_bytes = self.token_bytes;
        let tokens = self.tokens;
        let complete = || -> io::Result<(Hash, File)> {
            let missing = || io::Error::other("a shard without groups");
            let hash = self.tree.root(&self.values).ok_or_else(missing)?;
            self.file.write_all(&self.group)?;
            self.file.write_all(self.values.as_flattened())?;
            let header = ShardHeader { token_bytes, tokens, hash };
            let mut file = self.file.into_inner().map_err(io::IntoInnerError::into_error)?;
            io::Seek::rewind(&mut file)?;
            file.write_all(&header.bytes())?;
            Ok((hash, file))
        };
        let (hash, file) = complete().map_err(DataError::write(&path))?;
        files::publish_file(&file, &self.draft, &path)?;
        Ok(hash)
    }
}
