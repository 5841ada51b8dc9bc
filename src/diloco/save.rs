//! Saves a cluster atomically (temporary name, sync, rename).
//!
//! `00000100/` holds the inner checkpoint `inner/00000100/`; `outer.safetensors` with the outer
//! weights, momentum and updates in flight; `residuals.safetensors`; and the
//! sealed manifest `outer.json` with their hashes.
//!
//! All ranks save together, and any number of ranks can load the result. Each rank holds the whole
//! outer state, up to five times the size of the weights in host memory; rank 0 writes it. Loading
//! verifies the state hash, so files of two different saves are rejected.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use super::cluster::FragmentState;
use super::manifest::{
    Dtype, FORMAT, FileEntry, FragmentEntry, INNER, MANIFEST, Manifest, OUTER, RESIDUALS,
    TensorEntry, VERSION, stats_to_words,
};
use super::{Cluster, Error, Settings};
use crate::codec::Codec;
use crate::collective::run_on_rank_zero;
use crate::crypto::{Hash, PeerId};
use crate::{checkpoint, files};

impl Cluster {
    /// Saves everything that determines the next rounds in a subdirectory of `dir` named after the
    /// step, and returns its path. `config` is the run's config, for reference.
    /// An existing directory of that name is
    /// replaced once the new one is complete.
    ///
    /// Collective: the ranks of the cluster write the inner training together. All of them hold the
    /// same outer state, which the first one writes; so the bytes do not depend on their number.
    pub fn save(&self, dir: &Path, config: &str) -> Result<PathBuf, Error> {
        let world = self.trainer.mesh().world().as_ref();
        let unfinished = files::unfinished_path(dir, &format!("{:08}-cluster", self.steps_done()));
        let path = checkpoint::path_for_step(dir, self.steps_done());
        let published = run_on_rank_zero(world, || make(dir, &unfinished))
            .and_then(|()| Ok(self.trainer.save(&unfinished.join(INNER), config, &[])?))
            .and_then(|_| self.state_hash())
            .and_then(|state_hash| {
                run_on_rank_zero(world, || {
                    self.write(&unfinished, state_hash)?;
                    Ok(files::replace_dir(&unfinished, &path)?)
                })
            });
        if published.is_err() && world.rank() == 0 {
            // Report the first error.
            let _ = fs::remove_dir_all(&unfinished);
        }
        published.map(|()| path)
    }

    /// Writes everything but the inner checkpoint. Runs on one rank.
    fn write(&self, dir: &Path, state_hash: Hash) -> Result<(), Error> {
        let fragment = |part: &FragmentState| FragmentEntry {
            round: part.outer.round(),
            in_flight: part.in_flight.as_ref().map(|sent| stats_to_words(&sent.contributed)),
        };
        let manifest = Manifest {
            seal: String::new(),
            format: FORMAT.into(),
            version: VERSION,
            step: self.steps_done(),
            state_hash,
            job: identity(&self.settings, self.codec().as_ref(), self.job, self.peer()),
            assignment: self.assignment,
            fragments: self.parts.iter().map(fragment).collect(),
            outer: write_tensors(&dir.join(OUTER), &self.outer_tensors())?,
            residuals: write_tensors(&dir.join(RESIDUALS), &self.residual_tensors())?,
        };
        files::write_new(&dir.join(MANIFEST), &[manifest.sealed_text().as_bytes()])?;
        Ok(files::sync_dir(&dir.join(INNER))?)
    }

