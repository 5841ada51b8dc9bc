//! Compares the settings and tensors of two checkpoints.

use std::fs::File;
use std::path::{Path, PathBuf};

use rayon::prelude::*;
use serde::Serialize;

use super::{ModelError, checkpoints_of, find_checkpoint};
use crate::checkpoint::{SavedCheckpoint, TensorEntry};
use crate::files::StoredFile;
use crate::{checkpoint, train};

/// Two checkpoints and what differs.
pub struct CheckpointDiff {
    pub checkpoints: [SavedCheckpoint; 2],
    /// Descriptions of the differing settings that affect results.
    pub settings: Vec<String>,
    pub tensors: Vec<TensorDiff>,
}

/// A tensor that is not the same in both.
#[derive(Debug, Serialize)]
pub struct TensorDiff {
    /// Its name in the files.
    pub name: String,
    /// Hash and shape in each checkpoint; `None` where the tensor is missing.
    pub found: [Option<(String, Vec<usize>)>; 2],
    /// How the elements differ, if the shapes are equal.
    pub elements: Option<ElementDiff>,
}

/// How the elements of two tensors differ.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct ElementDiff {
    /// The number of elements that differ bitwise.
    pub count: u64,
    /// The total number of elements.
    pub of: u64,
    /// The largest absolute difference.
    pub largest: f32,
    /// The number of differences that are NaN or infinite.
    pub not_finite: u64,
}

impl CheckpointDiff {
    /// Compares two checkpoints or, for two run directories, the latest step that both have.
    pub fn new(a: &Path, b: &Path) -> Result<Self, ModelError> {
        let checkpoints = match newest_common(a, b)? {
            Some([a, b]) => [SavedCheckpoint::open(&a)?, SavedCheckpoint::open(&b)?],
            None => [find_checkpoint(a)?, find_checkpoint(b)?],
        };
        let [of_a, of_b] = checkpoints.each_ref().map(SavedCheckpoint::manifest);
        let settings = train::differing_settings(&of_a.plan, &of_b.plan);
        let key = |entry: &TensorEntry| entry.group.key(&entry.name);
        let named = |entries: &[TensorEntry], name: &str| {
            entries.iter().find(|entry| key(entry) == name).cloned()
        };
        let only_in_b = of_b.tensors.iter().map(key);
        let only_in_b = only_in_b.filter(|name| named(&of_a.tensors, name).is_none());
        let names: Vec<String> = of_a.tensors.iter().map(key).chain(only_in_b).collect();
        let compare = |name: String| {
            let entries = [named(&of_a.tensors, &name), named(&of_b.tensors, &name)];
            TensorDiff::find(name, entries, checkpoints.each_ref()).transpose()
        };
        let tensors = names.into_par_iter().filter_map(compare).collect::<Result<_, _>>()?;
        Ok(Self { settings, tensors, checkpoints })
    }

    /// Whether states and settings are bitwise identical.
    pub fn is_equal(&self) -> bool {
        let [a, b] = self.checkpoints.each_ref().map(|saved| saved.manifest().state_hash);
        a == b && self.settings.is_empty()
    }
}

impl TensorDiff {
    /// Compares the tensor `name`. `None` if it is the same in both.
    fn find(
        name: String,
        entries: [Option<TensorEntry>; 2],
        checkpoints: [&SavedCheckpoint; 2],
    ) -> Result<Option<Self>, ModelError> {
        let elements = match &entries {
            [Some(a), Some(b)] if a.hash == b.hash && a.shape == b.shape => return Ok(None),
            [Some(a), Some(b)] if a.shape == b.shape => {
                let [a, b] = [open(checkpoints[0], a)?, open(checkpoints[1], b)?];
                Some(compare_elements(&a, &b)?)
            }
            _ => None,
        };
        let found = entries.map(|entry| entry.map(|entry| (entry.hash.to_string(), entry.shape)));
        Ok(Some(Self { name, found, elements }))
    }
}

/// The bytes of a tensor in its file.
struct TensorBytes {
    path: PathBuf,
    file: StoredFile,
    /// `None` for zeros that are not stored.
    start: Option<u64>,
    size_bytes: u64,
}

/// Opens the file of a tensor, and verifies its bytes.
fn open(saved: &SavedCheckpoint, entry: &TensorEntry) -> Result<TensorBytes, ModelError> {
    let path = saved.path().join(entry.group.file());
    let cannot = |error| ModelError::Read(path.clone(), error);
    let file = File::open(&path).map_err(cannot)?.into();
    let damaged = || ModelError::DamagedTensor(path.clone(), entry.group.key(&entry.name));
    let size_bytes = entry.size_bytes().ok_or_else(damaged)?;
    let hash = match entry.offset {
        Some(offset) => checkpoint::hash_range(&file, offset, size_bytes).map_err(cannot)?,
        None => checkpoint::ZeroHashes::default().get(size_bytes as usize / 4),
    };
    if hash != entry.hash {
        return Err(damaged());
    }
    Ok(TensorBytes { path, file, start: entry.offset, size_bytes })
}

fn compare_elements(a: &TensorBytes, b: &TensorBytes) -> Result<ElementDiff, ModelError> {
    let mut found = ElementDiff { of: a.size_bytes / 4, ..Default::default() };
    let mut at = 0;
    while at < a.size_bytes {
        let len = (a.size_bytes - at).min(PIECE_BYTES) as usize;
        let read = |tensor: &TensorBytes| {
            let mut bytes = vec![0; len];
            let Some(start) = tensor.start else { return Ok(bytes) };
            let read = tensor.file.read_exact_at(&mut bytes, start + at);
            read.map(|()| bytes).map_err(|error| ModelError::Read(tensor.path.clone(), error))
        };
        found.add(&read(a)?, &read(b)?);
        at += len as u64;
    }
    Ok(found)
}

impl ElementDiff {
    /// Adds two equally long pieces of little-endian f32.
    fn add(&mut self, a: &[u8], b: &[u8]) {
        for (a, b) in a.as_chunks().0.iter().zip(b.as_chunks().0) {
            if a == b {
                continue;
            }
            self.count += 1;
            let difference = (f32::from_le_bytes(*a) - f32::from_le_bytes(*b)).abs();
            if difference.is_finite() {
                self.largest = self.largest.max(difference)
            } else {
                self.not_finite += 1
            }
        }
    }
}

/// The checkpoints of the latest step that two runs share. `None` if either path is a checkpoint,
/// or they share no step.
fn newest_common(a: &Path, b: &Path) -> Result<Option<[PathBuf; 2]>, ModelError> {
    let (Some(a), Some(b)) = (checkpoints_of(a), checkpoints_of(b)) else { return Ok(None) };
    let of_b = checkpoint::list_steps(&b)?;
    let step = checkpoint::list_steps(&a)?.into_iter().rev().find(|step| of_b.contains(step));
    Ok(step.map(|step| [a, b].map(|dir| checkpoint::path_for_step(&dir, step))))
}

/// Bytes read at a time.
const PIECE_BYTES: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_are_compared_by_bits_and_by_value() {
        let bytes =
            |values: &[f32]| values.iter().flat_map(|v| v.to_le_bytes()).collect::<Vec<_>>();
        let mut found = ElementDiff::default();
        let a = bytes(&[1.0, 0.0, 2.0, f32::NAN, f32::NAN]);
        found.add(&a, &bytes(&[1.0, -0.0, 2.5, 1.0, f32::NAN]));
        let want = ElementDiff { count: 3, of: 0, largest: 0.5, not_finite: 1 };
        assert_eq!(found, want);
    }
}
