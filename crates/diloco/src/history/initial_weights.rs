//! The weights with which a federation starts, if they are not random. With LoRA they stay frozen,
//! and an adapter that is continued has a second such file.
//!
//! Layout (little-endian): a tag; then every tensor in canonical order, in chunks of f32 values
//! that are each followed by a CRC-32. Unlike a snapshot, the file depends only on the model, so a
//! genesis file can name it by hash.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::ops::Range;
use std::path::{Path, PathBuf};

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{ByteSlice, ByteTree};
use neuroshard_base::files::{self, Storage, StoredFile};
use neuroshard_model::Dims;
use neuroshard_protocol::BlobRef;
use neuroshard_train::expected_weights;

use super::slab_file::checksum;
use super::{Bundle, Error, History, OuterSetup};

/// The name of the file in its bundle.
pub const WEIGHTS_FILE: &str = "weights.f32";
pub(super) const ADAPTER_FILE: &str = "adapter.f32";

/// The name of the file with the trainable tensors of `dims`.
pub fn initial_file_name(dims: &Dims) -> &'static str {
    if dims.lora.is_some() { ADAPTER_FILE } else { WEIGHTS_FILE }
}

/// Writes the trainable tensors of `dims`, one at a time. `fill` supplies the tensor with a name.
pub fn write_initial_weights<E: From<files::Error>>(
    path: &Path,
    dims: &Dims,
    mut fill: impl FnMut(&str, &mut [f32]) -> Result<(), E>,
) -> Result<(), E> {
    let mut file = files::create_draft(path)?;
    let mut position = FORMAT.len() as u64;
    let mut write = |bytes: &[u8]| file.write_all(bytes).map_err(files::Error::new("write", path));
    write(&FORMAT)?;
    for (name, shape) in expected_weights(dims) {
        let mut values = vec![0.0; shape.len()];
        fill(&name, &mut values)?;
        for chunk in values.chunks(CHUNK) {
            write(bytemuck::cast_slice(chunk))?;
            write(&checksum(position, &[chunk]))?;
            position += 4 * chunk.len() as u64 + 4;
        }
    }
    Ok(files::publish_file(&file, &files::draft_path(path), path)?)
}

/// An open file of initial weights.
pub struct InitialWeights {
    path: PathBuf,
    file: StoredFile,
    /// The offset of each tensor in bytes, and its number of elements.
    tensors: BTreeMap<String, (u64, usize)>,
}

impl InitialWeights {
    /// Opens the trainable tensors of a model with these dimensions.
    pub fn open(storage: &Storage, path: &Path, dims: &Dims) -> Result<Self, Error> {
        let failed = |error| Error::from_io(path, error);
        let file = storage.open(path).map_err(failed)?;
        let mut tag = [0; 4];
        file.read_exact_at(&mut tag, 0).map_err(failed)?;
        Error::check_version(path, &tag, &FORMAT)?;
        let (tensors, end) = file_layout(dims);
        if tag != FORMAT || file.size_bytes().map_err(failed)? != end {
            let what = "it does not hold the weights of the genesis file's model";
            return Err(Error::Damaged { path: path.to_owned(), what });
        }
        Ok(Self { path: path.to_owned(), file, tensors })
    }

    /// Overwrites `out` with the model's tensor `name`, from element `first` on.
    pub fn read(&self, name: &str, mut first: usize, mut out: &mut [f32]) -> Result<(), Error> {
        let (offset, len) = self.tensors[name];
        let mut stored = Vec::<f32>::new();
        while !out.is_empty() {
            let chunk = first / CHUNK;
            let skipped = first % CHUNK;
            let position = offset + 4 * (chunk * (CHUNK + 1)) as u64;
            let elements = CHUNK.min(len - chunk * CHUNK);
            stored.resize(elements + 1, 0.0);
            let bytes: &mut [u8] = bytemuck::cast_slice_mut(&mut stored);
            self.file.read_exact_at(bytes, position).map_err(|e| Error::from_io(&self.path, e))?;
            if bytemuck::bytes_of(&stored[elements]) != checksum(position, &[&stored[..elements]]) {
                let what = "its contents do not match their checksum";
                return Err(Error::Damaged { path: self.path.clone(), what });
            }
            let (now, later) = out.split_at_mut(out.len().min(elements - skipped));
            now.copy_from_slice(&stored[skipped..][..now.len()]);
            first += now.len();
            out = later;
        }
        Ok(())
    }
}

impl History {
    /// Opens the frozen weights of a LoRA federation.
    ///
    /// # Errors
    /// If the federation has none, or the node has not fetched them.
    pub fn frozen_weights(&self, setup: &OuterSetup) -> Result<InitialWeights, Error> {
        let bundle = setup.frozen_weights.ok_or(Error::NoBaseModel)?;
        let path = self.bundle_dir(bundle).join(WEIGHTS_FILE);
        InitialWeights::open(&setup.storage, &path, &setup.format.dims(0).without_lora())
    }
}

/// Proves the values of a range of initial weights, against the genesis file. The range must not
/// be empty, and must be within the model's tensor.
#[derive(Clone, Debug, BorshSerialize, BorshDeserialize)]
pub struct InitialOpening {
    /// The index of their bundle.
    index: Vec<u8>,
    slice: ByteSlice,
}

impl InitialOpening {
    /// Opens the `elements` of the outer weight `name`. Reads the whole file.
    pub fn new(
        setup: &OuterSetup,
        history: &History,
        name: &str,
        elements: Range<usize>,
    ) -> Result<Self, Error> {
        Self::read(setup.initial_weights, setup.format.dims(0), history, name, elements)
    }

