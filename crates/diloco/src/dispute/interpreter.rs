//! Executes the cells of a stage on one device, for a party to a dispute.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use borsh::BorshSerialize;
use neuroshard_base::crypto::Hash;
use neuroshard_data::{Batch, Loader};
use neuroshard_kernels::ops::{Kernels, OpError};
use neuroshard_kernels::tensor::Tensor;

use super::bisection::{Disputed, Level};
use super::cell::{Cell, Operands, Operation, Source, Value};
use super::device::Copies;
use super::program::{Slot, TraceProgram};
use super::proof::Judge;
use super::state::{TraceState, state_hash};
use super::value::{Window, crop, encode_record};
use super::{Error, tiles};
use crate::genesis::Genesis;
use crate::history::{History, InitialOpening, OuterReader, SequenceOpening};

/// Names an operation of a [`TraceProgram`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OperationId {
    pub stage: usize,
    /// The cell within the stage.
    pub cell: usize,
    /// The operation within the cell.
    pub operation: usize,
}

/// The inputs of an [`Interpreter`].
pub struct InterpreterSetup<'a> {
    pub program: &'a TraceProgram,
    /// The device. It needs memory for the operands of one operation, and keeps what else fits.
    pub kernels: Arc<dyn Kernels>,
    pub loader: &'a Loader,
    /// The closed rounds from `snapshot` on.
    pub history: &'a History,
    /// The snapshot from which the outer weights derive; 0: the initial state.
    pub snapshot: u64,
    /// Called with the output of every operation. It may cancel, or corrupt it to simulate a fault.
    /// With a GPU, most outputs are in its memory.
    pub inspect: &'a mut dyn FnMut(OperationId, &mut Tensor) -> Result<(), Error>,
}

/// A [`TraceProgram`] in execution.
pub struct Interpreter<'a> {
    setup: InterpreterSetup<'a>,
    is_gpu: bool,
    /// Whether an operation is being retried on a full GPU. Its operands are then uploaded for it
    /// alone, so that it can overwrite them in place.
    is_retrying: bool,
    /// A cell begins with this much free GPU memory, or with nothing on the GPU. The driver
    /// allocates too, and its failures cannot be retried.
    reserve_bytes: u64,
    state: TraceState,
    /// The outputs of the current cell, and the slots that it has read.
    values: BTreeMap<Source, Copies>,
    /// The outer weights that were read last, with their round.
    outer: Option<(usize, OuterReader)>,
    /// The openings of everything that is read, while a proof is made.
    witness: Option<Vec<u8>>,
}

impl<'a> Interpreter<'a> {
    /// An interpreter that continues from the state between two stages.
    pub fn new(setup: InterpreterSetup<'a>, state: TraceState) -> Self {
        let is_gpu = setup.kernels.is_gpu();
        let reserve_bytes = setup.kernels.memory().map_or(0, |memory| memory.free_bytes / 8);
        Self {
            setup,
            is_gpu,
            is_retrying: false,
            reserve_bytes,
            state,
            values: BTreeMap::new(),
            outer: None,
            witness: None,
        }
    }

    /// Runs the next stage, and returns the hash of the state after it.
    pub fn run_stage(&mut self, stage: usize) -> Result<Hash, Error> {
        self.run_cells(stage, 0..self.setup.program.cells(stage))?;
        self.state.hash()
    }

    /// This machine's answer for a part of the next stage. Below the level of cells, it stops
    /// within the disputed cell.
    pub(super) fn answer(&mut self, disputed: &Disputed) -> Result<Vec<Hash>, Error> {
        let Disputed { level, stage, cell, operation, .. } = *disputed;
        self.run_cells(stage, 0..if level == Level::Cells { disputed.range.start } else { cell })?;
        let roots = self.state.roots()?;
        if state_hash(&roots) != disputed.before {
            return Err(Error::Inconsistent);
        }
        if level == Level::Cells {
            let run = |cells| self.run_cells(stage, cells).and_then(|()| self.state.hash());
            return disputed.parts().map(run).collect();
        }
        let cell = self.compute_cell(stage, cell)?;
        if level == Level::Operations {
            let mut answer = self.output_roots(&cell)?;
            answer.push(cell.next_state(roots, &answer));
            return Ok(answer);
        }
        let output = &self.output(operation)?;
        let format = cell.operations[operation].format;
        Ok(disputed.parts().map(|part| tiles::subtree_hash(output, &format, part)).collect())
    }

