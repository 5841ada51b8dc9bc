//! Checks a federation's datasets, and adds new ones to a node.

use std::path::Path;

use neuroshard_base::files::Readers;
use neuroshard_data as data;
use neuroshard_data::{Dataset, Loader, Manifest};
use neuroshard_diloco::dispute::FraudProof;
use neuroshard_diloco::genesis::{Genesis, GenesisCorpus};
use neuroshard_diloco::history::{Bundle, History, SequenceOpening};
use neuroshard_protocol::{BlobRef, CorpusWeight};
use neuroshard_run::job::{
    Error, Model, check_is_public, check_vocab, model_dirs, node_history, readers_of_inputs,
};

use super::initial_model::InitialModel;
use super::job::FederatedJob;
use crate::corpora::CorpusFacts;

/// Checks that a trainer could use the operator's copy of the genesis dataset. Once the `node` has
/// its own, a damaged or purged copy must not keep it from restarting: it may owe a dispute move.
pub(crate) fn check_local_copy(genesis: &Genesis, node: &Path) -> Result<(), Error> {
    let bundle = genesis.federation.data_bundle;
    let has_own_copy = bundle.is_some_and(|id| node_history(node).has_bundle(id));
    match FederatedJob::open(genesis) {
        Err(Error::Data(error)) if has_own_copy => {
            tracing::warn!(
                "data.dir is unusable and can be left out; using the node's own copy of the \
                 dataset: {error}"
            );
            Ok(())
        }
        opened => opened.map(drop),
    }
}

/// Verifies the prepared dataset in `dir` and adds it to `history`, from where the node serves it.
/// `original` is as for [`Genesis::check_dataset`].
pub fn add_dataset(
    genesis: &Genesis,
    history: &History,
    dir: &Path,
    original: Option<&Path>,
) -> Result<BlobRef, Error> {
    genesis.check_dataset(dir, original)?;
    let bundle = shared_bundle(dir, &Manifest::load(dir)?)?;
    if history.has_bundle(bundle.id()) {
        return Ok(bundle.id());
    }
    history.add_bundle(&bundle, |file| dir.join(&file.name), |_| Ok(()))
}

fn shared_bundle(dir: &Path, manifest: &Manifest) -> Result<Bundle, Error> {
    check_is_public(dir, manifest, "a federation sends its datasets to every member")?;
    Ok(Bundle::from_dataset(dir, manifest)?)
}

/// Commits a new `genesis` to the dataset of its `[data]`, which must suit the initial `model`.
/// That becomes its one corpus, and the first founder's. The founder's `node`, if given, gets a
/// copy to serve. Its file gets the newest version.
pub fn set_dataset(
    genesis: &mut Genesis,
    model: Option<&InitialModel>,
    node: Option<&Path>,
) -> Result<(), Error> {
    if let (None, Some(dir)) = (genesis.model.vocab, &genesis.data.dir) {
        genesis.model.vocab = Some(Manifest::load(dir)?.vocab_size);
    }
    let vocab = genesis.model.dims()?.vocab;
    let dataset = Dataset::open(&genesis.data)?;
    model.map_or(Ok(()), |model| model.check_dataset(&dataset))?;
    check_vocab(vocab, &dataset)?;
    if let Some(model) = model
        && genesis.model.dims()?.lora.is_some()
        && genesis.model.lora_tokens.is_none()
    {
        let tokens = model.untrained_tokens(&dataset, genesis.train.seq_len)?;
        neuroshard_run::job::announce(tokens, &dataset);
        genesis.model.lora_tokens = Some(tokens.into());
    }
    let corpus = dataset.corpus();
    // With room for the index of its bundle, which takes long to compute.
    check_manifest_bytes(genesis, manifest_bytes(corpus.dir()) + Bundle::MAX_INDEX_BYTES)?;
    genesis.federation.dataset = Some(dataset.hash());
    genesis.federation.data_bundle = match node {
        Some(node) => {
            let of_model = model.and_then(InitialModel::model).map(readers_of_model);
            readers_of_inputs([corpus.dir()]).and(of_model.unwrap_or_default()).restrict(node)?;
            genesis.data.dir = None;
            Some(add_dataset(genesis, &node_history(node), corpus.dir(), None)?)
        }
        None => {
            dataset.num_train_sequences(genesis.train.seq_len)?;
            Some(shared_bundle(corpus.dir(), corpus.manifest())?.id())
        }
    };
    let CorpusFacts { name, size, license } = CorpusFacts::read(corpus.dir())?;
    genesis.corpora = vec![GenesisCorpus {
        name,
        owner: Some(0),
        weight: CorpusWeight::ONE,
        tokens: size.tokens,
        text_bytes: size.text_bytes,
        license,
        bundle: genesis.federation.data_bundle,
    }];
    genesis.federation.credits.get_or_insert(true);
    genesis.federation.model_history.get_or_insert(true);
    genesis.use_newest_version();
    Ok(())
}

