//! The first, cheap half of a preparation: finds and hashes the inputs, and so fixes the recipe.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use neuroshard_base::crypto::SigningKey;
use neuroshard_base::files::Readers;
use rayon::prelude::*;
use serde_json::{Value, json};

use super::attribution::read_attributions;
use super::prepare::{PrepareProgress, PrepareStage, ProgressFn};
use super::tokenizers::{given_tokenizer, max_seq_len, template_hash, with_template};
use crate::input::{
    FileKind, FoundInputs, Input, NamedSplit, PassedOver, ReadOptions, assign_splits,
    check_foreign_tokens, check_rendered_chats, choose_columns, find_inputs, find_recorded,
};
use crate::{
    ChatTemplate, DataError, InputEntry, InputList, Manifest, Options, Recipe, RecipeContents,
    Report, ReportedInput, Tokenizer, version_3,
};

/// A recipe, and the files on this machine that it names. [`Self::write`] takes every decision from
/// the recipe, so equal recipes give equal roots.
#[derive(Debug)]
pub struct Preparation {
    pub(super) recipe: Recipe,
    pub(super) list: InputList,
    /// Those of the list, in its order.
    pub(super) inputs: Vec<Input>,
    /// The given tokenizer, with the template that the recipe names.
    pub(super) tokenizer: Option<Tokenizer>,
    pub(super) key: Option<SigningKey>,
    pub(super) findings: Findings,
    readers: Readers,
}

/// What concerns only the report.
#[derive(Debug)]
pub(super) struct Findings {
    pub passed_over: Vec<PassedOver>,
    pub warnings: Vec<String>,
}

impl Preparation {
    /// The preparation of `paths`, which are files or directories. It reads them once to hash them,
    /// and writes nothing.
    pub fn new(
        paths: &[PathBuf],
        options: &Options,
        progress: ProgressFn<'_>,
    ) -> Result<Self, DataError> {
        options.check()?;
        let key = options.sign.as_deref().map(SigningKey::load).transpose()?;
        let mut tokenizer = given_tokenizer(options)?;
        let FoundInputs { mut inputs, passed_over } =
            find_inputs(paths, &ReadOptions::new(&options.text, tokenizer.as_ref()))?;
        let mut warnings = Vec::from_iter(sort_by_split(&mut inputs, options));
        let beside = options.tokenizer.as_deref().map_or(Ok(None), ChatTemplate::next_to);
        let attached = tokenizer.as_ref().and_then(|it| it.template().cloned());
        // A damaged template is reported if the inputs need it.
        let has_template = attached.is_some() || !matches!(beside, Ok(None));
        warnings.extend(choose_columns(&mut inputs, options, has_template)?);
        if let Some(first) = inputs.iter().find(|input| input.has_chats()) {
            tokenizer = tokenizer.map(|it| with_template(it, options, first)).transpose()?;
        }
        if options.text.columns.is_none() {
            let template = attached.or(beside.ok().flatten());
            check_rendered_chats(&inputs, tokenizer.as_ref(), template.as_ref())?;
        }
        if let Some(given) = &tokenizer {
            check_foreign_tokens(&inputs, ReadOptions::new(&options.text, Some(given)), given)?;
        }
        let list = list_inputs(&inputs, progress)?;
        let sizes = inputs.iter().zip(list.entries()).map(|(it, of)| (&it.name[..], of.file.bytes));
        let attribute = |path| read_attributions(path, &Vec::from_iter(sizes));
        let attributions = options.inputs_info.as_deref().map(attribute).transpose()?;
        let recipe = Recipe::new(RecipeContents {
            version: Manifest::VERSION,
            name: corpus_name(paths, options),
            inputs: list.summary(),
            attributions: attributions.unwrap_or_default(),
            tokenizer: tokenizer.as_ref().map(Tokenizer::hash),
            template: tokenizer.as_ref().and_then(template_hash),
            options: Options {
                end_token: tokenizer.as_ref().and_then(|it| it.token_text(it.end_of_text())),
                max_seq_len: Some(max_seq_len(options)),
                hides_file_name: false,
                tokenizer: None,
                chat_template: None,
                inputs_info: None,
                sign: None,
                ..options.clone()
            },
        });
        let findings = Findings { passed_over, warnings };
        let readers = readers_of_sources(&inputs, options);
        Ok(Self { recipe, list, inputs, tokenizer, key, findings, readers })
    }

