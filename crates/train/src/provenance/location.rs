//! Finds the files of an export, and compares them with its manifest.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

use neuroshard_base::files;
use neuroshard_data::{InputList, InputLists};
use neuroshard_formats::export::{Error, HfPart, PROVENANCE_FILE, StoredTensor, find_redirections};
use walkdir::WalkDir;

use super::{ExportFormat, ExportManifest};

/// The name of the model card.
pub const CARD_FILE: &str = "README.md";

/// The directory of an export, or a GGUF file, whose card and manifest lie beside it.
#[derive(Clone, Debug)]
pub struct ExportLocation {
    path: PathBuf,
    is_dir: bool,
    scope: Scope,
}

/// Which files are compared with the manifest.
#[derive(Clone, Debug)]
enum Scope {
    /// A GGUF file, whatever is beside it.
    OneFile,
    /// Everything below the directory, or below that of the GGUF file.
    Directory,
    /// The files of a repository, of which the directory may have only some.
    Listed(BTreeSet<String>),
}

impl ExportLocation {
    /// The export that was written to `path`.
    pub fn new(path: &Path) -> Self {
        let is_dir = files::is_dir(path);
        let scope = if is_dir { Scope::Directory } else { Scope::OneFile };
        Self { path: path.to_owned(), is_dir, scope }
    }

    /// The export in the directory `dir`, in any format. `None` if it has no manifest. `listing`
    /// has the paths of all files, if `dir` is a partial copy of a repository.
    ///
    /// # Errors
    /// If it cannot be read, or has the manifests of several GGUF files.
    pub fn find_in(dir: &Path, listing: Option<&BTreeSet<String>>) -> Result<Option<Self>, Error> {
        let names = match listing {
            Some(names) => names.iter().filter(|name| !name.contains('/')).cloned().collect(),
            None => files::list_names(dir)?,
        };
        let scope = listing.cloned().map_or(Scope::Directory, Scope::Listed);
        if names.iter().any(|name| name == PROVENANCE_FILE) {
            return Ok(Some(Self { path: dir.to_owned(), is_dir: true, scope }));
        }
        let stems =
            names.iter().filter_map(|it| it.strip_suffix(PROVENANCE_FILE)?.strip_suffix('.'));
        match Vec::from_iter(stems.filter(|stem| stem.ends_with(".gguf")))[..] {
            [] => Ok(None),
            [name] => Ok(Some(Self { path: dir.join(name), is_dir: false, scope })),
            [first, second, ..] => Err(Error::rejected(
                dir,
                format!("it has several exports, such as {first:?} and {second:?}"),
                "name one of these files; from the Hub, download it first with its manifest",
            )),
        }
    }

