//! Version 3 of an export's manifest. Its only stages are the sizes that a pool has outgrown, in
//! `grown_from`. They have no datasets, because all read those of the run.

use serde_json::{Value, json};

use super::ExportManifest;
use crate::provenance::{RunOrigin, Stage};

pub(super) fn read(bytes: &[u8]) -> serde_json::Result<ExportManifest> {
    from_json(serde_json::from_slice(bytes)?)
}

pub(super) fn from_json(mut json: Value) -> serde_json::Result<ExportManifest> {
    let run = json.pointer_mut("/origin/run").and_then(Value::as_object_mut);
    let sizes = run.and_then(|run| run.remove("grown_from"));
    let mut manifest: ExportManifest = serde_json::from_value(json)?;
    if let (Some(sizes), super::ModelOrigin::Run(run)) = (sizes, &mut manifest.origin) {
        run.earlier_stages = stages_from_sizes(sizes, run)?;
    }
    Ok(manifest)
}

/// The stages of `run` that are stored as these `sizes`, in a manifest or in a checkpoint.
pub fn stages_from_sizes(mut sizes: Value, run: &RunOrigin) -> serde_json::Result<Vec<Stage>> {
    // Each gets a copy of the datasets.
    if sizes.as_array().is_some_and(|sizes| sizes.len() > MAX_SIZES) {
        return Err(serde::de::Error::custom("it has too many sizes"));
    }
    for size in sizes.as_array_mut().into_iter().flatten().filter_map(Value::as_object_mut) {
        size.insert("dataset_weights".into(), json!(run.dataset_weights));
        size.insert("datasets".into(), json!([]));
    }
    let mut stages: Vec<Stage> = serde_json::from_value(sizes)?;
    for stage in &mut stages {
        stage.datasets.clone_from(&run.datasets);
    }
    Ok(stages)
}

const MAX_SIZES: usize = 200;
