//! Reading and verifying the tensors of a checkpoint, by all ranks together.

use neuroshard_base::crypto::{Domain, Hash, Hasher};
use neuroshard_collective::Communicator;
use neuroshard_kernels::ops::{Kernels, elementwise};
use neuroshard_kernels::tensor::Tensor;

use super::blocks::{Block, FileBacked};
use super::byte_range::{FileRange, ReadRange};
use super::slice::Index;
use super::subtree::{Duplicates, HashPiece, Tree};
use super::{
    Error, SLICE_ELEMENTS, SavedCheckpoint, TensorGroup, TensorSliceMut, TensorSpec, blocks,
    digest, slice,
};

impl SavedCheckpoint {
    /// Reads this rank's `targets`, which are in the memory of `kernels`, and verifies them: whole
    /// tensors locally, slices together with those of the other ranks, which must complete the
    /// tensor. Collective: all succeed, or all get the same error.
    pub fn read_into(
        &self,
        kernels: &dyn Kernels,
        targets: Vec<TensorSliceMut<'_>>,
        comm: &dyn Communicator,
    ) -> Result<(), Error> {
        let tree = Tree::new();
        let mine = self.load(kernels, &tree, targets);
        let hashes = slice::hashes(&tree, self.table(), mine, Duplicates::Equal, comm)?;
        let loaded = hashes.iter().enumerate().filter_map(|(i, hash)| Some((i, (*hash)?)));
        loaded.into_iter().try_for_each(|(i, hash)| self.compare(i, hash))
    }

    /// Reads a weight or a moment of the weight `name`, and verifies it. Needs no kernels and no
    /// other rank.
    ///
    /// # Errors
    /// Also fails if `values` and the weight differ in length.
    pub fn read_tensor(
        &self,
        group: TensorGroup,
        name: &str,
        values: &mut [f32],
    ) -> Result<(), Error> {
        let same = |row: &TensorSpec| row.group == group && row.name == name;
        let found =
            self.table().iter().position(|row| same(row) && row.shape.len() == values.len());
        let Some(tensor) = found else {
            let what = format!("no {} of {} elements", group.key(name), values.len());
            return Err(Error::Mismatch { path: self.path().to_owned(), what });
        };
        self.read_elements(tensor, 0, values)?;
        self.compare(tensor, digest::hash_bytes(bytemuck::cast_slice(values)))
    }

    /// Like [`Self::read_tensor`] in parts. The returned function takes a weight's name, the first
    /// element of a part, and its buffer. Read all parts in order: the last verifies the tensor.
    pub fn part_reader(
        &self,
        group: TensorGroup,
    ) -> impl FnMut(&str, usize, &mut [f32]) -> Result<(), Error> {
        let mut hasher = Hasher::new(Domain::CheckpointData);
        move |name: &str, first: usize, values: &mut [f32]| {
            let end = first + values.len();
            let has_part =
                |row: &TensorSpec| row.group == group && row.name == name && end <= row.shape.len();
            let Some(tensor) = self.table().iter().position(has_part) else {
                let what = format!("no {} of at least {end} elements", group.key(name));
                return Err(Error::Mismatch { path: self.path().to_owned(), what });
            };
            if first == 0 {
                hasher = Hasher::new(Domain::CheckpointData);
            }
            self.read_elements(tensor, first, values)?;
            hasher.update_rayon(bytemuck::cast_slice(values));
            let is_last = end == self.table()[tensor].shape.len();
            if is_last { self.compare(tensor, hasher.finish()) } else { Ok(()) }
        }
    }

    /// Reads and hashes all weights on this rank alone, in bounded memory.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if one differs from the manifest, or the error of a failed read.
    pub fn verify_weights(&self) -> Result<(), Error> {
        const PART_ELEMENTS: usize = 1 << 20;
        let mut buffer = vec![0.0; PART_ELEMENTS];
        let rows = self.table().iter().enumerate();
        for (tensor, row) in rows.filter(|(_, row)| row.group == TensorGroup::Weights) {
            let mut hasher = Hasher::new(Domain::CheckpointData);
            for first in (0..row.shape.len()).step_by(PART_ELEMENTS) {
                let part = &mut buffer[..PART_ELEMENTS.min(row.shape.len() - first)];
                self.read_elements(tensor, first, part)?;
                hasher.update_rayon(bytemuck::cast_slice(part));
            }
            self.compare(tensor, hasher.finish())?;
        }
        Ok(())
    }

