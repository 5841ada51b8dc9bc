//! [`ExportAudit`]: computes an export again, and compares the files
//! (docs/internals/provenance.md).
//!
//! `inputs` matches the auditor's data and parent model with the manifest, and [`RunAudit`] replays
//! the steps. `federation/verification/` does the same for the model of a federation.

mod inputs;

use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::{Diagnose, OtherVersion};
use neuroshard_base::files;
use neuroshard_train::checkpoint::ARITHMETIC;
use neuroshard_train::export::{BaseModelName, KeptFile};
use neuroshard_train::train::provenance::{
    CARD_FILE, ExportLocation, ExportManifest, Lineage, ModelOrigin, RunOrigin,
};
use serde::{Deserialize, Serialize};

use self::inputs::InputSearch;
use super::model::ConvertedRun;
use super::{Error, ExportFormat, Model, ModelOptions, Rank, RunAudit, RunAuditOptions};
use crate::progress;

/// An export with its manifest, ready to [`replay`](Self::replay).
#[derive(Debug)]
pub struct ExportAudit {
    path: PathBuf,
    pub(crate) manifest: ExportManifest,
}

/// What an [`ExportAudit`] needs besides the export.
#[derive(Clone, Debug, Default)]
pub struct ExportAuditOptions {
    /// The raw files or the prepared dataset. For a mixture, one path for each dataset, in order.
    pub data: Vec<PathBuf>,
    /// The parent model. Default: the model on the Hub that the manifest names.
    pub from: Option<PathBuf>,
    /// `section.key=value` for settings that do not affect results, such as `device.kind=cuda`.
    pub overrides: Vec<String>,
    /// The rank that this thread or process runs. Default: the only rank of a single-rank job.
    pub rank: Rank,
}

/// The result of an [`ExportAudit`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ExportAuditReport {
    /// The number of files that were computed again, if all of them are identical. Otherwise 0.
    pub equal_files: usize,
    /// How the export differs from its claims.
    pub differences: Vec<String>,
    /// The claims that could not be checked, which leave the audit without a verdict.
    pub unchecked_claims: Vec<String>,
    /// What is outside of the audit, such as the training of the parent model.
    pub unchecked_parts: Vec<String>,
}