    /// The same for a frozen weight.
    pub fn from_frozen(
        setup: &OuterSetup,
        history: &History,
        name: &str,
        elements: Range<usize>,
    ) -> Result<Self, Error> {
        let dims = setup.format.dims(0).without_lora();
        Self::read(setup.frozen_weights, &dims, history, name, elements)
    }

    /// The `elements` of the outer weight `name`, if this is their opening.
    pub fn verify(
        &self,
        setup: &OuterSetup,
        name: &str,
        elements: Range<usize>,
    ) -> Option<Vec<f32>> {
        self.verify_in(setup.initial_weights?, setup.format.dims(0), name, elements)
    }

    /// The same for a frozen weight.
    pub fn verify_frozen(
        &self,
        setup: &OuterSetup,
        name: &str,
        elements: Range<usize>,
    ) -> Option<Vec<f32>> {
        self.verify_in(setup.frozen_weights?, &setup.format.dims(0).without_lora(), name, elements)
    }

    fn read(
        bundle: Option<BlobRef>,
        dims: &Dims,
        history: &History,
        name: &str,
        elements: Range<usize>,
    ) -> Result<Self, Error> {
        let bundle = bundle.ok_or(Error::NoBaseModel)?;
        let index = history.open_bundle(bundle)?.to_bytes();
        let path = history.bundle_dir(bundle).join(initial_file_name(dims));
        let stored = StoredRange::new(dims, name, elements);
        let read = |it| ByteSlice::read(&ByteTree::PLAIN, it, stored.file_bytes, &stored.bytes);
        let slice = files::retry(&path, || File::open(&path).and_then(read))
            .map_err(|e| Error::from_io(&path, e))?;
        Ok(Self { index, slice })
    }

    fn verify_in(
        &self,
        bundle: BlobRef,
        dims: &Dims,
        name: &str,
        elements: Range<usize>,
    ) -> Option<Vec<f32>> {
        let file = Bundle::verified_file(bundle, &self.index, initial_file_name(dims))?;
        let stored = StoredRange::new(dims, name, elements);
        let bytes =
            self.slice.verify(&ByteTree::PLAIN, file.hash, file.size_bytes, &stored.bytes)?;
        let words = bytes.as_chunks().0.iter().copied().map(f32::from_le_bytes);
        Some(stored.without_checksums(words).collect())
    }
}

/// Where elements of a tensor are in the file.
struct StoredRange {
    /// From the first element to the last, with the checksums in between.
    pub bytes: Range<u64>,
    pub file_bytes: u64,
    first: usize,
}

impl StoredRange {
    /// `elements` must not be empty, and must be within the model's tensor `name`.
    pub fn new(dims: &Dims, name: &str, elements: Range<usize>) -> Self {
        let (tensors, file_bytes) = file_layout(dims);
        let position = |element: usize| tensors[name].0 + 4 * (element + element / CHUNK) as u64;
        let bytes = position(elements.start)..position(elements.end - 1) + 4;
        Self { bytes, file_bytes, first: elements.start }
    }

    /// The elements among the `words` of [`Self::bytes`].
    pub fn without_checksums(&self, words: impl Iterator<Item = f32>) -> impl Iterator<Item = f32> {
        let numbered = words.zip(self.first % CHUNK..);
        numbered.filter_map(|(word, number)| (number % (CHUNK + 1) != CHUNK).then_some(word))
    }
}

/// [`InitialWeights::tensors`], and the length of the file.
fn file_layout(dims: &Dims) -> (BTreeMap<String, (u64, usize)>, u64) {
    let mut tensors = BTreeMap::new();
    let mut end = FORMAT.len() as u64;
    for (name, shape) in expected_weights(dims) {
        tensors.insert(name, (end, shape.len()));
        end += 4 * (shape.len() + shape.len().div_ceil(CHUNK)) as u64;
    }
    (tensors, end)
}

const FORMAT: [u8; 4] = *b"NSW1";
/// Elements per checksum.
const CHUNK: usize = 1 << 16;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use neuroshard_model as model;

    use super::*;

    #[test]
    fn any_range_reads_back_and_corruption_is_detected() {
        // An embedding of two chunks and a part.
        let config = model::Config { layers: Some(1), vocab: Some(700), ..Default::default() };
        let dims = config.dims().unwrap();
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("w");
        let value = |name: &str, i| (name.len() * i) as f32;
        let fill = |name: &str, values: &mut [f32]| {
            values.iter_mut().enumerate().for_each(|(i, it)| *it = value(name, i));
            Ok::<_, Error>(())
        };
        write_initial_weights(&path, &dims, fill).unwrap();
        let weights = InitialWeights::open(&Storage::Shared, &path, &dims).unwrap();
        assert!(weights.tensors["embedding"].1 > 2 * CHUNK);
        for (name, (_, len)) in &weights.tensors {
            let mut out = vec![f32::NAN; len - 3];
            weights.read(name, 3, &mut out).unwrap();
            assert!(out.into_iter().eq((3..*len).map(|i| value(name, i))), "{name}");
        }
        File::options().write(true).open(&path).unwrap().write_all_at(&[9], 100).unwrap();
        assert!(matches!(weights.read("embedding", 0, &mut [0.0]), Err(Error::Damaged { .. })));
        assert!(
            InitialWeights::open(&Storage::Shared, &path, &Dims { layers: 2, ..dims }).is_err()
        );
    }
}
