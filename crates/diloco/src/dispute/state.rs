//! The state between two cells, and its hash.

use std::fs::{self, File};
use std::io::Read;
use std::path::PathBuf;
use std::sync::OnceLock;

use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_base::files::{self, ScratchDir};
use neuroshard_kernels::tensor::Tensor;
use neuroshard_protocol::WorkResult;

use super::device::Copies;
use super::optimizer::SpanProgress;
use super::program::{Slot, TraceProgram};
use super::value::{Format, bytes, bytes_mut, encode_record};
use super::{Error, tiles};

/// The values in the slots of a [`TraceProgram`].
#[derive(Debug)]
pub struct TraceState {
    slots: Vec<Option<Entry>>,
    /// The directory for large values, if they do not fit in memory.
    scratch: Option<ScratchDir>,
}

#[derive(Debug)]
struct Entry {
    format: Format,
    copies: Copies,
    /// Whether a file in the scratch directory replaces the copy on the host.
    is_in_file: bool,
    /// Hashes are computed lazily: most values are overwritten before theirs is needed.
    root: OnceLock<Hash>,
}

/// The hash of an empty slot.
pub(super) const EMPTY: Hash = Hash([0; 32]);

impl TraceState {
    /// The state before the first stage. Values over a megabyte are kept in a private directory
    /// within `temp_dir`, if that is given.
    pub fn new(program: &TraceProgram, temp_dir: Option<PathBuf>) -> Result<Self, Error> {
        if let Some(dir) = &temp_dir {
            files::create_dir(dir, 0o700)?;
        }
        let scratch = temp_dir.as_deref().map(ScratchDir::create_in).transpose()?;
        Ok(Self { slots: (0..program.slots()).map(|_| None).collect(), scratch })
    }

    /// Fills a slot with a trainer's flattened tensor.
    pub fn set_tensor(
        &mut self,
        program: &TraceProgram,
        slot: Slot,
        values: &[f32],
    ) -> Result<(), Error> {
        let format = program.format(slot);
        self.set(program.index(slot), Some((format, Copies::from_host(matrix(values, &format)))))
    }

    /// Fills `Slot::Progress`.
    pub fn set_progress(
        &mut self,
        program: &TraceProgram,
        progress: &SpanProgress,
    ) -> Result<(), Error> {
        let format = program.format(Slot::Progress);
        let record = Copies::from_host(encode_record(progress, &format));
        self.set(program.index(Slot::Progress), Some((format, record)))
    }

    pub(super) fn set(
        &mut self,
        slot: usize,
        value: Option<(Format, Copies)>,
    ) -> Result<(), Error> {
        if let (Some(Entry { is_in_file: true, .. }), Some(path)) =
            (self.slots[slot].take(), self.path(slot))
        {
            files::remove_file(&path)?;
        }
        let Some((format, copies)) = value else { return Ok(()) };
        self.slots[slot] = Some(Entry { format, copies, is_in_file: false, root: OnceLock::new() });
        self.spill(slot)
    }

    /// Moves a large value from host memory to the scratch directory, if there is one.
    fn spill(&mut self, slot: usize) -> Result<(), Error> {
        if let (Some(path), Some(entry)) = (self.path(slot), &mut self.slots[slot])
            && let Some(tensor) = entry.copies.host.take_if(|it| it.size_bytes() > 1 << 20)
        {
            files::retry(&path, || fs::write(&path, bytes(&tensor)))
                .map_err(files::Error::new("write", &path))?;
            entry.is_in_file = true;
        }
        Ok(())
    }

    /// Keeps the upload of a slot's value for later cells.
    pub(super) fn keep_upload(&mut self, slot: usize, copies: &Copies) {
        if let Some(entry) = &mut self.slots[slot] {
            entry.copies.gpu.clone_from(&copies.gpu);
        }
    }

