//! Reads the header of a safetensors file, and checks it against the file.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::{fmt, io};

use neuroshard_base::files;
use safetensors::tensor::{Metadata, TensorInfo};
use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny, MapAccess, Visitor};

use super::Error;

/// A tensor in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TensorEntry {
    pub dtype: safetensors::Dtype,
    pub shape: Vec<usize>,
    /// Its byte offset in the file.
    pub offset: u64,
}

/// Reads the header of the file at `path`. Checks that the tensors fill the rest of the file
/// exactly.
pub(super) fn read(path: &Path) -> Result<BTreeMap<String, TensorEntry>, Error> {
    let (metadata, length) = parse(path)?;
    let entry = |(name, info): (String, &TensorInfo)| {
        let offset = 8 + length + info.data_offsets.0 as u64;
        (name, TensorEntry { dtype: info.dtype, shape: info.shape.clone(), offset })
    };
    Ok(metadata.tensors().into_iter().map(entry).collect())
}

/// The text of `key` in the `__metadata__` of the file at `path`.
pub(super) fn read_metadata(path: &Path, key: &str) -> Result<Option<String>, Error> {
    Ok(parse(path)?.0.metadata().as_ref().and_then(|all| all.get(key).cloned()))
}

/// Adds `entries` to the `__metadata__` of a `file` that the library has serialized. It would write
/// several in a random order.
pub(super) fn add_metadata(file: &mut Vec<u8>, entries: &[(&str, &str)]) {
    let end = 8 + u64::from_le_bytes(std::array::from_fn(|i| file[i])) as usize;
    let mut header: serde_json::Value =
        serde_json::from_slice(&file[8..end]).expect("the library writes JSON");
    for (key, text) in entries {
        header["__metadata__"][key] = (*text).into();
    }
    let mut text = header.to_string().into_bytes();
    text.resize(text.len().next_multiple_of(8), b' ');
    file.splice(..end, (text.len() as u64).to_le_bytes().into_iter().chain(text));
}

/// The checked header, and its length in bytes.
fn parse(path: &Path) -> Result<(Metadata, u64), Error> {
    let rejected = |what: String| Error::rejected(path, what, DAMAGED);
    let file = files::open_regular(path).map_err(Error::io("open", path))?;
    let size_bytes = file.metadata().map_err(Error::io("inspect", path))?.len();
    let mut length = [0; 8];
    if size_bytes < 8 {
        return Err(rejected(format!("{size_bytes} bytes, not even the length of a header")));
    }
    file.read_exact_at(&mut length, 0).map_err(Error::io("read", path))?;
    if length == *b"version " {
        return Err(Error::rejected(
            path,
            "only a pointer of Git LFS".to_owned(),
            "run `git lfs pull`",
        ));
    }
    let length = u64::from_le_bytes(length);
    if length > MAX_HEADER_BYTES || length > size_bytes - 8 {
        let what = format!("a header of {length} bytes does not fit a file of {size_bytes}");
        return Err(rejected(what));
    }
    let mut text = vec![0; length as usize];
    file.read_exact_at(&mut text, 8).map_err(Error::io("read", path))?;
    let wrong = |e: serde_json::Error| rejected(format!("not a safetensors header: {e}"));
    // The library ignores all but the last entry of a name, so this looks for repeated names.
    let entries: Entries<IgnoredAny> = serde_json::from_slice(&text).map_err(wrong)?;
    let mut names = Vec::from_iter(entries.0.into_iter().map(|(name, _)| name));
    names.sort_unstable();
    if let Some(pair) = names.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(rejected(format!("tensor {} is in the header twice", pair[0])));
    }
    let metadata: Metadata = serde_json::from_slice(&text).map_err(wrong)?;
    let want = metadata.data_len() as u64;
    let got = size_bytes - 8 - length;
    if want != got {
        return Err(rejected(format!("its tensors take {want} bytes, but {got} are there")));
    }
    Ok((metadata, length))
}

/// Maps each tensor to its file, from the index at `path`. Files must be in the same directory.
pub(super) fn read_index(path: &Path) -> Result<BTreeMap<String, String>, Error> {
    let text = read_bounded(path, MAX_HEADER_BYTES)?;
    let rejected = |what: String| Error::rejected(path, what, DAMAGED);
    let wrong = |e: serde_json::Error| rejected(format!("not an index of tensors: {e}"));
    let Index { weight_map } = serde_json::from_slice(&text).map_err(wrong)?;
    let mut seen = BTreeSet::new();
    for (tensor, file) in &weight_map.0 {
        if !seen.insert(tensor) {
            return Err(rejected(format!("weight_map: tensor {tensor} is listed twice")));
        }
        let plain = file.ends_with(".safetensors") && !file.contains(['/', '\\', '\0']);
        if !plain || file.starts_with('.') {
            let what = format!(
                "weight_map: {tensor}: {file:?} is not a .safetensors file in the same directory"
            );
            return Err(Error::rejected(path, what, "nothing outside the directory is read"));
        }
    }
    Ok(weight_map.0.into_iter().collect())
}

