//! Checks that the files of a Hugging Face directory lead a loader to no others.
//!
//! Every export passes. Whoever forges a manifest could otherwise let it vouch for settings that
//! point to unlisted weights, and replace those after its hash has been published.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::{Map, Value};

use super::listing::{ADAPTER_CONFIG, ADAPTER_WEIGHTS, BASE_HASH, INDEX_FILE};
use super::{CONFIG_FILE, HfPart, KeptFile, header, settings};

/// Describes each way in which the files `names` in `dir` go beyond an export of `part`.
pub fn find_redirections(dir: &Path, names: &BTreeSet<&str>, part: HfPart) -> Vec<String> {
    let problem = |name: &str| {
        if !is_exported(name, part) {
            Some("is not a file that such an export has".to_owned())
        } else if name == INDEX_FILE {
            let Ok(index) = header::read_index(&dir.join(name)) else {
                return Some("is not an index of safetensors files in its directory".to_owned());
            };
            let shard = index.into_values().find(|shard| !names.contains(shard.as_str()))?;
            Some(format!("names {shard:?}, which is not in the manifest"))
        } else if settings::is_settings_file(name) {
            let Some(mut settings) = read_settings(&dir.join(name)) else {
                return Some("is not a JSON object".to_owned());
            };
            let removed = settings::remove_unexported(name, &mut settings);
            let (key, value) = removed.first()?;
            Some(format!("has a setting that no export has: {}", settings::describe(key, value)))
        } else {
            None
        }
    };
    names.iter().filter_map(|name| Some(format!("{name:?} {}", problem(name)?))).collect()
}

fn is_exported(name: &str, part: HfPart) -> bool {
    match part {
        HfPart::Model => {
            let is_weights = name.starts_with("model") && name.ends_with(".safetensors");
            is_weights && !name.contains('/')
                || [INDEX_FILE, super::MergedAdapter::FILE].contains(&name)
                || KeptFile::is_essential(name)
        }
        HfPart::Adapter => {
            [ADAPTER_CONFIG, ADAPTER_WEIGHTS, BASE_HASH].contains(&name)
                || name != CONFIG_FILE && KeptFile::is_essential(name)
        }
    }
}

fn read_settings(path: &Path) -> Option<Map<String, Value>> {
    serde_json::from_slice(&header::read_bounded(path, MAX_SETTINGS_BYTES).ok()?).ok()
}

const MAX_SETTINGS_BYTES: u64 = 64 << 20;