    /// Moves all values off the GPU.
    pub(super) fn offload(&mut self) -> Result<(), Error> {
        for slot in 0..self.slots.len() {
            match &mut self.slots[slot] {
                Some(entry) if entry.is_in_file => entry.copies.gpu = None,
                Some(entry) => entry.copies.offload()?,
                None => {}
            }
            self.spill(slot)?;
        }
        Ok(())
    }

    pub(super) fn get(&self, slot: usize) -> Result<Copies, Error> {
        match (&self.slots[slot], self.path(slot)) {
            (Some(entry), _) if !entry.is_in_file || entry.copies.gpu.is_some() => {
                Ok(entry.copies.clone())
            }
            (Some(Entry { format, .. }), Some(path)) => {
                let mut tensor = Tensor::zeros(format.dtype, &[format.rows, format.columns]);
                let read =
                    files::retry(&path, || File::open(&path)?.read_exact(bytes_mut(&mut tensor)));
                read.map_err(files::Error::new("read", &path))?;
                Ok(Copies::from_host(tensor))
            }
            _ => unreachable!("a cell reads the empty slot {slot}"),
        }
    }

    /// The hash of each slot.
    pub(super) fn roots(&self) -> Result<Vec<Hash>, Error> {
        let root = |(slot, entry): (usize, &Option<Entry>)| match entry {
            None => Ok(EMPTY),
            Some(Entry { root, format, .. }) => {
                if let Some(root) = root.get() {
                    return Ok(*root);
                }
                let tensor = self.get(slot)?.on_host()?;
                Ok(*root.get_or_init(|| tiles::root(&tensor, format)))
            }
        };
        self.slots.iter().enumerate().map(root).collect()
    }

    /// The state hash used in disputes.
    pub fn hash(&self) -> Result<Hash, Error> {
        Ok(state_hash(&self.roots()?))
    }

    fn path(&self, slot: usize) -> Option<PathBuf> {
        self.scratch.as_ref().map(|dir| dir.path().join(slot.to_string()))
    }
}

impl TraceProgram {
    /// The hash of a slot with a trainer's flattened tensor.
    pub fn tensor_hash(&self, slot: Slot, values: &[f32]) -> Hash {
        let format = self.format(slot);
        tiles::root(&matrix(values, &format), &format)
    }

    /// The hash of a state between stages, from those of its [`Self::lasting_tensors`], in order.
    pub fn state_hash(&self, tensors: &[Hash], progress: &SpanProgress) -> Hash {
        let mut roots = vec![EMPTY; self.slots()];
        let format = self.format(Slot::Progress);
        self.lasting_tensors()
            .zip(tensors)
            .for_each(|(slot, root)| roots[self.index(slot)] = *root);
        roots[self.index(Slot::Progress)] = tiles::root(&encode_record(progress, &format), &format);
        state_hash(&roots)
    }

    /// The hash of the state after the last stage, if that has this result.
    pub fn final_hash(&self, result: &WorkResult) -> Hash {
        let mut roots = vec![EMPTY; self.slots()];
        let format = self.format(Slot::Result);
        roots[self.index(Slot::Result)] = tiles::root(&encode_record(result, &format), &format);
        state_hash(&roots)
    }

    /// The result that the author of a span claims.
    pub fn claim(&self) -> &WorkResult {
        let rounds = &self.span.rounds;
        &rounds[rounds.len() - 1].receipt.result
    }

    /// The most memory that a [`TraceState`] needs, apart from one micro-batch's activations.
    pub fn state_bytes(&self) -> u64 {
        4 * self.plan.dims.trainable_parameters() * (self.slots() / self.tensors.len()) as u64
    }
}

pub(super) fn state_hash(roots: &[Hash]) -> Hash {
    Hash::digest(Domain::Trace, &Vec::from_iter(roots.iter().flat_map(|root| root.0)))
}

fn matrix(values: &[f32], format: &Format) -> Tensor {
    let mut tensor = Tensor::from_slice(values, &[format.rows, format.columns]);
    super::value::canonicalize_nans(&mut tensor);
    tensor
}
