//! The one format that a split has, as `load.py` of the library `datasets` infers it.

/// Whether any of the extensions in the name is one of data, as in `a.jsonl.zstd` or `a.txt.00`.
pub(super) fn is_data_file(path: &str) -> bool {
    FORMATS.iter().any(|(extension, _)| has_extension(path, extension))
}

/// Whether `path` ends like a file of data, compressed or not.
pub(in crate::hub) fn has_data_extension(path: &str) -> bool {
    let last = without_compression(path).rsplit_once('.').unwrap_or_default().1;
    UNREADABLE.contains(&last) || is_readable(last)
}

pub(super) fn without_compression(path: &str) -> &str {
    [".gz", ".gzip", ".zst", ".zstd"].iter().find_map(|it| path.strip_suffix(it)).unwrap_or(path)
}

/// Keeps the files in the format of the commonest extension, and ZIP archives, which may hold any.
/// The others are copies of the data, or describe it. Returns that format.
pub(super) fn keep_commonest(paths: &mut Vec<&str>) -> &'static str {
    let votes = |(extension, _): &(&str, &str)| {
        let files = paths.iter().filter(|path| has_extension(path, extension));
        let names = Vec::from_iter(files.map(|path| file_name(path)));
        let count_without =
            |others: &[&str]| names.iter().filter(|it| !others.contains(it)).count();
        // Unlike Python, this never takes a license for the data beside it.
        let has_data = count_without(&[METADATA, NOTES].concat()) > 0;
        (has_data, count_without(METADATA), names.len().min(1))
    };
    let (_, format) = FORMATS.into_iter().rev().max_by_key(votes).unwrap_or_default();
    let kept = Vec::from_iter(FORMATS.iter().filter(|(_, it)| [format, "zip"].contains(it)));
    paths.retain(|path| kept.iter().any(|(extension, _)| has_extension(path, extension)));
    format
}

/// The extension that makes this file unreadable here, if there is one.
pub(super) fn unreadable_extension(path: &str) -> Option<&str> {
    let mut last_first = file_name(path).rsplit('.');
    last_first.find(|it| is_readable(it) || UNREADABLE.contains(it)).filter(|it| !is_readable(it))
}

pub(super) fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

fn is_readable(extension: &str) -> bool {
    !UNREADABLE.contains(&extension) && FORMATS.iter().any(|(known, _)| *known == extension)
}

fn has_extension(path: &str, extension: &str) -> bool {
    file_name(path).split('.').skip(1).any(|suffix| suffix == extension)
}

/// Extensions and their formats. In a draw, the earlier one wins.
const FORMATS: [(&str, &str); 11] = [
    ("parquet", "parquet"),
    ("arrow", "arrow"),
    ("jsonl", "json"),
    ("json", "json"),
    ("csv", "csv"),
    ("zip", "zip"),
    ("xml", "xml"),
    ("txt", "text"),
    ("tsv", "csv"),
    ("tar", "webdataset"),
    ("ndjson", "json"),
];
const UNREADABLE: [&str; 8] = ["arrow", "tar", "xml", "zip", "xz", "bz2", "lz4", "7z"];
/// These describe pictures or sounds.
const METADATA: &[&str] = &["metadata.csv", "metadata.jsonl", "metadata.parquet"];
const NOTES: &[&str] = &["LICENSE.txt", "requirements.txt"];
