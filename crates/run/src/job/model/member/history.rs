//! What a member's history has besides the weights: datasets, and the initial model's files.

use std::path::Path;

use neuroshard_base::files;
use neuroshard_data as data;
use neuroshard_data::Manifest;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::History;
use neuroshard_diloco::spool::Spool;
use neuroshard_formats::checkpoint::Attachment;
use neuroshard_node::SPOOL;
use neuroshard_protocol::{BlobRef, DataSource, VolunteerTotals};
use neuroshard_train::provenance::{FederationOrigin, Lineage, TrainingTexts};

use super::signed::is_archive;
use crate::job::{Error, TrainedText};

/// The history of the node in `dir`, or `dir` itself if it is an archive.
pub fn node_history(dir: &Path) -> History {
    if is_archive(dir) {
        return History::new(dir);
    }
    History::new(&dir.join(SPOOL).join(Spool::HISTORY))
}

/// The datasets of the newest round in `history`, if it has one. The list is empty for the dataset
/// of the genesis file alone.
pub fn newest_sources(history: &History) -> Result<Option<Vec<DataSource>>, Error> {
    let last = history.rounds()?.pop().map(|last| history.closed(last)).transpose()?;
    Ok(last.flatten().map(|closed| closed.plan.sources))
}

/// The mixture of the newest round, if there is one and the node has all of it. The weights are
/// usable even while the node is still fetching a dataset.
pub fn newest_mixture(history: &History) -> Result<Option<RoundMixture>, Error> {
    let last = history.rounds()?.pop().map(|last| history.closed(last)).transpose()?;
    let plan = last.flatten().map(|closed| closed.plan).filter(|plan| {
        !plan.sources.is_empty() && plan.sources.iter().all(|it| history.has_bundle(it.bundle))
    });
    Ok(plan.map(|plan| RoundMixture { round: plan.round, sources: plan.sources }))
}

/// The datasets of a round, from which a model gets its chat template.
pub struct RoundMixture {
    pub round: u64,
    pub sources: Vec<DataSource>,
}

/// The bundle of the genesis dataset, if neither `history` nor `local` has that dataset.
pub fn missing_dataset(
    genesis: &Genesis,
    history: &History,
    local: &data::Config,
) -> Option<BlobRef> {
    let is_copy = |dir: &Path| Manifest::load(dir).is_ok_and(|it| genesis.is_dataset(&it));
    let id = genesis.federation.data_bundle.filter(|id| !history.has_bundle(*id));
    id.filter(|_| !local.dir.as_deref().is_some_and(is_copy))
}

/// `genesis` with the `data.dir` of this machine: the copy in `history`, or else the operator's.
pub fn with_local_data(genesis: &Genesis, history: &History) -> Result<Genesis, Error> {
    if let Some(id) = missing_dataset(genesis, history, &genesis.data) {
        history.require_bundle(id)?;
    }
    let mut genesis = genesis.clone();
    if let Some(id) = genesis.federation.data_bundle.filter(|id| history.has_bundle(*id)) {
        genesis.data.dir = Some(history.bundle_dir(id));
    }
    Ok(genesis)
}

/// The files that came with the initial model, for a checkpoint of its successor.
pub fn model_files(genesis: &Genesis, history: &History) -> Result<Vec<Attachment>, Error> {
    let Some(id) = genesis.federation.model_files else { return Ok(Vec::new()) };
    let read = |name: &String| {
        let bytes = files::read(&history.bundle_dir(id).join(name))?.unwrap_or_default();
        Ok(Attachment { name: name.clone(), bytes })
    };
    let bundle = history.open_bundle(id)?;
    bundle.files().iter().filter(|file| !file.is_bulk()).map(|file| read(&file.name)).collect()
}

/// What the model may have read: the texts of its initial model's `files`, and each shared dataset.
pub fn training_texts(
    genesis: &Genesis,
    history: &History,
    files: &[Attachment],
) -> Result<TrainingTexts, Error> {
    let mut texts = TrainingTexts::from_attachments(files)?;
    let mut dirs = Vec::from_iter(history.bundles()?.into_iter().map(|id| history.bundle_dir(id)));
    dirs.sort();
    for dir in dirs.iter().chain(&genesis.data.dir) {
        // Other bundles hold the initial model, and the weights do not depend on a damaged one.
        let Ok(manifest) = Manifest::load(dir) else { continue };
        let mut lists = data::InputLists::default();
        _ = lists.add_from(dir, &manifest.recipe);
        texts.add(data::DatasetIdentity::new(&manifest), &lists);
    }
    Ok(texts)
}

/// Adds to `data` the held-out passages of those corpora of `dataset` that have none yet, because
/// they have come after the founding. A federation that has fixed none keeps all.
pub fn note_later_corpora(
    genesis: &Genesis,
    history: &History,
    dataset: &data::Dataset,
    data: &mut data::Config,
) -> Result<(), Error> {
    let is_new = |it: &&data::Corpus| data.seen_text(it.manifest().dataset_hash()).is_none();
    let new = Vec::from_iter(dataset.corpora().filter(is_new));
    if new.is_empty() || !genesis.data.has_passages() {
        return Ok(());
    }
    let mut trained = TrainedText::new(Some(&history.bundles_dir()));
    for id in history.bundles()? {
        trained.add_dataset(&history.bundle_dir(id));
    }
    if genesis.federation.initial_weights.is_some() {
        trained.add_unknown_text();
    }
    trained.note_seen(data, &genesis.train, &new, &[]);
    Ok(())
}

/// The lineage of a model whose initial one came with `files`, after these volunteers' updates.
pub fn lineage_of(files: &[Attachment], totals: VolunteerTotals) -> Result<Lineage, Error> {
    let earlier = Lineage::from_attachments(files)?;
    Ok(Lineage {
        volunteer_updates: earlier.volunteer_updates.saturating_add(totals.updates),
        anonymous_updates: earlier.anonymous_updates.saturating_add(totals.public_updates),
        ..earlier
    })
}

/// What a manifest says about the model after `rounds`, as far as that needs no chain.
pub fn origin_of(
    genesis: &Genesis,
    rounds: u64,
    mixture: Option<&RoundMixture>,
) -> FederationOrigin {
    FederationOrigin {
        hash: genesis.hash(),
        genesis: genesis.hashed_text(),
        initial_weights: genesis.federation.initial_weights.map(|weights| weights.hash),
        rounds,
        mixture_round: mixture.map(|mixture| mixture.round),
        is_from_site: false,
        chain: None,
    }
}