    /// The directory, or the GGUF file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn is_gguf(&self) -> bool {
        !self.is_dir
    }

    /// Whether [`Self::compare_files`] looks at a GGUF file, and at nothing beside it.
    pub fn is_one_file(&self) -> bool {
        matches!(self.scope, Scope::OneFile)
    }

    pub fn card_path(&self) -> PathBuf {
        self.companion(CARD_FILE)
    }

    pub fn manifest_path(&self) -> PathBuf {
        self.companion(PROVENANCE_FILE)
    }

    pub fn input_lists_path(&self) -> PathBuf {
        self.companion(InputList::FILE)
    }

    /// The lists of the inputs of the datasets in its `manifest`. Empty if they are missing.
    ///
    /// # Errors
    /// If they cannot be read.
    pub fn read_input_lists(&self, manifest: &ExportManifest) -> Result<InputLists, Error> {
        let path = self.input_lists_path();
        let Some(file) = manifest.input_lists.filter(|_| files::exists(&path)) else {
            return Ok(InputLists::default());
        };
        let limit = file.size_bytes.min(InputList::MAX_BYTES);
        let read = files::check_link(&path).and_then(|()| files::read_regular(&path, limit));
        read.map(InputLists::from_bytes).map_err(Error::io("read", &path))
    }

    pub fn has_manifest(&self) -> bool {
        self.manifest_path().symlink_metadata().is_ok()
    }

    /// # Errors
    /// As [`ExportManifest::read`].
    pub fn read_manifest(&self) -> Result<ExportManifest, Error> {
        ExportManifest::read(&self.manifest_path())
    }

    /// Describes each file that is missing or changed, that is added where a loader could pick it
    /// up, or that would send a loader to files outside the manifest. The card is never read.
    ///
    /// # Errors
    /// If a file cannot be read.
    pub fn compare_files(&self, manifest: &ExportManifest) -> Result<Vec<String>, Error> {
        if self.is_dir == manifest.is_gguf() {
            return Ok(vec!["the manifest is that of an export in another format".to_owned()]);
        }
        let mut present = self.list_files()?;
        let mut differences = Vec::new();
        for (name, claimed) in &manifest.files {
            // A GGUF file may have been renamed.
            let name = if self.is_dir { name.clone() } else { file_name(&self.path) };
            let problem = match present.remove(&name) {
                None => "is missing",
                Some(path) if files::is_untrusted_link(&path) => "is a symlink; make it a copy",
                Some(path) if files::exists(&path) && !is_fixed_path(&path) => {
                    "is reached through /proc, where a loader may find another file"
                }
                Some(path) if !claimed.describes(&path)? => "has changed",
                Some(_) => continue,
            };
            differences.push(format!("{name:?} {problem}"));
        }
        if let Some(claimed) = manifest.input_lists {
            let path = self.input_lists_path();
            let name = file_name(&path);
            if !may_link_to_directory(&path) {
                present.remove(&name);
            }
            match files::exists(&path) {
                true if !claimed.describes(&path)? => {
                    differences.push(format!("{name:?} has changed"))
                }
                // A GGUF file is often passed on with only its manifest.
                false if self.is_dir => differences.push(format!("{name:?} is missing")),
                _ => {}
            }
        }
        // Version 1 passed on all files and settings of a parent model.
        if differences.is_empty() && manifest.writer().is_some() {
            differences = self.find_redirections(manifest);
        }
        // llama.cpp puts the name into a URL as it is, where `?` or `%` can make it another file's.
        let is_plain = |it: char| it.is_ascii_alphanumeric() || "._+-".contains(it);
        let name = file_name(&self.path);
        if self.is_gguf() && !self.is_one_file() && !name.chars().all(is_plain) {
            differences
                .push(format!("{name:?} may have only letters, digits and ._+- in its name"));
        }
        for (name, path) in &present {
            if !self.is_harmless(name) || may_link_to_directory(path) {
                let problem = "is not in the manifest, and a loader may use it";
                differences.push(format!("{name:?} {problem}"));
            }
        }
        if differences.len() > MAX_DIFFERENCES {
            let more = differences.split_off(MAX_DIFFERENCES - 1).len();
            differences.push(format!("{more} more files differ"));
        }
        Ok(differences)
    }

    /// Describes each of the manifest's files that could send a loader to others.
    pub fn find_redirections(&self, manifest: &ExportManifest) -> Vec<String> {
        let part = match manifest.export {
            ExportFormat::HuggingFace { .. } => HfPart::Model,
            ExportFormat::Adapter => HfPart::Adapter,
            ExportFormat::Gguf(_) => return Vec::new(),
        };
        find_redirections(&self.path, &manifest.files.keys().map(String::as_str).collect(), part)
    }

    /// The tensors in the manifest's files, which [`Self::compare_files`] must have accepted.
    ///
    /// # Errors
    /// If a file cannot be read, or is malformed.
    pub fn tensors(&self, manifest: &ExportManifest) -> Result<BTreeSet<StoredTensor>, Error> {
        if self.is_gguf() {
            return StoredTensor::list_gguf(&self.path);
        }
        let mut all = BTreeSet::new();
        for name in manifest.files.keys().filter(|name| name.ends_with(".safetensors")) {
            all.extend(StoredTensor::list_safetensors(&self.path.join(name))?);
        }
        Ok(all)
    }

    /// Whether no loader looks at the file `path`, or at the directories that hold it.
    fn is_harmless(&self, path: &str) -> bool {
        // In a repository, such files could pass for the records of whoever downloads it.
        if matches!(self.scope, Scope::Listed(_)) && path.starts_with('.') && path.contains('/') {
            return false;
        }
        let mut directories = path.match_indices('/').map(|(end, _)| &path[..end]);
        is_ignored_by_loaders(path) && directories.all(is_harmless_directory)
    }

    fn companion(&self, name: &str) -> PathBuf {
        if self.is_dir { self.path.join(name) } else { self.path.with_added_extension(name) }
    }

    /// The paths of all files but the manifest and the card, by their paths in the directory.
    pub(super) fn list_files(&self) -> Result<BTreeMap<String, PathBuf>, Error> {
        let dir = if self.is_dir { &self.path } else { self.path.parent().unwrap_or(&self.path) };
        let mut all = match &self.scope {
            Scope::OneFile => [(file_name(&self.path), self.path.clone())].into(),
            Scope::Directory => walk(dir)?,
            Scope::Listed(names) => names.iter().map(|it| (it.clone(), dir.join(it))).collect(),
        };
        for path in [self.manifest_path(), self.card_path()] {
            if !may_link_to_directory(&path) {
                all.remove(&file_name(&path));
            }
        }
        Ok(all)
    }
}

