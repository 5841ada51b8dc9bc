//! Expands the user's paths to input files, in a deterministic order, and lists the files it skips.
//!
//! A file that is named explicitly must be readable. In directories, files that are not data are
//! skipped.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::detect::{Detected, FileEnding, detect};
use super::{DEFAULT_FIELD, FileKind, Input, ReadOptions};
use crate::data::DataError;
use crate::data::manifest::Manifest;

/// The files for the paths that the user gave.
#[derive(Debug, Default)]
pub struct FoundInputs {
    /// Files to read, in order.
    pub inputs: Vec<Input>,
    /// Files that are not read, in the order in which they were found.
    pub passed_over: Vec<PassedOver>,
}

/// A file or directory that is not read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PassedOver {
    /// Its name, as that of an [`Input`].
    pub name: String,
    /// Why, and what to do to have it read.
    pub reason: String,
    /// Whether another copy of the same data could lack it.
    pub importance: Importance,
}

/// Whether a file belongs to the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Importance {
    /// Made by a system or a program on its own, or empty.
    Incidental,
    /// Somebody put it there.
    Content,
}

/// The inputs for `paths`, in the order given. Folders are searched recursively, by name.
pub fn find_inputs(
    paths: &[PathBuf],
    read_options: &ReadOptions<'_>,
) -> Result<FoundInputs, DataError> {
    let mut finder = Finder {
        read_options,
        found: FoundInputs::default(),
        without_text: None,
        files: HashSet::new(),
        dirs: HashSet::new(),
    };
    for path in paths {
        // `data prepare <(zcat a.gz)` names a pipe, and its name leads to no file.
        let is_stream = match fs::metadata(path) {
            Ok(found) => !found.is_file() && !found.is_dir(),
            Err(_) => path.as_os_str() == "-",
        };
        if is_stream {
            return Err(DataError::Input { path: path.clone(), reason: NO_FILE.into() });
        }
        // The name of `.` and `..` is that of the directory.
        let full = fs::canonicalize(path).map_err(DataError::read(path))?;
        let name = path.file_name().or(full.file_name()).unwrap_or_default();
        let name = name.to_string_lossy().into_owned();
        if full.is_dir() {
            finder.add_named_dir(path, &name)?;
        } else {
            finder.add_named_file(path, name)?;
        }
    }
    let FoundInputs { inputs, passed_over } = &finder.found;
    // Somebody named a field or column, but probably with a typing error.
    let is_named = [read_options.field, read_options.column].iter().any(|n| *n != DEFAULT_FIELD);
    let is_found = inputs.iter().any(|input| !matches!(input.kind, FileKind::Txt | FileKind::Bin));
    if let Some((path, reason)) = finder.without_text
        && is_named
        && !is_found
    {
        return Err(DataError::Input { path, reason });
    }
    if inputs.is_empty() {
        let path = paths.first().cloned().unwrap_or_default();
        return Err(DataError::NoText { path, passed_over: list(passed_over) });
    }
    Ok(finder.found)
}

struct Finder<'a> {
    read_options: &'a ReadOptions<'a>,
    found: FoundInputs,
    /// The first file of a directory that has records, but not the field or column, and what it
    /// has.
    without_text: Option<(PathBuf, String)>,
    /// Files and directories that were found, without links in their paths.
    files: HashSet<PathBuf>,
    dirs: HashSet<PathBuf>,
}

