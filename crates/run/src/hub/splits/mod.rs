//! Which files make a subset and a split of a dataset, by the rules of the library `datasets`
//! (<https://huggingface.co/docs/hub/datasets-data-files-configuration>).
//!
//! The dataset's card may declare subsets, with patterns for the files of each split. Otherwise
//! there is one subset, and the names of the files tell their splits.

mod earlier;
mod formats;
mod patterns;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::naming::named;
use neuroshard_data::NamedSplit;
use serde_json::Value;

pub(super) use self::earlier::find_earlier_split;
pub(super) use self::formats::has_data_extension;
use self::patterns::Matches;
use super::cache::Listing;
use super::error::as_text;

/// One split of one subset of a dataset.
#[derive(Debug)]
pub struct DatasetSplit {
    pub subset: String,
    pub name: String,
    /// In the order in which `datasets` reads them.
    pub files: Vec<DataFile>,
    /// If each file is one JSON object, its member that has the records.
    pub field: Option<String>,
}

impl DatasetSplit {
    fn new(listing: &Listing, subset: String, name: String, paths: &[&str]) -> Self {
        let file = |&path: &&str| DataFile { path: path.into(), size_bytes: listing.sizes[path] };
        Self { subset, name, files: paths.iter().map(file).collect(), field: None }
    }
}

/// A file of a dataset, as the Hub lists it.
#[derive(Clone, Debug)]
pub struct DataFile {
    /// Its path in the repository.
    pub path: String,
    pub size_bytes: u64,
}

impl DataFile {
    pub fn is_compressed(&self) -> bool {
        self.path.ends_with(".parquet") || formats::without_compression(&self.path) != self.path
    }
}

pub(super) fn find_split(
    repository: &str,
    listing: &Listing,
    subset: Option<&str>,
    split: Option<&str>,
) -> Result<DatasetSplit, Diagnostic> {
    let script = format!("{}.py", repository.rsplit('/').next().unwrap_or_default());
    if listing.sizes.contains_key(&script) {
        let problem = format!("{repository} is loaded by the script {script}, which is never run");
        return Err(Diagnostic::new(problem).with_remedy(CONVERT));
    }
    let subsets = subsets(&listing.configs);
    let marked = subsets.iter().find(|(_, config)| config["default"] == true);
    let default = marked.map_or("default", |(name, _)| name).to_owned();
    let (subset, config) = choose(repository, "subset", subsets, subset, &default)?;

    let splits = patterns::splits(listing, config);
    if splits.is_empty() {
        let problem = format!("{repository} has no files of Parquet, JSON, CSV or plain text");
        return Err(Diagnostic::new(problem).with_remedy(CONVERT));
    }
    let (name, Matches { mut paths, missing }) =
        choose(repository, "split", splits, split, "train")?;
    if split.is_none() && NamedSplit::from_name(&name).is_some_and(|it| !it.is_train()) {
        return Err(Diagnostic::new(format!("{repository} has only the split {name}"))
            .with_remedy(format!(
                "to train on it all the same, add {}",
                named("split").with(name)
            )));
    }

    if let Some(file) = missing {
        let file = as_text(&file);
        return Err(Diagnostic::new(format!("{repository} lacks {file}, which its card names"))
            .with_remedy("download the files that it has with `hf download`, and name them"));
    }

    let format = formats::keep_commonest(&mut paths);
    paths.retain(|path| listing.sizes[*path] > 0);
    if paths.is_empty() {
        return Err(Diagnostic::new(format!("{repository}: the split {name} is empty")));
    }
    if let Some(extension) = paths.iter().find_map(|path| formats::unreadable_extension(path)) {
        let problem = format!("{repository} has data in .{extension} files, which cannot be read");
        return Err(Diagnostic::new(problem).with_remedy(CONVERT));
    }
    let field = text(&config["field"]).filter(|_| format == "json");
    Ok(DatasetSplit { field, ..DatasetSplit::new(listing, subset, name, &paths) })
}

/// The entry of `configs` for each subset.
fn subsets(configs: &Value) -> BTreeMap<String, &Value> {
    // YAML turns a name such as 2024 into a number.
    let declared = items(configs).iter().filter_map(|it| Some((text(&it["config_name"])?, it)));
    let mut subsets = BTreeMap::from_iter(declared);
    if subsets.is_empty() {
        subsets.insert("default".to_owned(), &Value::Null);
    }
    subsets
}

/// The patterns of each split. `data_files` has patterns, or tables with a `split` and its `path`.
fn declared_patterns(data_files: &Value) -> BTreeMap<String, Vec<String>> {
    let mut declared: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for entry in items(data_files) {
        let split = text(&entry["split"]).unwrap_or_else(|| "train".to_owned());
        let patterns = items(entry.get("path").unwrap_or(entry)).iter().filter_map(Value::as_str);
        declared.entry(split).or_default().extend(patterns.map(str::to_owned));
    }
    declared
}

/// The subset or split that the user has `given`, or else the `default` or the only one.
fn choose<T>(
    repository: &str,
    what: &str,
    mut choices: BTreeMap<String, T>,
    given: Option<&str>,
    default: &str,
) -> Result<(String, T), Diagnostic> {
    let only = choices.keys().next().filter(|_| choices.len() == 1).cloned();
    let name = given.or(only.as_deref()).unwrap_or(default);
    if let Some(chosen) = choices.remove_entry(name) {
        return Ok(chosen);
    }
    let problem = match given {
        Some(name) => format!("{repository} has no {what} {name}"),
        None => format!("{repository} has several {what}s"),
    };
    // FineWeb has a hundred subsets, and its samples come last.
    let mut names = Vec::from_iter(choices.into_keys());
    if names.len() > 2 * LISTED_AT_EACH_END {
        let hidden = LISTED_AT_EACH_END..names.len() - LISTED_AT_EACH_END;
        names.splice(hidden.clone(), [format!("({} more)", hidden.len())]);
    }
    let option = if what == "subset" { named("subset") } else { named("split") };
    let remedy = format!("choose with {option}: {}", names.join(", "));
    Err(Diagnostic::new(problem).with_remedy(remedy))
}

/// The items of a list. Cards may write a list of one as that item.
fn items(value: &Value) -> &[Value] {
    match value {
        Value::Array(items) => items,
        Value::Null => &[],
        item => std::slice::from_ref(item),
    }
}

fn text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned).or_else(|| Some(value.as_number()?.to_string()))
}

const LISTED_AT_EACH_END: usize = 15;
const CONVERT: &str = "name a copy in Parquet, or write one with Python: \
    datasets.load_dataset(NAME, split=\"train\").to_parquet(\"train.parquet\")";
