//! The names under which a run reports its corpora and its evaluation texts.

use std::collections::HashSet;
use std::path::Path;

use crate::{CACHE_DIR, Config, Corpus, DatasetIdentity, Manifest, Recipe};

/// Gives out labels, and none twice.
#[derive(Debug, Default)]
pub(super) struct Labels(HashSet<String>);

impl Labels {
    /// `wanted`, or else that with the least number that is free.
    pub fn take(&mut self, wanted: &str) -> String {
        let mut label = wanted.to_owned();
        let mut number = 1;
        while !self.0.insert(label.clone()) {
            number += 1;
            label = format!("{wanted}-{number}");
        }
        label
    }

    /// The same for an evaluation text, which may have the name of a corpus.
    pub fn take_for_evaluation(&mut self, wanted: &str) -> String {
        self.take(&if self.0.contains(wanted) { format!("{wanted}-eval") } else { wanted.into() })
    }
}

impl Corpus {
    /// What its user calls it: the last part of the path or repository that was named. The name of
    /// a private text may tell what it is about.
    pub fn label(&self) -> String {
        label(self.dir(), Some(&self.manifest().recipe))
    }
}

impl Config {
    /// The label and the weight of each dataset. The `run` remembers those that are deleted.
    pub fn weighted_labels(&self, run: &Path) -> Vec<(String, u32)> {
        let remembered = DatasetIdentity::load_all(run).unwrap_or_default();
        let weights = self.dir.iter().map(|_| 1).chain(self.mixture.iter().map(|it| it.weight));
        let mut labels = Labels::default();
        let mut all = Vec::new();
        for (index, (dir, weight)) in self.dirs().zip(weights).enumerate() {
            let recipe = remembered.get(index).map(|it| it.recipe.clone());
            let recipe = recipe.or_else(|| Some(Manifest::load(dir).ok()?.recipe));
            all.push((labels.take(&label(dir, recipe.as_ref())), weight));
        }
        all
    }

    /// The labels under which the `run` reports the evaluation texts that have these `names`.
    pub fn evaluation_labels(&self, run: &Path, names: &[&str]) -> Vec<String> {
        let corpora = self.weighted_labels(run).into_iter().filter(|_| self.mixture.len() > 1);
        let mut labels = Labels(corpora.map(|(label, _)| label).collect());
        names.iter().map(|name| labels.take_for_evaluation(&plain_label(name))).collect()
    }
}

/// The [label](Corpus::label) of the dataset in `dir`, which need not be readable.
pub fn corpus_label(dir: &Path) -> String {
    label(dir, Manifest::load(dir).ok().as_ref().map(|manifest| &manifest.recipe))
}

/// The name of the directory or, if that is only a hash in the cache, the one in its `recipe`.
fn label(dir: &Path, recipe: Option<&Recipe>) -> String {
    let is_cached = dir.parent().is_some_and(|parent| parent.ends_with(CACHE_DIR));
    let name = match recipe.filter(|_| is_cached) {
        Some(recipe) => match recipe.options.hub.as_ref().filter(|hub| hub.subset != "default") {
            Some(hub) => format!("{}-{}", recipe.name, hub.subset),
            None => recipe.name.clone(),
        },
        None => dir.file_name().unwrap_or_default().to_string_lossy().into_owned(),
    };
    plain_label(&name)
}

/// `name` as a label. A slash would begin a group in TensorBoard.
pub(super) fn plain_label(name: &str) -> String {
    let plain = name.chars().map(|it| if it.is_control() || it == '/' { '_' } else { it });
    if name.is_empty() { "text".to_owned() } else { plain.take(MAX_CHARS).collect() }
}

const MAX_CHARS: usize = 40;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_texts_get_one_label() {
        let mut labels = Labels::default();
        assert_eq!(["a", "a-2", "a"].map(|it| labels.take(it)), ["a", "a-2", "a-3"]);
        let texts = ["a", "a", "b"].map(|it| labels.take_for_evaluation(it));
        assert_eq!(texts, ["a-eval", "a-eval-2", "b"]);
        assert_eq!(label(Path::new("data/a\n\x1b[2J"), None), "a__[2J");
    }
}
