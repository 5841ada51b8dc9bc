//! What a model passes on to every model that is derived from it.

use std::collections::BTreeSet;
use std::path::Path;

use neuroshard_base::files;
use neuroshard_base::format::json_in_order;
use neuroshard_formats::checkpoint::{Attachment, SavedCheckpoint};
use neuroshard_formats::export;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    ChainSummary, ExportLocation, ExportManifest, ExportWriter, FederationBudget, FederationOrigin,
    InheritedConviction, KeptWork, ModelOrigin,
};
use crate::{Error, PrivacyStatement};

/// What the users of a model should know about it and its ancestors. A checkpoint has it in its
/// attachments, and an export in its manifest.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Lineage {
    /// At most this many updates came from volunteers.
    pub volunteer_updates: u64,
    /// Those among them that came with a public code, according to their hosts.
    pub anonymous_updates: u64,
    /// Whether a federation's initial weights include an earlier LoRA adapter.
    pub has_merged_adapter: bool,
    /// The guarantee of differential privacy, rounded up.
    pub privacy: Option<PrivacyStatement>,
    /// The proven fraud in the federations that it comes from.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub convictions: Vec<InheritedConviction>,
    /// The work of convicted members that it has by a vote of the operators.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub kept_work: BTreeSet<KeptWork>,
    /// Whether it comes from a federation's weights that were taken without asking if they are
    /// clean.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unchecked: bool,
    /// Whether a private member of a federation has trained it, on a text that nothing names, or
    /// may have.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_private_work: bool,
    /// What those federations have spent, oldest first. Earlier releases have recorded none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub budgets: Vec<FederationBudget>,
    /// Whether a run has read the text of such a member without noise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reveals_private_text: bool,
}

impl Lineage {
    /// Its file among the attachments.
    pub const FILE: &str = "neuroshard-lineage.json";

    /// # Errors
    /// If an attachment is damaged.
    pub fn from_checkpoint(saved: &SavedCheckpoint) -> Result<Self, Error> {
        let privacy = PrivacyStatement::from_checkpoint(saved)?.map(round_up);
        let mut lineage =
            Self { privacy, ..saved.json_attachment(Self::FILE)?.unwrap_or_default() };
        lineage.reveals_private_text |= super::run_origin::reveals_private_text(saved);
        let origin: Option<FederationOrigin> = saved.json_attachment(FederationOrigin::FILE)?;
        lineage.add_origin(origin.as_ref());
        Ok(lineage)
    }

    /// Like [`Self::from_checkpoint`], for the `files` of a model that no run has trained.
    ///
    /// # Errors
    /// If a file is damaged, or from a newer release.
    pub fn from_model_files(files: &[Attachment]) -> Result<Self, Error> {
        let find = |name: &str| files.iter().find(|file| file.name == name);
        let privacy = find(PrivacyStatement::FILE).map(Attachment::parse_json).transpose()?;
        let mut lineage = Self { privacy: privacy.map(round_up), ..Self::from_attachments(files)? };
        let origin: Option<FederationOrigin> =
            find(FederationOrigin::FILE).map(Attachment::parse_json).transpose()?;
        lineage.add_origin(origin.as_ref());
        Ok(lineage)
    }

    fn add_origin(&mut self, origin: Option<&FederationOrigin>) {
        if let Some(origin) = origin.filter(|origin| origin.has_private_work()) {
            self.add_private_work(origin);
        }
    }

    /// That in the files of a federation's model, which has no privacy guarantee.
    ///
    /// # Errors
    /// If it is damaged, or from a newer release.
    pub fn from_attachments(files: &[Attachment]) -> Result<Self, Error> {
        let file = files.iter().find(|file| file.name == Self::FILE);
        Ok(file.map(Attachment::parse_json).transpose()?.unwrap_or_default())
    }

    /// What a model inherits from the Hugging Face directory `dir`.
    ///
    /// # Errors
    /// If it has a manifest that cannot be read, since that may state what must not be lost.
    pub fn from_export(dir: &Path) -> Result<Self, export::Error> {
        let location = ExportLocation::new(dir);
        match location.has_manifest().then(|| location.read_manifest()) {
            // The export is a base model in its own right.
            Some(Ok(manifest)) => Ok(Self { has_merged_adapter: false, ..manifest.full_lineage() }),
            Some(Err(error)) if is_foreign(&location.manifest_path()) => {
                tracing::warn!("left out: {error}");
                Ok(Self::default())
            }
            Some(Err(error)) => Err(error),
            None => Ok(Self::default()),
        }
    }

