//! [`NamedText`]: the files that the auditor names as `data`.
//!
//! A recipe's inputs are recognized among them by their contents. They are shown under the
//! auditor's names.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use neuroshard_base::crypto::{Domain, Hash, hash_file};
use neuroshard_base::files;
use neuroshard_base::naming::named;
use neuroshard_data as data;
use neuroshard_data::{InputEntry, InputFile, InputList, Manifest, Recipe};
use neuroshard_run::hub::{HubDataset, HubName, RepositoryKind};
use neuroshard_run::job::{Error, hub_dataset};
use walkdir::WalkDir;

use super::hub::{check_is_unambiguous, pin_commit};
use super::{AuditReport, ClaimedDataset};

/// The text that the auditor has named.
#[derive(Default)]
pub(super) struct NamedText {
    arguments: Vec<PathBuf>,
    files: Vec<NamedFile>,
    /// The positions in `files`, for those that have the size of some input.
    by_hash: HashMap<Hash, Vec<usize>>,
    /// The positions in `files` of the indexes of token files.
    indexes: Vec<usize>,
    /// The prepared datasets, each with the position of its argument.
    prepared: Vec<(usize, Manifest)>,
}

struct NamedFile {
    /// The position of the argument that names it. `None` for the built-in stories.
    argument: Option<usize>,
    name: String,
    path: PathBuf,
}