impl ExportAudit {
    /// Reads the manifest of the directory or GGUF file `path`.
    ///
    /// # Errors
    /// If it has none, or that is malformed or from another version of the arithmetic.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, Error> {
        let path = path.as_ref();
        let location = ExportLocation::new(path);
        if !location.has_manifest() {
            return Err(Error::no_manifest(path));
        }
        let manifest = location.read_manifest()?;
        if let Err(versions) = OtherVersion::check(manifest.arithmetic, ARITHMETIC) {
            let remedy = format!("audit it with neuroshard {:?}", manifest.program);
            return Err(versions
                .diagnose()
                .at("the export's arithmetic")
                .with_remedy(remedy)
                .into());
        }
        Ok(Self { path: path.to_owned(), manifest })
    }

    /// The hash of the manifest, which commits to the whole export.
    pub fn manifest_hash(&self) -> Hash {
        self.manifest.hash()
    }

    /// Trains the model again, exports it, and compares the files. The temporary files, a
    /// checkpoint and an export, are in the working directory. Collective.
    ///
    /// # Errors
    /// If the data, the parent or the device is unavailable, or the model is a federation's. A
    /// difference is not an error: see [`ExportAuditReport::differences`].
    pub fn replay(&self, options: &ExportAuditOptions) -> Result<ExportAuditReport, Error> {
        let mut report = options.rank.on_rank_zero(|| self.verify_files())?;
        match &self.manifest.origin {
            _ if !report.differences.is_empty() => {}
            ModelOrigin::Run(run) => return self.replay_run(run, options),
            ModelOrigin::Private { .. } => report.unchecked_claims.push(PRIVATE.to_owned()),
            ModelOrigin::Converted { .. } if !options.data.is_empty() => {
                let reason = "the export is a conversion of another model; audit that one with it";
                return Err(Error::invalid("--data", reason));
            }
            ModelOrigin::Converted { .. } => {
                return options.rank.on_rank_zero(|| {
                    let parent = self.parent_name(options, &mut report)?;
                    self.compare_model(parent, options, &mut report)?;
                    Ok(report)
                });
            }
            ModelOrigin::Federation(_) => {
                let reason = "a federation's; use `neuroshard audit EXPORT --data ARCHIVE`";
                return Err(Error::invalid("the model", reason));
            }
        }
        Ok(report)
    }

    /// Compares the files with the manifest. From then on, its hashes stand for them.
    pub(crate) fn verify_files(&self) -> Result<ExportAuditReport, Error> {
        let differences = ExportLocation::new(&self.path).compare_files(&self.manifest)?;
        Ok(ExportAuditReport { differences, ..ExportAuditReport::default() })
    }

    fn replay_run(
        &self,
        run: &RunOrigin,
        options: &ExportAuditOptions,
    ) -> Result<ExportAuditReport, Error> {
        let rank = &options.rank;
        // Rank 0 keeps the temporary files alive.
        let mut search = None;
        let (inputs, mut report) = rank.on_rank_zero(|| {
            let search = search.insert(InputSearch::new(self, run, options)?);
            Ok((search.find()?, search.report.clone()))
        })?;
        let Some(inputs) = inputs else { return Ok(report) };
        let overrides = options.overrides.clone();
        let of_run = RunAuditOptions { overrides, rank: rank.clone(), ..Default::default() };
        let audit = RunAudit::from_log(&inputs.config, run.log.clone(), of_run)?;
        if rank.is_rank_zero() {
            let first = run.first_step().saturating_add(1);
            let device = audit.kernels.describe();
            progress::note(format_args!("replaying steps {first} to {} on {device}", run.step));
        }
        if let Some(finding) = audit.retrain(inputs.parent.as_deref(), run)? {
            report.differences.push(finding.to_string());
            return Ok(report);
        }
        rank.on_rank_zero(|| {
            self.compare_model(&audit.config().run.dir, options, &mut report)?;
            Ok(report)
        })
    }

    /// The parent model to open.
    fn parent_name<'a>(
        &'a self,
        options: &'a ExportAuditOptions,
        report: &mut ExportAuditReport,
    ) -> Result<&'a Path, Error> {
        // The manifest chooses it, so a forger can hide any weights in it.
        let parent = self.manifest.origin.parent().map(|it| format!(": {it}")).unwrap_or_default();
        report.unchecked_parts.push(format!("how the parent model was made{parent}"));
        let named = self.manifest.origin.parent().map(Path::new);
        // An existing path wins over a name on the Hub, and may have come with the export.
        let is_on_hub = |name: &&Path| {
            !name.to_string_lossy().split('+').any(|it| files::exists(it.as_ref()))
                && !name.exists()
        };
        if let (Some(given), Some(named)) = (&options.from, named) {
            report.unchecked_parts.push(format!("that {} is {}", given.display(), named.display()));
        }
        let reason = "this model was made from another one; name that run, export or directory";
        let name = options.from.as_deref().or(named.filter(is_on_hub));
        name.ok_or_else(|| Error::invalid("--from", reason))
    }

    /// Exports the model `name` as the manifest says, and compares the result.
    fn compare_model(
        &self,
        name: &Path,
        options: &ExportAuditOptions,
        report: &mut ExportAuditReport,
    ) -> Result<(), Error> {
        let model = self.open_model(name)?;
        let is_renamed = self.manifest.export == ExportFormat::Adapter && options.from.is_some();
        let base = if is_renamed { self.claimed_base()? } else { None };
        if let Some(name) = base.as_ref().and_then(|it| it.base_model_name_or_path.as_ref()) {
            report
                .unchecked_parts
                .push(format!("what is in {name}, which loaders take as the base"));
        }
        self.compare_export(model.lineage()?, report, |out, manifest| {
            model.export_with_manifest(out, manifest, base)?;
            Ok(())
        })
    }

    pub(super) fn open_model(&self, name: &Path) -> Result<Model, Error> {
        let profile = Some(self.manifest.profile);
        Ok(Model::open_with(name, &ModelOptions { profile, ..ModelOptions::default() })?)
    }

    /// The adapter's name for its base model, if the auditor's copy may rightly have another one.
    /// Any other name could send loaders to a forger's model on the Hub.
    fn claimed_base(&self) -> Result<Option<BaseModelName>, Error> {
        let base = BaseModelName::from_adapter(&self.path)?;
        let parent = self.manifest.origin.parent().and_then(|name| name.split('+').next());
        let fits = match (&base.base_model_name_or_path, &base.revision) {
            (Some(name), Some(revision)) => parent == Some(&format!("{name}@{revision}")),
            (Some(name), None) => parent.is_none() && Path::new(name).is_absolute(),
            (None, _) => false,
        };
        Ok(fits.then_some(base))
    }

    /// Lets `write` export the replayed model, with the claims that have been checked and with its
    /// true `lineage`, and compares the result.
    pub(super) fn compare_export(
        &self,
        lineage: Lineage,
        report: &mut ExportAuditReport,
        write: impl FnOnce(&Path, ExportManifest) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let claimed = &self.manifest;
        let scratch = create_scratch()?;
        let out = scratch.path().join(claimed.gguf_name.as_deref().unwrap_or("export"));
        let origin = claimed.origin.clone();
        write(&out, ExportManifest::new(claimed.export, claimed.profile, origin, lineage))?;
        let mut derived = ExportLocation::new(&out).read_manifest()?;
        derived.files.retain(|name, _| {
            let is_spare = claimed.gguf_name.is_none()
                && !claimed.files.contains_key(name)
                && is_optional(name);
            if is_spare {
                report.unchecked_parts.push(format!("{name}, which only the parent model has"));
            }
            !is_spare
        });
        for (name, file) in &derived.files {
            if claimed.files.get(name) != Some(file) {
                report.differences.push(format!("{name} is not what the replay gives"));
            }
        }
        for name in claimed.files.keys().filter(|name| !derived.files.contains_key(*name)) {
            report.differences.push(format!("the replay gives no {name}"));
        }
        if claimed.lineage != lineage {
            report.differences.push("the manifest's lineage is not the model's".to_owned());
        }
        if claimed.files == derived.files {
            report.equal_files = derived.files.len();
        } else if claimed.program != derived.program {
            let version = &claimed.program;
            report.unchecked_parts.push(format!("what its own version, {version}, would write"));
        }
        Ok(())
    }
}

impl ExportAuditReport {
    /// Whether the files were computed again and are identical, and all claims hold.
    pub fn passed(&self) -> bool {
        self.equal_files > 0 && self.differences.is_empty() && self.unchecked_claims.is_empty()
    }
}

/// Whether one copy of a parent model may have this file and another not, such as notes or a log.
fn is_optional(name: &str) -> bool {
    let is_auxiliary = KeptFile::from_checkpoint(name, Vec::new()).is_some();
    is_auxiliary && name != CARD_FILE && !KeptFile::is_essential(name)
}

/// A place for large files that all ranks can see, unless the working directory is read-only.
pub(super) fn create_scratch() -> Result<ConvertedRun, files::Error> {
    ConvertedRun::create_in(".".as_ref())
        .or_else(|_| ConvertedRun::create_in(&std::env::temp_dir()))
}

const PRIVATE: &str = "the training: its steps were private, and nobody can replay them without \
                       their data and their noise";