    /// Reads a tensor of the table from its element `first` on, without verifying it.
    fn read_elements(&self, tensor: usize, first: usize, values: &mut [f32]) -> Result<(), Error> {
        let entry = &self.manifest().tensors[tensor];
        let (path, file) = self.file(entry.group)?;
        let bytes: &mut [u8] = bytemuck::cast_slice_mut(values);
        match entry.offset.map(|at| at + entry.dtype.stored_bytes(4 * first as u64)) {
            Some(at) => entry.dtype.read(file, at, bytes).map_err(Error::io("read", &path))?,
            None => bytes.fill(0),
        }
        Ok(())
    }

    /// Reads and hashes every tensor, each rank its share of the bytes; the state hash, computed
    /// from the bytes on disk. Collective: the same on all ranks.
    pub fn verify(&self, comm: &dyn Communicator) -> Result<Hash, Error> {
        let tree = Tree::new();
        let share = comm.storage().reader_share(comm.rank(), comm.size());
        let mine = share.map_or(Ok(Vec::new()), |(rank, ranks)| self.scan(&tree, rank, ranks));
        let hashes = slice::hashes(&tree, self.table(), mine, Duplicates::Refused, comm)?;
        let hashes = slice::all(self.table(), hashes)?;
        self.verify_zeros()?;
        for (i, &hash) in hashes.iter().enumerate() {
            self.compare(i, hash)?;
        }
        let hash = digest::combine(&self.manifest().progress, self.table(), &hashes);
        if hash != self.manifest().state_hash {
            return Err(Error::Corrupt { path: self.path().to_owned(), what: "the state".into() });
        }
        Ok(hash)
    }

    /// Checks that the tensors that `table` marks as zero are zeros here, whether they are stored
    /// or not. The two tables must have the same rows.
    pub fn check_zeros(&self, table: &[TensorSpec]) -> Result<(), Error> {
        let rows = table.iter().zip(self.table()).enumerate();
        let mut zeros = rows.filter_map(|(i, (row, _))| Some((i, row.zeros?)));
        zeros.try_for_each(|(i, hash)| self.compare(i, hash))
    }

    /// Verifies the hashes of the tensors that are not stored.
    fn verify_zeros(&self) -> Result<(), Error> {
        let mut hashes = digest::ZeroHashes::default();
        let mut rows = self.table().iter().enumerate().filter(|(_, row)| row.zeros.is_some());
        rows.try_for_each(|(i, row)| self.compare(i, hashes.get(row.shape.len())))
    }

    /// Reads targets, verifies those that are whole, and returns the pieces of the others.
    fn load(
        &self,
        kernels: &dyn Kernels,
        tree: &Tree,
        targets: Vec<TensorSliceMut<'_>>,
    ) -> Result<Vec<HashPiece>, Error> {
        let targets = self.fill_zeros(kernels, targets)?;
        let index = Index::new(self.table());
        let (here, there): (Vec<_>, Vec<_>) =
            targets.into_iter().partition(|target| target.view.as_view().host_bytes().is_some());
        let mut slices = Vec::new();
        for target in here {
            slices.extend(self.slice_of(&index, target)?);
        }
        let mut pieces = self.read_in_order(tree, slices)?;
        for target in there {
            pieces.extend(self.load_onto_device(kernels, tree, &index, target)?);
        }
        let merged = slice::merge(tree, self.table(), pieces, Duplicates::Equal)?;
        let is_whole = |piece: &HashPiece| piece.len == self.size_of(piece.tensor as usize);
        let (whole, parts): (Vec<_>, Vec<_>) = merged.into_iter().partition(is_whole);
        for p in &whole {
            self.compare(p.tensor as usize, Hash(p.value))?;
        }
        Ok(parts)
    }

