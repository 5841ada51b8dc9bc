//! Writes the streams of a dataset into shards, and notes each finished one in the journal.

use super::shard_writer::ShardWriter;
use super::staging::{FinishedShard, Place, Staging};
use crate::DataError;
use crate::storage::manifest::{ShardEntry, shard_name};

pub(super) struct StreamWriter<'a> {
    staging: &'a Staging,
    /// The maximum number of tokens in a shard.
    shard_tokens: u64,
    token_bytes: u32,
    shards: Vec<ShardEntry>,
    writer: Option<ShardWriter>,
    /// Where the training tokens begin that the caller must supply.
    start: Place,
    /// How many of the next training tokens are already in a finished shard.
    skip: u64,
}

impl<'a> StreamWriter<'a> {
    /// Continues after the `finished` shards.
    pub fn new(
        staging: &'a Staging,
        finished: Vec<FinishedShard>,
        shard_tokens: u64,
        token_bytes: u32,
    ) -> Self {
        let (start, skip) = finished.last().map(|it| (it.place, it.tokens)).unwrap_or_default();
        let shards = finished.into_iter().map(|finished| finished.shard).collect();
        Self { staging, shard_tokens, token_bytes, shards, writer: None, start, skip }
    }

    /// The place from which on training tokens must be written.
    pub fn start(&self) -> Place {
        self.start
    }

    /// Appends the training tokens that begin at `place`.
    pub fn write_training(&mut self, tokens: &[u32], place: Place) -> Result<(), DataError> {
        let mut done = self.skip.min(tokens.len() as u64) as usize;
        self.skip -= done as u64;
        while done < tokens.len() {
            done += self.fill_shard(&tokens[done..])?;
            if let Some(shard) = self.shards.last().filter(|_| self.writer.is_none()).cloned() {
                self.staging.append(&FinishedShard { shard, place, tokens: done as u64 })?;
            }
        }
        Ok(())
    }

    /// Appends tokens after the training stream. A resumed preparation writes them all again.
    pub fn write_other(&mut self, mut tokens: &[u32]) -> Result<(), DataError> {
        while !tokens.is_empty() {
            tokens = &tokens[self.fill_shard(tokens)?..];
        }
        Ok(())
    }

    pub fn finish(mut self) -> Result<Vec<ShardEntry>, DataError> {
        self.close_shard().map(|()| self.shards)
    }

    /// Writes as many `tokens` as fit the current shard, and returns their number.
    fn fill_shard(&mut self, tokens: &[u32]) -> Result<usize, DataError> {
        let writer = match &mut self.writer {
            Some(writer) => writer,
            none => {
                let path = self.staging.dir().join(shard_name(self.shards.len()));
                none.insert(ShardWriter::create(&path, self.token_bytes)?)
            }
        };
        let count = (self.shard_tokens - writer.tokens()).min(tokens.len() as u64) as usize;
        writer.write(&tokens[..count])?;
        if writer.tokens() == self.shard_tokens {
            self.close_shard()?;
        }
        Ok(count)
    }

    fn close_shard(&mut self) -> Result<(), DataError> {
        if let Some(writer) = self.writer.take() {
            let tokens = writer.tokens();
            let file = shard_name(self.shards.len());
            self.shards.push(ShardEntry { file, tokens, hash: writer.finish()? });
        }
        Ok(())
    }
}

/// What has been written, besides the shards.
#[derive(Debug, Default)]
pub(super) struct Streams {
    pub validation_tokens: u64,
    pub test_tokens: u64,
    pub padding_tokens: u64,
    /// The documents that have tokens in the training stream.
    pub training_documents: u64,
    /// The token between chats; `None` for text.
    pub separator: Option<u32>,
}
