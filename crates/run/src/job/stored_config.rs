//! Reads the settings of a run: its `config.toml`, or the copy that every checkpoint has.

use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_base::files;
use neuroshard_base::metrics::RunDir;
use neuroshard_formats::checkpoint::Manifest;
use neuroshard_train as train;

use super::Error;
use crate::config;
use crate::config::RunConfig;

/// The settings of `run`, whose `newest` checkpoint stands in for a missing or damaged file.
pub fn read_stored_config(run: &RunDir, newest: Option<&Manifest>) -> Result<RunConfig, Error> {
    let path = run.config();
    let name = path.display().to_string();
    // An error would quote the file that a stranger's link points to.
    files::check_link(&path).map_err(files::Error::new("read", &path))?;
    let copy = newest.map(|manifest| manifest.config.as_str());
    let is_damaged = |bytes: &[u8]| RunDir::is_config_damaged(bytes, copy.unwrap_or_default());
    let problem: Diagnostic = match files::read_regular(&path, MAX_BYTES) {
        Ok(bytes) if is_damaged(&bytes) => {
            Diagnostic::new(format!("{name} is damaged")).with_remedy("restore it from a backup")
        }
        Ok(bytes) => {
            let parsed = RunConfig::from_text(&name, &String::from_utf8_lossy(&bytes), &[]);
            let is_mistake = |error: &config::Error| !error.diagnose().is_from_other_release();
            if copy.is_some() && parsed.as_ref().is_err_and(is_mistake) {
                tracing::warn!("{name} differs from the newest checkpoint. {IF_DAMAGED}");
            }
            return Ok(parsed?);
        }
        Err(error) => files::Error::new("read", &path)(error).into(),
    };
    let Some(copy) = copy else { return Err(problem.into()) };
    // A directory that has only checkpoints has not lost the file.
    if files::exists(&path) || files::exists(&run.metrics()) {
        tracing::warn!("{}; using the settings in the newest checkpoint", problem.summary());
    }
    Ok(RunConfig::from_text(&name, copy, &[])?)
}

/// The settings with which the `newest` checkpoint of `run` was trained, if `stored` describes
/// another job. It then warns, because no flipped digit can be told from an edit.
pub(super) fn other_trained_config(
    run: &RunDir,
    stored: &RunConfig,
    newest: &Manifest,
) -> Option<RunConfig> {
    let trained = RunConfig::from_text("", &newest.config, &[]).ok()?;
    // A dataset may move.
    let is_fixed = |key: &str| train::is_part_of_job(key) && !key.starts_with("data.");
    let changes = config::changes(&trained.to_toml().ok()?, &stored.to_toml().ok()?, is_fixed);
    if changes.is_empty() {
        return None;
    }
    let path = run.config();
    let changes = changes.join(", ");
    tracing::warn!("{} has {changes}, unlike the newest checkpoint. {IF_DAMAGED}", path.display());
    Some(trained)
}

const IF_DAMAGED: &str = "If you have not edited it, it is damaged: move it away, and the run \
                          takes its settings from that checkpoint";
const MAX_BYTES: u64 = 1 << 20;