    /// The preparation by a `recipe`. The inputs of its `list` are recognized among `paths` by
    /// their contents, so they may have any names and any order. Other files are ignored.
    ///
    /// Unless the recipe trains its tokenizer, it needs the `tokenizer` file of the same model, or
    /// of the dataset, or of a checkpoint that was trained on it. A `template` is as in
    /// [`Options::chat_template`], and only needed if it is not next to that file.
    ///
    /// # Errors
    /// [`DataError::OtherInput`] if `paths` lack an input.
    pub fn from_recipe(
        recipe: &Recipe,
        list: &InputList,
        paths: &[PathBuf],
        tokenizer: Option<&Path>,
        template: Option<&Path>,
        progress: ProgressFn<'_>,
    ) -> Result<Self, DataError> {
        let options = Options {
            tokenizer: recipe.tokenizer.and(tokenizer).map(Path::to_owned),
            chat_template: template.map(Path::to_owned),
            // Its hash shows whether `chatml` is the right one.
            add_missing_template: true,
            ..recipe.options.clone()
        };
        if recipe.version == Manifest::VERSION {
            options.check()?;
        }
        let mut tokenizer = given_tokenizer(&options)?;
        let inputs =
            find_recorded(list.entries(), paths, &count_hashed(recipe.inputs.bytes, progress))?;
        check_roles(&inputs)?;
        if let Some(first) = inputs.first().filter(|_| recipe.template.is_some()) {
            tokenizer = tokenizer.map(|it| with_template(it, &options, first)).transpose()?;
        }
        let other = |what: &str| DataError::Tokenizer {
            path: options.tokenizer.clone().unwrap_or(Manifest::TOKENIZER_FILE.into()),
            reason: format!("the dataset was prepared with another {what}; name that one"),
        };
        if tokenizer.as_ref().map(Tokenizer::hash) != recipe.tokenizer {
            return Err(other("tokenizer"));
        }
        if tokenizer.as_ref().and_then(template_hash) != recipe.template {
            return Err(other("chat template"));
        }
        let readers = readers_of_sources(&inputs, &options);
        let findings = Findings { passed_over: Vec::new(), warnings: Vec::new() };
        Ok(Self {
            recipe: recipe.clone(),
            list: list.clone(),
            inputs,
            tokenizer,
            key: None,
            findings,
            readers,
        })
    }

    /// Checks that a new preparation of `paths` would read no other text than this one.
    ///
    /// # Errors
    /// [`DataError::OtherInput`] if it would.
    pub fn check_is_complete(&self, paths: &[PathBuf]) -> Result<(), DataError> {
        let options = ReadOptions::new(&self.recipe.options.text, self.tokenizer.as_ref());
        let hashes = self.list.entries().iter().map(|entry| entry.file.hash);
        let own: HashMap<_, _> = self.inputs.iter().map(|input| &input.path).zip(hashes).collect();
        let mut unseen = HashMap::new();
        for entry in self.list.entries() {
            *unseen.entry(entry.file.hash).or_insert(0) += 1;
        }
        for input in find_inputs(paths, &options)?.inputs {
            let hash = own.get(&input.path).copied();
            let hash = hash.map_or_else(|| input.identify().map(|file| file.hash), Ok)?;
            let Some(count) = unseen.get_mut(&hash).filter(|count| **count > 0u32) else {
                let name = format!("{:?}", input.name);
                return Err(DataError::OtherInput { name, problem: "was not among them" });
            };
            *count -= 1;
        }
        Ok(())
    }

    /// The same files, as `train` prepared them before version 4. That finds the tokens of a run
    /// which has no recipe.
    #[must_use]
    pub fn into_version_3(self) -> Self {
        use version_3::recipe::{self, VERSION};
        let inputs = self.list.entries().iter().zip(&self.inputs);
        let inputs = inputs.map(|(entry, it)| recipe::InputEntry::with_name(entry, &it.name));
        let recipe = recipe::Recipe {
            options: recipe::Options::for_training(&self.recipe.options),
            tokenizer: self.recipe.tokenizer,
            template: self.recipe.template,
            inputs: inputs.collect(),
        };
        Self { recipe: Recipe::with_names(VERSION, recipe), ..self }
    }

    /// Writes the dataset into the directory `out`, which must be empty or not exist. After an
    /// error, nothing is left there. If an earlier preparation with the same recipe was killed,
    /// this one continues its work.
    pub fn write(self, out: &Path, progress: ProgressFn<'_>) -> Result<Manifest, DataError> {
        let Some(recipe) = self.recipe.to_version_3(&self.list) else {
            return self.write_shards(out, progress);
        };
        let files = Vec::from_iter(self.inputs.into_iter().map(|input| input.path));
        version_3::prepare(&recipe, &files, self.tokenizer, out, progress)
    }

    /// Seals and signs the `manifest`, and writes it into `dir` with the list and the `report`.
    /// `documents` are those that were kept of each input.
    pub(super) fn finish(
        &self,
        mut manifest: Manifest,
        report: impl FnOnce(&Manifest) -> Report,
        documents: &[u64],
        dir: &Path,
    ) -> Result<Manifest, DataError> {
        manifest.split()?;
        manifest.seal();
        if let Some(key) = &self.key {
            manifest.sign(key);
        }
        let mut report = report(&manifest);
        let names = Vec::from_iter(self.inputs.iter().map(|input| &input.name[..]));
        report.describe_inputs(&manifest, self.list.entries(), &names);
        for (name, &documents) in names.iter().zip(documents).take(Report::MAX_INPUTS) {
            report.inputs.push(ReportedInput { name: (*name).into(), documents: Some(documents) });
        }
        report.save(dir)?;
        self.list.save(dir)?;
        manifest.save(dir).map(|()| manifest)
    }

