//! The tokenization pipeline: one thread reads items in order, all threads tokenize them, and one
//! writes them to shards in order. Chats are shuffled, and packed into blocks.

use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;

use neuroshard_base::crypto::{Domain, Hasher};
use rayon::prelude::*;
use tracing::trace_span;

use super::scan::ScannedInput;
use super::shard_writer::ShardWriter;
use super::shuffle::ChatShuffler;
use super::staging::{FinishedShard, Staging};
use crate::DataError;
use crate::input::{Input, Item, NamedSplit, ReadOptions};
use crate::storage::manifest::{ShardEntry, shard_name, token_bytes};
use crate::tokenization::tokenizer::Tokenizer;

/// The input and the options of the encoding.
#[derive(Clone, Copy)]
pub(crate) struct EncodeTask<'a> {
    pub inputs: &'a [Input],
    pub found: &'a [ScannedInput],
    pub read_options: ReadOptions<'a>,
    pub tokenizer: &'a Tokenizer,
    /// The maximum number of tokens in a shard.
    pub shard_tokens: u64,
    /// Key for the order of chats.
    pub seed: u64,
    /// Receives the number of text bytes processed.
    pub progress: &'a (dyn Fn(u64) + Sync),
}

pub(crate) struct Encoded {
    pub shards: Vec<ShardEntry>,
    pub validation_tokens: u64,
    pub test_tokens: u64,
    /// The token between chats; `None` for text.
    pub separator: Option<u32>,
}

/// Writes the shards after those in `finished`. The inputs are sorted by split.
pub(crate) fn encode(
    task: EncodeTask<'_>,
    staging: &Staging,
    finished: Vec<FinishedShard>,
) -> Result<Encoded, DataError> {
    let (items, skip) = finished.last().map_or((0, 0), |last| (last.items, last.tokens));
    let shards: Vec<_> = finished.into_iter().map(|f| f.shard).collect();
    let tokens = [shards.iter().map(|shard| shard.tokens).sum::<u64>().saturating_sub(skip), 0, 0];
    let split = NamedSplit::Train;
    let mut encoder =
        Encoder { task, staging, items, tokens, skip, writer: None, shards, split, done_bytes: 0 };
    let separator = match task.read_options.chats {
        Some(chats) => Some(encoder.write_chats(chats.block_tokens())?),
        None => encoder.write_text().map(|()| None)?,
    };
    encoder.close_shard()?;
    let [_, validation_tokens, test_tokens] = encoder.tokens;
    Ok(Encoded { shards: encoder.shards, validation_tokens, test_tokens, separator })
}

