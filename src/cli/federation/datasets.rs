//! Datasets that a member contributes to its federation.

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard_base::crypto::PeerId;
use neuroshard_base::files;
use neuroshard_data::{Manifest, Options};
use neuroshard_diloco::history::BundleState;
use neuroshard_node::node::{NodeStatus, unix_time};
use neuroshard_protocol::{BlobRef, DataSource};

use super::node::genesis_of;
use crate::cli::Failure;
use crate::cli::data::prepare::prepare;
use crate::cli::output::Stdout;
use crate::job::federation::{add_dataset, check_mixture, node_history};

/// A prepared dataset. If it was prepared here, it is removed on drop.
pub struct PreparedText {
    pub dir: PathBuf,
    is_temporary: bool,
}

impl PreparedText {
    /// Takes `text` if it is a prepared dataset, and else prepares it in the directory of `node`.
    /// The same command resumes an interrupted preparation.
    pub fn new(text: &Path, node: Option<&Path>, options: &Options) -> Result<Self, Failure> {
        if text.join(Manifest::FILE).exists() && text.join(Manifest::TOKENIZER_FILE).exists() {
            return Ok(Self { dir: text.to_owned(), is_temporary: false });
        }
        let Some(node) = node else {
            let text = text.display();
            return Err(format!(
                "--data {text}: not a prepared dataset; to prepare text, add --dir with the \
                 directory of your node"
            )
            .into());
        };
        let dir = node.join("preparing");
        files::remove_dir(&dir)?;
        prepare(&[text.to_owned()], &dir, options)?;
        Ok(Self { dir, is_temporary: true })
    }
}

impl Drop for PreparedText {
    fn drop(&mut self) {
        if self.is_temporary {
            _ = files::remove_dir(&self.dir);
        }
    }
}

/// The mixture `sources` with `text` at this `weight`. A new text is added to the node in `dir`.
pub fn with_text(
    dir: &Path,
    sources: &[DataSource],
    text: &Path,
    weight: u32,
    contributor: PeerId,
    out: &mut Stdout,
) -> Result<Vec<DataSource>, Failure> {
    let genesis = genesis_of(dir)?;
    let history = node_history(dir);
    let mut sources = sources.to_vec();
    let first = genesis.federation.data_bundle.ok_or(NO_TOKENIZER)?;
    fetch(dir, first, out)?;
    fetch_all(dir, &sources, out)?;
    let original = history.bundle_dir(first);
    let options = Options {
        tokenizer: Some(original.join(Manifest::TOKENIZER_FILE)),
        seq_len: genesis.train.seq_len as u64,
        ..Options::default()
    };
    let prepared = PreparedText::new(text, Some(dir), &options)?;
    // Unlike a bundle, this hash does not depend on the names of the input files.
    let hash = |dir: &Path| Manifest::load(dir).map(|manifest| manifest.dataset_hash());
    let own = hash(&prepared.dir)?;
    let is_same = |it: &DataSource| hash(&history.bundle_dir(it.bundle)).is_ok_and(|it| it == own);
    match (sources.iter().position(is_same), weight) {
        (None, 0) => return Err(format!("{} is not in the mixture", text.display()).into()),
        (None, _) => sources.push(DataSource {
            bundle: add_dataset(&genesis, &history, &prepared.dir, Some(&original))?,
            weight,
            contributor,
        }),
        (Some(index), 0) => {
            sources.remove(index);
        }
        (Some(index), _) => sources[index].weight = weight,
    }
    check_mixture(&history, &sources)?;
    Ok(sources)
}

/// Makes the node in `dir` fetch and verify the datasets of a mixture, and waits until it has.
pub fn fetch_all(dir: &Path, sources: &[DataSource], out: &mut Stdout) -> Result<(), Failure> {
    let federation = genesis_of(dir)?.federation;
    for &DataSource { bundle, .. } in sources {
        federation.data_bundle.ok_or(NO_TOKENIZER)?;
        // The node has these without having checked them as datasets.
        if [federation.initial_weights, federation.model_files].contains(&Some(bundle)) {
            return Err("the proposal names the initial model as a dataset".into());
        }
        fetch(dir, bundle, out)?;
    }
    Ok(check_mixture(&node_history(dir), sources)?)
}

fn fetch(dir: &Path, id: BlobRef, out: &mut Stdout) -> Result<(), Failure> {
    let history = node_history(dir);
    let name = format!("dataset {:.16}", id.hash.to_string());
    if history.has_bundle(id) {
        return Ok(());
    }
    history.request_bundle(id)?;
    out.line(format_args!(
        "the node fetches {name}. It continues if you stop this command, until `node vote \
         --withdraw`"
    ))?;
    let mut shown = Instant::now();
    while !history.has_bundle(id) {
        let state = history.bundle_state(id);
        if let BundleState::Failed(why) = state {
            return Err(format!("this member cannot use {name}: {why}").into());
        }
        if shown.elapsed() >= PROGRESS_INTERVAL {
            if !NodeStatus::read(dir).is_some_and(|status| status.is_alive(unix_time())) {
                return Err(neuroshard_node::node::Error::NotRunning.into());
            }
            out.line(format_args!("  {state}"))?;
            shown = Instant::now();
        }
        sleep(Duration::from_millis(100));
    }
    out.line(format_args!("verified {name}, in {}", history.bundle_dir(id).display()))
}

const NO_TOKENIZER: &str = "this federation has no dataset that nodes share, and so no tokenizer \
    for other text; found one with `genesis new --data`";
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
