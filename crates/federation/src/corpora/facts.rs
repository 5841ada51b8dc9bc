//! What the files of a corpus say about it.

use std::collections::BTreeSet;
use std::path::Path;

use neuroshard_data::{Corpus, MASKED, Manifest};
use neuroshard_protocol::{CorpusSize, PublicCorpus};
use neuroshard_run::job::Error;

/// The size of a corpus, and its name and license unless its owner gives others.
pub(crate) struct CorpusFacts {
    pub name: String,
    pub size: CorpusSize,
    pub license: Option<String>,
}

impl CorpusFacts {
    /// Reads the manifest in `dir`, and at most a megabyte of its tokens.
    pub fn read(dir: &Path) -> Result<Self, Error> {
        let corpus = Corpus::open(dir)?;
        let manifest = corpus.manifest();
        let tokens = manifest.without_padding(manifest.tokens).max(1);
        let text_bytes = (tokens as f64 * sample_bytes_per_token(&corpus)?).round() as u64;
        Ok(Self {
            name: plain_name(&manifest.recipe.name),
            size: CorpusSize { tokens, text_bytes },
            license: stated_license(manifest),
        })
    }

    /// Whether its owner has `stated` the size truthfully. Another release may sample other tokens.
    pub fn has_size(&self, stated: CorpusSize) -> bool {
        let CorpusSize { tokens, text_bytes } = self.size;
        stated.tokens == tokens && stated.text_bytes.abs_diff(text_bytes) <= text_bytes / 20
    }
}

/// `name`, with a number if that `is_used`.
pub(crate) fn unused_name(name: &str, is_used: impl Fn(&str) -> bool) -> String {
    let stem = &name[..name.floor_char_boundary(PublicCorpus::MAX_NAME_BYTES - NUMBER_BYTES)];
    let mut free = name.to_owned();
    for number in 2.. {
        if !is_used(&free) {
            break;
        }
        free = format!("{stem}-{number}");
    }
    free
}

/// Over evenly spaced windows, which cover all of a small corpus. Prompts and padding are masked.
fn sample_bytes_per_token(corpus: &Corpus) -> Result<f64, Error> {
    let manifest = corpus.manifest();
    let stride = manifest.tokens.div_ceil(WINDOWS).max(WINDOW_TOKENS);
    let mut sample = Vec::new();
    let mut start = 0;
    for shard in corpus.shards() {
        while start < shard.tokens() {
            let mut window = vec![0; (shard.tokens() - start).min(WINDOW_TOKENS) as usize];
            shard.read(start, &mut window, manifest.vocab_size)?;
            sample.extend(window.into_iter().filter(|token| token & MASKED == 0));
            start += stride;
        }
        start -= shard.tokens();
    }
    Ok(corpus.tokenizer().text_bytes(&sample) as f64 / sample.len().max(1) as f64)
}

/// A dataset's own name may be any text, or empty.
fn plain_name(name: &str) -> String {
    let parts = name.split(|c: char| !PublicCorpus::is_letter(c) && !"_.".contains(c));
    let joined = Vec::from_iter(parts.filter(|part| !part.is_empty())).join("-");
    let mut plain = joined.trim_start_matches(['-', '_', '.']).to_owned();
    plain.truncate(plain.floor_char_boundary(PublicCorpus::MAX_NAME_BYTES));
    if PublicCorpus::check_name(&plain).is_ok() { plain } else { "text".to_owned() }
}

/// The licenses that its creator has recorded. None is claimed for inputs that have none.
fn stated_license(manifest: &Manifest) -> Option<String> {
    let stated = manifest.recipe.attributions.iter().filter(|it| !it.licence.trim().is_empty());
    let covered = stated.clone().map(|it| it.files).fold(0, u64::saturating_add);
    let mut parts = Vec::from_iter(BTreeSet::from_iter(stated.map(|it| it.licence.trim())));
    if parts.is_empty() {
        return None;
    }
    if covered < manifest.recipe.inputs.files.into() {
        parts.push("not stated for the rest");
    }
    let license = parts.join("; ");
    let fits = PublicCorpus::check_license(&license).is_ok();
    Some(if fits { license } else { "as its manifest states".to_owned() })
}

const WINDOWS: u64 = 256;
const WINDOW_TOKENS: u64 = 1024;
/// A hyphen and three digits: more than the corpora and proposals that one member can have.
const NUMBER_BYTES: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_file_name_gives_a_valid_name() {
        let names = ["my novels (2)", "--force", "романы", "", "private-1", &"a".repeat(99)];
        let longest = "a".repeat(64);
        assert_eq!(
            names.map(plain_name),
            ["my-novels-2", "force", "романы", "text", "text", &longest]
        );
        assert_eq!(plain_name(&"小".repeat(30)), "小".repeat(21));
        assert_eq!(plain_name("bü\u{202e}cher — हिन्दी"), "bü-cher-हिन्दी");
        assert_eq!(unused_name("text", |it| ["text", "text-2"].contains(&it)), "text-3");
        assert_eq!(PublicCorpus::check_name(&unused_name(&longest, |it| it == longest)), Ok(()));
    }
}
