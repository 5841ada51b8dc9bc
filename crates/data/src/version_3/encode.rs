//! Writes the shards: text in the order of the inputs, and chats shuffled and packed into blocks.

use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::mem;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rayon::prelude::*;

use super::read::Reader;
use super::recipe::Options;
use super::scan::{Scan, text_bytes};
use crate::input::Item;
use crate::preparation::shard_writer::ShardWriter;
use crate::storage::manifest::{shard_name, token_bytes};
use crate::{DataError, MASKED, Permutation, ShardEntry, Tokenizer, token_id};

/// The shards that were written.
#[derive(Default)]
pub(super) struct Encoded {
    pub shards: Vec<ShardEntry>,
    /// Those of training, validation and test files.
    pub tokens: [u64; 3],
    /// The token between chats.
    pub separator: Option<u32>,
}

/// Writes into `dir`. `progress` receives the bytes of text that are done.
pub(super) fn encode(
    scan: &Scan<'_>,
    reader: Reader<'_>,
    tokenizer: &Tokenizer,
    options: &Options,
    dir: &Path,
    progress: &dyn Fn(u64),
) -> Result<Encoded, DataError> {
    let token_bytes = token_bytes(tokenizer.vocab_size(), reader.chats.is_some());
    let mut out = Output { dir, options, token_bytes, writer: None, done: Encoded::default() };
    let mut done_bytes = 0;
    let mut read = |visit: &mut VisitItem<'_>| {
        scan.inputs.iter().flatten().try_for_each(|input| {
            input.read_kept(reader, &mut |item| {
                done_bytes += text_bytes(&item);
                progress(done_bytes);
                visit(input.source.entry.split as usize, item)
            })
        })
    };
    match reader.chats {
        Some(chats) => out.write_chats(&mut read, tokenizer, chats.block_tokens())?,
        None => out.write_text(&mut read, tokenizer)?,
    }
    out.close_shard().map(|()| out.done)
}

/// Receives each item with the index of its split.
type VisitItem<'a> = dyn FnMut(usize, Item) -> Result<(), DataError> + 'a;
type ReadItems<'a> = dyn FnMut(&mut VisitItem<'_>) -> Result<(), DataError> + 'a;

struct Output<'a> {
    dir: &'a Path,
    options: &'a Options,
    token_bytes: u32,
    writer: Option<ShardWriter>,
    done: Encoded,
}

impl Output<'_> {
    fn write_text(
        &mut self,
        read: &mut ReadItems<'_>,
        tokenizer: &Tokenizer,
    ) -> Result<(), DataError> {
        const BATCH_BYTES: u64 = 16 << 20;
        let tokenize = |(split, item): (usize, Item)| match item {
            Item::Text(text) => tokenizer.encode_piece(&text).map(|tokens| (split, tokens)),
            Item::Tokens(tokens) => Ok((split, tokens)),
            Item::End => Ok((split, vec![tokenizer.end_of_text()])),
        };
        let mut flush = |batch: Vec<(usize, Item)>| {
            let all: Result<Vec<_>, _> = batch.into_par_iter().map(tokenize).collect();
            all?.iter().try_for_each(|(split, tokens)| self.write(*split, tokens))
        };
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut is_in_document = false;
        read(&mut |split, item| {
            if matches!(item, Item::Text(_)) && !is_in_document {
                batch.push((split, Item::Tokens(tokenizer.bos().into())));
            }
            is_in_document = item != Item::End;
            bytes += text_bytes(&item) + size_of::<Item>() as u64;
            batch.push((split, item));
            if bytes < BATCH_BYTES {
                return Ok(());
            }
            bytes = 0;
            flush(mem::take(&mut batch))
        })?;
        flush(batch)
    }

    /// A block ends as soon as the next chat does not fit. The chats wait in a file.
    fn write_chats(
        &mut self,
        read: &mut ReadItems<'_>,
        tokenizer: &Tokenizer,
        block_tokens: u64,
    ) -> Result<(), DataError> {
        const SHUFFLE_EPOCH: u64 = (1 << 48) - 1;
        let path = &self.dir.join("unshuffled");
        let file = File::create_new(path).map_err(DataError::write(path))?;
        let mut waiting = BufWriter::new(&file);
        let mut places: [Vec<Range<usize>>; 3] = Default::default();
        let mut written = 0;
        let mut occurs_masked = vec![false; tokenizer.vocab_size()];
        read(&mut |split, item| {
            let Item::Tokens(chat) = item else { return Ok(()) };
            for &token in &chat {
                occurs_masked[token_id(token) as usize] |= token & MASKED != 0;
            }
            places[split].push(written..written + chat.len());
            written += chat.len();
            waiting.write_all(bytemuck::cast_slice(&chat)).map_err(DataError::write(path))
        })?;
        waiting.flush().map_err(DataError::write(path))?;
        let mut candidates = [tokenizer.end_of_text()].into_iter().chain(0..);
        let unused = candidates.find(|&it| occurs_masked.get(it as usize) != Some(&true));
        let unused = unused.filter(|&it| (it as usize) < occurs_masked.len()).ok_or_else(|| {
            DataError::Input { path: path.clone(), reason: "the prompts use every token".into() }
        })?;
        let separator = *self.done.separator.insert(unused | MASKED);
        let room = |tokens: u64| (tokens.next_multiple_of(block_tokens) - tokens) as usize;
        for (split, places) in places.iter().enumerate() {
            let order = Permutation::new(places.len() as u64, self.options.seed, SHUFFLE_EPOCH);
            for place in (0..).map_while(|it| order.get(it)).map(|it| &places[it as usize]) {
                let mut chat = vec![separator; place.len() + 1];
                let bytes = bytemuck::cast_slice_mut(&mut chat[..place.len()]);
                file.read_exact_at(bytes, 4 * place.start as u64).map_err(DataError::read(path))?;
                let room = room(self.done.tokens[split]);
                if chat.len() > room {
                    self.write(split, &vec![separator; room])?;
                }
                self.write(split, &chat)?;
            }
            self.write(split, &vec![separator; room(self.done.tokens[split])])?;
        }
        // NFS keeps a file that is still open in its directory, under another name.
        drop(waiting);
        drop(file);
        fs::remove_file(path).map_err(DataError::write(path))
    }

    fn write(&mut self, split: usize, mut tokens: &[u32]) -> Result<(), DataError> {
        self.done.tokens[split] += tokens.len() as u64;
        while !tokens.is_empty() {
            let path = || self.dir.join(shard_name(self.done.shards.len()));
            let writer = match &mut self.writer {
                Some(writer) => writer,
                none => none.insert(ShardWriter::create(&path(), self.token_bytes)?),
            };
            let room = (self.options.shard_tokens - writer.tokens()) as usize;
            let (now, later) = tokens.split_at(room.min(tokens.len()));
            writer.write(now)?;
            if now.len() == room {
                self.close_shard()?;
            }
            tokens = later;
        }
        Ok(())
    }

    fn close_shard(&mut self) -> Result<(), DataError> {
        let Some(writer) = self.writer.take() else { return Ok(()) };
        let file = shard_name(self.done.shards.len());
        self.done.shards.push(ShardEntry { file, tokens: writer.tokens(), hash: writer.finish()? });
        Ok(())
    }
}