impl Finder<'_> {
    fn pass_over(&mut self, name: String, reason: impl Into<String>, importance: Importance) {
        self.found.passed_over.push(PassedOver { name, reason: reason.into(), importance });
    }

    fn add_named_file(&mut self, path: &Path, name: String) -> Result<(), DataError> {
        let fail = |reason| DataError::Input { path: path.to_path_buf(), reason };
        let metadata = fs::metadata(path).map_err(DataError::read(path))?;
        if self.is_known(path, &name)? {
            return Ok(());
        }
        // A pattern of the shell also names the empty parts of a table.
        if metadata.len() == 0 {
            self.pass_over(name, EMPTY, Importance::Incidental);
            return Ok(());
        }
        let (kind, compression) = match detect(path, self.read_options)? {
            Detected::Data(kind, compression) => (kind, compression),
            Detected::Other(reason) | Detected::WithoutText(reason) | Detected::Damaged(reason) => {
                return Err(fail(reason));
            }
        };
        self.found.inputs.push(Input { path: path.to_path_buf(), name, kind, compression });
        Ok(())
    }

    fn add_named_dir(&mut self, path: &Path, name: &str) -> Result<(), DataError> {
        let (inputs, passed_over) = (self.found.inputs.len(), self.found.passed_over.len());
        if is_prepared(path) {
            let reason =
                "already prepared; train on it, or pass the texts that it was created from";
            return Err(DataError::Input { path: path.to_path_buf(), reason: reason.into() });
        }
        self.add_dir(path, name)?;
        self.pass_over_companions(inputs, passed_over);
        let is_new = |p: &PassedOver| p.reason != AGAIN;
        let passed_over = &self.found.passed_over[passed_over..];
        if self.found.inputs.len() == inputs && passed_over.iter().all(is_new) {
            let passed_over = list(passed_over);
            return Err(DataError::NoText { path: path.to_path_buf(), passed_over });
        }
        Ok(())
    }

    fn add_dir(&mut self, dir: &Path, name: &str) -> Result<(), DataError> {
        let full = fs::canonicalize(dir).map_err(DataError::read(dir))?;
        if !self.dirs.insert(full) {
            self.pass_over(format!("{name}/"), AGAIN, Importance::Incidental);
            return Ok(());
        }
        let entries: io::Result<Vec<_>> =
            fs::read_dir(dir).map_err(DataError::read(dir))?.collect();
        let mut entries = entries.map_err(DataError::read(dir))?;
        entries.sort_by_key(fs::DirEntry::file_name);
        // In a cache of Hugging Face, the snapshots are links to the blobs, with names.
        let has_snapshots = dir.join("snapshots").is_dir() && dir.join("blobs").is_dir();
        for entry in entries {
            let (path, own_name) = (entry.path(), entry.file_name());
            let own_name = own_name.to_string_lossy();
            let name = format!("{name}/{own_name}");
            let is_cache = has_snapshots && own_name != "snapshots";
            // A link to nothing has no metadata.
            let metadata = fs::metadata(&path);
            if is_incidental(&own_name) || is_cache {
                self.pass_over(name, "a hidden, temporary or system file", Importance::Incidental);
            } else if metadata.as_ref().is_ok_and(fs::Metadata::is_dir) {
                if is_prepared(&path) {
                    self.pass_over(name, "prepared data", Importance::Content)
                } else {
                    self.add_dir(&path, &name)?
                }
            } else {
                self.add_file(&path, name, &metadata.map_err(|e| unreadable(&path, e))?)?;
            }
        }
        Ok(())
    }

    /// Adds a file of a directory.
    fn add_file(
        &mut self,
        path: &Path,
        name: String,
        metadata: &fs::Metadata,
    ) -> Result<(), DataError> {
        if !metadata.is_file() {
            self.pass_over(name, "not a file", Importance::Incidental);
        } else if metadata.len() == 0 {
            self.pass_over(name, EMPTY, Importance::Incidental);
        } else if !self.is_known(path, &name)? {
            match detect(path, self.read_options)? {
                Detected::Data(kind, compression) => {
                    let path = path.to_path_buf();
                    self.found.inputs.push(Input { path, name, kind, compression });
                }
                Detected::Other(reason) => self.pass_over(name, reason, Importance::Content),
                Detected::WithoutText(reason) => {
                    self.without_text.get_or_insert((path.to_path_buf(), reason.clone()));
                    self.pass_over(name, reason, Importance::Content);
                }
                Detected::Damaged(reason) => {
                    return Err(DataError::Input { path: path.to_path_buf(), reason });
                }
            }
        }
        Ok(())
    }

    /// Whether the file was already found, perhaps through a link. Then it is skipped.
    fn is_known(&mut self, path: &Path, name: &str) -> Result<bool, DataError> {
        let is_new = self.files.insert(fs::canonicalize(path).map_err(DataError::read(path))?);
        if !is_new {
            self.pass_over(name.to_owned(), AGAIN, Importance::Incidental);
        }
        Ok(!is_new)
    }

    /// Skips the companion files among a directory's inputs, which start at `first`: a README next
    /// to data of another kind, or scripts next to tables. Unreadable files, from
    /// `first_passed_over` on, also count as data here; otherwise the README would become the
    /// dataset.
    fn pass_over_companions(&mut self, first: usize, first_passed_over: usize) {
        let passed_over = &self.found.passed_over[first_passed_over..];
        let is_beside_others = passed_over.iter().any(|p| p.importance == Importance::Content);
        let inputs = self.found.inputs.split_off(first);
        let ending = |input: &Input| FileEnding::new(&input.path).name;
        let data: HashSet<_> = inputs
            .iter()
            .filter(|i| !describes_others(&i.path))
            .map(|i| (i.kind, ending(i)))
            .collect();
        let has_records = data.iter().any(|(kind, _)| *kind != FileKind::Txt);
        for input in inputs {
            let is_text = input.kind == FileKind::Txt;
            let reason = if is_text && describes_others(&input.path) {
                let alone = if data.is_empty() {
                    !is_beside_others
                } else {
                    // A .txt file is taken to be meant as data.

                    let ending = ending(&input);
                    ending == "txt" || data.contains(&(input.kind, ending))
                };
                (!alone)
                    .then_some("metadata of the dataset; name the file explicitly to include it")
            } else {
                let is_companion = is_text && has_records && !PROSE.contains(&&ending(&input)[..]);
                is_companion.then_some(
                    "a script or config file next to data; name it explicitly to include it",
                )
            };
            match reason {
                Some(reason) => self.pass_over(input.name, reason, Importance::Content),
                None => self.found.inputs.push(input),
            }
        }
    }
}

