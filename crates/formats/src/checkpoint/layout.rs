//! The offset of every tensor in the two files. It depends on the tensor table, not on the ranks.

use safetensors::SafeTensorError;
use safetensors::tensor::{Metadata, TensorInfo};

use super::{Error, StoredDtype, TensorGroup, TensorSpec};

#[derive(Debug)]
pub(super) struct CheckpointLayout {
    /// In the order of the manifest.
    pub files: Vec<FileLayout>,
    /// The byte offset of each tensor of the table in its file, if it is stored.
    pub offsets: Vec<u64>,
    /// Bytes of each tensor of the table, as f32.
    pub sizes: Vec<u64>,
    pub dtypes: Vec<StoredDtype>,
}

/// One safetensors file.
#[derive(Debug)]
pub(super) struct FileLayout {
    pub name: &'static str,
    /// The bytes before the first tensor.
    pub head: Vec<u8>,
    pub size_bytes: u64,
}

impl CheckpointLayout {
    /// The layout that the safetensors library gives to these tensors: by name.
    pub fn new(table: &[TensorSpec]) -> Result<Self, Error> {
        Self::with_dtypes(table, vec![StoredDtype::F32; table.len()])
    }

    /// The same with a type for each tensor. Those of f32 come first, so that all are aligned.
    pub fn with_dtypes(table: &[TensorSpec], dtypes: Vec<StoredDtype>) -> Result<Self, Error> {
        let sizes: Vec<u64> = table.iter().map(|row| row.shape.len() as u64 * 4).collect();
        let mut layout = Self { files: Vec::new(), offsets: vec![0; table.len()], sizes, dtypes };
        for name in [TensorGroup::Weights.file(), TensorGroup::FirstMoments.file()] {
            let file = layout.place(name, table)?;
            layout.files.push(file);
        }
        Ok(layout)
    }

    /// Places the tensors of file `name`.
    fn place(&mut self, name: &'static str, table: &[TensorSpec]) -> Result<FileLayout, Error> {
        let mut inside: Vec<(String, usize)> = (0..table.len())
            .filter(|&i| table[i].group.file() == name && table[i].zeros.is_none())
            .map(|i| (table[i].group.key(&table[i].name), i))
            .collect();
        inside.sort();
        inside.sort_by_key(|&(_, i)| self.dtypes[i] != StoredDtype::F32);
        let mut entries = Vec::new();
        let mut end = 0usize;
        for (key, i) in inside {
            let start = end;
            end += self.dtypes[i].stored_bytes(self.sizes[i]) as usize;
            self.offsets[i] = start as u64;
            let shape = table[i].shape.to_vec();
            let dtype = self.dtypes[i].to_safetensors();
            let data_offsets = (start, end);
            entries.push((key, TensorInfo { dtype, shape, data_offsets }));
        }
        let head = safetensors_head(entries)
            .map_err(|error| Error::Malformed { path: name.into(), why: error.to_string() })?;
        for (row, offset) in table.iter().zip(&mut self.offsets) {
            if row.group.file() == name {
                *offset += head.len() as u64;
            }
        }
        let size_bytes = (head.len() + end) as u64;
        Ok(FileLayout { name, head, size_bytes })
    }
}

/// The bytes of a safetensors file before the first of its `tensors`, as the library writes them.
pub(crate) fn safetensors_head(
    tensors: Vec<(String, TensorInfo)>,
) -> Result<Vec<u8>, SafeTensorError> {
    // transformers rejects a file without this entry.
    let format = [("format".to_owned(), "pt".to_owned())].into();
    let mut text = serde_json::to_vec(&Metadata::new(Some(format), tensors)?)?;
    text.resize(text.len().next_multiple_of(8), b' ');
    Ok([&(text.len() as u64).to_le_bytes()[..], &text].concat())
}

#[cfg(test)]
mod tests {
    use neuroshard_kernels::tensor::Shape;
    use safetensors::tensor::TensorView;

    use super::*;

    #[test]
    fn headers_match_the_safetensors_crate() {
        let shapes =
            [("model.b", vec![7, 5]), ("model.a", vec![3]), ("lm_head", vec![300, 3, 101])];
        let expected: Vec<_> = shapes.iter().map(|(n, s)| (n.to_string(), Shape::new(s))).collect();
        let table = super::super::tensor_specs(&expected);
        let layout = CheckpointLayout::new(&table).unwrap();
        for file in &layout.files {
            let rows = table.iter().enumerate().filter(|(_, r)| r.group.file() == file.name);
            let data: Vec<(String, Vec<u8>, Vec<usize>)> = rows
                .map(|(i, r)| {
                    (r.group.key(&r.name), vec![i as u8 + 1; r.shape.len() * 4], r.shape.to_vec())
                })
                .collect();
            let views = data.iter().map(|(name, bytes, shape)| {
                let view = TensorView::new(safetensors::Dtype::F32, shape.clone(), bytes).unwrap();
                (name.as_str(), view)
            });
            let format = [("format".to_owned(), "pt".to_owned())].into();
            let want = safetensors::serialize(views, Some(format)).unwrap();
            assert_eq!(file.head, want[..file.head.len()]);
            assert_eq!(file.size_bytes, want.len() as u64);
            for (i, row) in table.iter().enumerate().filter(|(_, r)| r.group.file() == file.name) {
                let at = layout.offsets[i] as usize;
                let bytes = &want[at..at + row.shape.len() * 4];
                assert!(bytes.iter().all(|&b| b == i as u8 + 1), "{row:?}");
            }
        }
    }
}