impl NamedText {
    /// Lists what `arguments` name, and downloads what the `claimed` datasets need from the Hub.
    /// The program's own stories need no name, and are written into `scratch`.
    pub fn find(
        arguments: &[PathBuf],
        claimed: &[ClaimedDataset<'_>],
        scratch: &Path,
        report: &mut AuditReport,
    ) -> Result<Self, Error> {
        let mut text = Self { arguments: arguments.to_vec(), ..Self::default() };
        for (argument, path) in arguments.iter().enumerate() {
            if let Some(name) = hub_dataset(path) {
                text.download(argument, &name, claimed, report)?;
            } else if data::is_prepared(path) {
                text.prepared.push((argument, Manifest::load(path)?));
            } else {
                check_is_unambiguous(&named("data"), path)?;
                text.list(argument, path)?;
                report.named(format!("the text {}", path.display()));
            }
        }
        // The members of a federation may have added their text to the stories.
        let inputs = claimed.iter().flat_map(|it| it.list.entries());
        let sizes: HashSet<_> = inputs.map(|input| input.file.bytes).collect();
        let stories = data::generate_stories();
        if sizes.contains(&(stories.len() as u64)) {
            let path = scratch.join(STORIES_FILE);
            files::replace(&path, stories.as_bytes())?;
            text.files.push(NamedFile { argument: None, name: STORIES.to_owned(), path });
        }
        for (position, NamedFile { path, .. }) in text.files.iter().enumerate() {
            let failed = || files::Error::new("read", path);
            if sizes.contains(&files::metadata(path).map_err(failed())?.len()) {
                let hash = hash_file(Domain::InputText, path).map_err(failed())?;
                text.by_hash.entry(hash).or_default().push(position);
            }
        }
        text.indexes = text.find_indexes(claimed)?;
        Ok(text)
    }

    /// The indexes that are read with Megatron's token files. Each must be named too, because it
    /// sets the integer type and the documents, and the author may have shipped it.
    fn find_indexes(&self, claimed: &[ClaimedDataset<'_>]) -> Result<Vec<usize>, Error> {
        let inputs =
            claimed.iter().flat_map(|it| it.list.entries().iter().zip(self.select(it.list)));
        let indexed = inputs.filter_map(|(input, file)| input.file.index.and(file));
        let positions: HashMap<_, _> = self.files.iter().map(|it| &it.path).zip(0..).collect();
        let find = |file: usize| {
            let NamedFile { name, path, .. } = &self.files[file];
            let index = path.with_extension("idx");
            positions.get(&index).copied().ok_or_else(|| {
                let reason = format!("{name} was read with an index; name your own .idx file too");
                Error::invalid(&named("data"), reason)
            })
        };
        indexed.map(find).collect()
    }

    /// The file for each input of `list`, if there is one. One file will do for all its copies.
    pub fn select(&self, list: &InputList) -> Vec<Option<usize>> {
        let mut taken = HashMap::new();
        let take = |input: &InputEntry| {
            let count = taken.entry(input.file.hash).or_insert(0);
            *count += 1;
            let copies = self.by_hash.get(&input.file.hash)?;
            copies.get(*count - 1).or(copies.first()).copied()
        };
        list.entries().iter().map(take).collect()
    }

    pub fn paths(&self, files: &[usize]) -> Vec<PathBuf> {
        files.iter().map(|&file| self.files[file].path.clone()).collect()
    }

    /// Names all `files`, in their order. Those that follow each other in one argument are a range.
    pub fn describe(&self, files: &[usize]) -> String {
        let name = |&file: &usize| self.files[file].name.clone();
        let follows =
            |&a: &usize, &b: &usize| a + 1 == b && self.files[a].argument == self.files[b].argument;
        let describe = |range: &[usize]| match range {
            [first, _, _, .., last] => {
                format!("{} to {} ({} files)", name(first), name(last), range.len())
            }
            few => Vec::from_iter(few.iter().map(name)).join(", "),
        };
        Vec::from_iter(files.chunk_by(follows).map(describe)).join(", ")
    }

    /// The prepared dataset with this `recipe`, if the auditor has one.
    pub fn prepared(&self, recipe: &Recipe) -> Option<&Path> {
        let (argument, _) = self.prepared.iter().find(|(_, found)| is_from(found, recipe))?;
        Some(&self.arguments[*argument])
    }

    /// The arguments that none of `claimed` uses, and the unused files of the other arguments.
    pub fn unused(&self, claimed: &[ClaimedDataset<'_>]) -> (Vec<PathBuf>, Vec<usize>) {
        let inputs = claimed.iter().flat_map(|it| self.select(it.list)).flatten();
        let used: HashSet<_> = inputs.chain(self.indexes.iter().copied()).collect();
        let mut arguments: HashSet<_> =
            used.iter().filter_map(|&it| self.files[it].argument).collect();
        let is_claimed = |found: &Manifest| claimed.iter().any(|it| is_from(found, it.recipe));
        let prepared = self.prepared.iter().filter(|(_, found)| is_claimed(found));
        arguments.extend(prepared.map(|(argument, _)| argument));
        let is_left_out = |file: &usize| {
            !used.contains(file)
                && self.files[*file].argument.is_some_and(|it| arguments.contains(&it))
        };
        let unused = self.arguments.iter().enumerate().filter(|(at, _)| !arguments.contains(at));
        let unused = unused.map(|(_, path)| path.clone()).collect();
        (unused, (0..self.files.len()).filter(is_left_out).collect())
    }

    /// For each of the `unused` arguments, the name of a file in it that has the text of a missing
    /// input in other bytes, and that input. `None` if an argument has no such file.
    pub fn find_other_copies<'a>(
        &self,
        unused: &[PathBuf],
        claimed: &[ClaimedDataset<'a>],
    ) -> Result<Option<Vec<(&str, &'a InputFile)>>, Error> {
        let inputs = claimed.iter().flat_map(|it| it.list.entries());
        let missing = inputs.map(|it| &it.file).filter(|it| !self.by_hash.contains_key(&it.hash));
        let missing: HashMap<_, _> =
            missing.flat_map(|input| input.hashes().map(move |hash| (hash, input))).collect();
        let mut copies = Vec::new();
        'arguments: for argument in unused {
            let is_in =
                |it: &&NamedFile| it.argument.is_some_and(|at| self.arguments[at] == *argument);
            for NamedFile { name, path, .. } in self.files.iter().filter(is_in) {
                let mut hashes = InputFile::from_text(path)?.hashes();
                if let Some(&input) = hashes.find_map(|hash| missing.get(&hash)) {
                    copies.push((name.as_str(), input));
                    continue 'arguments;
                }
            }
            return Ok(None);
        }
        Ok(Some(copies))
    }

    /// Adds a file, or those of a directory that are not hidden.
    fn list(&mut self, argument: usize, path: &Path) -> Result<(), Error> {
        let walk = WalkDir::new(path).follow_links(true).sort_by_file_name().into_iter();
        let is_visible = |entry: &walkdir::DirEntry| {
            entry.depth() == 0 || !entry.file_name().as_encoded_bytes().starts_with(b".")
        };
        for entry in walk.filter_entry(is_visible) {
            let entry = match entry {
                Err(error) if error.loop_ancestor().is_some() => continue,
                entry => entry.map_err(|error| files::Error::new("read", path)(error.into()))?,
            };
            if entry.file_type().is_file() {
                let name = entry.path().display().to_string();
                self.files.push(NamedFile {
                    argument: Some(argument),
                    name,
                    path: entry.into_path(),
                });
            }
        }
        Ok(())
    }

    /// Adds the first files of each split that one of `claimed` has taken from the dataset `name`.
    fn download(
        &mut self,
        argument: usize,
        name: &HubName,
        claimed: &[ClaimedDataset<'_>],
        report: &mut AuditReport,
    ) -> Result<(), Error> {
        for ClaimedDataset { recipe, list, .. } in claimed {
            let Some(source) = &recipe.options.hub else { continue };
            if !source.repository.eq_ignore_ascii_case(name.repository()) {
                continue;
            }
            let claimed = HubName::parse(&format!("{}@{}", source.repository, source.commit));
            let kind = RepositoryKind::Dataset;
            let pinned = pin_commit(kind, name, claimed.as_slice(), "the text", report);
            let dataset = HubDataset::open(&pinned)?;
            let split = dataset.recorded_split(source, list.entries())?;
            let total = split.files.len();
            let taken = split.files.into_iter().take(source.files.count);
            let taken = Vec::from_iter(taken.map(|file| file.path));
            let part = format!("subset {}, split {}", split.subset, split.name);
            report.fact("hub", format!("{pinned}: {part}, {} of {total} files", taken.len()));
            let paths = dataset.download(&taken, split.field.as_deref(), |_| Ok::<_, Error>(()))?;
            for (file, path) in taken.iter().zip(paths) {
                let name = format!("{}/{file}", name.repository());
                self.files.push(NamedFile { argument: Some(argument), name, path });
            }
        }
        Ok(())
    }
}

/// Whether `recipe` is that of the dataset with this `manifest`, or what may be published of it.
fn is_from(manifest: &Manifest, recipe: &Recipe) -> bool {
    let own = &manifest.recipe;
    own == recipe || own.without_names() == *recipe || own.anonymous() == *recipe
}

const STORIES_FILE: &str = "stories.jsonl";
const STORIES: &str = "the built-in stories";
