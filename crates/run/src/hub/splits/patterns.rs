//! The files of each split of a subset, as `data_files.py` of the library `datasets` resolves them.

use std::collections::{BTreeMap, HashSet};

use glob::{MatchOptions, Pattern};
use serde_json::Value;

use super::declared_patterns;
use super::formats::{file_name, is_data_file};
use crate::hub::cache::Listing;

/// What the patterns of a split have found.
#[derive(Default)]
pub(super) struct Matches<'a> {
    /// In the order of the patterns, and then of the paths.
    pub paths: Vec<&'a str>,
    /// A file that the card names, and the commit lacks.
    pub missing: Option<String>,
}

/// The splits of the subset with this `config`.
pub(super) fn splits<'a>(listing: &'a Listing, config: &Value) -> BTreeMap<String, Matches<'a>> {
    // Python counts other files too, but then fails on a split that has only those.
    let paths = listing.sizes.keys().map(String::as_str).filter(|path| is_data_file(path));
    let dir = normalize(config["data_dir"].as_str().unwrap_or_default());
    let files = Files { listing, paths: paths.collect(), dir };
    let declared = declared_patterns(&config["data_files"]);
    if !declared.is_empty() {
        return files.resolve(declared);
    }
    let everything = BTreeMap::from([("train".to_owned(), vec!["**".to_owned()])]);
    let rules = [
        files.shard_patterns(),
        keyword_patterns(&IN_DIRECTORY_NAME),
        keyword_patterns(&IN_FILE_NAME),
        everything,
    ];
    let mut found = rules.into_iter().map(|patterns| files.resolve(patterns));
    found.find(|splits| !splits.is_empty()).unwrap_or_default()
}

type Patterns = BTreeMap<String, Vec<String>>;

struct Files<'a> {
    listing: &'a Listing,
    paths: Vec<&'a str>,
    /// What all patterns are relative to.
    dir: String,
}

impl<'a> Files<'a> {
    /// The patterns for `data/SPLIT-00000-of-00003.parquet`.
    fn shard_patterns(&self) -> Patterns {
        let shards = |split: &str| format!("data/{split}-{NUMBER}-of-{NUMBER}*.*");
        let names = self.glob(&shards("*")).into_iter().map(file_name);
        let splits = names.filter_map(|it| Some(it.rsplit_once("-of-")?.0.rsplit_once('-')?.0));
        splits.map(|split| (split.to_owned(), vec![shards(&Pattern::escape(split))])).collect()
    }

    /// Leaves out the splits without files. Python would read a file again for each further pattern
    /// that matches it.
    fn resolve(&self, patterns: Patterns) -> BTreeMap<String, Matches<'a>> {
        let mut splits = BTreeMap::new();
        for (split, patterns) in patterns {
            let mut matches = Matches::default();
            let mut seen = HashSet::new();
            for pattern in &patterns {
                let path = self.in_dir(pattern);
                if !path.contains(WILDCARDS) && !self.listing.sizes.contains_key(&path) {
                    matches.missing.get_or_insert(path);
                }
                matches.paths.extend(self.glob(pattern).into_iter().filter(|it| seen.insert(*it)));
            }
            if !matches.paths.is_empty() || matches.missing.is_some() {
                splits.insert(split, matches);
            }
        }
        splits
    }

    /// Hidden files, directories such as `__pycache__`, and the library's own files match only if
    /// the pattern asks for them.
    fn glob(&self, pattern: &str) -> Vec<&'a str> {
        let text = self.in_dir(pattern);
        let compiled = Pattern::new(&text).or_else(|_| Pattern::new(&Pattern::escape(&text)));
        let Ok(compiled) = compiled else { return Vec::new() };
        // A search for this is far quicker than a match, and a listing may be long.
        let literals = text.split('[').map(|part| part.rsplit(']').next().unwrap_or_default());
        let words = literals.flat_map(|part| part.split(['*', '?', '/']));
        let word = words.max_by_key(|word| word.len()).unwrap_or_default();
        let options = MatchOptions { require_literal_separator: true, ..MatchOptions::new() };
        let is_match = |path: &&str| {
            path.contains(word)
                && compiled.matches_with(path, options)
                && hidden_parts(path) == hidden_parts(&text)
                && special_dirs(path) == special_dirs(&text)
                && (!OWN_FILES.contains(&file_name(path)) || file_name(path) == file_name(&text))
        };
        self.paths.iter().copied().filter(is_match).collect()
    }

    fn in_dir(&self, pattern: &str) -> String {
        normalize(&format!("{}/{pattern}", self.dir))
    }
}

fn keyword_patterns(templates: &[&str]) -> Patterns {
    let expand = |keyword: &&str| {
        let patterns = templates.iter().map(|it| it.replace('_', SEPARATOR).replace('K', keyword));
        Vec::from_iter(patterns)
    };
    let for_split = |(split, keywords): (&str, &[&str])| {
        (split.to_owned(), keywords.iter().flat_map(expand).collect())
    };
    KEYWORDS.into_iter().map(for_split).collect()
}

fn normalize(path: &str) -> String {
    Vec::from_iter(path.split('/').filter(|part| !matches!(*part, "" | "."))).join("/")
}

fn hidden_parts(path: &str) -> usize {
    path.split('/').filter(|part| part.starts_with('.')).count()
}

fn special_dirs(path: &str) -> usize {
    path.rsplit('/').skip(1).filter(|part| part.starts_with("__")).count()
}

const KEYWORDS: [(&str, &[&str]); 3] = [
    ("train", &["train", "training"]),
    ("validation", &["validation", "valid", "dev", "val"]),
    ("test", &["test", "testing", "eval", "evaluation"]),
];
/// `K` stands for a keyword, and `_` for a [`SEPARATOR`].
const IN_DIRECTORY_NAME: [&str; 4] = ["**/K/**", "**/K_*/**", "**/*_K/**", "**/*_K_*/**"];
const IN_FILE_NAME: [&str; 2] = ["**/K_*", "**/*_K_*"];
const SEPARATOR: &str = "[-._ 0-9]";
const NUMBER: &str = "[0-9][0-9][0-9][0-9][0-9]";
const WILDCARDS: [char; 3] = ['*', '?', '['];
pub(super) const OWN_FILES: [&str; 5] = [
    "config.json",
    "dataset_info.json",
    "dataset_infos.json",
    "dataset_dict.json",
    "dummy_data.zip",
];
