//! The texts of a run, by name and by contents, so that runs are compared only on the same text.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use neuroshard_base::metrics::TextScore;
use neuroshard_base::units::format_number;
use neuroshard_data::{ChoiceTask, Config, DatasetIdentity, Manifest, corpus_label};
use serde_json::Value;

use super::settings::{DATA, DATA_HASH, FlatSettings, path_ending};

/// A text as a table shows it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct NamedText {
    pub name: String,
    /// Equal for the same text, wherever it is stored and however it is tokenized.
    pub identity: String,
}

impl NamedText {
    /// A text of which only the name is known.
    pub fn by_name(name: &str) -> Self {
        Self { name: name.to_owned(), identity: format!("named {name}") }
    }
}

/// The corpora that a run trains on, and the texts that it only evaluates.
#[derive(Debug, Default)]
pub(super) struct RunTexts {
    corpora: Vec<RunCorpus>,
    evaluated: Vec<NamedText>,
}

#[derive(Debug)]
struct RunCorpus {
    text: NamedText,
    weight: f64,
    dataset_hash: Option<String>,
    /// `None` if its dataset is not on this machine.
    tokens: Option<u64>,
}

impl RunTexts {
    /// Those of the run in `dir`, which remembers its corpora even if their datasets are gone.
    pub fn read(dir: &Path, data: &Config) -> Self {
        let recorded = DatasetIdentity::load_all(dir).unwrap_or_default();
        let mut corpora = Vec::new();
        for (path, (name, weight)) in data.dirs().zip(data.weighted_labels(dir)) {
            let manifest = Manifest::load(path).ok();
            let present = || manifest.as_ref().map(DatasetIdentity::new);
            let found = recorded.get(corpora.len()).cloned().or_else(present);
            let inputs = found.as_ref().map(|it| &it.recipe.inputs).filter(|it| it.files > 0);
            let identity = inputs.map_or_else(|| path_ending(path, 1), |it| it.hash.to_string());
            corpora.push(RunCorpus {
                text: NamedText { name, identity },
                weight: f64::from(weight),
                dataset_hash: found.map(|found| found.hash.to_string()),
                tokens: manifest.map(|manifest| manifest.tokens),
            });
        }
        let evaluated = |path: &Path| {
            if let Ok(Some(task)) = ChoiceTask::open_in(&data.storage, path) {
                return NamedText { identity: format!("task {}", task.id()), name: task.name };
            }
            let name = corpus_label(path);
            match Manifest::load(path) {
                Ok(it) => NamedText { name, identity: format!("all {}", it.recipe.inputs.hash) },
                Err(_) => NamedText { name, identity: path.to_string_lossy().into_owned() },
            }
        };
        let mut evaluated = Vec::from_iter(data.validation.iter().map(|path| evaluated(path)));
        let names = Vec::from_iter(evaluated.iter().map(|text| text.name.as_str()));
        let labels = data.evaluation_labels(dir, &names);
        evaluated.iter_mut().zip(labels).for_each(|(text, label)| text.name = label);
        Self { corpora, evaluated }
    }

    /// Puts the names of the texts in place of their paths.
    pub fn name_in(&self, settings: &mut FlatSettings) {
        settings.retain(|key, _| key != "data.dir" && !key.starts_with("data.mixture"));
        if !self.corpora.is_empty() {
            settings.insert(DATA.into(), self.training_data().name.into());
        }
        let hashes = self.corpora.iter().map(|corpus| corpus.dataset_hash.as_ref()?.get(..8));
        if let Some(hashes) = Option::<Vec<_>>::from_iter(hashes).filter(|it| !it.is_empty()) {
            settings.insert(DATA_HASH.into(), hashes.join(" ").into());
        }
        if let Some(paths) = settings.get_mut("data.validation") {
            *paths = Value::from_iter(self.evaluated.iter().map(|text| text.name.as_str()));
        }
    }

    /// What the run trains on, such as `novels=0.7 code=0.3`.
    pub fn training_data(&self) -> NamedText {
        if let [only] = &self.corpora[..] {
            return only.text.clone();
        }
        let total: f64 = self.corpora.iter().map(|corpus| corpus.weight).sum();
        let part = |text: &str, weight: f64| format!("{text}={}", format_number(weight / total, 4));
        let names = self.corpora.iter().map(|it| part(&it.text.name, it.weight));
        let identities = self.corpora.iter().map(|it| part(&it.text.identity, it.weight));
        NamedText {
            name: Vec::from_iter(names).join(" "),
            identity: Vec::from_iter(BTreeSet::from_iter(identities)).join(" "),
        }
    }

