//! Finds the export that a model's name stands for, and verifies its files against its manifest.

use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::error_chain::abbreviate;
use neuroshard_base::files;
use neuroshard_base::naming::named;
use neuroshard_formats::export::{BaseModelName, HfListing, HfPart, PROVENANCE_FILE};
use neuroshard_run::hub::{HubName, HubSnapshot, as_path};
use neuroshard_run::job::{Error, PathKind, command_line, split_at_plus};
use neuroshard_train::provenance::{ExportFormat, ExportLocation, ExportManifest, ModelOrigin};

use super::Verification;
use super::VerifyOutcome::{Invalid, NotCovered, Verified};

/// A model that has a manifest, with its files on this machine.
#[derive(Debug)]
pub struct FoundExport {
    pub location: ExportLocation,
    pub kind: PathKind,
    /// `OWNER/MODEL@COMMIT`, if it is on the Hub.
    pub repository: Option<String>,
    /// The first part of the name `BASE+ADAPTER`.
    pub base: Option<PathBuf>,
}

impl FoundExport {
    /// Resolves a path, `OWNER/MODEL[@REVISION]` or `BASE+ADAPTER`. `None` if that is no export.
    /// From the Hub, it downloads the files in the manifest, but not an adapter's base model.
    pub fn find(name: &Path) -> Result<Option<Self>, Error> {
        if name.exists() {
            return Self::find_local(name);
        }
        if let Some((base, adapter)) = split_at_plus(name) {
            let found = Self::find(adapter)?.filter(|it| it.kind == PathKind::Adapter);
            return Ok(found.map(|it| Self { base: Some(base.to_owned()), ..it }));
        }
        HubName::from_path(name).map_or(Ok(None), |name| Self::download(&name))
    }

    fn find_local(path: &Path) -> Result<Option<Self>, Error> {
        let kind = PathKind::detect(path)?;
        let location = match kind {
            PathKind::Gguf => Some(ExportLocation::new(path)).filter(|it| it.has_manifest()),
            PathKind::HuggingFaceModel | PathKind::Adapter | PathKind::Directory => {
                ExportLocation::find_in(path, None)?
            }
            PathKind::Run | PathKind::Checkpoint | PathKind::Member | PathKind::Archive => {
                // A verdict on the rest of the directory would be taken for one on that file.
                let names = files::list_names(path)?;
                if let Some(name) = names.iter().find(|name| suggests_export(name, kind)) {
                    let problem = format!("{} is {kind}, and also has {name:?}", path.display());
                    let remedy = "keep an export in a directory of its own";
                    return Err(Diagnostic::new(problem).with_remedy(remedy).into());
                }
                None
            }
            _ => None,
        };
        let part = if kind == PathKind::Adapter { HfPart::Adapter } else { HfPart::Model };
        Ok(location.map(|location| Self::new(location, part, None)))
    }

    fn download(name: &HubName) -> Result<Option<Self>, Error> {
        let snapshot = HubSnapshot::open(name)?;
        let listing = snapshot.listing();
        let Some(location) = ExportLocation::find_in(snapshot.dir(), Some(listing.names()))? else {
            return Ok(None);
        };
        let Some(sizes) = snapshot.file_sizes()? else {
            let why = format!("the server does not list the files of {name}, so some may be added");
            let remedy = "set HF_ENDPOINT to another, or name a directory with a complete copy";
            return Err(Diagnostic::new(why).with_remedy(remedy).into());
        };
        let in_repository =
            |path: &Path| path.file_name().unwrap_or_default().display().to_string();
        snapshot.fetch(&in_repository(&location.manifest_path()), ExportManifest::MAX_BYTES)?;
        // A damaged manifest is reported when it is read again, and a wrong size as a change.
        let mut listed = Vec::new();
        if let Ok(manifest) = location.read_manifest() {
            for (name, file) in manifest.files {
                let is_gguf = location.is_gguf();
                listed.push((if is_gguf { in_repository(location.path()) } else { name }, file));
            }
            let lists = in_repository(&location.input_lists_path());
            listed.extend(manifest.input_lists.map(|file| (lists, file)));
        }
        for (file, claimed) in listed {
            if sizes.get(&file) == Some(&claimed.size_bytes) {
                snapshot.fetch(&file, claimed.size_bytes)?;
            }
        }
        let repository = Some(snapshot.pinned_name().to_string());
        Ok(Some(Self::new(location, listing.main_part(), repository)))
    }

    fn new(location: ExportLocation, part: HfPart, repository: Option<String>) -> Self {
        let kind = match part {
            _ if location.is_gguf() => PathKind::Gguf,
            HfPart::Model => PathKind::HuggingFaceModel,
            HfPart::Adapter => PathKind::Adapter,
        };
        Self { location, kind, repository, base: None }
    }

