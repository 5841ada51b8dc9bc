//! Readers of checkpoints, whose author can compute all of their hashes.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use neuroshard::job::{Model, ModelOptions};
use neuroshard_collective::single_rank;
use neuroshard_formats::checkpoint::{
    Manifest, SavedCheckpoint, TensorGroup, UNSEALED, hash_bytes, seal,
};
use neuroshard_serve::load_served;
use neuroshard_train::{Parent, Plan};

use super::federation::GENESIS;
use super::{Outcome, dir_of};

static PLAN: LazyLock<Plan> = LazyLock::new(|| GENESIS.member_plan(0).unwrap());

/// Gives the checkpoint in `dir` the settings of a run that continues another.
pub fn add_parent(dir: &Path) {
    let mut manifest = Manifest::read(dir).unwrap();
    let child = PLAN.clone().with_parent(Parent::new(&manifest, &PLAN));
    manifest
        .plan
        .extend(child.hashed_settings.into_iter().filter(|it| it.0.starts_with("parent.")));
    save(manifest, dir).unwrap();
}

pub fn manifest(path: &Path) -> Outcome {
    let text = fs::read_to_string(path)?;
    let old = text.split('"').skip_while(|word| *word != "seal").nth(2).ok_or("no seal")?;
    fs::write(path, seal(&text.replacen(old, UNSEALED, 1)))?;
    let saved = SavedCheckpoint::open(dir_of(path))?;
    let parent = Parent::new(saved.manifest(), &PLAN);
    PLAN.clone().with_parent(parent).tokens(parent.step.saturating_add(1));
    saved.verify(single_rank().as_ref())?;
    let mut options = ModelOptions::default();
    options.device.threads = 1;
    Ok(load_served(&Model::open_with(dir_of(path), &options)?, 8).map(drop)?)
}

pub fn weights(path: &Path) -> Outcome {
    let bytes = fs::read(path)?;
    let length = bytes.first_chunk().map_or(0, |length| usize::from_le_bytes(*length));
    let head = bytes.get(..length.saturating_add(8)).unwrap_or(&bytes);
    let mut manifest = Manifest::read(dir_of(path))?;
    let entry = manifest.files.iter_mut().find(|file| path.ends_with(&file.name)).unwrap();
    entry.size_bytes = bytes.len() as u64;
    entry.head_bytes = head.len() as u64;
    entry.head_hash = hash_bytes(head);
    save(manifest, dir_of(path))?;
    Ok(SavedCheckpoint::open_groups(dir_of(path), &[TensorGroup::Weights]).map(drop)?)
}

fn save(manifest: Manifest, dir: &Path) -> Outcome {
    let text = serde_json::to_string(&Manifest { seal: UNSEALED.into(), ..manifest })?;
    Ok(fs::write(dir.join("manifest.json"), seal(&text))?)
}
