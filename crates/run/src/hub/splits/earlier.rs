//! The files that releases before the rules of `patterns.rs` gave a split. Stored recipes were made
//! with these, so they must never change. No new recipe uses them.

use std::collections::BTreeMap;

use glob::{MatchOptions, Pattern};
use neuroshard_data::NamedSplit;

use super::formats::file_name;
use super::patterns::OWN_FILES;
use super::{DatasetSplit, declared_patterns, subsets};
use crate::hub::cache::Listing;

pub(in crate::hub) fn find_earlier_split(
    listing: &Listing,
    subset: &str,
    split: &str,
) -> Option<DatasetSplit> {
    let config = subsets(&listing.configs).remove(subset)?;
    let dir = config["data_dir"].as_str().unwrap_or_default();
    let mut by_relative_path = BTreeMap::new();
    for (path, _) in listing.sizes.iter().filter(|(path, size)| **size > 0 && may_be_data(path)) {
        let relative = match dir.trim_start_matches("./").trim_matches('/') {
            "" | "." => Some(path.as_str()),
            dir => path.strip_prefix(dir).and_then(|rest| rest.strip_prefix('/')),
        };
        by_relative_path.extend(relative.map(|relative| (relative, path.as_str())));
    }
    let declared = declared_patterns(&config["data_files"]);
    if declared.is_empty() {
        let rules = [split_of_shard, split_of_keyword, |_: &str| Some("train".to_owned())];
        let rule =
            rules.iter().find(|rule| by_relative_path.keys().any(|it| rule(it).is_some()))?;
        by_relative_path.retain(|path, _| rule(path).as_deref() == Some(split));
    } else {
        let parse = |pattern: &String| Pattern::new(pattern.trim_start_matches("./")).ok();
        let patterns = Vec::from_iter(declared.get(split)?.iter().filter_map(parse));
        let options = MatchOptions { require_literal_separator: true, ..MatchOptions::new() };
        by_relative_path.retain(|path, _| patterns.iter().any(|it| it.matches_with(path, options)));
    }
    let mut paths = Vec::from_iter(by_relative_path.into_values());
    let count = |format: &&str| paths.iter().filter(|it| format_of(it) == Some(format)).count();
    let format = FORMATS.into_iter().rev().max_by_key(count);
    paths.retain(|path| format_of(path) == format);
    Some(DatasetSplit::new(listing, subset.to_owned(), split.to_owned(), &paths))
}

fn split_of_shard(path: &str) -> Option<String> {
    let (start, total) = path.strip_prefix("data/")?.split_once("-of-")?;
    let (split, index) = start.rsplit_once('-')?;
    let is_number = |text: &str| text.bytes().take_while(u8::is_ascii_digit).count() == 5;
    (is_number(index) && is_number(total) && !split.contains('/')).then(|| split.to_owned())
}

fn split_of_keyword(path: &str) -> Option<String> {
    path.split('/').find_map(NamedSplit::from_name).map(|split| split.to_string())
}

fn may_be_data(path: &str) -> bool {
    let name = file_name(path);
    format_of(path).is_some()
        && !OWN_FILES.iter().chain(&["LICENSE.txt", "requirements.txt"]).any(|it| *it == name)
        && !path.split('/').any(|part| part.starts_with('.') || part.starts_with("__"))
}

fn format_of(path: &str) -> Option<&'static str> {
    let path = path.strip_suffix(".gz").or(path.strip_suffix(".zst")).unwrap_or(path);
    match path.rsplit_once('.')?.1 {
        "jsonl" | "ndjson" => Some("json"),
        extension => FORMATS.into_iter().find(|format| *format == extension),
    }
}

const FORMATS: [&str; 11] =
    ["parquet", "json", "csv", "tsv", "txt", "arrow", "tar", "zip", "xz", "bz2", "7z"];