    /// Fills and verifies the targets whose tensors are not stored, and returns the others.
    fn fill_zeros<'a>(
        &self,
        kernels: &dyn Kernels,
        targets: Vec<TensorSliceMut<'a>>,
    ) -> Result<Vec<TensorSliceMut<'a>>, Error> {
        let mut hashes = digest::ZeroHashes::default();
        let mut stored = Vec::new();
        for target in targets {
            let is_omitted = |row: &TensorSpec| {
                row.zeros.is_some()
                    && (row.group, &row.name, row.shape)
                        == (target.group, &target.name, target.shape)
            };
            let Some(tensor) = self.table().iter().position(is_omitted) else {
                stored.push(target);
                continue;
            };
            self.compare(tensor, hashes.get(target.shape.len()))?;
            if target.view.as_view().host_bytes().is_some() {
                target.view.host::<f32>().ok_or(Error::NotHostF32 { name: target.name })?.fill(0.0);
            } else {
                elementwise::fill(kernels, target.view, 0.0)?;
            }
        }
        Ok(stored)
    }

    /// Reads a device target through host memory.
    fn load_onto_device(
        &self,
        kernels: &dyn Kernels,
        tree: &Tree,
        index: &Index<'_>,
        target: TensorSliceMut<'_>,
    ) -> Result<Vec<HashPiece>, Error> {
        let TensorSliceMut { group, name, shape, first, view } = target;
        let mut host = Tensor::zeros(view.dtype(), &view.shape());
        let staged = TensorSliceMut { group, name, shape, first, view: host.view_mut() };
        let pieces = self.read_in_order(tree, self.slice_of(index, staged)?.into_iter().collect());
        elementwise::copy(kernels, view, host.view())?;
        pieces
    }

    /// The slice to read for a target; none if it is empty.
    fn slice_of<'a>(
        &'a self,
        index: &Index<'_>,
        target: TensorSliceMut<'a>,
    ) -> Result<Option<Block<ReadRange<'a>>>, Error> {
        let TensorSliceMut { group, name, shape, first, view } = target;
        let stored = |i: usize| Some((i, self.manifest().tensors[i].offset?));
        let Some((tensor, offset)) = index.find(group, &name, &shape).and_then(stored) else {
            let what = format!("no tensor {} of shape {shape:?}", group.key(&name));
            return Err(Error::Mismatch { path: self.path().to_owned(), what });
        };
        let floats = view.host::<f32>().ok_or_else(|| Error::NotHostF32 { name: name.clone() })?;
        slice::check(&name, shape.len(), first, floats.len())?;
        let bytes: &mut [u8] = bytemuck::cast_slice_mut(floats);
        if bytes.is_empty() {
            return Ok(None);
        }
        let (_, file) = self.file(group)?;
        let total = self.size_of(tensor);
        let first = first as u64 * 4;
        let dtype = self.manifest().tensors[tensor].dtype;
        let at = offset + dtype.stored_bytes(first);
        Ok(Some(Block { tensor, total, first, range: ReadRange { bytes, file, at, dtype } }))
    }

    /// Hashes share `rank` of `ranks` of the bytes on disk.
    fn scan(&self, tree: &Tree, rank: usize, ranks: usize) -> Result<Vec<HashPiece>, Error> {
        let stored = |(i, row): (usize, &TensorSpec)| row.zeros.map_or(self.size_of(i), |_| 0);
        let sizes: Vec<u64> = self.table().iter().enumerate().map(stored).collect();
        let all = sizes.iter().map(|&s| u128::from(s)).sum::<u128>();
        let border = |r: usize| all * r as u128 / ranks as u128;
        let mut slices = Vec::new();
        let mut base = 0;
        for (tensor, &total) in sizes.iter().enumerate() {
            // A boundary inside a tensor is rounded down to a block, by both of its neighbours.
            let inside = |at: u128| match at.saturating_sub(base).min(u128::from(total)) as u64 {
                at if at == total => at,
                at => at - at % (SLICE_ELEMENTS as u64 * 4),
            };
            let first = inside(border(rank));
            let end = inside(border(rank + 1));
            let entry = &self.manifest().tensors[tensor];
            if let Some(offset) = entry.offset.filter(|_| first < end) {
                let (_, file) = self.file(entry.group)?;
                let at = offset + entry.dtype.stored_bytes(first);
                let range = FileRange { file, at, dtype: entry.dtype, len: end - first };
                slices.push(Block { tensor, total, first, range });
            }
            base += u128::from(total);
        }
        self.read_in_order(tree, slices)
    }

    /// Reads and hashes slices in the order in which the files have them.
    fn read_in_order<S: FileBacked>(
        &self,
        tree: &Tree,
        mut slices: Vec<Block<S>>,
    ) -> Result<Vec<HashPiece>, Error> {
        let file = |tensor: usize| self.table()[tensor].group.file();
        slices.sort_by_key(|slice| (file(slice.tensor), slice.range.location().1));
        let failed = |tensor, error| Error::io("read", &self.path().join(file(tensor)))(error);
        blocks::read(tree, slices, failed)
    }

    /// Bytes of tensor `i` of the table.
    fn size_of(&self, i: usize) -> u64 {
        self.table()[i].shape.len() as u64 * 4
    }

    /// Rejects tensor `i` if its hash differs from the manifest.
    fn compare(&self, i: usize, hash: Hash) -> Result<(), Error> {
        let entry = &self.manifest().tensors[i];
        if hash == entry.hash {
            return Ok(());
        }
        let path = self.path().join(entry.group.file());
        Err(Error::Corrupt { path, what: format!("tensor {}", entry.group.key(&entry.name)) })
    }
}