/// The error for a file of a directory that the system does not open.
fn unreadable(path: &Path, error: io::Error) -> DataError {
    match fs::read_link(path) {
        Ok(target) => {
            let target = target.display();
            let reason =
                format!("a link to {target}: {error}; restore that file, or remove the link");
            DataError::Input { path: path.to_path_buf(), reason }
        }
        Err(_) => DataError::read(path)(error),
    }
}

/// Whether the name is that of a file or directory that programs make on their own.
fn is_incidental(name: &str) -> bool {
    let lower = name.to_lowercase();
    let begins = [".", "~$", "_success", "_temporary", "_committed_", "_started_", "_delta_log"];
    let ends = ["~", ".crc", ".lock", ".tmp", ".part", ".partial", ".crdownload", ".incomplete"];
    let names = [
        "_metadata",
        "_common_metadata",
        "__macosx",
        "__pycache__",
        "thumbs.db",
        "desktop.ini",
        "$recycle.bin",
        "system volume information",
        "lost+found",
    ];
    begins.iter().any(|begin| lower.starts_with(begin))
        || ends.iter().any(|end| lower.ends_with(end))
        || names.contains(&&lower[..])
}

/// Whether a file of this name is usually about the files beside it.
fn describes_others(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let stem = name.split('.').next().unwrap_or_default();
    let names = [
        "license",
        "licence",
        "copying",
        "notice",
        "changelog",
        "citation",
        "authors",
        "contributing",
        "md5sums",
        "sha256sums",
        "checksums",
        "requirements",
    ];
    stem.starts_with("readme") || names.contains(&stem)
}

/// Whether the directory was made by [`prepare`](crate::data::prepare()).
fn is_prepared(dir: &Path) -> bool {
    [Manifest::FILE, Manifest::TOKENIZER_FILE].iter().all(|name| dir.join(name).is_file())
}

/// The first files of a list, with their reasons.
fn list(passed_over: &[PassedOver]) -> String {
    let mut lines: Vec<_> = passed_over
        .iter()
        .take(MAX_LISTED)
        .map(|p| format!("\n  {}: {}", p.name, p.reason))
        .collect();
    if passed_over.len() > MAX_LISTED {
        lines.push(format!("\n  and {} more", passed_over.len() - MAX_LISTED));
    }
    lines.concat()
}

