//! Which safetensors file contains which tensor, and where. This depends only on the model.

use std::collections::BTreeMap;

use safetensors::Dtype;
use safetensors::tensor::TensorInfo;
use serde_json::json;

use super::listing::SINGLE_FILE;
use super::tensors::{HfTensor, Weight};
use crate::checkpoint::safetensors_head;

/// The files of a model.
#[derive(Debug)]
pub(super) struct ShardLayout {
    /// The files in order.
    pub files: Vec<ShardFile>,
    /// For each tensor name: the index of its file, and where its bytes start there.
    pub locations: BTreeMap<String, (usize, u64)>,
}

/// One safetensors file.
#[derive(Debug)]
pub(super) struct ShardFile {
    pub name: String,
    /// The bytes before the first tensor.
    pub head: Vec<u8>,
    /// Its length in bytes.
    pub size_bytes: u64,
}

/// Why no safetensors file can hold a model.
#[derive(Debug, thiserror::Error)]
pub(super) enum LayoutError {
    #[error("tensor {0} is too large")]
    TooLarge(String),
    #[error(transparent)]
    Metadata(#[from] safetensors::SafeTensorError),
}

impl ShardLayout {
    /// Distributes the tensors of `weights`, in canonical order, over files with at most
    /// `max_bytes` of tensors. A larger tensor gets its own file.
    pub fn new(weights: &[Weight], dtype: Dtype, max_bytes: u64) -> Result<Self, LayoutError> {
        let mut groups: Vec<Vec<&HfTensor>> = vec![Vec::new()];
        let mut filled = 0u64;
        for part in weights.iter().flat_map(|w| &w.parts) {
            let size = size_of(part, dtype)?;
            if filled > 0 && filled.saturating_add(size) > max_bytes {
                groups.push(Vec::new());
                filled = 0;
            }
            filled = filled.saturating_add(size);
            if let Some(group) = groups.last_mut() {
                group.push(part);
            }
        }
        let mut shards = Self { files: Vec::new(), locations: BTreeMap::new() };
        let count = groups.len();
        for (i, group) in groups.into_iter().enumerate() {
            let name = match count {
                1 => SINGLE_FILE.to_owned(),
                _ => format!("model-{:05}-of-{count:05}.safetensors", i + 1),
            };
            shards.add_file(name, group, dtype)?;
        }
        Ok(shards)
    }

    /// Adds a file with these tensors, by name, in the order of the safetensors library.
    fn add_file(
        &mut self,
        name: String,
        mut parts: Vec<&HfTensor>,
        dtype: Dtype,
    ) -> Result<(), LayoutError> {
        parts.sort_by(|a, b| a.name.cmp(&b.name));
        let mut entries = Vec::new();
        let mut end = 0u64;
        for part in &parts {
            let start = end;
            end += size_of(part, dtype)?;
            let data_offsets = (start as usize, end as usize);
            let info = TensorInfo { dtype, shape: part.shape.clone(), data_offsets };
            entries.push((part.name.clone(), info));
            self.locations.insert(part.name.clone(), (self.files.len(), start));
        }
        let head = safetensors_head(entries)?;
        for part in &parts {
            if let Some((_, offset)) = self.locations.get_mut(&part.name) {
                *offset += head.len() as u64;
            }
        }
        let size_bytes = head.len() as u64 + end;
        self.files.push(ShardFile { name, head, size_bytes });
        Ok(())
    }

    /// Total bytes of the tensors.
    pub fn tensor_bytes(&self) -> u64 {
        self.files.iter().map(|f| f.size_bytes - f.head.len() as u64).sum()
    }

    /// The text of the index. `None` for a single file.
    pub fn index(&self) -> Option<String> {
        if self.files.len() == 1 {
            return None;
        }
        let file =
            |(name, (i, _)): (&String, &(usize, u64))| (name.clone(), self.files[*i].name.clone());
        let map: BTreeMap<String, String> = self.locations.iter().map(file).collect();
        let index = json!({ "metadata": { "total_size": self.tensor_bytes() }, "weight_map": map });
        Some(format!("{index:#}\n"))
    }
}

/// Bytes of a tensor.
fn size_of(part: &HfTensor, dtype: Dtype) -> Result<u64, LayoutError> {
    let bytes = part.elements().and_then(|n| n.checked_mul(dtype.bitsize() / 8));
    let bytes = bytes.filter(|&n| n <= MAX_TENSOR_BYTES);
    bytes.map(|n| n as u64).ok_or_else(|| LayoutError::TooLarge(part.name.clone()))
}

/// Larger than any tensor that fits a machine. With this limit, sums of sizes cannot overflow.
const MAX_TENSOR_BYTES: usize = 1 << 45;

#[cfg(test)]
mod tests {
    use safetensors::SafeTensors;
    use safetensors::tensor::TensorView;

    use super::*;
    use crate::export::tensors::tests::DIMS;
    use crate::export::weights;

    #[test]
    fn file_matches_the_safetensors_crate() {
        let all = weights(&DIMS);
        let shards = ShardLayout::new(&all, Dtype::BF16, u64::MAX).unwrap();
        assert_eq!((shards.files.len(), &shards.files[0].name[..]), (1, SINGLE_FILE));
        assert!(shards.index().is_none());
        let parts: Vec<_> = all.iter().flat_map(|w| &w.parts).collect();
        let bytes: Vec<_> = parts.iter().map(|p| vec![0u8; p.elements().unwrap() * 2]).collect();
        let views = parts.iter().zip(&bytes).map(|(p, b)| {
            (p.name.as_str(), TensorView::new(Dtype::BF16, p.shape.clone(), b).unwrap())
        });
        let format = [("format".to_owned(), "pt".to_owned())].into();
        let want = safetensors::serialize(views, Some(format)).unwrap();
        let head = &shards.files[0].head;
        assert_eq!(*head, want[..head.len()]);
        assert_eq!(shards.files[0].size_bytes, want.len() as u64);
    }

    #[test]
    fn shards_respect_the_size_limit_and_hold_each_tensor_once() {
        let all = weights(&DIMS);
        // The embedding table has 37 x 20 elements, more than the limit.
        let shards = ShardLayout::new(&all, Dtype::F32, 2000).unwrap();
        let count = shards.files.len();
        assert!(count > 5, "{count}");
        let mut seen = Vec::new();
        for (i, file) in shards.files.iter().enumerate() {
            assert_eq!(file.name, format!("model-{:05}-of-{count:05}.safetensors", i + 1));
            let mut bytes = file.head.clone();
            bytes.resize(file.size_bytes as usize, 0);
            let read = SafeTensors::deserialize(&bytes).unwrap();
            let data = bytes.len() - file.head.len();
            assert!(read.len() == 1 || data <= 2000, "{data}");
            for name in read.names() {
                let (place, offset) = shards.locations[name];
                let at = read.tensor(name).unwrap().data().as_ptr() as usize;
                assert_eq!((place, offset as usize), (i, at - bytes.as_ptr() as usize), "{name}");
                seen.push(name.to_owned());
            }
        }
        seen.sort();
        assert_eq!(seen, shards.locations.keys().cloned().collect::<Vec<_>>());
        let index: serde_json::Value = serde_json::from_str(&shards.index().unwrap()).unwrap();
        assert_eq!(index["metadata"]["total_size"], shards.tensor_bytes());
        assert_eq!(index["weight_map"].as_object().unwrap().len(), seen.len());
    }
}
