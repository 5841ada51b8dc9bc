//! Licences and sources of the inputs, as declared by the dataset's creator.

use std::collections::{BTreeMap, HashSet};
use std::path::Path;

use neuroshard_base::bounded_toml;
use neuroshard_base::files::read_bounded;
use serde::{Deserialize, Serialize};

use crate::{DataError, decode_text, list_names};

/// A licence and a source that the creator of a dataset has stated, and the inputs that have them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Attribution {
    /// May be empty.
    pub licence: String,
    /// May be empty.
    pub source: String,
    /// Number of those inputs.
    pub files: u64,
    /// The sum of their sizes.
    pub bytes: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Stated {
    licence: String,
    source: String,
}

/// The attributions of `inputs`, which are names and sizes, from the TOML file `path`.
///
/// It has tables `["NAME"]`. NAME is the name of an input, or of a directory that contains inputs.
/// `*` stands for all other inputs. A table that matches no name is an error.
pub(crate) fn read_attributions(
    path: &Path,
    inputs: &[(&str, u64)],
) -> Result<Vec<Attribution>, DataError> {
    let fail = |reason| DataError::Input { path: path.to_path_buf(), reason };
    let bytes = read_bounded(path, MAX_FILE_BYTES).map_err(DataError::read(path))?;
    let text = decode_text(&bytes).map_err(DataError::read(path))?;
    let mut by_name: BTreeMap<String, Stated> =
        bounded_toml::from_str(&text).map_err(|e| fail(e.to_string()))?;
    let fallback = by_name.remove("*").unwrap_or_default();
    let known: HashSet<_> = inputs.iter().flat_map(|(name, _)| with_directories(name)).collect();
    if let Some(stated) = by_name.keys().find(|stated| !known.contains(&stated[..])) {
        let names = list_names(inputs.iter().map(|(name, _)| format!("{name:?}")));
        return Err(fail(format!("[{stated:?}] is not an input; the inputs are {names}")));
    }
    Ok(sum_attributions(inputs.iter().map(|&(name, bytes)| {
        let closest = with_directories(name).find_map(|it| by_name.get(it)).unwrap_or(&fallback);
        let texts = [(&closest.licence, &fallback.licence), (&closest.source, &fallback.source)];
        let [licence, source] = texts.map(|(own, other)| if own.is_empty() { other } else { own });
        (&licence[..], &source[..], bytes)
    })))
}

/// The distinct statements about inputs, each of which is a licence, a source and a size.
pub(crate) fn sum_attributions<'a>(
    inputs: impl Iterator<Item = (&'a str, &'a str, u64)>,
) -> Vec<Attribution> {
    let mut sums = BTreeMap::new();
    for (licence, source, size) in inputs {
        let (files, bytes) = sums.entry((licence, source)).or_insert((0, 0u64));
        *files += 1;
        *bytes = bytes.saturating_add(size);
    }
    sums.remove(&("", ""));
    let attribution = |((licence, source), (files, bytes)): ((&str, &str), _)| Attribution {
        licence: licence.to_owned(),
        source: source.to_owned(),
        files,
        bytes,
    };
    sums.into_iter().map(attribution).collect()
}

/// `name`, and the directories above it from the closest on.
fn with_directories(name: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(name), |name| Some(name.rsplit_once('/')?.0))
}

const MAX_FILE_BYTES: u64 = 16 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_specific_attribution_wins() {
        let dir = tempfile::TempDir::new().unwrap();
        let path = dir.path().join("info.toml");
        let read = |text: &str, names: &[&str]| {
            std::fs::write(&path, format!("['*']\nlicence = 'L'\nsource = 'S'\n{text}")).unwrap();
            read_attributions(&path, &Vec::from_iter(names.iter().map(|name| (*name, 5))))
        };
        let stated = "[\"a\"]\nlicence = \"A\"\n[\"a/b.txt\"]\nsource = \"B\"\n";
        let about = read(stated, &["a/b.txt", "a/c.txt", "ab", "a/d/e"]).unwrap();
        let sums = about.iter().map(|it| (&it.licence[..], &it.source[..], it.files, it.bytes));
        assert_eq!(Vec::from_iter(sums), [("A", "S", 2, 10), ("L", "B", 1, 5), ("L", "S", 1, 5)]);
        let error = read(stated, &["ab"]).unwrap_err().to_string();
        assert!(error.contains("info.toml") && error.contains("\"a\""), "{error}");
        let error = read("[\"a\"]\nlicense = \"A\"", &["a"]).unwrap_err().to_string();
        assert!(error.contains("info.toml") && error.contains("license"), "{error}");
    }
}
