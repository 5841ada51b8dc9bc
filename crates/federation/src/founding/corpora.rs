//! The founding corpora: their owners, weights and labels, and their entries in the genesis file.

use std::path::{Path, PathBuf};

use neuroshard_base::naming::named;
use neuroshard_data::{Manifest, WeightedDir};
use neuroshard_diloco::genesis::{Genesis, GenesisCorpus, GenesisMember};
use neuroshard_protocol::CorpusWeight;
use neuroshard_run::job::{Error, PrivateMember, node_history, readers_of_inputs};

use super::fit::fix_passages;
use crate::agreed::{InitialModel, add_dataset, check_mixture, set_dataset};
use crate::corpora::{CorpusFacts, RequestedCorpus, parse_weight, unused_name};

/// A founding corpus before its text is prepared.
pub(super) struct FoundingCorpus {
    requested: RequestedCorpus,
    owner: Option<u32>,
    weight: CorpusWeight,
}

impl FoundingCorpus {
    /// Finds the owners of `corpora` among the `members`, by name or key. One that is not named is
    /// the `default`.
    pub fn resolve(
        corpora: Vec<RequestedCorpus>,
        members: &[GenesisMember],
        default: Option<u32>,
    ) -> Result<Vec<Self>, Error> {
        let weights = weights(&corpora)?;
        let find = |owner: &String| {
            let by_key = members.iter().position(|member| member.key.to_string() == *owner);
            let index = by_key.or_else(|| members.iter().position(|member| member.name == *owner));
            let reason = || format!("{owner} is none of the founders");
            index.ok_or_else(|| Error::invalid(&named("GenesisConfig::owners"), reason()))
        };
        let mut resolved = Vec::new();
        for (requested, weight) in corpora.into_iter().zip(weights) {
            let owner = requested.owner.as_ref().map(find).transpose()?;
            let owner = owner.map(|index| index as u32).or(default);
            resolved.push(Self { requested, owner, weight });
        }
        Ok(resolved)
    }
}

/// The dataset that the others must match in tokenizer and chat template, and that the settings are
/// derived from: the first with chats, else the first with a template, else the first.
pub(super) fn leading_dataset(dirs: &[PathBuf]) -> Result<Option<&Path>, Error> {
    let mut leading = None;
    for dir in dirs {
        let manifest = Manifest::load(dir)?;
        let rank = (manifest.is_masked(), manifest.tokenizer_settings.is_some());
        if leading.is_none_or(|(best, _)| rank > best) {
            leading = Some((rank, dir.as_path()));
        }
    }
    Ok(leading.map(|(_, dir)| dir))
}

/// The datasets `dirs` of `corpora` as a mixture. Empty if there is only one.
pub(super) fn mixture(
    corpora: &[RequestedCorpus],
    dirs: &[PathBuf],
) -> Result<Vec<WeightedDir>, Error> {
    if dirs.len() < 2 {
        return Ok(Vec::new());
    }
    let weighted = dirs.iter().cloned().zip(weights(corpora)?);
    Ok(weighted.map(|(dir, weight)| WeightedDir { dir, weight: weight.0 }).collect())
}

/// Commits a new `genesis` to its `corpora`, whose datasets are `dirs`, or else the one of its
/// `[data]`. They must suit the initial `model`. The founder's `node`, if given, gets copies.
pub(super) fn set_corpora(
    genesis: &mut Genesis,
    corpora: &[FoundingCorpus],
    mut dirs: Vec<PathBuf>,
    model: Option<&InitialModel>,
    node: Option<&Path>,
) -> Result<(), Error> {
    let leading = genesis.data.dir.clone();
    if dirs.is_empty() {
        dirs.extend(leading.clone());
    }
    // The corpora of a predecessor have been shared already.
    if model.is_none_or(|initial| initial.model().is_some()) {
        for member in PrivateMember::find(model.and_then(|it| Some(it.model()?.path()))) {
            dirs.iter().try_for_each(|dir| member.check_is_not_shared(dir))?;
        }
    }
    fix_passages(genesis, &dirs, model)?;
    set_dataset(genesis, model, node)?;
    let first = genesis.federation.data_bundle;
    let mut listed = Vec::<GenesisCorpus>::new();
    for (FoundingCorpus { requested, owner, weight }, dir) in corpora.iter().zip(&dirs) {
        let mut bundle = first;
        if let Some((node, first)) = node.zip(first).filter(|_| Some(dir) != leading.as_ref()) {
            let history = node_history(node);
            readers_of_inputs([dir]).restrict(node)?;
            bundle = Some(add_dataset(genesis, &history, dir, Some(&history.bundle_dir(first)))?);
        }
        let facts = CorpusFacts::read(dir)?;
        let is_used = |name: &str| {
            listed.iter().any(|it| it.owner == *owner && it.name == name)
                || requested.name.is_none()
                    && corpora.iter().any(|it| it.requested.name.as_deref() == Some(name))
        };
        listed.push(GenesisCorpus {
            name: unused_name(requested.name.as_ref().unwrap_or(&facts.name), is_used),
            owner: *owner,
            weight: *weight,
            tokens: facts.size.tokens,
            text_bytes: facts.size.text_bytes,
            license: requested.license.clone().or(facts.license),
            bundle,
        });
    }
    if let Some(node) = node.filter(|_| listed.len() > 1) {
        let bundles = Vec::from_iter(listed.iter().filter_map(|corpus| corpus.bundle));
        check_mixture(genesis, &node_history(node), &bundles)?;
    }
    genesis.corpora = listed;
    Ok(())
}

/// The weights as they are written, so that a later offer can relate to them. Larger ones than a
/// ledger can store, such as counts of tokens, are divided by the largest.
fn weights(corpora: &[RequestedCorpus]) -> Result<Vec<CorpusWeight>, Error> {
    let weights = corpora.iter().map(|corpus| corpus.weight.unwrap_or(1.0));
    let largest = weights.clone().fold(0.0, f64::max);
    let unit = if largest > *CorpusWeight::RANGE.end() { largest } else { 1.0 };
    weights.map(|weight| parse_weight(weight / unit, "DATA")).collect()
}