/// Everything below `dir` but the directories that are harmless. It follows no symlink.
fn walk(dir: &Path) -> Result<BTreeMap<String, PathBuf>, Error> {
    let mut all = BTreeMap::new();
    for (count, entry) in WalkDir::new(dir).min_depth(1).into_iter().enumerate() {
        let entry = entry.map_err(|error| Error::io("read", dir)(error.into()))?;
        if count == MAX_ENTRIES {
            let what = format!("more than {MAX_ENTRIES} files");
            return Err(Error::rejected(dir, what, "keep only the export's there"));
        }
        let name = entry.path().strip_prefix(dir).unwrap_or(entry.path());
        // Two such names could look the same.
        let unreadable = || Error::rejected(dir, format!("{name:?} is not UTF-8"), "remove it");
        let name = name.to_str().ok_or_else(unreadable)?;
        if !entry.file_type().is_dir() || !is_harmless_directory(name) {
            all.insert(name.to_owned(), entry.path().to_owned());
        }
    }
    Ok(all)
}

/// Whatever its name, such a symlink could show a loader files that nobody has looked at.
fn may_link_to_directory(path: &Path) -> bool {
    path.is_symlink() && !(is_fixed_path(path) && path.is_file())
}

/// Whether `path` exists, and is the same file for every process. One that leads through `/proc`,
/// as a symlink to `/proc/self/cwd` does, could show the auditor one file and a loader another.
pub fn is_fixed_path(path: &Path) -> bool {
    std::path::absolute(path).is_ok_and(|path| resolve(PathBuf::new(), &path, &mut 0).is_some())
}

