//! A corpus as members and voters see it.

use neuroshard_base::units::format_si;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_protocol::{CorpusEntry, Seat, Visibility};

/// A corpus, and how it compares with the others of its federation.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ListedCorpus {
    /// Its name, owner, weight, visibility, size and license.
    pub entry: CorpusEntry,
    /// The name of its owner.
    pub owner_name: String,
    /// Its part of the public text that is trained on, from 0 to 1. `None` if it is private.
    pub share: Option<f64>,
    /// Its tokens per byte, divided by those of the corpus that the tokenizer fits best among the
    /// others. With 1.5, the same amount of its text takes half as much compute again. `None` if no
    /// other has a size.
    pub relative_tokens: Option<f64>,
}

impl ListedCorpus {
    /// The corpora with which a federation begins.
    pub fn from_genesis(genesis: &Genesis) -> Vec<Self> {
        let name = |seat: Seat| genesis.members.get(seat.0 as usize).map(|it| it.name.clone());
        Self::list(&genesis.corpus_entries(), &name)
    }

    /// `name` gives that of a seat's member, if it has one.
    pub(crate) fn list(
        entries: &[CorpusEntry],
        name: &dyn Fn(Seat) -> Option<String>,
    ) -> Vec<Self> {
        let is_public = |entry: &CorpusEntry| entry.visibility == Visibility::Public;
        let total: f64 = entries.iter().filter(|it| is_public(it)).map(|it| it.weight.get()).sum();
        let list = |entry: &CorpusEntry| {
            let others = entries.iter().filter(|other| *other != entry).filter_map(|it| it.size);
            let best = others.map(|size| size.bytes_per_token()).reduce(f64::max);
            let own = entry.size.map(|size| size.bytes_per_token()).filter(|own| *own > 0.0);
            Self {
                entry: entry.clone(),
                owner_name: name(entry.owner).unwrap_or_else(|| "a former member".to_owned()),
                share: is_public(entry).then(|| entry.weight.get() / total),
                relative_tokens: best.zip(own).map(|(best, own)| best / own),
            }
        };
        entries.iter().map(list).collect()
    }

    /// Its name and owner, and then [`Self::facts`].
    pub fn line(&self) -> String {
        let Self { entry, owner_name, .. } = self;
        match entry.visibility {
            Visibility::Public => {
                format!("{} of {owner_name}: weight {}, {}", entry.name, entry.weight, self.facts())
            }
            Visibility::Private => format!("{} of {owner_name}: {}", entry.name, self.facts()),
        }
    }

    /// Its share, its size and its license, for display.
    pub fn facts(&self) -> String {
        let Some(share) = self.share else {
            return "only its owner can read it, and trains on nothing else".to_owned();
        };
        let share = format!("{:.0}% of the public text", 100.0 * share);
        let Some(size) = self.entry.size else { return share };
        // In quotes, so that it cannot pose as a statement of this program.
        let license =
            self.entry.license.as_ref().map_or("not stated".into(), |it| format!("{it:?}"));
        let tokens = format_si(size.tokens as f64, "");
        format!(
            "{share}, {tokens} tokens, {}, license {license}",
            format_si(size.text_bytes as f64, "B")
        )
    }

    /// How well the federation's tokenizer fits it, for display. `None` without a size.
    pub fn tokenizer_fit(&self) -> Option<String> {
        let fit = format!(
            "the tokenizer gives it {:.2} bytes per token",
            self.entry.size?.bytes_per_token()
        );
        Some(match self.relative_tokens.map(|ratio| (100.0 * (ratio - 1.0)).round()) {
            None => fit,
            Some(more @ 1.0..) => {
                format!("{fit}, so it takes {more}% more tokens than the best-fitted corpus")
            }
            Some(_) => format!("{fit}, and fits no other corpus better"),
        })
    }
}
