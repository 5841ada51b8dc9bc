//! A cell: a short list of operations that maps one state to the next.
//!
//! An operation has one output, and is *defined* as the function that computes any window of it
//! from windows of its operands. The parties call that function for the whole output, and the judge
//! for one tile. So there is no operation without a judge.

use std::ops::Range;
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::Hash;
use neuroshard_data::{Batch, document_lengths};
use neuroshard_kernels::ops::Kernels;
use neuroshard_kernels::ops::attention::document_rows;
use neuroshard_kernels::tensor::{DType, Tensor};

use super::Error;
use super::program::{Slot, TraceProgram};
use super::state::{EMPTY, state_hash};
use super::value::{
    Format, Window, canonicalize_nans, crop, decode_record, encode_record, shifted,
};

/// A cell, and its builder.
pub(super) struct Cell<'a> {
    pub program: &'a TraceProgram,
    /// What it computes, such as `layer 3 forward`.
    pub name: String,
    pub operations: Vec<Operation<'a>>,
    /// The slots that it sets to the output of an operation, or clears, in order.
    pub writes: Vec<(usize, Option<usize>)>,
}

pub(super) struct Operation<'a> {
    /// What its output is, such as `the qkv matmul`.
    pub name: String,
    pub format: Format,
    compute: Box<Compute<'a>>,
}

type Compute<'a> = dyn Fn(&mut dyn Operands, &Window) -> Result<Tensor, Error> + 'a;

#[derive(Clone, Copy, Debug)]
pub(super) struct Value {
    pub source: Source,
    pub format: Format,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    /// The slot with this index, in the state before the cell.
    Slot(usize),
    /// An earlier operation of the cell.
    Output(usize),
}

/// Everything that an operation can read. A party has it in memory; a judge finds it in the proof.
pub(super) trait Operands {
    fn kernels(&self) -> Arc<dyn Kernels>;
    /// A window, as a matrix in host memory.
    fn read_on_host(&mut self, value: Value, window: &Window) -> Result<Arc<Tensor>, Error>;
    /// The same in the memory of the kernels.
    fn read(&mut self, value: Value, window: &Window) -> Result<Arc<Tensor>, Error>;
    /// Flat elements of a tensor of the outer weights before a round of the span.
    fn outer_weights(
        &mut self,
        round: usize,
        tensor: usize,
        elements: Range<usize>,
    ) -> Result<Vec<f32>, Error>;
    /// Flat elements of the weight `name` of the base model, with LoRA.
    fn frozen_weights(&mut self, name: &str, elements: Range<usize>) -> Result<Vec<f32>, Error>;
    /// Sequence `index` of a step of the data loader.
    fn sequence(&mut self, step: u64, index: usize) -> Result<Batch, Error>;
}

/// Where the data loader has the sequences of a micro-batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct LoaderPlace {
    pub step: u64,
    /// The index of the first one in that step.
    pub first: usize,
    pub seq_len: usize,
    /// The synthetic language of old proofs has no boundaries, so they do not open it for those.
    pub is_synthetic: bool,
}

impl LoaderPlace {
    /// The rows of each document in some `sequences` of the micro-batch, counted from the first of
    /// those. They come from the dataset, so no party can choose them.
    pub fn documents(
        self,
        io: &mut dyn Operands,
        sequences: Range<usize>,
    ) -> Result<Vec<Range<usize>>, Error> {
        if self.is_synthetic {
            return Ok(document_rows(&vec![self.seq_len; sequences.len()]).collect());
        }
        let mut lengths = Vec::new();
        for index in sequences {
            let inputs = io.sequence(self.step, self.first + index)?.inputs;
            lengths.extend(document_lengths(&inputs, self.seq_len));
        }
        Ok(document_rows(&lengths).collect())
    }
}

impl Operation<'_> {
    /// A window of the output, on the host or in the memory of the kernels.
    pub fn compute(&self, operands: &mut dyn Operands, window: &Window) -> Result<Tensor, Error> {
        let mut out = (self.compute)(operands, window)?;
        debug_assert_eq!((out.dtype(), &out.shape()[..]), (self.format.dtype, &window.shape()[..]));
        if out.is_on_host() {
            canonicalize_nans(&mut out);
        }
        Ok(out)
    }
}

impl Value {
    /// A window that the caller may overwrite.
    pub fn copy(self, io: &mut dyn Operands, window: &Window) -> Result<Tensor, Error> {
        Arc::try_unwrap(io.read(self, window)?).or_else(|shared| io.duplicate(&shared))
    }

    /// All of it, for host code.
    pub fn on_host(self, io: &mut dyn Operands) -> Result<Arc<Tensor>, Error> {
        io.read_on_host(self, &self.format.whole())
    }

    pub fn rows(self, io: &mut dyn Operands, rows: &Range<usize>) -> Result<Arc<Tensor>, Error> {
        io.read(self, &Window::new(rows.clone(), 0..self.format.columns))
    }

    pub fn columns(self, io: &mut dyn Operands, at: &Range<usize>) -> Result<Arc<Tensor>, Error> {
        io.read(self, &Window::new(0..self.format.rows, at.clone()))
    }

    pub fn whole(self, io: &mut dyn Operands) -> Result<Arc<Tensor>, Error> {
        io.read(self, &self.format.whole())
    }

    /// Elements of the flattened value, as one row.
    pub fn elements(self, io: &mut dyn Operands, at: &Range<usize>) -> Result<Tensor, Error> {
        let rows = self.format.rows_with(at);
        let held = Window::new(0..1, self.format.elements_in(&rows.rows));
        let rows = io.read(self, &rows)?;
        io.crop(&rows, &held, &Window::new(0..1, at.clone()))
    }

