//! The tokenization pipeline: one thread reads items in order, all threads tokenize them, and one
//! writes them to shards in order.

use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;

use rayon::prelude::*;

use super::scan::{ContentsHasher, ScannedInput};
use super::shard_writer::ShardWriter;
use super::staging::{FinishedShard, Staging};
use crate::data::input::{ChatEncoder, Input, Item, NamedSplit, ReadOptions};
use crate::data::storage::manifest::{ShardEntry, shard_name, token_bytes};
use crate::data::tokenization::tokenizer::Tokenizer;
use crate::data::{DataError, MASKED};

/// The input and the options of the encoding.
#[derive(Clone, Copy)]
pub(crate) struct EncodeJob<'a> {
    pub inputs: &'a [Input],
    pub found: &'a [ScannedInput],
    pub read_options: ReadOptions<'a>,
    pub tokenizer: &'a Tokenizer,
    /// The most tokens in a shard.
    pub shard_tokens: u64,
    /// Receives the number of text bytes processed.
    pub progress: &'a (dyn Fn(u64) + Sync),
}

/// The result of the encoding.
pub(crate) struct Encoded {
    pub shards: Vec<ShardEntry>,
    pub validation_tokens: u64,
    pub test_tokens: u64,
}

/// Writes the shards after those in `finished`. The inputs are sorted by split.
pub(crate) fn encode(
    job: EncodeJob<'_>,
    staging: &Staging,
    finished: Vec<FinishedShard>,
) -> Result<Encoded, DataError> {
    let (items, skip) = finished.last().map_or((0, 0), |last| (last.items, last.tokens));
    let shards: Vec<_> = finished.into_iter().map(|f| f.shard).collect();
    let tokens = [shards.iter().map(|shard| shard.tokens).sum::<u64>().saturating_sub(skip), 0, 0];
    let split = NamedSplit::Train;
    let mut encoder = Encoder { job, staging, items, tokens, skip, writer: None, shards, split };
    thread::scope(|scope| {
        let (send, receive) = sync_channel(WAITING_BATCHES);
        scope.spawn(move || {
            let mut batches = BatchSender::new(send, items, job.tokenizer.bos());
            let ended =
                job.inputs.chunks(1).zip(job.found.chunks(1)).try_for_each(|(it, found)| {
                    batches.begin_split(it[0].split)?;
                    read_kept_documents(it, found, job.read_options, &mut |item| batches.push(item))
                });
            batches.end(ended);
        });
        let mut done = 0;
        for batch in receive {
            let batch: ItemBatch = batch?;
            if encoder.split != batch.split {
                encoder.end_split()?;
                encoder.split = batch.split;
            }
            encoder.batch(&batch.items)?;
            done += batch.bytes;
            (job.progress)(done);
        }
        encoder.end_split()?;
        encoder.close_shard()?;
        let [_, validation_tokens, test_tokens] = encoder.tokens;
        Ok(Encoded { shards: encoder.shards, validation_tokens, test_tokens })
    })
}

/// Calls `visit` with the items of the documents that are kept. An error if the inputs have changed
/// since they were scanned.
pub(crate) fn read_kept_documents(
    inputs: &[Input],
    found: &[ScannedInput],
    read_options: ReadOptions<'_>,
    visit: &mut dyn FnMut(Item) -> Result<(), DataError>,
) -> Result<(), DataError> {
    for (input, found) in inputs.iter().zip(found) {
        let (mut contents, mut document) = (ContentsHasher::new(), 0);
        input.read(read_options, &mut |item| {
            // The first pass has already counted unreadable items.
            let Ok(item) = item else { return Ok(()) };
            contents.add(&item);
            let kept = found.kept.get(document);
            document += usize::from(item == Item::End);
            if kept { visit(item) } else { Ok(()) }
        })?;
        if contents.finish() != found.contents {
            return Err(DataError::InputChanged { path: input.path.clone() });
        }
    }
    Ok(())
}

/// Items that are encoded together.
#[derive(Default)]
struct ItemBatch {
    items: Vec<Item>,
    /// Bytes of text, including skipped items before it.
    bytes: u64,
    split: NamedSplit,
}

/// Sends items in batches.
struct BatchSender {
    send: SyncSender<Result<ItemBatch, DataError>>,
    batch: ItemBatch,
    /// Number of items at the beginning that are in finished shards.
    skip: u64,
    /// The tokens that begin a document of text.
    bos: Vec<u32>,
    is_in_document: bool,
}

impl BatchSender {
    fn new(send: SyncSender<Result<ItemBatch, DataError>>, skip: u64, bos: &[u32]) -> Self {
        Self { send, batch: ItemBatch::default(), skip, bos: bos.into(), is_in_document: false }
    }

