//! Learns again a tokenizer that several datasets have got from their texts together.

use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_base::files;
use neuroshard_data::{Manifest, SharedTokenizer, Tokenizer};
use neuroshard_run::job::{Error, TOKENIZER_FILE, show_progress};

use super::ClaimedDataset;
use super::text::NamedText;

/// The datasets whose texts may give one tokenizer.
pub(super) struct TokenizerGroup<'a> {
    hash: Hash,
    /// Each with its number, from 1.
    members: Vec<(usize, &'a ClaimedDataset<'a>)>,
    /// Whether their recipes say so. If not, their author may have prepared all their files as one
    /// dataset, and then each with the tokenizer of that.
    is_recorded: bool,
}

impl<'a> TokenizerGroup<'a> {
    /// Those among `claimed` that may have made the tokenizer with this `hash`.
    pub fn find(claimed: &'a [ClaimedDataset<'a>], hash: Hash) -> Option<Self> {
        let has_it = |(_, it): &(usize, &ClaimedDataset<'_>)| {
            it.recipe.tokenizer == Some(hash) && it.recipe.version == Manifest::VERSION
        };
        let mut members = Vec::from_iter((1..).zip(claimed).filter(has_it));
        let is_recorded = members.iter().any(|(_, it)| it.recipe.options.shares_tokenizer);
        members.retain(|(_, it)| it.recipe.options.shares_tokenizer == is_recorded);
        (members.len() > 1).then_some(Self { hash, members, is_recorded })
    }

    pub fn is_recorded(&self) -> bool {
        self.is_recorded
    }

    /// The numbers of its datasets, for the report.
    pub fn numbers(&self) -> String {
        Vec::from_iter(self.members.iter().map(|(number, _)| number.to_string())).join(", ")
    }

    /// Learns the tokenizer from the auditor's `text`, into the new directory `out`. `None` if some
    /// of that is missing, or gives another tokenizer.
    pub fn learn(&self, text: &NamedText, out: &Path) -> Result<Option<PathBuf>, Error> {
        let mut paths = Vec::new();
        for (_, member) in &self.members {
            let files: Option<Vec<_>> = text.select(member.list).into_iter().collect();
            let Some(files) = files else { return Ok(None) };
            paths.push(text.paths(&files));
        }
        let all = paths.concat();
        let members = self.members.iter().map(|(_, member)| *member);
        let texts = if self.is_recorded {
            let datasets = members.zip(&paths).map(|(it, paths)| (it.recipe, it.list, &paths[..]));
            SharedTokenizer::from_recipes(datasets)
        } else {
            // Only its size is taken from the author's copy.
            let first = self.members[0].1;
            let copy = first.copy.and_then(|dir| Tokenizer::load(&dir.join(TOKENIZER_FILE)).ok());
            let size = copy.map_or(0, |it| it.vocab_size());
            SharedTokenizer::from_joined_inputs(first.recipe, size, members.map(|it| it.list), &all)
        };
        // Text and chats, for one, cannot be joined. A file that cannot be read is reported later.
        let learned = texts.and_then(|it| show_progress(&all, |show| it.learn(show)));
        let Some(tokenizer) = learned.ok().filter(|it| it.hash() == self.hash) else {
            return Ok(None);
        };
        files::create_dir(out, 0o777)?;
        let path = out.join(TOKENIZER_FILE);
        files::replace(&path, tokenizer.json())?;
        Ok(Some(path))
    }
}