    /// What a judge needs for a leaf in the cell where [`Self::answer`] has stopped: the hashes of
    /// the slots before the cell, and the openings of what the tile reads, in order.
    pub(super) fn witness(mut self, leaf: &Disputed) -> Result<Vec<u8>, Error> {
        let mut witness = Vec::from_iter(self.state.roots()?.iter().flat_map(|root| root.0));
        let cell = self.setup.program.cell(leaf.stage, leaf.cell);
        if let Some(operation) = cell.operations.get(leaf.operation) {
            witness.extend(self.open_operands(operation, leaf.range.start)?);
        }
        Ok(witness)
    }

    /// Runs the next stage, and has a judge recompute every `stride`-th tile of each operation.
    /// `report` gets the operation's name, the bytes of the witness, and the judge's time.
    ///
    /// # Errors
    /// [`Error::Inconsistent`] if a judge finds another result.
    pub fn judge_stage(
        &mut self,
        genesis: &Genesis,
        stage: usize,
        stride: usize,
        report: &mut dyn FnMut(&str, usize, Duration),
    ) -> Result<(), Error> {
        let program = self.setup.program;
        for index in 0..program.cells(stage) {
            let slots = &self.state.roots()?;
            let cell = self.compute_cell(stage, index)?;
            let outputs = &self.output_roots(&cell)?;
            for (number, operation) in cell.operations.iter().enumerate() {
                let output = &self.output(number)?;
                for tile in (0..operation.format.tiles()).step_by(stride) {
                    let witness = &self.open_operands(operation, tile)?;
                    let kernels = self.kernels();
                    let judge = Judge { genesis, program, kernels, slots, outputs, witness };
                    let begun = Instant::now();
                    let hash = judge.tile_hash(operation, &operation.format.tile_window(tile))?;
                    report(&operation.name, 32 * slots.len() + witness.len(), begun.elapsed());

                    if hash != tiles::subtree_hash(output, &operation.format, tile..tile + 1) {
                        return Err(Error::Inconsistent);
                    }
                }
            }
            self.apply_writes(&cell)?;
        }
        Ok(())
    }

    fn open_operands(&mut self, operation: &Operation<'_>, tile: usize) -> Result<Vec<u8>, Error> {
        self.witness = Some(Vec::new());
        let computed = self.compute(operation, &operation.format.tile_window(tile));
        let witness = self.witness.take().unwrap_or_default();
        computed.map(|_| witness)
    }

    /// An output of the current cell, in host memory.
    fn output(&self, operation: usize) -> Result<Arc<Tensor>, Error> {
        self.values[&Source::Output(operation)].on_host()
    }

    fn output_roots(&self, cell: &Cell<'_>) -> Result<Vec<Hash>, Error> {
        let outputs = cell.operations.iter().enumerate();
        outputs.map(|(at, it)| Ok(tiles::root(&*self.output(at)?, &it.format))).collect()
    }

    fn run_cells(&mut self, stage: usize, cells: Range<usize>) -> Result<(), Error> {
        for index in cells {
            let cell = self.compute_cell(stage, index)?;
            self.apply_writes(&cell)?;
        }
        Ok(())
    }

    fn apply_writes(&mut self, cell: &Cell<'_>) -> Result<(), Error> {
        let value =
            |at: usize| (cell.operations[at].format, self.values[&Source::Output(at)].clone());
        cell.writes.iter().try_for_each(|(slot, output)| self.state.set(*slot, output.map(value)))
    }