    pub fn record<T: BorshDeserialize>(self, io: &mut dyn Operands) -> Result<T, Error> {
        decode_record(&*self.on_host(io)?)
    }
}

impl<'a> Cell<'a> {
    pub fn new(program: &'a TraceProgram, name: String) -> Self {
        Self { program, name, operations: Vec::new(), writes: Vec::new() }
    }

    /// What a slot holds before this cell.
    pub fn load(&self, slot: Slot) -> Value {
        Value { source: Source::Slot(self.program.index(slot)), format: self.program.format(slot) }
    }

    /// Like [`Self::load`], and clears the slot.
    pub fn take(&mut self, slot: Slot) -> Value {
        self.writes.push((self.program.index(slot), None));
        self.load(slot)
    }

    /// Sets a slot after this cell to the output of one of its operations.
    pub fn store(&mut self, slot: Slot, value: Value) {
        let Source::Output(output) = value.source else { unreachable!("{slot:?} is copied") };
        debug_assert_eq!(value.format, self.program.format(slot), "{slot:?}");
        self.writes.push((self.program.index(slot), Some(output)));
    }

    /// Appends an operation.
    pub fn add(
        &mut self,
        name: impl Into<String>,
        format: Format,
        compute: impl Fn(&mut dyn Operands, &Window) -> Result<Tensor, Error> + 'a,
    ) -> Value {
        self.operations.push(Operation { name: name.into(), format, compute: Box::new(compute) });
        Value { source: Source::Output(self.operations.len() - 1), format }
    }

    /// Appends an operation whose output is a record for `slot`.
    pub fn add_record<T: BorshSerialize>(
        &mut self,
        name: &str,
        slot: Slot,
        compute: impl Fn(&mut dyn Operands) -> Result<T, Error> + 'a,
    ) -> Value {
        let format = self.program.format(slot);
        let record = self.add(name, format, move |io, window| {
            Ok(crop(&encode_record(&compute(io)?, &format), &format.whole(), window))
        });
        self.store(slot, record);
        record
    }

    /// The hash of the state after this cell, from those of the slots before it and of its outputs.
    pub fn next_state(&self, mut slots: Vec<Hash>, outputs: &[Hash]) -> Hash {
        for &(slot, output) in &self.writes {
            slots[slot] = output.map_or(EMPTY, |output| outputs[output]);
        }
        state_hash(&slots)
    }

    pub fn zeros(&mut self, format: Format) -> Value {
        self.add("zeros", format, move |io, window| io.zeros(format.dtype, &window.shape()))
    }

    pub fn slice(&mut self, value: Value, part: Window) -> Value {
        if part == value.format.whole() {
            return value;
        }
        let format = Format::matrix(value.format.dtype, part.rows.len(), part.columns.len());
        self.add("a slice", format, move |io, Window { rows, columns }| {
            let rows = shifted(rows, part.rows.start);
            let columns = shifted(columns, part.columns.start);
            value.copy(io, &Window::new(rows, columns))
        })
    }

    /// Joins values that have the same extent along the other axis.
    pub fn concatenate(&mut self, parts: Vec<Value>, axis: Axis) -> Value {
        if let [one] = parts[..] {
            return one;
        }
        let mut placed = Vec::new();
        let mut end = 0;
        for part in parts {
            let mut at = part.format.whole();
            let range = if axis == Axis::Rows { &mut at.rows } else { &mut at.columns };
            *range = shifted(range, end);
            end = range.end;
            placed.push((part, at));
        }
        let (last, at) = &placed[placed.len() - 1];
        let format = Format::matrix(last.format.dtype, at.rows.end, at.columns.end);
        self.add("a concatenation", format, move |io, window| {
            let mut out = io.zeros(format.dtype, &window.shape())?;
            for (part, at) in &placed {
                let both = at.intersect(window);
                if !both.is_empty() {
                    let own = io.read(*part, &both.relative_to(at.rows.start, at.columns.start))?;
                    io.copy_overlap(&mut out, window, &own, &both)?;
                }
            }
            Ok(out)
        })
    }

    /// The same elements, in rows of `columns`.
    pub fn reshape(&mut self, value: Value, columns: usize) -> Value {
        let format = Format::matrix(value.format.dtype, value.format.len() / columns, columns);
        self.add("a reshape", format, move |io, window| {
            let elements = value.elements(io, &format.elements_in(&window.rows))?;
            io.crop(&elements, &Window::new(window.rows.clone(), 0..columns), window)
        })
    }

    /// `f(a, b)`, element by element, in f32 on the host.
    pub fn zip(
        &mut self,
        name: &str,
        [a, b]: [Value; 2],
        f: impl Fn(f32, f32) -> f32 + 'a,
    ) -> Value {
        self.add(name, a.format, move |io, window| {
            let mut out = Arc::unwrap_or_clone(io.read_on_host(a, window)?);
            let b = io.read_on_host(b, window)?;
            out.host_mut().iter_mut().zip(b.host()).for_each(|(a, b)| *a = f(*a, *b));
            Ok(out)
        })
    }

    /// `(1, T)`: the inputs or targets, as `pick` selects, of a micro-batch, which is one sequence.
    pub fn tokens(&mut self, place: LoaderPlace, pick: fn(Batch) -> Vec<u32>) -> Value {
        let seq_len = self.program.plan.train.seq_len;
        let format = Format::matrix(DType::U32, 1, seq_len);
        self.add("the tokens of its batch", format, move |io, window| {
            let tokens = pick(io.sequence(place.step, place.first)?);
            Ok(Tensor::from_slice(&tokens[window.columns.clone()], &window.shape()))
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Axis {
    Rows,
    Columns,
}
