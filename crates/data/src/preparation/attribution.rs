//! Licences and sources of the inputs, as declared by the dataset's creator.

use std::collections::BTreeMap;
use std::path::Path;

use neuroshard_base::bounded_toml;
use neuroshard_base::files::read_bounded;
use serde::Deserialize;

use crate::DataError;

/// Licence and source of an input.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Attribution {
    pub licence: String,
    pub source: String,
}

/// The attributions of the inputs `names`, in order, from the TOML file `path`, if there is one.
///
/// It has tables `["NAME"]`. NAME is the name of an input in the manifest, or of a directory that
/// contains inputs. `*` stands for all other inputs. A table that matches no name is an error.
pub(crate) fn read_attributions(
    path: Option<&Path>,
    names: &[&str],
) -> Result<Vec<Attribution>, DataError> {
    let Some(path) = path else { return Ok(vec![Attribution::default(); names.len()]) };
    let fail = |reason| DataError::Input { path: path.to_path_buf(), reason };
    let bytes = read_bounded(path, MAX_FILE_BYTES).map_err(DataError::read(path))?;
    let text = String::from_utf8(bytes).map_err(|e| fail(format!("not UTF-8: {e}")))?;
    let mut by_name: BTreeMap<String, Attribution> =
        bounded_toml::from_str(&text).map_err(|e| fail(e.to_string()))?;
    let fallback = by_name.remove("*").unwrap_or_default();
    for stated in by_name.keys() {
        if !names.iter().any(|name| covers(stated, name)) {
            return Err(fail(format!("[{stated:?}] is not an input; the inputs are {names:?}")));
        }
    }
    let about = |name: &&str| {
        let stated = by_name.iter().filter(|(stated, _)| covers(stated, name));
        let closest = stated.max_by_key(|(stated, _)| stated.len()).map(|(_, s)| s);
        let Attribution { licence, source } = closest.unwrap_or(&fallback).clone();
        let or = |text: String, other: &String| if text.is_empty() { other.clone() } else { text };
        Attribution {
            licence: or(licence, &fallback.licence),
            source: or(source, &fallback.source),
        }
    };
    Ok(names.iter().map(about).collect())
}

/// Whether `stated` is this name or a directory above it.
fn covers(stated: &str, name: &str) -> bool {
    name.strip_prefix(stated).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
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
            read_attributions(Some(&path), names)
        };
        let stated = "[\"a\"]\nlicence = \"A\"\n[\"a/b.txt\"]\nsource = \"B\"\n";
        let about = read(stated, &["a/b.txt", "a/c.txt", "ab"]).unwrap();
        let pairs: Vec<_> = about.iter().map(|s| (&s.licence[..], &s.source[..])).collect();
        assert_eq!(pairs, [("L", "B"), ("A", "S"), ("L", "S")]);
        let error = read(stated, &["ab"]).unwrap_err().to_string();
        assert!(error.contains("info.toml") && error.contains("\"a\""), "{error}");
        let error = read("[\"a\"]\nlicense = \"A\"", &["a"]).unwrap_err().to_string();
        assert!(error.contains("info.toml") && error.contains("license"), "{error}");
    }
}
