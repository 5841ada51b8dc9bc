//! Tokenizes text. Several files are read at once, all threads tokenize, and one writes the tokens
//! in the order of the files.

use std::cell::RefCell;
use std::collections::HashMap;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Weak};

use rayon::prelude::*;
use tracing::trace_span;

use super::frame::Frame;
use super::in_order::{Sink, read_in_order};
use super::parts::{Part, group_inputs, read_parts};
use super::scan::ScannedInput;
use super::spill::Spill;
use super::staging::Place;
use super::stream_writer::{StreamWriter, Streams};
use crate::input::{Input, ReadOptions};
use crate::{DataError, Tokenizer};

/// The input and the options of the encoding.
pub(super) struct TextEncoder<'a> {
    pub inputs: &'a [Input],
    pub found: &'a [ScannedInput],
    pub read_options: ReadOptions<'a>,
    pub tokenizer: &'a Tokenizer,
    /// The directory for temporary files.
    pub dir: &'a Path,
}

/// Parts that are tokenized together.
struct Batch {
    parts: Vec<Part>,
    facts: BatchFacts,
}

#[derive(Default)]
struct BatchFacts {
    /// The first input of its reader.
    group: usize,
    /// Where its training tokens begin.
    place: Place,
    /// These two include the parts that are in finished shards already.
    text_bytes: u64,
    training_documents: u64,
}

/// A [`Batch`] that has been tokenized.
struct TokenBatch {
    /// By split.
    tokens: [Tokens; 3],
    facts: BatchFacts,
}

/// The tokens of a later file wait on disk, so that its reader need not wait for earlier ones.
enum Tokens {
    InMemory(Vec<u32>),
    Spilled(Arc<Spill>, Range<u64>),
}

impl Tokens {
    fn load(self) -> Result<Vec<u32>, DataError> {
        match self {
            Self::InMemory(tokens) => Ok(tokens),
            Self::Spilled(spill, place) => spill.read(place),
        }
    }
}

impl TextEncoder<'_> {
    /// Writes all three streams. `progress` receives the bytes of text that are done.
    pub fn write(
        &self,
        writer: &mut StreamWriter<'_>,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<Streams, DataError> {
        let later = [Spill::create(self.dir, "held-out")?, Spill::create(self.dir, "test")?];
        let start = writer.start();
        let mut training_documents = 0;
        let mut done_bytes = 0;
        let mut write = |batches: Vec<TokenBatch>| {
            for TokenBatch { tokens: [training, others @ ..], facts } in batches {
                writer.write_training(&training.load()?, facts.place)?;
                for (spill, tokens) in later.iter().zip(others) {
                    spill.append(&tokens.load()?)?;
                }
                training_documents += facts.training_documents;
                done_bytes += facts.text_bytes;
                progress(done_bytes);
            }
            Ok::<_, DataError>(())
        };
        let ready = RefCell::new(Vec::new());
        let mut spills = HashMap::new();
        // One thread writes the batches that are ready, while the others tokenize the next.
        let process = |Batch { parts, facts }, waiting| {
            let _region = trace_span!("parallel_region").entered();
            let batches = ready.take();
            let (written, tokens) = rayon::join(
                || trace_span!("task").in_scope(|| write(batches)),
                || self.tokenize(&parts),
            );
            written?;
            let tokens = match waiting {
                0 => tokens?.map(Tokens::InMemory),
                _ => self.spill(tokens?, spills.entry(facts.group).or_default())?,
            };
            Ok(TokenBatch { tokens, facts })
        };
        let read = |inputs, send: Sink<'_, _>| self.read_batches(inputs, start, send);
        read_in_order(group_inputs(self.found), MAX_EARLY_BATCHES, read, process, &mut |batch| {
            ready.borrow_mut().push(batch);
            Ok(())
        })?;
        write(ready.take())?;
        for tokens in later.iter().flat_map(Spill::chunks) {
            writer.write_other(&tokens?)?;
        }
        let [validation_tokens, test_tokens] = later.map(|spill| spill.tokens());
        Ok(Streams { validation_tokens, test_tokens, training_documents, ..Streams::default() })
    }

    /// Adds `tokens` to the file of their reader, which lasts as long as a batch waits in it.
    fn spill(
        &self,
        tokens: [Vec<u32>; 3],
        file: &mut Weak<Spill>,
    ) -> Result<[Tokens; 3], DataError> {
        let create = || Spill::create(self.dir, "early").map(Arc::new);
        let spill = file.upgrade().map_or_else(create, Ok)?;
        *file = Arc::downgrade(&spill);
        let [training, held_out, test] = tokens
            .map(|tokens| spill.append(&tokens).map(|place| Tokens::Spilled(spill.clone(), place)));
        Ok([training?, held_out?, test?])
    }

    /// Leaves out the training parts before `start`.
    fn read_batches(
        &self,
        inputs: Range<usize>,
        start: Place,
        send: Sink<'_, Batch>,
    ) -> Result<(), DataError> {
        let frame = Frame::new(self.tokenizer);
        let group = inputs.start;
        let begin = |place: Place| Batch {
            parts: Vec::new(),
            facts: BatchFacts { group, place: place.max(start), ..BatchFacts::default() },
        };
        let mut batch = begin(Place { input: group, part: 0 });
        for index in inputs {
            let mut next = Place { input: index, part: 0 };
            let add = &mut |part: Part| {
                let is_training = part.split.is_train();
                batch.facts.text_bytes += part.item.bytes();
                batch.facts.training_documents += u64::from(is_training && part.is_first);
                if !is_training || next >= start {
                    batch.parts.push(part);
                }
                next.part += 1;
                if batch.facts.text_bytes >= BATCH_BYTES || batch.parts.len() >= BATCH_PARTS {
                    send(std::mem::replace(&mut batch, begin(next)))?;
                }
                Ok(())
            };
            read_parts(&self.inputs[index], &self.found[index], self.read_options, &frame, add)?;
        }
        send(batch)
    }

    /// The tokens of `parts`, by split.
    fn tokenize(&self, parts: &[Part]) -> Result<[Vec<u32>; 3], DataError> {
        let encode = |it: &Part| trace_span!("task").in_scope(|| it.item.encode(self.tokenizer));
        let encoded: Vec<_> = parts.par_iter().map(encode).collect();
        let mut streams = [Vec::new(), Vec::new(), Vec::new()];
        for (part, tokens) in parts.iter().zip(encoded) {
            streams[part.split as usize].extend(tokens?);
        }
        Ok(streams)
    }
}

/// Bytes of text that are tokenized together.
const BATCH_BYTES: u64 = 2 << 20;
const BATCH_PARTS: usize = 1 << 15;
/// A reader pauses if it is this far ahead, which bounds the temporary files.
const MAX_EARLY_BATCHES: usize = 512;