/// Follows `path` from the real directory `at` as the kernel does (path_resolution(7)), and counts
/// the symlinks in `links`. `None` if that enters `/proc`, or fails for any reason.
fn resolve(mut at: PathBuf, path: &Path, links: &mut usize) -> Option<PathBuf> {
    for component in path.components() {
        if component == Component::ParentDir {
            at.pop();
            continue;
        }
        if files::is_procfs(&at) || *links > MAX_SYMLINKS {
            return None;
        }
        let next = at.join(component);
        at = if next.symlink_metadata().ok()?.is_symlink() {
            *links += 1;
            resolve(at, &next.read_link().ok()?, links)?
        } else {
            next
        };
    }
    Some(at)
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Loaders look for files by their extensions, and take a directory with such a name for one.
fn is_harmless_directory(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or(path);
    !name.contains('.') || [".git", ".cache"].contains(&path) || path.starts_with(".git/")
}

/// Loaders keep learning new file names, so this lists the harmless ones instead. They are harmless
/// only because no setting of an export can name them.
fn is_ignored_by_loaders(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or(path);
    let has_ending = |endings: &str| {
        name.rsplit_once('.').is_some_and(|(_, own)| endings.split(' ').any(|it| it == own))
    };
    if let Some(rest) = path.strip_prefix(".cache/huggingface/") {
        let commit = rest.strip_prefix("trees/").and_then(|it| it.strip_suffix(".json"));
        commit.is_some_and(|it| it.bytes().all(|byte| byte.is_ascii_hexdigit()))
            || has_ending("metadata lock incomplete gitignore TAG")
    } else if let Some(rest) = path.strip_prefix(".git/") {
        // Branches and tags may have dots in their names, as in `v1.0`.
        let is_ref = ["refs/", "logs/refs/"].iter().any(|dir| rest.starts_with(dir));
        !name.contains('.')
            || has_ending("pack idx rev bitmap mtimes promisor graph sample db")
            || is_ref && name.ends_with(|c: char| c.is_ascii_digit())
    } else {
        [".git", ".gitattributes", ".gitignore", "index.html"].contains(&path)
            || ["LICENSE", "LICENSE.txt", "NOTICE"].contains(&path)
            || has_ending("md png jpg jpeg gif webp svg pdf DS_Store")
    }
}

const MAX_ENTRIES: usize = 100_000;
const MAX_DIFFERENCES: usize = 20;
/// The limit of Linux.
const MAX_SYMLINKS: usize = 40;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_spelling_hides_that_a_path_leads_through_proc() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        std::fs::create_dir_all(dir.join("real/sub")).unwrap();
        let link = |name: &str, target: &str| {
            std::os::unix::fs::symlink(target, dir.join(name)).unwrap();
            is_fixed_path(&dir.join(name))
        };
        assert!(link("fixed", "real") && !link("moving", "/proc/self/cwd"));
        let spellings = ["@", "@/", "@/.", "./@//", "@/..", "real/../@", "fixed/sub/../../@"];
        for (index, spelling) in spellings.into_iter().enumerate() {
            for (hop, is_fixed) in [("fixed", true), ("moving", false)] {
                let target = spelling.replace('@', hop);
                assert_eq!(link(&format!("{hop}{index}"), &target), is_fixed, "{target}");
                assert_eq!(is_fixed_path(&dir.join(&target)), is_fixed, "{target}");
            }
        }
        assert!(link("root", "/") && !link("back", "root/../proc/self/cwd"));
        assert!(!link("circle", "circle") && !link("dangling", "nothing"));
    }

    #[test]
    fn only_the_records_of_git_and_of_the_hubs_client_are_ignored() {
        let copy = ExportLocation::new(".".as_ref());
        let repository = ExportLocation { scope: Scope::Listed(BTreeSet::new()), ..copy.clone() };
        assert!(!repository.is_harmless(".git/HEAD") && repository.is_harmless(".gitattributes"));
        let records = ".git/HEAD .git/refs/tags/v1.0 .git/objects/pack/a.pack .git/lfs/objects/0a \
            .cache/huggingface/.gitignore .cache/huggingface/download/config.json.metadata \
            .cache/huggingface/trees/0a1b.json assets/loss.png";
        for path in records.split(' ') {
            assert!(copy.is_harmless(path), "{path}");
        }
        let others = ".git/base/config.json .git/refs/heads/model.safetensors .git/a.gguf \
            .cache/w.safetensors .cache/huggingface/trees/config.json .cache/huggingface/w.bin \
            sub/.git/HEAD README.md/config.json preset.ini Modelfile template md a/b.jinja/c.md";
        for path in others.split(' ') {
            assert!(!copy.is_harmless(path), "{path}");
        }
    }
}
