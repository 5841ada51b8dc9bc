//! Ties tokens to text: prepares each dataset again by its recipe, from the auditor's files.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_base::error_chain::{abbreviate, one_line};
use neuroshard_base::units::format_number;
use neuroshard_base::{files, naming};
use neuroshard_data::{
    ChatTemplate, Corpus, DataError, InputEntry, InputList, Manifest, Preparation, Recipe,
    Tokenizer,
};
use neuroshard_run::hub::{HubName, RepositoryKind};
use neuroshard_run::job::{
    Error, ModelSource, TOKENIZER_FILE, find_tokenizer, names, show_progress, split_weight,
};

use super::hub::{as_text, check_is_unambiguous, pin_commit};
use super::shared_tokenizer::TokenizerGroup;
use super::text::NamedText;
use super::{AuditReport, NamedInputs, changed_values};

/// A dataset as its author describes it.
pub(crate) struct ClaimedDataset<'a> {
    pub recipe: &'a Recipe,
    pub list: &'a InputList,
    /// `None` if the author has not stated it.
    pub root: Option<Hash>,
    /// A directory of the author's that has its tokenizer. That is used only if no other fits, and
    /// is then on the author's word.
    pub copy: Option<&'a Path>,
}

/// Prepares the `claimed` datasets again in `scratch`, and reports their inputs, their options and
/// whether their tokens follow from those.
///
/// Returns the directory of each. That is a prepared dataset of `named` if the text is missing, and
/// `None` if that is missing too, or if the dataset differs.
pub(crate) fn check_datasets(
    named: &NamedInputs,
    claimed: &[ClaimedDataset<'_>],
    parent_tokenizer: Option<&Path>,
    scratch: &Path,
    report: &mut AuditReport,
) -> Result<Vec<Option<PathBuf>>, Error> {
    files::create_dir(scratch, 0o777)?;
    let arguments = Vec::from_iter(named.data.iter().map(|it| as_text(it, claimed)));
    if named.data.iter().any(|it| split_weight(it).1.is_some()) {
        report
            .limit("The weights in the audit's command are ignored. The manifest's are replayed.");
    }
    let text = NamedText::find(&arguments, claimed, scratch, report)?;
    let mut dirs = vec![None; claimed.len()];
    if !check_text_is_used(&text, claimed, report)? {
        return Ok(dirs);
    }
    let mut tokenizers = Vec::new();
    if let Some(path) = parent_tokenizer {
        tokenizers.push(TokenizerFile { path: path.to_owned(), source: TokenizerSource::Parent });
    }
    if let Some(name) = &named.tokenizer {
        let path = find_named_tokenizer(name, scratch, report)?;
        tokenizers.push(TokenizerFile { path, source: TokenizerSource::Named(name.clone()) });
    }
    // A dataset that learns its tokenizer, or adds the tokens of a template, lends it to others.
    let mut order = Vec::from_iter(0..claimed.len());
    order.sort_by_key(|&index| {
        let recipe = claimed[index].recipe;
        (recipe.tokenizer.is_some(), recipe.template.is_none())
    });
    let mut sought = HashSet::new();
    for index in order {
        let number = index + 1;
        if let Some(hash) = claimed[index].recipe.tokenizer.filter(|hash| sought.insert(*hash)) {
            let out = scratch.join(format!("tokenizer-{number}"));
            tokenizers.extend(learn_if_missing(hash, &tokenizers, claimed, &text, &out)?);
        }
        let check = DatasetCheck { number, claimed: &claimed[index], named, text: &text };
        let out = scratch.join(format!("dataset-{number}"));
        dirs[index] = check.run(&tokenizers, &out, report)?;
        if dirs[index].as_ref() == Some(&out) {
            let source = TokenizerSource::Dataset(number);
            tokenizers.push(TokenizerFile { path: out.join(TOKENIZER_FILE), source });
        }
    }
    if claimed.iter().any(|it| !it.recipe.attributions.is_empty()) {
        report.limit("The sources and licenses of the text are only the author's statements.");
    }
    Ok(dirs)
}

/// The tokenizer with this `hash`, if it is not among the `known` ones, and follows from the `text`
/// of several of the `claimed` datasets. It is written into `out`.
fn learn_if_missing(
    hash: Hash,
    known: &[TokenizerFile],
    claimed: &[ClaimedDataset<'_>],
    text: &NamedText,
    out: &Path,
) -> Result<Option<TokenizerFile>, Error> {
    let Some(group) = TokenizerGroup::find(claimed, hash) else { return Ok(None) };
    // A template may have changed a model's tokenizer, which no text would give then.
    let is_enough = |it: &TokenizerFile| {
        matches!(it.source, TokenizerSource::Parent) && !group.is_recorded()
            || Tokenizer::load(&it.path).is_ok_and(|it| it.hash() == hash)
    };
    if known.iter().any(is_enough) {
        return Ok(None);
    }
    let source = TokenizerSource::Shared(group.numbers());
    Ok(group.learn(text, out)?.map(|path| TokenizerFile { path, source }))
}

/// The `tokenizer.json` that the auditor's `name` stands for, with only named files beside it.
fn find_named_tokenizer(
    name: &Path,
    scratch: &Path,
    report: &mut AuditReport,
) -> Result<PathBuf, Error> {
    check_is_unambiguous(&naming::named("tokenizer"), name)?;
    if name.is_file() {
        // Files beside a tokenizer add tokens and a template, and the author may have shipped them.
        let alone = scratch.join(TOKENIZER_FILE);
        std::fs::copy(name, &alone).map_err(files::Error::new("copy", name))?;
        return Ok(alone);
    }
    if let Some(name) = HubName::from_path(name).filter(|_| !files::exists(name)) {
        pin_commit(RepositoryKind::Model, &name, &[], "the tokenizer's repository", report);
    }
    // Its tokenizer may be that of a base model which the auditor has not named.
    if let Ok(ModelSource::HuggingFace(files)) = ModelSource::resolve(name)
        && files.adapter.is_some()
    {
        let reason = "this is an adapter; name a whole model, or a tokenizer.json";
        return Err(Error::invalid(&naming::named("tokenizer"), reason));
    }
    find_tokenizer(name)
}

/// Reports how much of dataset `index` was read, if it has supplied `tokens` of `total_tokens`.
pub(crate) fn report_reading(
    index: usize,
    dataset: &Manifest,
    tokens: u64,
    total_tokens: u64,
    report: &mut AuditReport,
) {
    let epoch = dataset.epoch_tokens().max(1);
    let share = percent(tokens.min(epoch), dataset.tokens);
    let epochs = format_number(tokens as f64 / epoch as f64, 2);
    let mut text =
        format!("{}: {share} of its {} tokens, in {epochs} epochs", index + 1, dataset.tokens);
    if tokens != total_tokens {
        text += &format!("; that is {} of the training", percent(tokens, total_tokens));
    }
    report.fact("read", text);
}

/// A small share can teach a model something, so none is rounded to zero.
fn percent(part: u64, whole: u64) -> String {
    format!("{}%", format_number(100.0 * part as f64 / whole.max(1) as f64, 3))
}

/// Reports the named files that no recipe has. Returns false if the text is the wrong one, or is
/// saved in another way.
fn check_text_is_used(
    text: &NamedText,
    claimed: &[ClaimedDataset<'_>],
    report: &mut AuditReport,
) -> Result<bool, Error> {
    let (arguments, files) = text.unused(claimed);
    if !files.is_empty() {
        report.fact("not read", text.describe(&files));
    }
    if arguments.is_empty() {
        return Ok(true);
    }
    let problem = format!("no dataset was prepared from {}", names(&arguments));
    let is_found = |it: &ClaimedDataset<'_>| {
        !text.select(it.list).contains(&None) || text.prepared(it.recipe).is_some()
    };
    if claimed.iter().all(is_found) {
        return Err(Error::invalid(&naming::named("data"), format!("{problem}; leave it out")));
    }
    let Some(copies) = text.find_other_copies(&arguments, claimed)? else {
        report.different("the text", problem);
        return Ok(false);
    };
    // A root covers the bytes of its inputs, so these copies can neither confirm nor refute it.
    for (name, input) in copies {
        let why = format!("{name} has it in another encoding, compression or line ends");
        let saved = match input.text {
            None => "uncompressed, in UTF-8 without a byte order mark, and with LF".to_owned(),
            Some(_) => format!("as {} of {} bytes", abbreviate(&input.format, 20), input.bytes),
        };
        let remedy = format!("{} with {name} saved {saved}", naming::named("data"));
        report.not_checked("the text", why, Some(remedy));
    }
    Ok(false)
}

/// A `tokenizer.json` that a dataset may have been prepared with.
struct TokenizerFile {
    path: PathBuf,
    source: TokenizerSource,
}

enum TokenizerSource {
    Parent,
    /// The dataset with this number.
    Dataset(usize),
    /// The texts of the datasets with these numbers.
    Shared(String),
    /// The auditor's `tokenizer`.
    Named(PathBuf),
    AuthorsCopy,
}

struct DatasetCheck<'a> {
    /// Counted from 1.
    number: usize,
    claimed: &'a ClaimedDataset<'a>,
    named: &'a NamedInputs,
    text: &'a NamedText,
}

impl DatasetCheck<'_> {
    fn run(
        &self,
        tokenizers: &[TokenizerFile],
        out: &Path,
        report: &mut AuditReport,
    ) -> Result<Option<PathBuf>, Error> {
        let Self { number, claimed, text, .. } = *self;
        let recipe = claimed.recipe;
        if !recipe.is_complete() {
            report.not_checked(self.tokens(), "an older release made them, without a recipe", None);
            return Ok(None);
        }
        let found = text.select(claimed.list);
        let Some(files) = found.iter().copied().collect::<Option<Vec<_>>>() else {
            let missing = found.iter().filter(|file| file.is_none()).count();
            let mut what = format!("the text of dataset {number}");
            if missing < found.len() {
                what = format!("{missing} of the {} files with {what}", found.len());
            }
            if !recipe.name.is_empty() {
                what += &format!(", which its author calls {}", abbreviate(&recipe.name, 80));
            }
            report.on_authors_word(what, naming::named("data").with("TEXT"));
            return text.prepared(recipe).map_or(Ok(None), |dir| self.check_copy(dir, report));
        };
        report.fact("dataset", format!("{number}: {}", self.describe_files(&files)));
        let paths = text.paths(&files);
        let Some(preparation) = self.find_preparation(&paths, tokenizers, report)? else {
            report.on_authors_word(self.tokenizer_and_template(), name_tokenizer());
            return Ok(None);
        };
        let manifest = show_progress(&paths, |show| preparation.write(out, show))?;
        let filters = manifest.filters.iter().filter(|filter| filter.dropped > 0);
        let dropped = Vec::from_iter(filters.map(|it| format!("{} {}", it.dropped, it.name)));
        if !dropped.is_empty() {
            let kept = manifest.documents;
            report.fact(
                "dropped",
                format!("{number}: {}; {kept} documents remain", dropped.join(", ")),
            );
        }
        if claimed.root.is_some_and(|root| root != manifest.root) {
            report.different(self.tokens(), "the text and the recipe give another root");
            return Ok(None);
        }
        report.equal(self.tokens());
        Ok(Some(out.to_owned()))
    }

    /// Names the files, with their formats, columns and splits.
    fn describe_files(&self, files: &[usize]) -> String {
        let inputs = Vec::from_iter(self.claimed.list.entries().iter().zip(files));
        let groups = inputs.chunk_by(|(a, _), (b, _)| {
            (&a.file.format, &a.columns, a.split) == (&b.file.format, &b.columns, b.split)
        });
        let describe = |group: &[(&InputEntry, &usize)]| {
            let InputEntry { file, columns, split } = group[0].0;
            let names = self.text.describe(&Vec::from_iter(group.iter().map(|(_, file)| **file)));
            let columns = columns.as_ref().map(|it| format!(": {it}")).unwrap_or_default();
            let format = abbreviate(&file.format, 20);
            let split =
                if split.is_train() { String::new() } else { format!(", only for {split}") };
            format!("{names} ({format}{columns}){split}")
        };
        Vec::from_iter(groups.map(describe)).join("; ")
    }

    /// The preparation with the first tokenizer and template that have the hashes in the recipe.
    fn find_preparation(
        &self,
        paths: &[PathBuf],
        tokenizers: &[TokenizerFile],
        report: &mut AuditReport,
    ) -> Result<Option<Preparation>, Error> {
        let Self { number, claimed: ClaimedDataset { recipe, list, copy, .. }, named, text } =
            *self;
        if recipe.tokenizer.is_none() {
            report.fact("tokenizer", format!("{number}: learned from its text"));
            self.report_options(None, report);
            return Ok(Some(Preparation::from_recipe(recipe, list, paths, None, None, &|_| {})?));
        }
        let copy_in = |dir: &Path| TokenizerFile {
            path: dir.join(TOKENIZER_FILE),
            source: TokenizerSource::AuthorsCopy,
        };
        let copies = Vec::from_iter(text.prepared(recipe).into_iter().chain(*copy).map(copy_in));
        let mut templates = vec![None, Some(Path::new(CHATML))];
        templates.extend(named.chat_template.as_deref().map(Some));
        for tokenizer in tokenizers.iter().chain(&copies).filter(|it| files::exists(&it.path)) {
            let path = Some(tokenizer.path.as_path());
            for &template in &templates {
                match Preparation::from_recipe(recipe, list, paths, path, template, &|_| {}) {
                    Ok(preparation) => {
                        self.report_tokenizer(tokenizer, template, report)?;
                        self.report_options(path, report);
                        return Ok(Some(preparation));
                    }
                    Err(DataError::Tokenizer { .. }) => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok(None)
    }

    fn report_tokenizer(
        &self,
        tokenizer: &TokenizerFile,
        template: Option<&Path>,
        report: &mut AuditReport,
    ) -> Result<(), Error> {
        let name = match &tokenizer.source {
            TokenizerSource::Parent => "the parent's".to_owned(),
            TokenizerSource::Dataset(number) => format!("that of dataset {number}"),
            TokenizerSource::Shared(numbers) => format!("learned from datasets {numbers}"),
            TokenizerSource::Named(name) => {
                report.named(format!("the tokenizer {}", name.display()));
                name.display().to_string()
            }
            TokenizerSource::AuthorsCopy => {
                report.on_authors_word(self.tokenizer_and_template(), name_tokenizer());
                return Ok(());
            }
        };
        let template = match template {
            _ if self.claimed.recipe.template.is_none() => String::new(),
            Some(file) if file != CHATML => {
                report.named(format!("the chat template {}", file.display()));
                format!(", with the chat template {}", file.display())
            }
            None if ChatTemplate::next_to(&tokenizer.path)?.is_some() => {
                ", with its own chat template".to_owned()
            }
            _ => format!(", with the built-in chat template {CHATML}"),
        };
        report.fact("tokenizer", format!("{}: {name}{template}", self.number));
        Ok(())
    }

    fn report_options(&self, tokenizer: Option<&Path>, report: &mut AuditReport) {
        let [own, defaults] = self.claimed.recipe.options_and_defaults(tokenizer);
        let options = changed_values(&own, &defaults);
        if !options.is_empty() {
            report.fact("options", format!("{}: {}", self.number, options.join(", ")));
        }
    }

    /// Checks a prepared dataset, which shows what was trained on but not where it came from.
    fn check_copy(&self, dir: &Path, report: &mut AuditReport) -> Result<Option<PathBuf>, Error> {
        let corpus = Corpus::open(dir)?;
        // A run need not read every token.
        let problem = match corpus.verify(&|_| {}) {
            Err(error) => one_line(&error),
            Ok(_) if self.claimed.root.is_some_and(|root| root != corpus.manifest().root) => {
                format!("{} has another root", dir.display())
            }
            Ok(_) => return Ok(Some(dir.to_owned())),
        };
        report.different(self.tokens(), problem);
        Ok(None)
    }

    fn tokens(&self) -> String {
        format!("the tokens of dataset {}", self.number)
    }

    fn tokenizer_and_template(&self) -> String {
        let template =
            if self.claimed.recipe.template.is_some() { " or chat template" } else { "" };
        format!("the tokenizer{template} of dataset {}", self.number)
    }
}

/// How the auditor names a tokenizer.
fn name_tokenizer() -> String {
    let tokenizer = naming::named("tokenizer").with("MODEL");
    let template = naming::named("chat_template").with("FILE");
    format!("{tokenizer} (and {template}, if that has another one)")
}

const CHATML: &str = "chatml";