    /// Computes the outputs of a cell, without changing the state.
    fn compute_cell(&mut self, stage: usize, index: usize) -> Result<Cell<'a>, Error> {
        let cell = self.setup.program.cell(stage, index);
        self.values.clear();
        if self.setup.kernels.memory().is_some_and(|memory| memory.free_bytes < self.reserve_bytes)
        {
            self.offload()?;
        }
        for (number, operation) in cell.operations.iter().enumerate() {
            let mut output = self.compute(operation, &operation.format.whole())?;
            (self.setup.inspect)(
                OperationId { stage, cell: index, operation: number },
                &mut output,
            )?;
            self.values.insert(Source::Output(number), Copies::new(&self.setup.kernels, output));
        }
        Ok(cell)
    }

    /// Computes a window of an operation's output. If the GPU is full, it makes room and retries.
    fn compute(&mut self, operation: &Operation<'_>, window: &Window) -> Result<Tensor, Error> {
        match operation.compute(self, window) {
            Err(Error::Op(OpError::Memory { .. })) if self.is_gpu => {
                self.offload()?;
                if let Some(witness) = &mut self.witness {
                    witness.clear();
                }
                self.is_retrying = true;
                let computed = operation.compute(self, window);
                self.is_retrying = false;
                computed
            }
            computed => computed,
        }
    }

    /// Moves all values off the GPU.
    fn offload(&mut self) -> Result<(), Error> {
        self.values.retain(|source, _| matches!(source, Source::Output(_)));
        self.values.values_mut().try_for_each(Copies::offload)?;
        self.state.offload()
    }

    /// The copies of an operand. While a proof is made, this opens `window` in it.
    fn operand(&mut self, value: Value, window: &Window) -> Result<Copies, Error> {
        if let (Source::Slot(slot), None) = (value.source, self.values.get(&value.source)) {
            self.values.insert(value.source, self.state.get(slot)?);
        }
        let copies = &self.values[&value.source];
        if let Some(witness) = &mut self.witness {
            tiles::open(&*copies.on_host()?, &value.format, window, witness);
        }
        Ok(copies.clone())
    }
}

impl Operands for Interpreter<'_> {
    fn kernels(&self) -> Arc<dyn Kernels> {
        self.setup.kernels.clone()
    }

    fn read_on_host(&mut self, value: Value, window: &Window) -> Result<Arc<Tensor>, Error> {
        let tensor = self.operand(value, window)?.on_host()?;
        let whole = value.format.whole();
        Ok(if *window == whole { tensor } else { Arc::new(crop(&tensor, &whole, window)) })
    }

    fn read(&mut self, value: Value, window: &Window) -> Result<Arc<Tensor>, Error> {
        if !self.is_gpu {
            return self.read_on_host(value, window);
        }
        if self.is_retrying {
            let on_host = self.read_on_host(value, window)?;
            return <dyn Operands>::duplicate(self, &on_host).map(Arc::new);
        }
        let mut copies = self.operand(value, window)?;
        let tensor = copies.on_gpu(&self.setup.kernels)?;
        if let Source::Slot(slot) = value.source {
            self.state.keep_upload(slot, &copies);
        }
        self.values.insert(value.source, copies);
        let whole = value.format.whole();
        if *window == whole {
            return Ok(tensor);
        }
        <dyn Operands>::crop(self, &tensor, &whole, window).map(Arc::new)
    }

    fn outer_weights(
        &mut self,
        round: usize,
        tensor: usize,
        elements: Range<usize>,
    ) -> Result<Vec<f32>, Error> {
        let InterpreterSetup { program, history, snapshot, .. } = self.setup;
        let (_, reader) = match self.outer.take().filter(|(read, _)| *read == round) {
            Some(outer) => self.outer.insert(outer),
            None => {
                let number = program.span.rounds[round].plan.round;
                let reader = OuterReader::new(&program.span.setup, history, snapshot, number)?;
                self.outer.insert((round, reader))
            }
        };
        if let Some(witness) = &mut self.witness {
            _ = reader.open(tensor, elements.clone())?.serialize(witness);
        }
        Ok(reader.read(tensor, elements)?)
    }

    fn frozen_weights(&mut self, name: &str, elements: Range<usize>) -> Result<Vec<f32>, Error> {
        let InterpreterSetup { program, history, .. } = self.setup;
        let setup = &program.span.setup;
        if let Some(witness) = &mut self.witness {
            let opening = InitialOpening::from_frozen(setup, history, name, elements.clone())?;
            _ = opening.serialize(witness);
        }
        let mut values = vec![0.0; elements.len()];
        history.frozen_weights(setup)?.read(name, elements.start, &mut values)?;
        Ok(values)
    }

    fn sequence(&mut self, step: u64, index: usize) -> Result<Batch, Error> {
        if let Some(witness) = &mut self.witness {
            _ = SequenceOpening::new(self.setup.loader, step, index)?.serialize(witness);
        }
        Ok(self.setup.loader.sequences(step, index, 1)?)
    }
}

impl TraceProgram {
    /// Replaces the output of the very last operation with the author's claim, as a cheater would.
    pub fn substitute_claim(&self, id: OperationId, output: &mut Tensor) {
        if self.is_last_cell(id.stage, id.cell) {
            *output = encode_record(self.claim(), &self.format(Slot::Result));
        }
    }
}
