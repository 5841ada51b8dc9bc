//! What a federation trains on, and how an amendment changes that (docs/internals/ledger.md).

mod corpus;

use std::collections::BTreeSet;
use std::io;

use borsh::{BorshDeserialize, BorshSerialize};
pub use corpus::{CorpusEntry, CorpusSize, CorpusWeight, PublicCorpus, Visibility};
use serde::{Deserialize, Serialize};

use crate::rules::require_range;
use crate::{BlobRef, Charter, Member, Members, Rules, RulesError, Seat};

/// The maximum number of datasets in a mixture.
const MAX_SOURCES: usize = 64;

/// The public corpora of a charter. The genesis file chooses the variant for good.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Corpora {
    /// A mixture that amendments replace as a whole. Empty: the genesis dataset alone.
    Unnamed(Vec<DataSource>),
    /// Entries that amendments add and change one at a time, oldest first.
    Named(Vec<PublicCorpus>),
}

/// What an amendment does to the [`Corpora`].
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum DataChange {
    #[default]
    None,
    /// Replaces the mixture of a federation without names.
    Mixture(Vec<DataSource>),
    /// Adds a corpus. Nobody can back this unless its owner does.
    Offer(PublicCorpus),
    /// Sets the weight of the corpus with these files. Zero removes it.
    Weight { bundle: BlobRef, weight: CorpusWeight },
    /// Sets the name and the license of that corpus. Like an offer, this needs its owner.
    Labels { bundle: BlobRef, name: String, license: Option<String> },
}

/// A dataset in the training mixture.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize,
)]
pub struct DataSource {
    /// The index of its files.
    pub bundle: BlobRef,
    /// Its share of the sequences, relative to the other sources; at least 1.
    pub weight: u32,
    /// The member that is paid when it is trained on.
    pub contributor: Seat,
}

impl Corpora {
    /// The entries, unless the federation has no names.
    pub fn named(&self) -> Option<&[PublicCorpus]> {
        match self {
            Self::Named(corpora) => Some(corpora),
            Self::Unnamed(_) => None,
        }
    }

    /// The entry with these files.
    pub fn find(&self, bundle: BlobRef) -> Option<&PublicCorpus> {
        self.named()?.iter().find(|corpus| corpus.bundle == bundle)
    }

    /// The mixture of a round. It is empty for the genesis dataset alone.
    pub fn planned(&self, rules: &Rules) -> Vec<DataSource> {
        let corpora = match self {
            Self::Unnamed(sources) => return sources.clone(),
            Self::Named(corpora) => corpora,
        };
        let weights = corpora.iter().map(|corpus| corpus.weight.0);
        let divisor = weights.fold(0, greatest_common_divisor).max(1);
        let sources = Vec::from_iter(corpora.iter().map(|corpus| DataSource {
            bundle: corpus.bundle,
            weight: corpus.weight.0 / divisor,
            contributor: corpus.owner,
        }));
        if sources == rules.data.as_slice() { Vec::new() } else { sources }
    }

    /// The corpora after `change`, in a charter with these `members`.
    pub(crate) fn amended(
        &self,
        change: &DataChange,
        members: &Members,
    ) -> Result<Self, RulesError> {
        let invalid = |why| Err(RulesError::Invalid(why));
        match (self, change) {
            (_, DataChange::None) => Ok(self.clone()),
            (Self::Unnamed(_), DataChange::Mixture(sources)) => {
                require_count(sources.len())?;
                Ok(Self::Unnamed(sources.clone()))
            }
            (Self::Unnamed(_), _) => invalid("this federation's genesis file has no [[corpora]]"),
            (Self::Named(_), DataChange::Mixture(_)) => {
                invalid("a proposal adds or changes one corpus, and cannot replace the mixture")
            }
            (Self::Named(corpora), DataChange::Offer(corpus)) => {
                let may_own = |member: &Member| !member.is_removed() && !member.is_volunteer();
                if !members.get(corpus.owner).is_some_and(may_own) {
                    return Err(RulesError::UnknownSeat(corpus.owner));
                }
                Ok(Self::Named([&corpora[..], std::slice::from_ref(corpus)].concat()))
            }
            (Self::Named(corpora), &DataChange::Weight { bundle, weight }) => {
                let mut next = corpora.clone();
                find_mut(&mut next, bundle)?.weight = weight;
                next.retain(|corpus| corpus.weight > CorpusWeight::ZERO);
                if next.is_empty() {
                    return invalid("the last public corpus cannot be removed; add another first");
                }
                Ok(Self::Named(next))
            }
            (Self::Named(corpora), DataChange::Labels { bundle, name, license }) => {
                let mut next = corpora.clone();
                let corpus = find_mut(&mut next, *bundle)?;
                corpus.name.clone_from(name);
                corpus.license.clone_from(license);
                Ok(Self::Named(next))
            }
        }
    }

    pub(crate) fn check(&self) -> Result<(), RulesError> {
        let invalid = |why| Err(RulesError::Invalid(why));
        match self {
            Self::Unnamed(sources) => {
                let are_weighted = sources.iter().all(|source| source.weight > 0);
                if !are_weighted || !are_distinct(sources.iter().map(|it| it.bundle.hash)) {
                    return invalid("a mixture has different datasets, with weights above 0");
                }
            }
            Self::Named(corpora) => {
                require_count(corpora.len())?;
                corpora.iter().try_for_each(PublicCorpus::check)?;
                if !are_distinct(corpora.iter().map(|it| it.bundle.hash)) {
                    return invalid("the federation has this text already, as another corpus");
                }
                if !are_distinct(corpora.iter().map(|it| (it.owner, &it.name))) {
                    return invalid("two corpora of one owner need different names");
                }
            }
        }
        Ok(())
    }
}