    /// Who can read its files, and so may read the dataset.
    pub fn readers(&self) -> &Readers {
        &self.readers
    }

    /// What the dataset's manifest will hold. Its hash identifies the dataset before it exists.
    pub fn recipe(&self) -> &Recipe {
        &self.recipe
    }
}

impl Recipe {
    /// Its options, and those that it would have if its author had chosen none, with this
    /// `tokenizer` file. Those that have no effect in [`Preparation::from_recipe`] are equal.
    pub fn options_and_defaults(&self, tokenizer: Option<&Path>) -> [Value; 2] {
        let default = Options { tokenizer: tokenizer.map(Path::to_owned), ..Options::default() };
        let tokenizer = given_tokenizer(&default).ok().flatten();
        let [own, mut defaults] = match self.options_of_version_3() {
            Some(own) => [json!(own), json!(version_3::recipe::Options::default())],
            None => [json!(self.options), json!(default)],
        };
        defaults["end_token"] = json!(tokenizer.and_then(|it| it.token_text(it.end_of_text())));
        defaults["max_seq_len"] = json!(max_seq_len(&default));
        // The hash of the template, and the splits of the inputs, say what came of the first two.
        for key in ["add_missing_template", "ignore_splits", "hub"] {
            defaults[key] = own[key].clone();
        }
        if self.options.shares_tokenizer {
            defaults["shares_tokenizer"] = true.into();
        }
        [own, defaults]
    }
}

/// See [`RecipeContents::name`]. Several paths may be a shell's list of a directory's files.
fn corpus_name(paths: &[PathBuf], options: &Options) -> String {
    match (&options.hub, paths) {
        (Some(hub), _) => hub.name().to_owned(),
        (None, [path]) if path.is_dir() || !options.hides_file_name => {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if path.is_dir() { &name[..] } else { without_extension(&name) }.to_owned()
        }
        _ => String::new(),
    }
}

/// The `name` of a file without its extension, and without that of its compression.
pub(crate) fn without_extension(name: &str) -> &str {
    match name.rsplit_once('.') {
        Some((stem, "gz" | "zst" | "zstd")) => stem.rsplit_once('.').map_or(stem, |it| it.0),
        Some((stem, _)) => stem,
        None => name,
    }
}

fn readers_of_sources(inputs: &[Input], options: &Options) -> Readers {
    Readers::from_paths(inputs.iter().map(|input| &input.path).chain(&options.tokenizer))
}

/// Refuses columns and splits that only a stranger's recipe has, and that would not be followed.
fn check_roles(inputs: &[Input]) -> Result<(), DataError> {
    let mut split = NamedSplit::Train;
    for (index, input) in inputs.iter().enumerate() {
        let has_records = !matches!(input.kind, FileKind::Txt | FileKind::Bin(_));
        if input.columns.is_some() != has_records
            || input.has_chats() != inputs[0].has_chats()
            || input.split < split
            || index == 0 && !input.split.is_train()
        {
            let reason = "the recipe gives it impossible columns, or an impossible split".into();
            return Err(DataError::Input { path: input.path.clone(), reason });
        }
        split = input.split;
    }
    Ok(())
}

/// Sorts the inputs by the splits that their names assign them to, or says why not.
fn sort_by_split(inputs: &mut Vec<Input>, options: &Options) -> Option<String> {
    if options.ignore_splits {
        return None;
    }
    let mut sorted = inputs.clone();
    assign_splits(&mut sorted);
    if let Some(Input { name, split, .. }) = sorted.first().filter(|it| !it.split.is_train()) {
        return Some(format!(
            "{name} is named as {split} data, but there are no training files, so all inputs form \
             one dataset; evaluate on it, and do not train on it"
        ));
    }
    *inputs = sorted;
    None
}

/// Hashes the `inputs`.
fn list_inputs(inputs: &[Input], progress: ProgressFn<'_>) -> Result<InputList, DataError> {
    let sizes = inputs.iter().filter_map(|input| input.path.metadata().ok());
    let advance = count_hashed(sizes.map(|metadata| metadata.len()).sum(), progress);
    let describe = |input: &Input| {
        let file = input.identify_with_text().inspect(|file| advance(file.bytes))?;
        Ok(InputEntry { file, columns: input.columns.clone(), split: input.split })
    };
    let list = InputList::new(inputs.par_iter().map(describe).collect::<Result<_, DataError>>()?);
    if list.bytes().len() as u64 > InputList::MAX_BYTES {
        let reason = format!("one of {} files, which are too many; join them", inputs.len());
        return Err(DataError::Input { path: inputs[0].path.clone(), reason });
    }
    Ok(list)
}

/// A function that reports each file that has been hashed, given its size.
fn count_hashed(total_bytes: u64, progress: ProgressFn<'_>) -> impl Fn(u64) + Sync {
    let done = AtomicU64::new(0);
    let advance = move |bytes| {
        let done_bytes = total_bytes.min(done.fetch_add(bytes, Ordering::Relaxed) + bytes);
        progress(PrepareProgress { stage: PrepareStage::Hash, done_bytes, total_bytes });
    };
    advance(0);
    advance
}
