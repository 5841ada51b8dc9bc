//! Reads the tensor files of a saved cluster, which may be damaged or hostile.

use std::collections::VecDeque;
use std::fs::File;
use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;

use super::cluster::{FragmentState, InFlight};
use super::manifest::{Dtype, FileEntry, FragmentEntry, TensorEntry, stats_from_words};
use super::save::names;
use super::{Error, Fragment, OuterState};
use crate::codec::{Codec, Residual};
use crate::{checkpoint, files};

/// A tensor file, read sequentially according to its manifest entry.
pub(super) struct Tensors {
    path: PathBuf,
    file: File,
    left: VecDeque<TensorEntry>,
}

pub(super) struct Floats {
    weights: Vec<f32>,
    momentum: Vec<f32>,
    last_aggregate: Vec<f32>,
    last_pseudo_gradient: Vec<f32>,
}

impl Tensors {
    /// Opens the file `path` and checks its length and header.
    pub fn open(path: PathBuf, entry: &FileEntry) -> Result<Self, Error> {
        let damaged = |what: &str| Error::Damaged { path: path.clone(), what: what.into() };
        let mut file = File::open(&path).map_err(files::Error::new("open", &path))?;
        let got = file.metadata().map_err(files::Error::new("inspect", &path))?.len();
        if got != entry.size_bytes {
            let want = entry.size_bytes;
            return Err(damaged(&format!(
                "{got} bytes, should be {want}: truncated or overwritten"
            )));
        }
        let head = FileEntry::head_of(&entry.tensors);
        let head = head.ok_or_else(|| damaged("its tensors are larger than a machine"))?;
        let sizes = entry.tensors.iter().map(TensorEntry::size_bytes);
        let all = sizes.chain([Some(head.len() as u64)]).try_fold(0u64, |n, s| n.checked_add(s?));
        if all != Some(got) || checkpoint::hash_bytes(&head) != entry.head_hash {
            return Err(damaged("its table does not fit the file"));
        }
        let mut found = vec![0; head.len()];
        file.read_exact(&mut found).map_err(files::Error::new("read", &path))?;
        if found != head {
            return Err(damaged("its header is not that of its table"));
        }
        Ok(Self { path, file, left: entry.tensors.clone().into() })
    }

    /// The next tensor, if it is `name`. The sizes add up to the file's, which bounds the
    /// allocation.
    fn next(&mut self, name: &str, kind: Dtype, most: u64) -> Result<Option<Vec<u8>>, Error> {
        if self.left.front().is_none_or(|entry| entry.name != name) {
            return Ok(None);
        }
        let Some(entry) = self.left.pop_front() else { return Ok(None) };
        let damaged = |what: String| Error::Damaged { path: self.path.clone(), what };
        let size_bytes =
            entry.size_bytes().filter(|_| entry.dtype == kind && entry.elements <= most);
        let size_bytes = size_bytes.and_then(|size| usize::try_from(size).ok());
        let size_bytes =
            size_bytes.ok_or_else(|| damaged(format!("tensor {name} is none of this model")))?;
        let mut bytes = vec![0; size_bytes];
        self.file.read_exact(&mut bytes).map_err(files::Error::new("read", &self.path))?;
        if checkpoint::hash_bytes(&bytes) != entry.hash {
            let what = format!("tensor {name} does not match its hash: bytes have changed");
            return Err(damaged(what));
        }
        Ok(Some(bytes))
    }

    /// An f32 tensor of `elements` elements; empty if it is not there.
    fn f32(&mut self, name: &str, elements: usize) -> Result<Vec<f32>, Error> {
        let Some(bytes) = self.next(name, Dtype::F32, elements as u64)? else {
            return Ok(Vec::new());
        };
        let (words, _) = bytes.as_chunks::<4>();
        let values: Vec<f32> = words.iter().map(|word| f32::from_le_bytes(*word)).collect();
        if values.len() == elements { Ok(values) } else { Err(self.lacks(name)) }
    }

    fn bytes(&mut self, name: &str, most: u64) -> Result<Option<Vec<u8>>, Error> {
        self.next(name, Dtype::U8, most)
    }

    /// Reads and verifies all tensors that are left.
    pub fn verify(mut self) -> Result<(), Error> {
        while let Some(entry) = self.left.front().cloned() {
            self.next(&entry.name, entry.dtype, entry.elements)?;
        }
        Ok(())
    }

    fn lacks(&self, name: &str) -> Error {
        Error::Damaged { path: self.path.clone(), what: format!("tensor {name} is not whole") }
    }

    /// The f32 tensors of the next fragment in `outer.safetensors`; the weights must be there.
    pub fn floats(&mut self, fragment: &Fragment) -> Result<Floats, Error> {
        let (p, elements) = (fragment.index, fragment.layout.elements());
        let floats = Floats {
            weights: self.f32(&names::weights(p), elements)?,
            momentum: self.f32(&names::momentum(p), elements)?,
            last_aggregate: self.f32(&names::last_aggregate(p), elements)?,
            last_pseudo_gradient: self.f32(&names::last_pseudo_gradient(p), elements)?,
        };
        if floats.weights.len() == elements {
            Ok(floats)
        } else {
            Err(self.lacks(&names::weights(p)))
        }
    }

    /// The residual of the next fragment in `residuals.safetensors`.
    pub fn residual(&mut self, fragment: &Fragment) -> Result<Residual, Error> {
        let (name, elements) = (names::residual(fragment.index), fragment.layout.elements());
        let values = self.f32(&name, elements)?;
        if values.len() == elements {
            Ok(Residual::from_values(values))
        } else {
            Err(self.lacks(&name))
        }
    }

    /// The fragment that `values` and `residual` belong to, with what is in flight.
    pub fn part(
        &mut self,
        fragment: Fragment,
        entry: &FragmentEntry,
        values: Floats,
        residual: Residual,
        codec: &dyn Codec,
    ) -> Result<FragmentState, Error> {
        let name = names::in_flight(fragment.index);
        let blocks = fragment.layout.blocks().iter();
        let most: usize = blocks.map(|block| 4 + codec.max_bytes(block.len())).sum();
        let bytes = self.bytes(&name, (most + MAX_HEADER_BYTES) as u64)?;
        let in_flight = match (bytes, &entry.in_flight) {
            (Some(bytes), Some(words)) => {
                Some(InFlight { bytes: bytes.into(), contributed: stats_from_words(words) })
            }
            (None, None) => None,
            _ => return Err(self.lacks(&name)),
        };
        let outer = OuterState {
            round: entry.round,
            weights: values.weights,
            momentum: values.momentum,
            last: values.last_aggregate,
        };
        Ok(FragmentState {
            fragment,
            outer: Arc::new(outer),
            residual,
            last: values.last_pseudo_gradient,
            in_flight,
        })
    }

    /// Checks that everything has been read.
    pub fn end(self) -> Result<(), Error> {
        match self.left.front() {
            None => Ok(()),
            Some(entry) => {
                let what = format!("tensor {} is none of this model", entry.name);
                Err(Error::Damaged { path: self.path, what })
            }
        }
    }
}

/// An upper bound on an update's header.
const MAX_HEADER_BYTES: usize = 1024;