impl Default for Corpora {
    fn default() -> Self {
        Self::Unnamed(Vec::new())
    }
}

/// An unnamed mixture is only its list, as stored ledgers have it. Names follow `NAMED`.
impl BorshSerialize for Corpora {
    fn serialize<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        match self {
            Self::Unnamed(sources) => BorshSerialize::serialize(sources, writer),
            Self::Named(corpora) => BorshSerialize::serialize(&(NAMED, corpora), writer),
        }
    }
}

impl BorshDeserialize for Corpora {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Self> {
        match u32::deserialize_reader(reader)? {
            NAMED => Vec::deserialize_reader(reader).map(Self::Named),
            length => {
                let sources = (0..length).map(|_| DataSource::deserialize_reader(reader));
                sources.collect::<io::Result<_>>().map(Self::Unnamed)
            }
        }
    }
}

impl DataChange {
    /// The datasets that it names, and that a voter must therefore have verified.
    pub fn bundles(&self) -> Vec<BlobRef> {
        match self {
            Self::None | Self::Weight { .. } | Self::Labels { .. } => Vec::new(),
            Self::Mixture(sources) => sources.iter().map(|source| source.bundle).collect(),
            Self::Offer(corpus) => vec![corpus.bundle],
        }
    }

    /// The owner of the one corpus that it adds to or changes in `corpora`.
    pub fn owner(&self, corpora: &Corpora) -> Option<Seat> {
        match self {
            Self::None | Self::Mixture(_) => None,
            Self::Offer(corpus) => Some(corpus.owner),
            Self::Weight { bundle, .. } | Self::Labels { bundle, .. } => {
                corpora.find(*bundle).map(|corpus| corpus.owner)
            }
        }
    }

    /// What it does to `corpora`, one line each. `owner` gives the name of a seat.
    pub(crate) fn describe(
        &self,
        corpora: &Corpora,
        owner: &dyn Fn(&Seat) -> String,
    ) -> Vec<String> {
        let corpus = |bundle: &BlobRef| match corpora.find(*bundle) {
            Some(corpus) => format!("{} of {}", corpus.name, owner(&corpus.owner)),
            None => format!("{:.32}", bundle.hash.to_string()),
        };
        match self {
            Self::None => Vec::new(),
            Self::Mixture(sources) => {
                let all: u64 = sources.iter().map(|source| u64::from(source.weight)).sum();
                let line = |DataSource { bundle, weight, contributor }: &DataSource| {
                    let hash = bundle.hash.to_string();
                    format!("{weight}/{all} of the data: {hash:.32} from {}", owner(contributor))
                };
                sources.iter().map(line).collect()
            }
            Self::Offer(PublicCorpus { name, owner: seat, weight, bundle, .. }) => {
                let owner = owner(seat);
                let hash = bundle.hash.to_string();
                vec![format!(
                    "add the corpus {name} of {owner}: weight {weight}, dataset {hash:.32}"
                )]
            }
            Self::Weight { bundle, weight: CorpusWeight::ZERO } => {
                vec![format!("remove the corpus {}", corpus(bundle))]
            }
            Self::Weight { bundle, weight } => {
                vec![format!("give the corpus {} the weight {weight}", corpus(bundle))]
            }
            Self::Labels { bundle, name, license } => {
                let license = license
                    .as_ref()
                    .map_or("no license".into(), |it| format!("the license {it:?}"));
                vec![format!("list the corpus {} as {name}, with {license}", corpus(bundle))]
            }
        }
    }
}

impl Charter {
    /// The data mixture. Empty if nodes do not share the genesis dataset.
    pub fn sources(&self, rules: &Rules) -> Vec<DataSource> {
        let planned = self.corpora.planned(rules);
        if planned.is_empty() { Vec::from_iter(rules.data) } else { planned }
    }

    /// The public corpora in the order of [`Self::sources`], and then the private ones. Those
    /// follow from the grants, so no amendment can name them or tell anything about them.
    pub fn corpus_entries(&self, rules: &Rules) -> Vec<CorpusEntry> {
        let mut entries = match &self.corpora {
            Corpora::Named(corpora) => corpora.iter().map(CorpusEntry::from_public).collect(),
            Corpora::Unnamed(_) => {
                let sources = self.sources(rules);
                let largest = sources.iter().map(|it| u64::from(it.weight)).fold(1, u64::max);
                let unit = largest.div_ceil(*CorpusWeight::RANGE.end() as u64);
                Vec::from_iter(sources.iter().map(|it| CorpusEntry::from_source(it, unit)))
            }
        };
        let private = self.members.iter().filter(|it| it.grant.is_private && it.is_trainer());
        entries.extend(private.map(CorpusEntry::from_private_member));
        entries
    }
}

fn find_mut(
    corpora: &mut [PublicCorpus],
    bundle: BlobRef,
) -> Result<&mut PublicCorpus, RulesError> {
    let found = corpora.iter_mut().find(|corpus| corpus.bundle == bundle);
    found.ok_or(RulesError::Invalid("the federation has no such corpus"))
}

fn require_count(datasets: usize) -> Result<(), RulesError> {
    require_range("the number of datasets", datasets as u64, 1..=MAX_SOURCES as u64)
}

fn are_distinct<T: Ord>(mut values: impl Iterator<Item = T>) -> bool {
    let mut seen = BTreeSet::new();
    values.all(|value| seen.insert(value))
}

fn greatest_common_divisor(a: u32, b: u32) -> u32 {
    if b == 0 { a } else { greatest_common_divisor(b, a % b) }
}

/// No list has this length.
const NAMED: u32 = u32::MAX;