const EMPTY: &str = "empty";
const AGAIN: &str = "there already";
const NO_FILE: &str = "not a file; inputs are read more than once, so write it to a file first";
/// Endings of texts that people write to be read.
const PROSE: [&str; 8] = ["", "txt", "text", "md", "markdown", "rst", "tex", "html"];
/// The most files that an error names.
const MAX_LISTED: usize = 10;

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;
    use tempfile::TempDir;

    /// Makes files, and returns the names of those that are read and of those that are not.
    fn found(files: &[&str]) -> (Vec<String>, Vec<String>) {
        let dir = TempDir::new().unwrap();
        let root = dir.path().join("in");
        for file in files {
            let path = root.join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            let is_table = file.contains("json");
            fs::write(path, if is_table { "{\"text\": \"a\"}" } else { "text" }).unwrap();
        }
        names(&find_inputs(&[root], &ReadOptions::default()).unwrap())
    }

    fn names(found: &FoundInputs) -> (Vec<String>, Vec<String>) {
        let short = |name: &String| name.strip_prefix("in/").unwrap_or(name).to_owned();
        (
            found.inputs.iter().map(|i| short(&i.name)).collect(),
            found.passed_over.iter().map(|p| short(&p.name)).collect(),
        )
    }

    #[test]
    fn what_describes_the_data_is_passed_over() {
        let check = |files: &[&str], read: &[&str]| {
            let (inputs, passed_over) = found(files);
            assert_eq!(inputs, read);
            assert_eq!(inputs.len() + passed_over.len(), files.len());
        };
        check(&["README.md", "a.json", "b.txt", "c"], &["a.json", "b.txt", "c"]);
        check(&["README.txt", "a.json"], &["README.txt", "a.json"]);
        check(&["README.md", "a.txt"], &["a.txt"]);
        check(&["LICENSE", "README.txt", "a.txt"], &["README.txt", "a.txt"]);
        check(&["README.md", "guide.md"], &["README.md", "guide.md"]);
        check(&["LICENSE", "README.md"], &["LICENSE", "README.md"]);
        check(&["a.jsonl", "get.sh", "x.yaml"], &["a.jsonl"]);
        check(&["a.py", "b/c.py", "get.sh"], &["a.py", "b/c.py", "get.sh"]);
        check(&[".x/a.txt", "._a.txt", "Thumbs.db", "_SUCCESS", "a.txt", "b.txt~"], &["a.txt"]);
        let (inputs, passed_over) = found(&["d/manifest.json", "d/tokenizer.json", "e.txt"]);
        assert_eq!((&inputs[..], &passed_over[..]), (&["e.txt".into()][..], &["d".into()][..]));
    }

    #[test]
    fn links_are_followed_once() {
        let dir = TempDir::new().unwrap();
        let root = dir.path().join("in");
        fs::create_dir_all(root.join("b")).unwrap();
        fs::create_dir(dir.path().join("far")).unwrap();
        for name in ["in/a.txt", "in/b/c.txt", "far/d.txt"] {
            fs::write(dir.path().join(name), name).unwrap();
        }
        symlink("..", root.join("b/loop")).unwrap();
        symlink("../far", root.join("far")).unwrap();
        symlink("a.txt", root.join("z.txt")).unwrap();
        let paths = [root.clone(), root.join("a.txt"), root.join("b"), root.clone()];
        let (inputs, passed_over) = names(&find_inputs(&paths, &ReadOptions::default()).unwrap());
        assert_eq!(inputs, ["a.txt", "b/c.txt", "far/d.txt"]);
        assert_eq!(passed_over, ["b/loop/", "z.txt", "a.txt", "b/", ""]);
        symlink("nowhere", root.join("gone.txt")).unwrap();
        let error = find_inputs(&[root], &ReadOptions::default()).unwrap_err().to_string();
        assert!(error.contains("gone.txt: a link to nowhere"), "{error}");
    }

    /// A wrong field must not make the README the data.
    #[test]
    fn data_without_the_field_is_an_error_and_not_its_readme() {
        let dir = TempDir::new().unwrap();
        let root = dir.path().join("in");
        fs::create_dir(&root).unwrap();
        for (name, text) in [("README.txt", "About"), ("a.json", "{\"body\": \"a\"}")] {
            fs::write(root.join(name), text).unwrap();
        }
        let find = |field: &str| {
            let read_options = ReadOptions { field, ..ReadOptions::default() };
            find_inputs(std::slice::from_ref(&root), &read_options).map(|found| names(&found).0)
        };
        assert_eq!(find("body").unwrap(), ["README.txt", "a.json"]);
        let error = find("text").unwrap_err().to_string();
        assert!(error.contains("README.txt") && error.contains("it has \"body\""), "{error}");
        // Beside real texts the file may be no data, unless somebody asked for its field.
        fs::write(root.join("b.txt"), "text").unwrap();
        assert_eq!(find("text").unwrap(), ["README.txt", "b.txt"]);
        let error = find("bdy").unwrap_err().to_string();
        assert!(error.contains("a.json") && error.contains("did you mean \"body\"?"), "{error}");
    }

    #[test]
    fn a_cache_of_hugging_face_is_read_by_its_names() {
        let dir = TempDir::new().unwrap();
        let root = dir.path().join("in");
        for name in ["blobs", "refs", "snapshots/1"] {
            fs::create_dir_all(root.join(name)).unwrap();
        }
        fs::write(root.join("refs/main"), "1").unwrap();
        fs::write(root.join("blobs/abc"), "{\"text\": \"a\"}").unwrap();
        symlink("../../blobs/abc", root.join("snapshots/1/train.jsonl")).unwrap();
        let (inputs, _) = names(&find_inputs(&[root], &ReadOptions::default()).unwrap());
        assert_eq!(inputs, ["snapshots/1/train.jsonl"]);
    }
}
