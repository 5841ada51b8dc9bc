//! What a command says about each of its corpora: weights, names, licenses and owners.

use std::path::{Path, PathBuf};

use neuroshard_base::naming::{Name, named};
use neuroshard_protocol::{CorpusWeight, PublicCorpus};
use neuroshard_run::job::{Error, split_weight};

/// Names and licenses for corpora, which every member sees. Each is `CORPUS=VALUE`, or only the
/// value if it is meant for all. `CORPUS` is a text as it was named, or its file name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CorpusLabels {
    /// 1 to 64 letters, digits, `-`, `_`, `.`. Default: that of its folder, or `text`.
    pub names: Vec<String>,
    /// One line of up to 200 bytes. Default: what a prepared dataset states.
    pub licenses: Vec<String>,
}

/// One corpus of a command.
#[derive(Clone, Debug, Default)]
pub(crate) struct RequestedCorpus {
    /// Its files as they were named, or the name that it has already.
    arguments: Vec<PathBuf>,
    pub weight: Option<f64>,
    pub name: Option<String>,
    pub license: Option<String>,
    /// A member, as the command has named it.
    pub owner: Option<String>,
}

impl RequestedCorpus {
    /// As for a run: one corpus for each of `arguments` if they have weights, or else one for all.
    pub fn from_arguments(arguments: &[PathBuf]) -> Vec<Self> {
        let parts = Vec::from_iter(arguments.iter().map(|it| split_weight(it)));
        if parts.iter().all(|(_, weight)| weight.is_none()) {
            return vec![Self { arguments: arguments.to_vec(), ..Self::default() }];
        }
        parts.into_iter().map(|(name, weight)| Self { weight, ..Self::from_name(name) }).collect()
    }

    pub fn from_name(name: impl Into<PathBuf>) -> Self {
        Self { arguments: vec![name.into()], ..Self::default() }
    }

    /// Gives `corpora` their `labels` and `owners`. This needs no text, so it precedes the hours
    /// that a preparation can take.
    pub fn label(
        corpora: &mut [Self],
        labels: &CorpusLabels,
        owners: &[String],
    ) -> Result<(), Error> {
        for text in &labels.names {
            let flag = named("CorpusLabels::names");
            let (name, selected) = select(corpora, text, &flag)?;
            PublicCorpus::check_name(name).map_err(|error| Error::invalid(&flag, error))?;
            let [index] = selected[..] else {
                return Err(Error::invalid(
                    &flag,
                    format!("say which corpus, as in CORPUS={name}"),
                ));
            };
            corpora[index].name = Some(name.to_owned());
        }
        for text in &labels.licenses {
            let flag = named("CorpusLabels::licenses");
            let (license, selected) = select(corpora, text, &flag)?;
            PublicCorpus::check_license(license).map_err(|error| Error::invalid(&flag, error))?;
            for index in selected {
                corpora[index].license = Some(license.to_owned());
            }
        }
        for text in owners {
            let (owner, selected) = select(corpora, text, &named("GenesisConfig::owners"))?;
            for index in selected {
                corpora[index].owner = Some(owner.to_owned());
            }
        }
        Ok(())
    }

    pub fn has_labels(&self) -> bool {
        self.name.is_some() || self.license.is_some()
    }

    fn is_called(&self, key: &str) -> bool {
        let is_key = |path: &PathBuf| {
            let parts = [path.file_name(), path.file_stem(), path.file_prefix()];
            path == Path::new(key) || parts.contains(&Some(key.as_ref()))
        };
        self.arguments.iter().any(is_key)
    }
}

/// A weight as a user has given it. Zero removes a corpus.
pub(crate) fn parse_weight(weight: f64, flag: &str) -> Result<CorpusWeight, Error> {
    CorpusWeight::try_from(weight).map_err(|error| Error::invalid(flag, error))
}

/// The value in `text`, which is `[CORPUS=]VALUE`, and the indices of the `corpora` that get it.
fn select<'a>(
    corpora: &[RequestedCorpus],
    text: &'a str,
    flag: &Name,
) -> Result<(&'a str, Vec<usize>), Error> {
    // A path such as year=2024 has this sign too.
    for (at, _) in text.match_indices('=') {
        let key = &text[..at];
        let value = &text[at + 1..];
        let found = Vec::from_iter((0..corpora.len()).filter(|it| corpora[*it].is_called(key)));
        match found.len() {
            0 => {}
            1 => return Ok((value, found)),
            _ => {
                return Err(Error::invalid(
                    flag,
                    format!("{key} names several corpora; write a whole path"),
                ));
            }
        }
    }
    // The address of a license can have one as well.
    match text.split_once('=').filter(|(key, _)| !key.contains([' ', ':'])) {
        Some((key, _)) => Err(Error::invalid(flag, format!("{key} is none of the corpora"))),
        None => Ok((text, Vec::from_iter(0..corpora.len()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn label(names: &[&str], licenses: &[&str]) -> Result<Vec<RequestedCorpus>, Error> {
        let paths = ["a/novels.txt.gz", "a/year=2024", "b/year=2024"];
        let mut corpora = paths.map(RequestedCorpus::from_name).to_vec();
        let owned = |texts: &[&str]| texts.iter().map(|it| (*it).to_owned()).collect();
        let labels = CorpusLabels { names: owned(names), licenses: owned(licenses) };
        RequestedCorpus::label(&mut corpora, &labels, &[]).map(|()| corpora)
    }

    #[test]
    fn a_label_is_for_the_corpus_that_it_names_or_else_for_all() {
        let address = "https://a.example/terms?v=2";
        let corpora = label(&["novels=prose"], &[address, "b/year=2024=MIT"]).unwrap();
        let names = Vec::from_iter(corpora.iter().map(|it| it.name.as_deref()));
        assert_eq!(names, [Some("prose"), None, None]);
        let licenses = Vec::from_iter(corpora.iter().filter_map(|it| it.license.as_deref()));
        assert_eq!(licenses, [address, address, "MIT"]);
    }

    #[test]
    fn a_label_that_is_mistyped_ambiguous_or_no_plain_text_is_refused() {
        for name in ["prose", "novels=", "novels=a b", "novels=-x", "novels=private-1"] {
            assert!(label(&[name], &[]).is_err(), "{name}");
        }
        for license in ["novles=MIT", "year=2024=MIT", "", "MIT\x1b[2J", "a\nb", "\u{202e}TIM"] {
            assert!(label(&[], &[license]).is_err(), "{license:?}");
        }
    }
}
