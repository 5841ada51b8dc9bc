//! Verifies the files of an export against its manifest.

use std::path::Path;

use neuroshard_base::crypto::Hash;
use neuroshard_train::train::provenance::{ExportLocation, ExportManifest, ModelOrigin};

use super::VerifyOutcome::{Invalid, NotCovered, Verified};
use super::{PathKind, Verification};
use crate::job::{Error, command_line};

pub(super) fn verify_export(
    path: &Path,
    trusted: Option<Hash>,
    found: &mut Verification,
) -> Result<(), Error> {
    let location = ExportLocation::new(path);
    if !location.has_manifest() {
        return Err(Error::no_manifest(path));
    }
    let read = location.read_manifest();
    let Ok(manifest) = read.map_err(|error| found.add_damage(&location.manifest_path(), error))
    else {
        return Ok(());
    };
    let hash = manifest.hash();
    found.add_fact("manifest", hash);
    add_claims(&manifest, found);
    let differences = location.compare_files(&manifest)?;
    if differences.is_empty() {
        found.add(Verified, format!("all {} files match the manifest", manifest.files.len()));
    }
    for difference in differences {
        found.add(Invalid, difference);
    }
    match trusted {
        Some(trusted) if trusted == hash => {
            found.add(Verified, "the manifest has the trusted hash")
        }
        Some(trusted) => found.add(Invalid, format!("the hash of the manifest is not {trusted}")),
        None => found.add(NotCovered, UNSIGNED),
    }
    if found.kind == PathKind::Adapter {
        found.add(NotCovered, "the adapter's base model");
    }
    let remedy = match manifest.audit_arguments() {
        Some(rest) => command_line([&["audit", &*path.to_string_lossy()], &rest[..]].concat()),
        None => "its steps were private, so nobody can replay them".to_owned(),
    };
    found.add(NotCovered, format!("that the model was made as the manifest claims: {remedy}"));
    Ok(())
}

fn add_claims(manifest: &ExportManifest, found: &mut Verification) {
    let claim = match &manifest.origin {
        ModelOrigin::Run(run) => format!("step {} of a run", run.step),
        ModelOrigin::Private { .. } => "a private run".to_owned(),
        ModelOrigin::Converted { .. } => "a conversion of another model".to_owned(),
        ModelOrigin::Federation(it) => format!("{} rounds of federation {}", it.rounds, it.hash),
    };
    found.add_fact("claims", claim);
    if let Some(parent) = manifest.origin.parent() {
        found.add_fact("parent", parent);
    }
    if let Some(warning) = manifest.lineage.volunteer_warning() {
        found.add_fact("volunteers", warning);
    }
}

const UNSIGNED: &str = "who made it: anybody can write a manifest for changed files, so get its \
                        hash from the author and pass --trust HASH";