    /// That of this base model with an `adapter`, whose own counts include those of its base.
    #[must_use]
    pub fn with_adapter(self, mut adapter: Self) -> Self {
        let more = self.budgets.iter().filter(|budget| !adapter.budgets.contains(budget));
        let more = Vec::from_iter(more.copied());
        adapter.budgets.splice(0..0, more);
        Self {
            volunteer_updates: self.volunteer_updates.max(adapter.volunteer_updates),
            anonymous_updates: self.anonymous_updates.max(adapter.anonymous_updates),
            has_private_work: self.has_private_work || adapter.has_private_work,
            reveals_private_text: self.reveals_private_text || adapter.reveals_private_text,
            kept_work: &self.kept_work | &adapter.kept_work,
            is_unchecked: self.is_unchecked || adapter.is_unchecked,
            ..adapter
        }
        .with_convictions(self.convictions)
    }

    /// Adds the convictions that it lacks.
    #[must_use]
    pub fn with_convictions(mut self, more: impl IntoIterator<Item = InheritedConviction>) -> Self {
        for conviction in more {
            match self.convictions.iter_mut().find(|known| known.is_same(&conviction)) {
                Some(known) => {
                    known.is_in_weights |= conviction.is_in_weights;
                    known.is_cleared &= conviction.is_cleared;
                }
                None => self.convictions.push(conviction),
            }
        }
        self
    }

    /// The reasons for which it may have work that a conviction has put in doubt, as sentences.
    pub fn exceptions(&self) -> Vec<String> {
        let unchecked = "This model comes from a federation's weights that were taken unchecked: \
            they may have a cheater's work, be untrained, or differ from the agreed ones.";
        let kept = self.kept_work.iter().map(KeptWork::describe);
        kept.chain(self.is_unchecked.then(|| unchecked.to_owned())).collect()
    }

    /// Stores it among the attachments of a checkpoint.
    pub fn attach(mut self, files: &mut Vec<Attachment>) {
        if let Some(privacy) = self.privacy.take() {
            privacy.attach(files);
        }
        files.retain(|file| file.name != Self::FILE);
        if self != Self::default() {
            let order = ["volunteer_updates", "anonymous_updates", "has_merged_adapter", "privacy"];
            let bytes = json_in_order(&self, &order).into_bytes();
            files.push(Attachment { name: Self::FILE.into(), bytes });
        }
    }

    /// What volunteers have contributed, if any have.
    pub fn volunteer_warning(&self) -> Option<String> {
        let Self { volunteer_updates, anonymous_updates, .. } = *self;
        (volunteer_updates > 0).then(|| {
            format!(
                "Volunteers have contributed up to {volunteer_updates} updates to this model and \
                 its ancestors. According to their hosts, {anonymous_updates} of these came with \
                 a public code, which admits anybody. Hosts check a sample of the updates, but \
                 only to decide whom they pay. A false update stays in the model, and could have \
                 planted a backdoor."
            )
        })
    }
}

impl ExportManifest {
    /// Its lineage, with the convictions and the private work that only its origin states.
    fn full_lineage(&self) -> Lineage {
        let ModelOrigin::Federation(origin) = &self.origin else { return self.lineage.clone() };
        let is_whole = origin.chain.as_ref().is_some_and(|chain| chain.first_round == 0);
        let all = origin.chain.iter().flat_map(|chain| &chain.convictions);
        let proven = all.filter(|work| work.is_proven_false).map(|work| InheritedConviction {
            federation: origin.hash,
            author: work.author,
            round: work.round,
            is_in_weights: work.has_false_update(),
            is_cleared: is_whole && work.rounds_in_model.is_empty(),
        });
        let mut lineage = self.lineage.clone();
        lineage.add_origin(Some(origin));
        lineage.with_convictions(proven)
    }

    /// Names the convictions of its lineage, unless the summary of a whole chain does that, and
    /// says why a model with work in doubt was handed out.
    pub fn inherited_warning(&self) -> Option<String> {
        let summarized = match &self.origin {
            ModelOrigin::Federation(origin) => {
                origin.chain.as_ref().filter(|chain| chain.first_round == 0).map(|_| origin.hash)
            }
            _ => None,
        };
        let others = self.lineage.convictions.iter().filter(|it| Some(it.federation) != summarized);
        let mut sentences = Vec::from_iter(others.map(InheritedConviction::describe));
        sentences.extend(self.lineage.exceptions());
        (!sentences.is_empty()).then(|| sentences.join(" "))
    }