    /// The text of a score with this `label`, or without one, all the held-out text of the run.
    pub fn scored(&self, label: Option<&str>) -> NamedText {
        let Some(label) = label else {
            let all = self.training_data();
            return match self.corpora.len() {
                0 => NamedText::by_name(HELD_OUT),
                1 => all,
                _ => NamedText { name: "mixture".into(), ..all },
            };
        };
        if let Some(own) = label.strip_suffix(TextScore::TRAINED_TEXT) {
            let is_only = matches!(&self.corpora[..], [only] if only.text.name == own);
            let identity =
                self.scored((!is_only).then_some(own)).identity + TextScore::TRAINED_TEXT;
            return NamedText { name: label.to_owned(), identity };
        }
        let corpora = Vec::from_iter(self.corpora.iter().map(|corpus| &corpus.text));
        let mut mixed = corpora.iter().copied().filter(|_| corpora.len() > 1);
        // Earlier releases wrote `0-books` and `validation-0-wiki`.
        let numbered = || match label.strip_prefix("validation-") {
            Some(rest) => self.evaluated.get(rest.split_once('-')?.0.parse::<usize>().ok()?),
            None => corpora.get(label.split_once('-')?.0.parse::<usize>().ok()?).copied(),
        };
        let named = mixed.find(|text| text.name == label);
        let named = named.or_else(|| self.evaluated.iter().find(|text| text.name == label));
        // Two runs whose texts are gone may still have used one name for different ones.
        let unknown =
            || NamedText { name: label.into(), identity: format!("{:?} {label}", self.evaluated) };
        named.or_else(numbered).cloned().unwrap_or_else(unknown)
    }

    /// Whether the score with this `label` is that of one of its corpora.
    pub fn is_corpus(&self, label: &str) -> bool {
        let name = label.strip_suffix(TextScore::TRAINED_TEXT).unwrap_or(label);
        self.corpora.iter().any(|corpus| corpus.text.name == name)
    }

    /// How often a run of this many `tokens` reads the corpus that it repeats most, if known.
    pub fn epochs(&self, tokens: u64) -> Option<f64> {
        let total: f64 = self.corpora.iter().map(|corpus| corpus.weight).sum();
        let epochs = |it: &RunCorpus| Some(it.weight / total * tokens as f64 / it.tokens? as f64);
        Option::<Vec<_>>::from_iter(self.corpora.iter().map(epochs))?.into_iter().reduce(f64::max)
    }
}

/// A name for each of `texts`: the same for copies of one text, and another for every other text.
pub(super) fn distinct_names(texts: &[&NamedText]) -> Vec<String> {
    let mut by_identity = BTreeMap::new();
    let mut uses = BTreeMap::new();
    let name = |text: &&NamedText| {
        let new = || {
            let count: &mut u64 = uses.entry(text.name.clone()).or_default();
            *count += 1;
            if *count == 1 { text.name.clone() } else { format!("{} ({count})", text.name) }
        };
        by_identity.entry(text.identity.clone()).or_insert_with(new).clone()
    };
    texts.iter().map(name).collect()
}

/// What a run's own held-out text is called if its name is unknown or private.
pub(super) const HELD_OUT: &str = "held-out";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_share_a_name_and_namesakes_do_not() {
        let texts = [("a", "1"), ("copy", "1"), ("a", "2"), ("b", "3")]
            .map(|(name, identity)| NamedText { name: name.into(), identity: identity.into() });
        assert_eq!(distinct_names(&Vec::from_iter(&texts)), ["a", "a", "a (2)", "b"]);
    }

    #[test]
    fn mixtures_are_the_same_only_with_the_same_shares() {
        let read = |first: &str, second: &str| {
            let data = format!(
                "mixture = [{{ dir = '/none/novels', weight = {first} }}, \
                 {{ dir = '/none/code', weight = {second} }}]\nvalidation = ['/none/wiki']"
            );
            RunTexts::read("/none".as_ref(), &toml::from_str(&data).unwrap())
        };
        let texts = read("7", "3");
        assert_eq!(texts.training_data().name, "novels=0.7 code=0.3");
        assert_eq!(texts.scored(None), read("70", "30").scored(None));
        assert_ne!(texts.scored(None), read("1", "1").scored(None));
        assert_eq!(texts.scored(Some("1-code")), read("1", "1").scored(Some("code")));
        assert_eq!(texts.scored(Some("validation-0-wiki")).name, "wiki");
    }
}