    fn residual_tensors(&self) -> Vec<NamedBytes<'_>> {
        let values = self.parts.iter().map(|part| bytemuck::cast_slice(part.residual.values()));
        values.enumerate().map(|(p, bytes)| (names::residual(p), Dtype::F32, bytes)).collect()
    }

    /// The nonempty tensors of `outer.safetensors`, f32 first so that all are aligned.
    fn outer_tensors(&self) -> Vec<NamedBytes<'_>> {
        let (mut floats, mut bytes) = (Vec::new(), Vec::new());
        for (p, part) in self.parts.iter().enumerate() {
            let outer = &part.outer;
            for (name, values) in [
                (names::weights(p), &outer.weights[..]),
                (names::momentum(p), &outer.momentum),
                (names::last_aggregate(p), &outer.last),
                (names::last_pseudo_gradient(p), &part.last),
            ] {
                floats.push((name, Dtype::F32, bytemuck::cast_slice(values)));
            }
            let sent = part.in_flight.as_ref().map_or(&[][..], |sent| &sent.bytes);
            bytes.push((names::in_flight(p), Dtype::U8, sent));
        }
        floats.extend(bytes);
        floats.retain(|(_, _, bytes)| !bytes.is_empty());
        floats
    }
}

type NamedBytes<'a> = (String, Dtype, &'a [u8]);

fn write_tensors(path: &Path, contents: &[NamedBytes<'_>]) -> Result<FileEntry, Error> {
    let entry = |(name, kind, bytes): &NamedBytes<'_>| TensorEntry {
        name: name.clone(),
        dtype: *kind,
        elements: (bytes.len() / if *kind == Dtype::F32 { 4 } else { 1 }) as u64,
        hash: checkpoint::hash_bytes(bytes),
    };
    let tensors: Vec<_> = contents.iter().map(entry).collect();
    let head = FileEntry::head_of(&tensors).unwrap_or_default();
    let data = contents.iter().map(|(_, _, bytes)| *bytes);
    let parts: Vec<&[u8]> = std::iter::once(&head[..]).chain(data).collect();
    files::write_new(path, &parts)?;
    let size_bytes = parts.iter().map(|part| part.len() as u64).sum();
    Ok(FileEntry { size_bytes, head_hash: checkpoint::hash_bytes(&head), tensors })
}

/// Names of tensors of the file, by fragment.
pub(super) mod names {
    pub fn weights(p: usize) -> String {
        format!("fragments.{p}.outer.weights")
    }

    pub fn momentum(p: usize) -> String {
        format!("fragments.{p}.outer.momentum")
    }

    pub fn last_aggregate(p: usize) -> String {
        format!("fragments.{p}.outer.last_aggregate")
    }

    pub fn residual(p: usize) -> String {
        format!("fragments.{p}.residual")
    }

    pub fn last_pseudo_gradient(p: usize) -> String {
        format!("fragments.{p}.last_pseudo_gradient")
    }

    pub fn in_flight(p: usize) -> String {
        format!("fragments.{p}.in_flight")
    }
}

/// The settings that must match in order to resume, by key.
pub(super) fn identity(
    settings: &Settings,
    codec: &dyn Codec,
    job: Hash,
    peer: PeerId,
) -> BTreeMap<String, String> {
    // A table of plain numbers and strings: this cannot fail.
    let fields = match serde_json::to_value(settings) {
        Ok(serde_json::Value::Object(fields)) => fields,
        _ => Default::default(),
    };
    let decides = |(key, _): &(String, serde_json::Value)| key != "correlation";
    let text =
        |(key, value): (String, serde_json::Value)| (format!("outer.{key}"), value.to_string());
    let mut all: BTreeMap<_, _> = fields.into_iter().filter(decides).map(text).collect();
    let spec: String = codec.spec().iter().map(|byte| format!("{byte:02x}")).collect();
    all.extend([("codec".to_owned(), spec), ("job".to_owned(), job.to_string())]);
    all.insert("peer".to_owned(), peer.to_string());
    all
}

/// Creates the temporary directory, replacing an old one.
fn make(dir: &Path, unfinished: &Path) -> Result<(), Error> {
    fs::create_dir_all(dir).map_err(files::Error::new("create", dir))?;
    files::remove_dir(unfinished)?;
    Ok(fs::create_dir(unfinished).map_err(files::Error::new("create", unfinished))?)
}