    fn push(&mut self, item: Item) -> Result<(), DataError> {
        self.batch.bytes += item.bytes();
        let begins_text = matches!(item, Item::Text(_)) && !self.is_in_document;
        let bos = (begins_text && !self.bos.is_empty()).then(|| Item::Tokens(self.bos.clone()));
        self.is_in_document = item != Item::End;
        for item in bos.into_iter().chain([item]) {
            if self.skip > 0 {
                self.skip -= 1;
            } else {
                self.batch.items.push(item);
            }
        }
        if self.batch.bytes >= BATCH_BYTES || self.batch.items.len() >= BATCH_ITEMS {
            return self.flush(self.batch.split);
        }
        Ok(())
    }

    fn begin_split(&mut self, split: NamedSplit) -> Result<(), DataError> {
        if split == self.batch.split { Ok(()) } else { self.flush(split) }
    }

    /// Sends the batch, and begins one of `split`.
    fn flush(&mut self, split: NamedSplit) -> Result<(), DataError> {
        let next = ItemBatch { split, ..ItemBatch::default() };
        self.send.send(Ok(std::mem::replace(&mut self.batch, next))).map_err(|_| DataError::Stopped)
    }

    fn end(self, ended: Result<(), DataError>) {
        // If the receiver is gone, it has reported its own error.
        let _ = self.send.send(ended.map(|()| self.batch));
    }
}

/// Writes the shards of a corpus into a directory.
struct Encoder<'a> {
    job: EncodeJob<'a>,
    staging: &'a Staging,
    /// Number of items that are completely written.
    items: u64,
    /// Number of their tokens, by split.
    tokens: [u64; 3],
    /// Number of tokens of the next item that are already in a finished shard.
    skip: u64,
    writer: Option<ShardWriter>,
    shards: Vec<ShardEntry>,
    /// The split of the current items.
    split: NamedSplit,
}

impl Encoder<'_> {
    /// Completes the last block of chats, so that no block has tokens of two splits.
    fn end_split(&mut self) -> Result<(), DataError> {
        self.item(&self.padding(u64::MAX))
    }

    fn batch(&mut self, items: &[Item]) -> Result<(), DataError> {
        let tokenizer = self.job.tokenizer;
        let encoded = items.par_iter().map(|item| match item {
            // The template ends a chat.
            Item::End if self.job.read_options.chats.is_some() => Ok(Vec::new()),
            item => item.encode(tokenizer),
        });
        let encoded: Result<Vec<_>, _> = encoded.collect();
        encoded?.into_iter().try_for_each(|mut tokens| {
            tokens.splice(..0, self.padding(tokens.len() as u64));
            self.item(&tokens)
        })
    }

    /// What fills the current block of chats if it has no room for `tokens` more.
    fn padding(&self, tokens: u64) -> Vec<u32> {
        let written = self.tokens[self.split as usize];
        let block = self.job.read_options.chats.map(ChatEncoder::block_tokens);
        let room = block.map_or(0, |block| (block - written % block) % block);
        let count = if tokens > room { room as usize } else { 0 };
        vec![self.job.tokenizer.end_of_text() | MASKED; count]
    }

    fn item(&mut self, tokens: &[u32]) -> Result<(), DataError> {
        let mut at = usize::try_from(std::mem::take(&mut self.skip)).unwrap_or(usize::MAX);
        while at < tokens.len() {
            let writer = match &mut self.writer {
                Some(writer) => writer,
                none => {
                    let path = self.staging.dir().join(shard_name(self.shards.len()));
                    let width = token_bytes(
                        self.job.tokenizer.vocab_size(),
                        self.job.read_options.chats.is_some(),
                    );
                    none.insert(ShardWriter::create(&path, width)?)
                }
            };
            let room = self.job.shard_tokens - writer.tokens();
            let take = usize::try_from(room).unwrap_or(usize::MAX).min(tokens.len() - at);
            writer.write(&tokens[at..at + take])?;
            at += take;
            if writer.tokens() == self.job.shard_tokens {
                self.close_shard()?;
                // A resumed preparation encodes the other splits again, to count their tokens.
                if let Some(shard) = self.shards.last().filter(|_| self.split.is_train()) {
                    let (shard, tokens) = (shard.clone(), at as u64);
                    self.staging.record_shard(&FinishedShard {
                        shard,
                        items: self.items,
                        tokens,
                    })?;
                }
            }
        }
        self.items += 1;
        self.tokens[self.split as usize] += tokens.len() as u64;
        Ok(())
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

/// Bytes of text that are encoded together.
const BATCH_BYTES: u64 = 16 << 20;
/// Number of items that are encoded together.
const BATCH_ITEMS: usize = 1 << 16;
/// Number of batches that wait while one is encoded.
const WAITING_BATCHES: usize = 2;