fn readers_of_model(model: &Model) -> Readers {
    match model.pretrained() {
        Some(weights) => readers_of_inputs(model_dirs(&weights.model.files)),
        None => Readers::from_dir(model.path()),
    }
}

/// Checks that a federation has committed to its dataset. Otherwise no fraud proof can
/// open a token, so a cheater could steer any dispute there and have its challenger slashed (I1).
pub(crate) fn check_dataset_is_named(genesis: &Genesis) -> Result<(), Error> {
    genesis.require_stored_text()?;
    if genesis.federation.dataset.is_none() {
        let reason = "is not set, so no fraud proof about the text could be checked; \
            write the genesis file with `neuroshard federation create DATA`";
        return Err(Error::invalid("federation.dataset", reason));
    }
    Ok(())
}

/// Rehearses a fraud proof about the genesis dataset: the judge must accept the opening of the
/// first sequence, and a proof must have room for it. A cheater would steer every dispute to a
/// token that its challenger cannot open (I1).
pub(super) fn check_tokens_are_provable(genesis: &Genesis, loader: &Loader) -> Result<(), Error> {
    let opening = SequenceOpening::new(loader, 0, 0)?;
    check_manifest_bytes(genesis, opening.manifest_bytes())?;
    if opening.verify(genesis, &[], 0, 0) != Some(loader.sequences(0, 0, 1)?) {
        let reason = "no fraud proof about these tokens could be checked; leave out the data.* \
            settings, or found the federation with `neuroshard federation create DATA`";
        return Err(Error::invalid("data", reason));
    }
    Ok(())
}

/// Checks what depends on all datasets of a mixture together.
pub fn check_mixture(
    genesis: &Genesis,
    history: &History,
    bundles: &[BlobRef],
) -> Result<(), Error> {
    let dirs = bundles.iter().map(|bundle| history.bundle_dir(*bundle));
    let mut shards = 0;
    let mut bytes: u64 = bundles.iter().map(|bundle| bundle.size_bytes).sum();
    let mut lists = Vec::new();
    for dir in dirs {
        let manifest = Manifest::load(&dir)?;
        shards += manifest.shards.len();
        bytes += manifest_bytes(&dir);
        lists.push(data::InputList::load(&dir, &manifest.recipe)?);
    }
    data::InputList::check_mixture(&lists)?;
    check_manifest_bytes(genesis, bytes)?;
    if shards > MAX_MIXTURE_SHARDS {
        let most = format!("at most {MAX_MIXTURE_SHARDS} are possible; prepare larger ones");
        return Err(Error::invalid("data", format!("the mixture has {shards} shards, but {most}")));
    }
    Ok(())
}

fn manifest_bytes(dataset: &Path) -> u64 {
    dataset.join(Manifest::FILE).metadata().map_or(0, |file| file.len())
}

fn check_manifest_bytes(genesis: &Genesis, bytes: u64) -> Result<(), Error> {
    if bytes > FraudProof::max_manifest_bytes(genesis) {
        let why = "too many for a fraud proof; prepare datasets with fewer shards";
        return Err(Error::invalid("data", format!("the manifests need {bytes} bytes, {why}")));
    }
    Ok(())
}

/// A trainer maps every shard of a mixture, and Linux allows a process 65,530 mappings.
const MAX_MIXTURE_SHARDS: usize = 50_000;