/// Calls `visit` with all items but the first `skip`, while another thread reads the next ones.
fn read_batches(
    task: EncodeTask<'_>,
    skip: u64,
    visit: &mut dyn FnMut(&ItemBatch) -> Result<(), DataError>,
) -> Result<(), DataError> {
    thread::scope(|scope| {
        let (send, receive) = sync_channel(WAITING_BATCHES);
        scope.spawn(move || {
            let mut batches = BatchSender::new(send, skip, task.tokenizer.bos());
            let ended =
                task.inputs.chunks(1).zip(task.found.chunks(1)).try_for_each(|(it, found)| {
                    batches.begin_split(it[0].split)?;
                    read_kept_documents(it, found, task.read_options, &mut |item| {
                        batches.push(item)
                    })
                });
            batches.end(ended);
        });
        receive.into_iter().try_for_each(|batch| visit(&batch?))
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
        let mut contents = Hasher::new(Domain::Document);
        let mut document = 0;
        input.read(read_options, &mut |item| {
            // The first pass has already counted unreadable items.
            let Ok(item) = item else { return Ok(()) };
            contents.update(item.hashed_bytes());
            let kept = found.kept.get(document) == Some(&true);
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

/// An [`ItemBatch`] that has been tokenized.
struct TokenBatch {
    /// Those of each item.
    tokens: Vec<Vec<u32>>,
    text_bytes: u64,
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
    task: EncodeTask<'a>,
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
    /// Bytes of text that have been reported as progress.
    done_bytes: u64,
}

impl Encoder<'_> {
    /// One thread writes each batch while the others tokenize the next.
    fn write_text(&mut self) -> Result<(), DataError> {
        let tokenizer = self.task.tokenizer;
        let encode = |item: &Item| trace_span!("task").in_scope(|| item.encode(tokenizer));
        let mut previous = None;
        read_batches(self.task, self.items, &mut |batch| {
            let _region = trace_span!("parallel_region").entered();
            let (written, tokens) = rayon::join(
                || trace_span!("task").in_scope(|| self.write_batch(previous.take())),
                || batch.items.par_iter().map(encode).collect::<Result<_, _>>(),
            );
            written?;
            let text_bytes = batch.bytes;
            previous = Some(TokenBatch { tokens: tokens?, text_bytes, split: batch.split });
            Ok(())
        })?;
        self.write_batch(previous)
    }

    fn write_batch(&mut self, batch: Option<TokenBatch>) -> Result<(), DataError> {
        let Some(TokenBatch { tokens, text_bytes, split }) = batch else { return Ok(()) };
        self.split = split;
        tokens.iter().try_for_each(|tokens| self.item(tokens))?;
        self.report_progress(text_bytes);
        Ok(())
    }

    fn report_progress(&mut self, text_bytes: u64) {
        self.done_bytes += text_bytes;
        (self.task.progress)(self.done_bytes);
    }

    /// Packs the chats of each split into whole blocks, and returns their separator. An item of the
    /// journal is a chat in the shuffled order, with the padding before it.
    fn write_chats(&mut self, block_tokens: u64) -> Result<u32, DataError> {
        let tokenizer = self.task.tokenizer;
        let mut chats = ChatShuffler::create(self.staging.dir(), tokenizer.vocab_size())?;
        read_batches(self.task, 0, &mut |batch| {
            batch.items.iter().try_for_each(|item| match item {
                Item::Tokens(chat) => chats.push(batch.split, chat),
                _ => Ok(()),
            })?;
            self.report_progress(batch.bytes);
            Ok(())
        })?;
        let separator = chats.separator(tokenizer.end_of_text())?;
        for split in NamedSplit::ALL {
            self.split = split;
            let mut position = if split.is_train() { self.items } else { 0 };
            while let Some(mut chat) = chats.get(split, self.task.seed, position)? {
                chat.push(separator);
                let room = self.room_in_block(block_tokens);
                if chat.len() > room {
                    chat.splice(..0, vec![separator; room]);
                }
                self.item(&chat)?;
                position += 1;
            }
            self.item(&vec![separator; self.room_in_block(block_tokens)])?;
        }
        chats.remove().map(|()| separator)
    }

    /// The number of tokens that would complete the current block.
    fn room_in_block(&self, block_tokens: u64) -> usize {
        let written = self.tokens[self.split as usize];
        (written.next_multiple_of(block_tokens) - written) as usize
    }

    fn item(&mut self, tokens: &[u32]) -> Result<(), DataError> {
        let mut at = usize::try_from(std::mem::take(&mut self.skip)).unwrap_or(usize::MAX);
        while at < tokens.len() {
            let writer = match &mut self.writer {
                Some(writer) => writer,
                none => {
                    let path = self.staging.dir().join(shard_name(self.shards.len()));
                    let width = token_bytes(
                        self.task.tokenizer.vocab_size(),
                        self.task.read_options.chats.is_some(),
                    );
                    none.insert(ShardWriter::create(&path, width)?)
                }
            };
            let room = self.task.shard_tokens - writer.tokens();
            let take = usize::try_from(room).unwrap_or(usize::MAX).min(tokens.len() - at);
            writer.write(&tokens[at..at + take])?;
            at += take;
            if writer.tokens() == self.task.shard_tokens {
                self.close_shard()?;
                // A resumed preparation encodes the other splits again, to count their tokens.
                if let Some(shard) = self.shards.last().filter(|_| self.split.is_train()) {
                    let finished = FinishedShard {
                        shard: shard.clone(),
                        items: self.items,
                        tokens: at as u64,
                    };
                    self.staging.append(&finished)?;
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