/// Reads a file. An error if it has more than `max_bytes` bytes.
pub(super) fn read_bounded(path: &Path, max_bytes: u64) -> Result<Vec<u8>, Error> {
    files::read_regular(path, max_bytes).map_err(|error| match error.kind() {
        io::ErrorKind::FileTooLarge => {
            let what = format!("more than {max_bytes} bytes");
            Error::rejected(path, what, "no valid file is this large; restore it")
        }
        _ => Error::io("read", path)(error),
    })
}

#[derive(Deserialize)]
struct Index {
    weight_map: Entries<String>,
}

/// The entries of an object, including repeated ones.
struct Entries<V>(Vec<(String, V)>);

impl<'de, V: Deserialize<'de>> Deserialize<'de> for Entries<V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Vec::new())).map(Self)
    }
}

impl<'de, V: Deserialize<'de>> Visitor<'de> for Entries<V> {
    type Value = Vec<(String, V)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self::Value, A::Error> {
        while let Some(entry) = map.next_entry()? {
            self.0.push(entry);
        }
        Ok(self.0)
    }
}

/// A header takes a few hundred bytes per tensor; a longer one is corrupt or malicious.
const MAX_HEADER_BYTES: u64 = 64 << 20;
const DAMAGED: &str = "damaged or truncated: get the file again";

#[cfg(test)]
mod tests {
    use super::*;

    fn file(head: &str, length: u64, data: usize) -> Result<BTreeMap<String, TensorEntry>, Error> {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("m.safetensors");
        let bytes = [&length.to_le_bytes()[..], head.as_bytes(), &vec![0; data]].concat();
        std::fs::write(&path, bytes).unwrap();
        read(&path)
    }

    #[test]
    fn inconsistent_headers_are_rejected() {
        let a = r#""a":{"dtype":"F32","shape":[2],"data_offsets":[0,8]}"#;
        let good = format!("{{{a}}}");
        let len = good.len() as u64;
        let entries = file(&good, len, 8).unwrap();
        assert_eq!((entries["a"].offset, &entries["a"].shape[..]), (8 + len, &[2][..]));
        let with = |b: &str| format!("{{{a},{b}}}");
        for (head, words) in [
            (with(a), "tensor a is in the header twice"),
            (with(r#""b":{"dtype":"F32","shape":[2],"data_offsets":[4,12]}"#), "header"),
            (with(r#""b":{"dtype":"F32","shape":[2],"data_offsets":[8,12]}"#), "header"),
            (with(r#""b":{"dtype":"F32","shape":[2],"data_offsets":[12,20]}"#), "header"),
            (with(r#""b":{"dtype":"F32","shape":[2],"data_offsets":[8,0]}"#), "header"),
            (with(r#""b":{"dtype":"F32","shape":[-1],"data_offsets":[8,4]}"#), "header"),
            (
                with(
                    r#""b":{"dtype":"F32","shape":[4294967296,4294967296,4],"data_offsets":[8,8]}"#,
                ),
                "header",
            ),
            (
                with(r#""b":{"dtype":"F32","shape":[1],"data_offsets":[8,12]}"#),
                "take 12 bytes, but 8",
            ),
            (with(r#""b":{"dtype":"F3","shape":[1],"data_offsets":[8,12]}"#), "header"),
            ("[]".into(), "not a safetensors header"),
            ("\u{1}\u{2}".into(), "not a safetensors header"),
        ] {
            let error = file(&head, head.len() as u64, 8).unwrap_err().to_string();
            assert!(error.contains(words) && error.contains("get the file again"), "{error}");
        }
        for length in [len + 9, u64::MAX, MAX_HEADER_BYTES + 1] {
            let error = file(&good, length, 8).unwrap_err().to_string();
            assert!(error.contains(&format!("a header of {length} bytes")), "{error}");
        }
        assert!(
            file(&good, len, 7).unwrap_err().to_string().contains("take 8 bytes, but 7 are there")
        );
        assert!(
            file(&good, len, 9).unwrap_err().to_string().contains("take 8 bytes, but 9 are there")
        );
    }

    #[test]
    fn index_may_only_name_sibling_files() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("index.json");
        let read = |text: &str| {
            std::fs::write(&path, text).unwrap();
            read_index(&path).map_err(|e| e.to_string())
        };
        let with =
            |file: &str| read(&format!(r#"{{"metadata":{{}},"weight_map":{{"t":{file}}}}}"#));
        assert_eq!(with(r#""m-1.safetensors""#).unwrap()["t"], "m-1.safetensors");
        for name in
            ["../m.safetensors", "/m.safetensors", "a/m.safetensors", "..", "m.bin", "", ".m"]
        {
            let error = with(&format!("{name:?}")).unwrap_err();
            assert!(error.contains("weight_map: t:") && error.contains(&format!("{name:?}")));
        }
        assert!(
            with(r#""a\\m.safetensors""#).is_err() && with(r#""a\u0000.safetensors""#).is_err()
        );
        assert!(
            with(r#""m.safetensors","t":"n.safetensors""#)
                .unwrap_err()
                .contains("t is listed twice")
        );
        assert!(with("3").unwrap_err().contains("not an index"));
        assert!(read("{}").unwrap_err().contains("weight_map"));
    }
}
