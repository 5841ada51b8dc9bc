//! The cells of the outer loop, as in `diloco/cluster.rs`: the start of a span, following an outer
//! step, and the encoding of an update up to its receipt (docs/internals/arithmetic.md, section
//! 17). They run on the host, where the outer weights come from and the update goes.

use std::ops::Range;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{ResumableHasher, SigningKey};
use neuroshard_kernels::tensor::{DType, Tensor};
use neuroshard_protocol::{BlobRef, WorkResult};
use neuroshard_train::LossSpikeDetector;
use rayon::prelude::*;

use super::Error;
use super::cell::{Cell, Operands, Value};
use super::optimizer::{SpanProgress, key_hasher};
use super::program::Slot;
use super::value::{Format, Window, bytes, bytes_mut, covering, crop, scaled, shifted_down};
use crate::codec::{self, BLOCK, Codec};
use crate::outer::execution_hasher;

/// The bytes of an update so far.
#[derive(BorshSerialize, BorshDeserialize)]
struct UpdateHash {
    hasher: Vec<u8>,
    /// False if a value was not finite; there is then no update.
    is_finite: bool,
}

impl Cell<'_> {
    /// Sets a tensor to the outer weights, and its optimizer state and anchor to zero.
    pub(super) fn start(&mut self, tensor: usize) {
        let program = self.program;
        for slot in program.lasting_slots(tensor) {
            let value = match slot {
                Slot::Weight(_) => self.outer_weights(0, tensor),
                _ => self.zeros(program.format(slot)),
            };
            self.store(slot, value);
        }
        if tensor > 0 {
            return;
        }
        self.add_record("the initial statistics and execution key", Slot::Progress, move |_| {
            let mut detector = LossSpikeDetector::new(0.0, 0);
            detector.add_skipped(program.span.rounds[0].plan.first_step);
            Ok(SpanProgress {
                spike_detector: detector.to_words(),
                execution: execution_hasher(program.span.federation, program.span.id).to_bytes(),
                losses: Vec::new(),
                has_diverged: false,
            })
        });
    }

    /// Applies the previous outer step to the local weights.
    pub(super) fn follow(&mut self, round: usize, tensor: usize) {
        let outer = self.outer_weights(round, tensor);
        let local = self.load(Slot::Weight(tensor));
        let anchor = self.load(Slot::Anchor(tensor));
        let unsent =
            self.zip("the unsent progress", [local, anchor], |local, anchor| local - anchor);
        let new = self.zip("the sum with the outer weights", [outer, unsent], |a, b| a + b);
        let progress = self.load(Slot::Progress);
        let weights = self.add("the new local weights", local.format, move |io, window| {
            let has_diverged = progress.record::<SpanProgress>(io)?.has_diverged;
            Ok(Tensor::clone(&*io.read_on_host(if has_diverged { local } else { new }, window)?))
        });
        self.store(Slot::Weight(tensor), weights);
    }

    /// Encodes the pseudo-gradient of a tensor, and appends it to the update.
    pub(super) fn encode(&mut self, round: usize, tensor: usize) {
        let codec = &*self.program.span.setup.format().codec;
        let outer = self.outer_weights(round, tensor);
        let local = self.load(Slot::Weight(tensor));
        let delta = self.zip("the pseudo-gradient", [outer, local], |outer, local| outer - local);
        let format = delta.format;
        let error = self.add("the quantization error", format, move |io, window| {
            let rows = format.elements_in(&window.rows);
            let blocks = covering(&rows, BLOCK);
            let (errors, _) = encode_blocks(io, codec, delta, &blocks)?;
            let errors = &errors.host::<f32>()[shifted_down(&rows, blocks.start * BLOCK)];
            let held = Window::new(window.rows.clone(), 0..format.columns);
            Ok(crop(&Tensor::from_slice(errors, &held.shape()), &held, window))
        });
        let anchor = self.zip("the anchor", [local, error], |local, error| local + error);
        self.store(Slot::Anchor(tensor), anchor);
        let count = delta.format.len().div_ceil(BLOCK);
        let longest = delta.format.len().min(BLOCK);
        let format = Format::records(count, 4 + codec.max_bytes(longest));
        let blocks = self.add("the encoding of its update", format, move |io, window| {
            let held = Window::new(window.rows.clone(), 0..format.columns);
            let mut out = Tensor::zeros(DType::U32, &held.shape());
            let rows = bytes_mut(&mut out).chunks_mut(4 * format.columns);
            for (row, block) in rows.zip(encode_blocks(io, codec, delta, &window.rows)?.1) {
                row[..block.len()].copy_from_slice(&block);
            }
            Ok(crop(&out, &held, window))
        });
        self.append_blocks(round, tensor, blocks);
    }

    /// Hashes some blocks at a time, which bounds the size of a proof.
    fn append_blocks(&mut self, round: usize, tensor: usize, blocks: Value) {
        let program = self.program;
        let Format { rows: count, columns, .. } = blocks.format;
        let mut update = self.load(Slot::Update);
        if tensor == 0 {
            update = self.add_record("the header of its update", Slot::Update, move |_| {
                let format = program.span.setup.format();
                let mut hasher = ResumableHasher::new(None);
                let plan = &program.span.rounds[round].plan;
                let id = format.id(plan.round, program.span.id.author);
                hasher.update(&codec::header(&*format.codec, format.layout(plan.size.into()), &id));
                Ok(UpdateHash { hasher: hasher.to_bytes(), is_finite: true })
            });
        }
        let at_once = count.div_ceil(MAX_HASH_OPERATIONS).max(4);
        for first in (0..count).step_by(at_once) {
            update = self.add_record("the hash of its update", Slot::Update, move |io| {
                let UpdateHash { hasher, mut is_finite } = update.record(io)?;
                let mut hasher = ResumableHasher::from_bytes(None, &hasher);
                let rows = Window::new(first..count.min(first + at_once), 0..columns);
                let rows = io.read_on_host(blocks, &rows)?;
                for (row, words) in
                    bytes(&rows).chunks(4 * columns).zip(rows.host::<u32>().chunks(columns))
                {
                    match row.get(..4 + words[0] as usize) {
                        Some(block) => _ = hasher.update(block),
                        None => is_finite = false,
                    }
                }
                Ok(UpdateHash { hasher: hasher.to_bytes(), is_finite })
            });
        }
    }

    /// Ends a round. After the last, the state is nothing but the result for its receipt.
    pub(super) fn finish_round(&mut self, round: usize) {
        let program = self.program;
        let update = self.take(Slot::Update);
        if round + 1 < program.span.rounds.len() {
            return;
        }
        let progress = self.load(Slot::Progress);
        self.writes.extend((0..program.slots()).map(|slot| (slot, None)));
        let name = "the update hash, the losses or the execution key of its receipt";
        self.add_record(name, Slot::Result, move |io| {
            let SpanProgress { execution, mut losses, has_diverged, .. } = progress.record(io)?;
            let UpdateHash { hasher, is_finite } = update.record(io)?;
            let hasher = match is_finite && !has_diverged {
                true => ResumableHasher::from_bytes(None, &hasher),
                false => ResumableHasher::new(None),
            };
            let steps = program.span.rounds[round].plan.steps as usize;
            losses.resize(steps, losses.last().copied().unwrap_or(0));
            let key = SigningKey::from_secret(key_hasher(&execution).finish().as_bytes());
            Ok(WorkResult {
                update: BlobRef { hash: hasher.finish(), size_bytes: hasher.len() },
                losses,
                execution_key: Some(key.public_key()),
                epsilon_millionths: None,
            })
        });
    }

    fn outer_weights(&mut self, round: usize, tensor: usize) -> Value {
        let format = self.program.format(Slot::Weight(tensor));
        self.add("its copy of the outer weights", format, move |io, window| {
            let held = Window::new(window.rows.clone(), 0..format.columns);
            let rows = io.outer_weights(round, tensor, format.elements_in(&window.rows))?;
            Ok(crop(&Tensor::from_slice(&rows, &held.shape()), &held, window))
        })
    }
}

/// The compression error of some blocks of `delta`, and the bytes of each after their length. A
/// block that is not finite has only a length, which is too large.
fn encode_blocks(
    io: &mut dyn Operands,
    codec: &dyn Codec,
    delta: Value,
    blocks: &Range<usize>,
) -> Result<(Tensor, Vec<Vec<u8>>), Error> {
    let Range { start, end } = scaled(blocks, BLOCK);
    let wanted = Window::new(0..1, start..end.min(delta.format.len()));
    let rows = delta.format.rows_with(&wanted.columns);
    let held = Window::new(0..1, delta.format.elements_in(&rows.rows));
    let mut values = crop(&*io.read_on_host(delta, &rows)?, &held, &wanted);
    let encoded = values.host_mut().par_chunks_mut(BLOCK).map(|block| {
        let mut bytes = Vec::new();
        match codec::check_finite(block, 0) {
            Ok(()) => codec::encode_slab(codec, block, &mut bytes),
            Err(_) => bytes.extend(u32::MAX.to_le_bytes()),
        }
        bytes
    });
    let encoded = encoded.collect();
    Ok((values, encoded))
}

/// Keeps the operations of a cell within one answer.
const MAX_HASH_OPERATIONS: usize = 1024;
