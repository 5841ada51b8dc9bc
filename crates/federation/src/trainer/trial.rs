//! Tries out a private text before its owner joins.
//!
//! Only members get the federation's tokenizer. But the noise and the epsilon depend only on the
//! number of documents, which one token per byte gives as well.

use std::path::Path;

use neuroshard_base::files::StagedDir;
use neuroshard_data as data;
use neuroshard_data::{Manifest, Options, PrivacyUnit};
use neuroshard_diloco::genesis::Genesis;
use neuroshard_run::config::RunConfig;
use neuroshard_run::job::Error;

use super::epsilon_limit::whole_epsilon;

/// The epsilon that the federation would spend on `text`, which is read in the directory `member`.
/// Fails if it is no text, or has too few documents.
pub(super) fn epsilon_for_text(
    genesis: &Genesis,
    mut config: RunConfig,
    text: &Path,
    member: &Path,
) -> Result<f64, Error> {
    let documents = count_documents(text, member)?;
    if !genesis.privacy.is_on() {
        return Ok(f64::INFINITY);
    }
    if genesis.privacy.unit != Some(PrivacyUnit::Document) {
        // Only the trainer can count sequences.
        return Ok(genesis.privacy.epsilon.unwrap_or(0.0));
    }
    config.privacy = genesis.privacy;
    config.train.steps = genesis.privacy_steps().total;
    config.calibrate_noise(documents, 0)?;
    whole_epsilon(genesis, config.privacy, documents)
}

fn count_documents(text: &Path, member: &Path) -> Result<u64, Error> {
    if data::is_prepared(text) {
        return Ok(Manifest::load(text)?.training_documents);
    }
    let scratch = StagedDir::create(&member.join("trial"))?;
    let options = Options::default().for_private_text();
    let dataset = scratch.dir().join("dataset");
    Ok(data::prepare(&[text.to_owned()], &dataset, &options, &|_| ())?.training_documents)
}
