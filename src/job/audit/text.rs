//! [`NamedText`]: the files behind the auditor's `--data`.
//!
//! A recipe's inputs are recognized among them by their contents. They are always shown under the
//! auditor's names, because those in a recipe are the author's choice.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use neuroshard_base::crypto::{Domain, Hash, hash_file};
use neuroshard_base::files;
use neuroshard_data::{self as data, InputEntry, Manifest, Recipe};
use walkdir::WalkDir;

use super::AuditReport;
use super::hub::{check_is_unambiguous, pin_commit};
use crate::hub::{HubDataset, HubName, RepositoryKind};
use crate::job::{Error, hub_dataset};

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
    /// Lists what `arguments` name, and downloads what `recipes` need of datasets on the Hub. The
    /// program's own stories need no name, and are written into `scratch`.
    pub fn find(
        arguments: &[PathBuf],
        recipes: &[&Recipe],
        scratch: &Path,
        report: &mut AuditReport,
    ) -> Result<Self, Error> {
        let mut text = Self { arguments: arguments.to_vec(), ..Self::default() };
        for (argument, path) in arguments.iter().enumerate() {
            if let Some(name) = hub_dataset(path) {
                text.download(argument, &name, recipes, report)?;
            } else if data::is_prepared(path) {
                text.prepared.push((argument, Manifest::load(path)?));
            } else {
                check_is_unambiguous("--data", path)?;
                text.list(argument, path)?;
                report.named(format!("the text {}", path.display()));
            }
        }
        // The members of a federation may have added their text to the stories.
        let mut inputs = recipes.iter().flat_map(|recipe| &recipe.inputs);
        if arguments.is_empty() || inputs.any(|input| input.name == STORIES_FILE) {
            let path = scratch.join(STORIES_FILE);
            files::replace(&path, data::generate_stories().as_bytes())?;
            text.files.push(NamedFile { argument: None, name: STORIES.to_owned(), path });
        }
        let inputs = recipes.iter().flat_map(|recipe| &recipe.inputs);
        let sizes: HashSet<_> = inputs.map(|input| input.file.bytes).collect();
        for (position, NamedFile { path, .. }) in text.files.iter().enumerate() {
            let failed = || files::Error::new("read", path);
            if sizes.contains(&files::metadata(path).map_err(failed())?.len()) {
                let hash = hash_file(Domain::InputText, path).map_err(failed())?;
                text.by_hash.entry(hash).or_default().push(position);
            }
        }
        text.indexes = text.find_indexes(recipes)?;
        Ok(text)
    }

    /// The indexes that are read with Megatron's token files. Each must be named too, because it
    /// sets the integer type and the documents, and the author may have shipped it.
    fn find_indexes(&self, recipes: &[&Recipe]) -> Result<Vec<usize>, Error> {
        let inputs = recipes.iter().flat_map(|it| it.inputs.iter().zip(self.select(it)));
        let indexed = inputs.filter_map(|(input, file)| input.file.index.and(file));
        let find = |file: usize| {
            let NamedFile { name, path, .. } = &self.files[file];
            let index = path.with_extension("idx");
            self.files.iter().position(|it| it.path == index).ok_or_else(|| {
                let reason = format!("{name} was read with an index; name your own .idx file too");
                Error::invalid("--data", reason)
            })
        };
        indexed.map(find).collect()
    }

    /// The file for each input of `recipe`, if there is one.
    pub fn select(&self, recipe: &Recipe) -> Vec<Option<usize>> {
        let mut taken = HashMap::new();
        let take = |input: &InputEntry| {
            let count = taken.entry(input.file.hash).or_insert(0);
            *count += 1;
            self.by_hash.get(&input.file.hash)?.get(*count - 1).copied()
        };
        recipe.inputs.iter().map(take).collect()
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
        let (argument, _) = self.prepared.iter().find(|(_, found)| found.recipe == *recipe)?;
        Some(&self.arguments[*argument])
    }

    /// The arguments that none of `recipes` uses, and the unused files of the other arguments.
    pub fn unused(&self, recipes: &[&Recipe]) -> (Vec<PathBuf>, Vec<usize>) {
        let inputs = recipes.iter().flat_map(|it| self.select(it)).flatten();
        let used: HashSet<_> = inputs.chain(self.indexes.iter().copied()).collect();
        let mut arguments: HashSet<_> =
            used.iter().filter_map(|&it| self.files[it].argument).collect();
        let prepared = self.prepared.iter().filter(|(_, it)| recipes.contains(&&it.recipe));
        arguments.extend(prepared.map(|(argument, _)| argument));
        let is_left_out = |file: &usize| {
            !used.contains(file)
                && self.files[*file].argument.is_some_and(|it| arguments.contains(&it))
        };
        let unused = self.arguments.iter().enumerate().filter(|(at, _)| !arguments.contains(at));
        let unused = unused.map(|(_, path)| path.clone()).collect();
        (unused, (0..self.files.len()).filter(is_left_out).collect())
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

    /// Adds the first files of each split that one of `recipes` has taken from the dataset `name`.
    fn download(
        &mut self,
        argument: usize,
        name: &HubName,
        recipes: &[&Recipe],
        report: &mut AuditReport,
    ) -> Result<(), Error> {
        for recipe in recipes {
            let Some(source) = &recipe.options.hub else { continue };
            if !source.repository.eq_ignore_ascii_case(name.repository()) {
                continue;
            }
            let claimed = HubName::parse(&format!("{}@{}", source.repository, source.commit));
            let kind = RepositoryKind::Dataset;
            let pinned = pin_commit(kind, name, claimed.as_slice(), "the text", report);
            let dataset = HubDataset::open(&pinned)?;
            let split = dataset.recorded_split(source, &recipe.inputs)?;
            let total = split.files.len();
            let taken = split.files.into_iter().take(source.files.len());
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

const STORIES_FILE: &str = "stories.jsonl";
const STORIES: &str = "the built-in stories";