    /// The `derived` lineage with the convictions that this manifest states, unless those hide
    /// false work. More can follow an export at any time, and version 3 had no place for them,
    /// nor for private work. A manifest may also state that where the chain shows none.
    pub fn with_stated_convictions(&self, derived: Lineage) -> Lineage {
        let stated = &self.lineage.convictions;
        let must_state = self.writer().is_some_and(|writer| writer != ExportWriter::Version3);
        let is_hidden = |it: &InheritedConviction| it.is_in_weights && !stated.contains(it);
        if must_state && derived.convictions.iter().any(is_hidden) {
            return derived;
        }
        let has_private_work =
            self.lineage.has_private_work || derived.has_private_work && must_state;
        // A vote to keep work can follow too, but only after weights were taken unchecked.
        let is_unchecked = self.lineage.is_unchecked || derived.is_unchecked;
        let Lineage { mut kept_work, .. } = self.lineage.clone();
        kept_work.extend(derived.kept_work.iter().filter(|_| !is_unchecked));
        let convictions = stated.clone();
        let has_all = derived.budgets.iter().all(|budget| self.lineage.budgets.contains(budget));
        let is_stated = has_all || self.writer() < Some(ExportWriter::Version5);
        let budgets = if is_stated { &self.lineage.budgets } else { &derived.budgets }.clone();
        // Only its author can know that.
        let reveals_private_text =
            self.lineage.reveals_private_text || derived.reveals_private_text;
        Lineage {
            convictions,
            kept_work,
            is_unchecked,
            has_private_work,
            budgets,
            reveals_private_text,
            ..derived
        }
    }

    /// Whether its run began with a federation's model, and the `derived` lineage has only more
    /// work of volunteers or private members. A federation knows just today's totals of those.
    pub fn may_predate(&self, derived: &Lineage) -> bool {
        let stated = &self.lineage;
        let grown = Lineage {
            volunteer_updates: stated.volunteer_updates.max(derived.volunteer_updates),
            anonymous_updates: stated.anonymous_updates.max(derived.anonymous_updates),
            has_private_work: stated.has_private_work || derived.has_private_work,
            budgets: if derived.budgets.starts_with(&stated.budgets) { derived } else { stated }
                .budgets
                .clone(),
            ..stated.clone()
        };
        matches!(&self.origin, ModelOrigin::Run(run) if run.parent_rounds.is_some())
            && derived != stated
            && *derived == grown
    }
}

impl ChainSummary {
    /// Whether the weights have a private update. The statement also covers pruned rounds.
    pub fn has_private_work(&self) -> bool {
        let totals = self.statement.as_ref().and_then(|statement| statement.tokens);
        self.tokens.private > 0 || totals.is_some_and(|tokens| tokens.private > 0)
    }
}

impl FederationOrigin {
    /// Without the chain, it tells only whether the genesis file provides for a private member.
    pub fn has_private_work(&self) -> bool {
        match &self.chain {
            Some(chain) => chain.has_private_work(),
            None => self.genesis.lines().any(|line| {
                ["private = true", "epsilon = ", "noise = "].iter().any(|it| line.starts_with(it))
            }),
        }
    }
}

/// Whether another program has written the file `path`, which has the name of a manifest.
fn is_foreign(path: &Path) -> bool {
    let bytes = files::read_regular(path, ExportManifest::MAX_BYTES).unwrap_or_default();
    serde_json::from_slice::<Value>(&bytes)
        .is_ok_and(|json| json["format"] != super::manifest::FORMAT && json["lineage"].is_null())
}

/// A slightly weaker guarantee, because the exact numbers reveal the size of the dataset.
fn round_up(exact: PrivacyStatement) -> PrivacyStatement {
    let mut powers = (0..=22).rev().map(|exponent| 1.0 / 10u128.pow(exponent) as f64);
    let delta = powers.find(|power| *power >= exact.delta).unwrap_or(1.0);
    let epsilon = exact.epsilon.map(|epsilon| {
        // Unlike `ceil`, this leaves a rounded number as it is.
        let hundredths = (epsilon * 100.0).round();
        (if hundredths / 100.0 < epsilon { hundredths + 1.0 } else { hundredths }) / 100.0
    });
    PrivacyStatement { epsilon, delta, ..exact }
}
