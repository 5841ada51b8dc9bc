//! Creates a new run by growing the model of a checkpoint.

use std::path::{Path, PathBuf};

use super::start::Start;
use super::{Error, JobConfig, attachments, check_vocab, free_name, newest_checkpoint};
use crate::checkpoint::SavedCheckpoint;
use crate::crypto::Hash;
use crate::data::Dataset;
use crate::metrics::RunDir;
use crate::model::{Dims, Growth};
use crate::train::{Plan, saved_dims};
use crate::{export, train};

/// A grown run that has been validated, but not yet written.
pub struct GrownRun {
    pub parent: SavedCheckpoint,
    pub parent_dims: Dims,
    pub growth: Growth,
    pub start: Start,
    pub plan: Plan,
    dataset: Dataset,
}

impl GrownRun {
    /// Plans to grow the run or checkpoint `from` into `dir`, by default a directory next to it.
    /// Unless `overrides` set the model, it grows to the next size.
    pub fn new(
        from: &Path,
        dir: Option<PathBuf>,
        mut overrides: Vec<String>,
    ) -> Result<Self, Error> {
        if !overrides.iter().any(|set| super::changes_model(set)) {
            overrides.extend(next_size(from)?);
        }
        let dir = dir.unwrap_or_else(|| free_name(from).into());
        let config = JobConfig { from: Some(from.to_owned()), overrides, ..JobConfig::new(&dir) };
        let start = config.resolve()?;
        if start.config.privacy.is_on() {
            let remedy = "start a private run with \
                          `neuroshard train NEW --from RUN --set privacy.epsilon=...`";
            return Err(Error::invalid("privacy.epsilon", remedy));
        }
        let Some(path) = start.parent_checkpoint() else { unreachable!("`from` is set") };
        let parent = SavedCheckpoint::open(path)?;
        let (parent_dims, vocab) = (saved_dims(&parent)?, start.config.model.dims()?.vocab);
        let dataset = Dataset::open(&start.config.data, vocab)?;
        check_vocab(vocab, &dataset)?;
        let plan = start.plan(&start.config, &dataset)?;
        let growth = plan.growth.ok_or_else(|| {
            let layers = 2 * parent_dims.layers;
            Error::invalid(
                "model",
                format!("it would stay as it is; try --set model.layers={layers}"),
            )
        })?;
        Ok(Self { parent, parent_dims, growth, start, plan, dataset })
    }

    /// Writes the run, and returns its state hash. An error leaves nothing behind.
    pub fn write(&self) -> Result<Hash, Error> {
        let staging = export::stage(&self.start.config.run.dir)?;
        let mut files = attachments(&self.dataset);
        train::inherit_attachments(&mut files, &self.parent, self.plan.train.seq_len)?;
        let text = self.start.config_text(&self.start.config)?;
        let checkpoints = RunDir::new(staging.dir()).checkpoints();
        let (_, hash) = train::grow(&self.parent, &self.plan, &text, files, &checkpoints)?;
        let written = staging.write("config.toml", text.as_bytes());
        written.and_then(|()| staging.publish()).map_err(export::Error::from)?;
        Ok(hash)
    }
}

/// The overrides for the next size up from the model of a run or checkpoint.
fn next_size(run: &Path) -> Result<Vec<String>, Error> {
    // `resolve` reports a missing checkpoint.
    let Some((path, _)) = newest_checkpoint(run)? else { return Ok(Vec::new()) };
    let next = saved_dims(&SavedCheckpoint::open(&path)?)?.next_larger();
    let extents = [
        ("layers", next.layers),
        ("ffn", next.ffn),
        ("heads", next.heads),
        ("kv_heads", next.kv_heads),
        ("head_dim", next.head_dim),
        ("width", next.width),
    ];
    Ok(extents.map(|(key, value)| format!("model.{key}={value}")).into())
}
