//! Reading and verifying the tensors of a checkpoint, by all ranks together.

use std::os::unix::fs::FileExt;

use super::blocks::{self, Block, FileBacked};
use super::slice::{self, Index};
use super::span::{FileSpan, ReadSpan};
use super::subtree::{Duplicates, HashPiece, Tree};
use super::{
    Error, SLICE_ELEMENTS, SavedCheckpoint, TensorGroup, TensorSliceMut, TensorSpec, digest,
};
use crate::collective::Communicator;
use crate::crypto::Hash;
use crate::ops::{Kernels, elementwise};
use crate::tensor::Tensor;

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
    /// Also if `values` has another length than the weight.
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
        let (path, file) = self.file(group)?;
        let bytes: &mut [u8] = bytemuck::cast_slice_mut(values);
        let read = file.read_exact_at(bytes, self.manifest().tensors[tensor].offset);
        read.map_err(Error::io("read", &path))?;
        self.compare(tensor, digest::hash_bytes(bytes))
    }

    /// Reads and hashes every tensor, each rank its share of the bytes; the state hash, computed
    /// from the bytes on disk. Collective: the same on all ranks.
    pub fn verify(&self, comm: &dyn Communicator) -> Result<Hash, Error> {
        let tree = Tree::new();
        let mine = self.scan(&tree, comm.rank(), comm.size());
        let hashes = slice::hashes(&tree, self.table(), mine, Duplicates::Refused, comm)?;
        let hashes = slice::all(self.table(), hashes)?;
        hashes.iter().enumerate().try_for_each(|(i, &hash)| self.compare(i, hash))?;
        let hash = digest::combine(&self.manifest().progress, self.table(), &hashes);
        if hash != self.manifest().state_hash {
            return Err(Error::Corrupt { path: self.path().to_owned(), what: "the state".into() });
        }
        Ok(hash)
    }

    /// Reads and verifies every tensor whose file is open (see [`Self::open_groups`]). Needs no
    /// other rank.
    pub fn verify_open(&self) -> Result<(), Error> {
        let mut bytes = Vec::new();
        for (i, row) in self.table().iter().enumerate().filter(|(_, row)| self.has(row.group)) {
            let (path, file) = self.file(row.group)?;
            // The file has as many bytes.
            bytes.resize(self.size_of(i) as usize, 0);
            let read = file.read_exact_at(&mut bytes, self.manifest().tensors[i].offset);
            read.map_err(Error::io("read", &path))?;
            self.compare(i, digest::hash_bytes(&bytes))?;
        }
        Ok(())
    }

    /// Reads targets, verifies those that are whole, and returns the pieces of the others.
    fn load(
        &self,
        kernels: &dyn Kernels,
        tree: &Tree,
        targets: Vec<TensorSliceMut<'_>>,
    ) -> Result<Vec<HashPiece>, Error> {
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
        whole.iter().try_for_each(|p| self.compare(p.tensor as usize, Hash(p.value)))?;
        Ok(parts)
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
    ) -> Result<Option<Block<ReadSpan<'a>>>, Error> {
        let TensorSliceMut { group, name, shape, first, view } = target;
        let Some(tensor) = index.find(group, &name, &shape) else {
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
        let (total, first) = (self.size_of(tensor), first as u64 * 4);
        let at = self.manifest().tensors[tensor].offset + first;
        Ok(Some(Block { tensor, total, first, span: ReadSpan { bytes, file, at } }))
    }

    /// Hashes share `rank` of `ranks` of the bytes on disk.
    fn scan(&self, tree: &Tree, rank: usize, ranks: usize) -> Result<Vec<HashPiece>, Error> {
        let sizes: Vec<u64> = (0..self.table().len()).map(|i| self.size_of(i)).collect();
        let all = sizes.iter().map(|&s| u128::from(s)).sum::<u128>();
        let border = |r: usize| all * r as u128 / ranks as u128;
        let (mut slices, mut base) = (Vec::new(), 0);
        for (tensor, &total) in sizes.iter().enumerate() {
            // A boundary inside a tensor is rounded down to a block, by both of its neighbours.
            let inside = |at: u128| match at.saturating_sub(base).min(u128::from(total)) as u64 {
                at if at == total => at,
                at => at - at % (SLICE_ELEMENTS as u64 * 4),
            };
            let (first, end) = (inside(border(rank)), inside(border(rank + 1)));
            let entry = &self.manifest().tensors[tensor];
            if first < end {
                let (_, file) = self.file(entry.group)?;
                let span = FileSpan { file, at: entry.offset + first, len: end - first };
                slices.push(Block { tensor, total, first, span });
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
        slices.sort_by_key(|slice| (file(slice.tensor), slice.span.location().1));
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
