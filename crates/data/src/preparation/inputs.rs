//! The first, cheap half of a preparation: finds and hashes the inputs, and so fixes the recipe.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use neuroshard_base::crypto::SigningKey;
use rayon::prelude::*;

use super::attribution::{Attribution, read_attributions};
use super::prepare::{PrepareProgress, PrepareStage, ProgressFn};
use super::tokenizers::{given_tokenizer, max_seq_len, template_hash, with_template};
use crate::input::{
    FileKind, FoundInputs, Input, NamedSplit, PassedOver, ReadOptions, assign_splits,
    choose_columns, find_inputs,
};
use crate::{ChatTemplate, DataError, InputEntry, InputFile, Options, Recipe, Tokenizer};

/// A recipe, and the files on this machine that it names. [`Self::write`] takes every decision from
/// the recipe, so equal recipes give equal roots.
#[derive(Debug)]
pub struct Preparation {
    pub(super) recipe: Recipe,
    /// Those of the recipe, in its order.
    pub(super) inputs: Vec<Input>,
    /// The given tokenizer, with the template that the recipe names.
    pub(super) tokenizer: Option<Tokenizer>,
    pub(super) key: Option<SigningKey>,
    pub(super) findings: Findings,
}

/// What concerns only the report.
#[derive(Debug)]
pub(super) struct Findings {
    pub passed_over: Vec<PassedOver>,
    pub warnings: Vec<String>,
    /// The template of the tokenizer's model, even if the inputs are plain text.
    pub template: Option<ChatTemplate>,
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
        let recipe = Recipe {
            inputs: describe(&inputs, options, progress)?,
            tokenizer: tokenizer.as_ref().map(Tokenizer::hash),
            template: tokenizer.as_ref().and_then(template_hash),
            options: Options {
                end_token: tokenizer.as_ref().and_then(|it| it.token_text(it.end_of_text())),
                max_seq_len: Some(max_seq_len(options)),
                tokenizer: None,
                chat_template: None,
                inputs_info: None,
                sign: None,
                ..options.clone()
            },
        };
        let template = attached.or(beside.ok().flatten());
        let findings = Findings { passed_over, warnings, template };
        Ok(Self { recipe, inputs, tokenizer, key, findings })
    }

    /// The preparation by a `recipe`. Its inputs are recognized among `paths` by their contents, so
    /// they may have any names and any order.
    ///
    /// Unless the recipe trains its tokenizer, it needs the `tokenizer` file of the same model, or
    /// of the dataset, or of a checkpoint that was trained on it. A `template` is as in
    /// [`Options::chat_template`], and only needed if it is not next to that file.
    ///
    /// # Errors
    /// [`DataError::OtherInput`] if `paths` have more files, fewer or others.
    pub fn from_recipe(
        recipe: &Recipe,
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
        options.check()?;
        let mut tokenizer = given_tokenizer(&options)?;
        let FoundInputs { inputs, passed_over } =
            find_inputs(paths, &ReadOptions::new(&options.text, tokenizer.as_ref()))?;
        let inputs = match_inputs(recipe, inputs, progress)?;
        check_roles(&inputs)?;
        if let Some(first) = inputs.first().filter(|_| recipe.template.is_some()) {
            tokenizer = tokenizer.map(|it| with_template(it, &options, first)).transpose()?;
        }
        let other = |what: &str| DataError::Tokenizer {
            path: options.tokenizer.clone().unwrap_or(crate::Manifest::TOKENIZER_FILE.into()),
            reason: format!("the dataset was prepared with another {what}; name that one"),
        };
        if tokenizer.as_ref().map(Tokenizer::hash) != recipe.tokenizer {
            return Err(other("tokenizer"));
        }
        if tokenizer.as_ref().and_then(template_hash) != recipe.template {
            return Err(other("chat template"));
        }
        let findings = Findings { passed_over, warnings: Vec::new(), template: None };
        Ok(Self { recipe: recipe.clone(), inputs, tokenizer, key: None, findings })
    }

    /// What the dataset's manifest will hold. Its hash identifies the dataset before it exists.
    pub fn recipe(&self) -> &Recipe {
        &self.recipe
    }
}

impl Recipe {
    /// The options that it would have if its author had chosen none, with this `tokenizer` file.
    /// Those that have no effect in [`Preparation::from_recipe`] are its own.
    pub fn default_options(&self, tokenizer: Option<&Path>) -> Options {
        let default = Options { tokenizer: tokenizer.map(Path::to_owned), ..Options::default() };
        let tokenizer = given_tokenizer(&default).ok().flatten();
        Options {
            end_token: tokenizer.and_then(|it| it.token_text(it.end_of_text())),
            max_seq_len: Some(max_seq_len(&default)),
            tokenizer: None,
            // The hash of the template, and the splits of the inputs, say what came of these.
            add_missing_template: self.options.add_missing_template,
            ignore_splits: self.options.ignore_splits,
            hub: self.options.hub.clone(),
            ..default
        }
    }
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

/// The recipe's entries for `inputs`.
fn describe(
    inputs: &[Input],
    options: &Options,
    progress: ProgressFn<'_>,
) -> Result<Vec<InputEntry>, DataError> {
    let names: Vec<_> = inputs.iter().map(|input| &input.name[..]).collect();
    let attributions = read_attributions(options.inputs_info.as_deref(), &names)?;
    let mut entries = Vec::new();
    for ((input, file), stated) in inputs.iter().zip(hash_all(inputs, progress)?).zip(attributions)
    {
        let Input { name, columns, split, .. } = input.clone();
        let Attribution { licence, source } = stated;
        entries.push(InputEntry { name, file, columns, split, licence, source });
    }
    Ok(entries)
}

/// The `found` inputs in the order of the recipe, each with its name, columns and split.
fn match_inputs(
    recipe: &Recipe,
    found: Vec<Input>,
    progress: ProgressFn<'_>,
) -> Result<Vec<Input>, DataError> {
    let mut by_contents: HashMap<_, Vec<_>> = HashMap::new();
    for (file, input) in hash_all(&found, progress)?.into_iter().zip(found) {
        by_contents.entry(file).or_default().push(input);
    }
    let mut inputs = Vec::new();
    for InputEntry { name, file, columns, split, .. } in recipe.inputs.iter().cloned() {
        let Some(input) = by_contents.get_mut(&file).and_then(Vec::pop) else {
            return Err(DataError::OtherInput { name, problem: "is missing, or has changed" });
        };
        inputs.push(Input { name, columns, split, ..input });
    }
    match by_contents.into_values().flatten().map(|input| input.name).min() {
        Some(name) => Err(DataError::OtherInput { name, problem: "was not among them" }),
        None => Ok(inputs),
    }
}

fn hash_all(inputs: &[Input], progress: ProgressFn<'_>) -> Result<Vec<InputFile>, DataError> {
    let sizes = inputs.iter().filter_map(|input| input.path.metadata().ok());
    let total_bytes = sizes.map(|metadata| metadata.len()).sum();
    let done = AtomicU64::new(0);
    let advance = |bytes| {
        let done_bytes = done.fetch_add(bytes, Ordering::Relaxed) + bytes;
        progress(PrepareProgress { stage: PrepareStage::Hash, done_bytes, total_bytes });
    };
    advance(0);
    inputs.par_iter().map(|input| input.identify().inspect(|file| advance(file.bytes))).collect()
}