    /// Checks its files. The user has called it `name`.
    pub(super) fn verify(
        &self,
        name: &Path,
        trusted: Option<Hash>,
        found: &mut Verification,
    ) -> Result<(), Error> {
        let location = &self.location;
        let read = location.read_manifest();
        let Ok(manifest) = read.map_err(|error| found.add_damage(&location.manifest_path(), error))
        else {
            return Ok(());
        };
        if let Some(repository) = &self.repository {
            found.add_fact("repository", repository);
        }
        let hash = manifest.hash();
        found.add_fact("manifest", hash);
        add_claims(&manifest, found);
        let differences = location.compare_files(&manifest)?;
        match manifest.files.len() {
            _ if !differences.is_empty() => {}
            1 => found.add(Verified, "the file matches the manifest"),
            count => found.add(Verified, format!("all {count} files match the manifest")),
        }
        if differences.is_empty() && manifest.writer().is_none() {
            for risk in location.find_redirections(&manifest) {
                found.add(NotCovered, format!("what a loader makes of an older export: {risk}"));
            }
        }
        for difference in differences {
            found.add(Invalid, difference);
        }
        match trusted {
            Some(trusted) if trusted == hash => {
                found.add(Verified, "the manifest has the trusted hash")
            }
            Some(other) => found.add(Invalid, format!("the hash of the manifest is not {other}")),
            None => found.add(NotCovered, unsigned()),
        }
        if location.is_one_file() {
            found.add(NotCovered, OTHER_FILES);
        }
        if manifest.export == ExportFormat::Adapter {
            found.add(NotCovered, describe_base(location.path()));
        }
        let remedy = match manifest.audit_arguments() {
            Some(mut rest) => {
                // Such a name has the parent in it.
                rest.retain(|it| self.base.is_none() || !["--from", "PARENT"].contains(it));
                let name = name.to_string_lossy();
                let name = if self.repository.is_none() { as_path(&name) } else { name.into() };
                let command = command_line([&["audit", &*name], &rest[..]].concat());
                with_private_limit(&manifest, command)
            }
            None => "its steps were private, so nobody can replay them".to_owned(),
        };
        found.add(NotCovered, format!("that the model was made as the manifest claims: {remedy}"));
        Ok(())
    }
}

/// The `command` that audits an export, and what it leaves out.
fn with_private_limit(manifest: &ExportManifest, command: String) -> String {
    if manifest.has_private_members() {
        return format!("nobody can replay its private work. For the rest: {command}");
    }
    command
}

fn add_claims(manifest: &ExportManifest, found: &mut Verification) {
    let claim = match &manifest.origin {
        ModelOrigin::Run(run) => format!("step {} of a run", run.step),
        ModelOrigin::Private { .. } => "a private run".to_owned(),
        ModelOrigin::Converted { .. } => "a conversion of another model".to_owned(),
        ModelOrigin::Federation(it) => format!("{} rounds of federation {}", it.rounds, it.hash),
    };
    let parent = manifest.origin.parent().map(|name| format!(", from {}", abbreviate(name, 300)));
    found.add_fact("claims", claim + &parent.unwrap_or_default());
    if let ModelOrigin::Federation(federation) = &manifest.origin
        && let Some(warning) = federation.conviction_warning()
    {
        found.add_fact("convictions", warning);
    }
    if let Some(warning) = manifest.inherited_warning() {
        found.add_fact("convictions", warning);
    }
    if let Some(warning) = manifest.lineage.volunteer_warning() {
        found.add_fact("volunteers", warning);
    }
}

/// The base model of the adapter in `dir`, which loaders fetch on their own.
fn describe_base(dir: &Path) -> String {
    let base = BaseModelName::from_adapter(dir).unwrap_or_default();
    let Some(name) = base.base_model_name_or_path else {
        return "the base model, which the adapter does not name".to_owned();
    };
    let text = match HubName::parse(&name) {
        Some(_) => "transformers loads its newest revision, or the one that you ask of the adapter",
        None => "loaders take whatever is at that path",
    };
    format!("the base model, {:?}: {text}", abbreviate(&name, 200))
}

/// Whether a loader or a reader may take a directory of this `kind` for an export, because it has a
/// file of this `name`.
fn suggests_export(name: &str, kind: PathKind) -> bool {
    let name = name.to_lowercase();
    let is_setting = HfListing::CONFIG_FILES.contains(&&*name) || name.ends_with(PROVENANCE_FILE);
    // A checkpoint keeps the settings of the model that its run began with.
    name.ends_with(".gguf") || is_setting && kind != PathKind::Checkpoint
}

fn unsigned() -> String {
    format!(
        "who made it: anybody can write a manifest for changed files, so get its hash from the \
         author and pass {}",
        named("trust").with("HASH")
    )
}
const OTHER_FILES: &str = "anything but this one file: llama.cpp also reads those beside it if it \
                           is given their directory or repository, so verify that instead";
