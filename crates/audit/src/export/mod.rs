//! [`ExportAudit`]: computes an export again, and compares the files
//! (docs/internals/provenance.md).
//!
//! `inputs` matches the auditor's text and parent model with the manifest, and [`RunAudit`] replays
//! the steps. For the model of a federation, `audit/federation/` does both.

mod heldout;
mod inputs;
mod loaders;
mod settings;
mod stages;
mod unrecorded;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::{Diagnose, Diagnostic, OtherVersion};
use neuroshard_base::error_chain::abbreviate;
use neuroshard_base::naming::named;
use neuroshard_formats::checkpoint::ARITHMETIC;
use neuroshard_formats::export;
use neuroshard_formats::export::{DEFAULT_FILE_BYTES, StoredTensor};
use neuroshard_run::job::{ConvertedRun, Error, Model, ModelOptions, PathKind, Rank};
use neuroshard_run::progress;
use neuroshard_train::provenance::{
    ExportFormat, ExportLocation, ExportManifest, ExportedWeights, Lineage, ModelOrigin, RunOrigin,
};
use serde_json::json;

use self::inputs::InputSearch;
use super::run::describe_steps;
use super::{
    ArchiveAuditOptions, AuditEvent, AuditOutcome, AuditReport, AuditSubject, FoundExport,
    NamedInputs, RunAudit, RunAuditOptions, TrustAnchor, audit_archive, check_is_unambiguous,
    find_parent,
};

/// An export with its manifest, ready to [`replay`](Self::replay).
#[derive(Debug)]
pub struct ExportAudit {
    export: FoundExport,
    pub(crate) manifest: ExportManifest,
    trust: Option<TrustAnchor>,
    sample: Option<u32>,
}

/// What an [`ExportAudit`] needs besides the export.
#[derive(Clone, Debug, Default)]
pub struct ExportAuditOptions {
    /// The text and the parent model, as the auditor names them. For the model of a federation,
    /// `data` also has its archive, or the directory of a member that keeps one.
    pub inputs: NamedInputs,
    /// `section.key=value` for settings that do not affect results, such as `device.kind=cuda`.
    pub overrides: Vec<String>,
    /// The rank that this thread or process runs. Default: the only rank of a single-rank job.
    pub rank: Rank,
}

impl ExportAudit {
    /// Reads the manifest of the model `name`: a directory, a GGUF file, or
    /// `OWNER/MODEL[@REVISION]` on the Hub, whose files it downloads.
    ///
    /// # Errors
    /// If it has none, or that is malformed or has an unknown version.
    pub fn open(name: impl AsRef<Path>) -> Result<Self, Error> {
        let name = name.as_ref();
        Self::new(Self::find(name)?.ok_or_else(|| Error::no_manifest(name))?)
    }

    /// The export `name`, if it is one. Fails if a loader could take that name for other files.
    #[doc(hidden)]
    pub fn find(name: &Path) -> Result<Option<FoundExport>, Error> {
        let found = FoundExport::find(name)?;
        if found.is_some() {
            check_is_unambiguous("the export", name)?;
        }
        Ok(found)
    }

    #[doc(hidden)]
    pub fn new(export: FoundExport) -> Result<Self, Error> {
        let manifest = export.location.read_manifest()?;
        Ok(Self { export, manifest, trust: None, sample: None })
    }

    /// The hash of the manifest, which commits to the whole export.
    pub fn manifest_hash(&self) -> Hash {
        self.manifest.hash()
    }

    /// Sets what you got from a source that you trust: the hash of the manifest, or the hash or the
    /// genesis file of the federation. A federation's model passes only with one of the last two.
    #[must_use]
    pub fn trust(self, anchor: TrustAnchor) -> Self {
        let trust = Some(anchor).filter(|it| *it != TrustAnchor::Hash(self.manifest_hash()));
        Self { trust, ..self }
    }

    /// Replays only this many random spans of a federation's model, or with `None` all, which is
    /// the default. Such a spot check can expose the model, but it never passes.
    #[must_use]
    pub fn sample(self, spans: Option<u32>) -> Self {
        Self { sample: spans, ..self }
    }

    /// Trains the model again, exports it, and compares the files. The temporary files, which are
    /// the datasets, a checkpoint and an export, are in the working directory. `observer` gets the
    /// report so far before the steps are replayed. Collective.
    ///
    /// # Errors
    /// If an input cannot be read, the device is unavailable, the export is not the trusted one, or
    /// it is from another version of the arithmetic. A difference is not an error: see
    /// [`AuditReport::verdict`].
    pub fn replay(
        &self,
        options: &ExportAuditOptions,
        observer: impl FnOnce(&AuditReport),
    ) -> Result<AuditReport, Error> {
        let mut observer = Some(observer);
        let outcome = self.replay_with_events(options, &mut |event| {
            if let AuditEvent::Replaying(report) = event
                && let Some(observer) = observer.take()
            {
                observer(report);
            }
        })?;
        Ok(outcome.report)
    }

    /// As [`replay`](Self::replay), for a caller that shows all progress.
    #[doc(hidden)]
    pub fn replay_with_events(
        &self,
        options: &ExportAuditOptions,
        observer: &mut dyn FnMut(AuditEvent<'_>),
    ) -> Result<AuditOutcome, Error> {
        let ExportAuditOptions { overrides, rank, .. } = options;
        let mut inputs = rank.agree(self.complete_inputs(&options.inputs))?;
        if self.is_from_federation() {
            let (dir, kind) = rank.agree(take_archive(&mut inputs.data))?;
            let archive = ArchiveAuditOptions {
                dir: &dir,
                kind,
                trust: self.trust.as_ref(),
                member: None,
                at: None,
                sample: self.sample,
                overrides,
                rank,
            };
            return audit_archive(archive, Some((self, &inputs)), observer);
        }
        let options = ExportAuditOptions { inputs, ..options.clone() };
        observer(AuditEvent::Began("computing the export again"));
        let report = self.replay_alone(&options, |it| observer(AuditEvent::Replaying(it)))?;
        observer(AuditEvent::Ended);
        Ok(AuditOutcome { report, details: json!({ "manifest": self.manifest_hash() }) })
    }

    /// Whether a federation has trained the model.
    #[doc(hidden)]
    pub fn is_from_federation(&self) -> bool {
        matches!(self.manifest.origin, ModelOrigin::Federation(_))
    }

    /// Adds the parent of `BASE+ADAPTER` to the `given` inputs. Fails if anything that the auditor
    /// has asked for does not fit this export.
    fn complete_inputs(&self, given: &NamedInputs) -> Result<NamedInputs, Error> {
        let base = &self.export.base;
        if given.from.is_some() && base.is_some() {
            let reason = "BASE+ADAPTER names the parent already; leave out one of them";
            return Err(Error::invalid(&named("from"), reason));
        }
        match (self.is_from_federation(), self.sample) {
            (true, Some(0)) => {
                let none = named("sample").with(0);
                let problem = format!("{none} lists the spans of an archive; name that instead");
                Err(Diagnostic::new(problem).into())
            }
            (false, Some(_)) => {
                Err(Error::invalid(&named("sample"), "only the model of a federation has spans"))
            }
            (false, None) if self.trust.is_some() => {
                let hash = self.manifest_hash();
                let reason = format!("not the published export: its manifest's hash is {hash}");
                Err(Error::invalid(&named("trust"), reason))
            }
            _ => Ok(NamedInputs { from: given.from.clone().or(base.clone()), ..given.clone() }),
        }
    }

    /// Audits a model that no federation has trained.
    fn replay_alone(
        &self,
        options: &ExportAuditOptions,
        observer: impl FnOnce(&AuditReport),
    ) -> Result<AuditReport, Error> {
        let inputs = &options.inputs;
        let mut report = options.rank.on_rank_zero(|| self.start_report())?;
        match &self.manifest.origin {
            _ if report.has_difference() => {}
            ModelOrigin::Run(run) => return self.replay_run(run, options, report, observer),
            ModelOrigin::Private { .. } => report.not_checked("the training", PRIVATE, None),
            ModelOrigin::Converted { .. } if !inputs.data.is_empty() => {
                let reason = "the export is a conversion of another model; audit that one with it";
                return Err(Error::invalid(&named("data"), reason));
            }
            ModelOrigin::Converted { parent } => {
                return options.rank.on_rank_zero(|| {
                    report.fact("start", "the parent, which was exported without training");
                    if let Some(parent) = find_parent(inputs, parent.as_deref(), &mut report)? {
                        self.compare_model(&parent, &mut report)?;
                    }
                    Ok(report)
                });
            }
            ModelOrigin::Federation(_) => unreachable!("its audit reads an archive"),
        }
        Ok(report)
    }

    /// Begins the report, and compares the files with the manifest. From then on, its hashes stand
    /// for them.
    pub(crate) fn start_report(&self) -> Result<AuditReport, Error> {
        OtherVersion::check(self.manifest.arithmetic, ARITHMETIC).map_err(|versions| {
            let remedy = "audit it with the release that trained it";
            versions.diagnose().at("the export's arithmetic").with_remedy(remedy)
        })?;
        let mut report = AuditReport::new(AuditSubject::Export);
        let FoundExport { location, repository, .. } = &self.export;
        if let Some(repository) = repository {
            report.fact("repository", repository);
        }
        report.fact("manifest", self.manifest_hash().to_string());
        report.fact("format", describe_format(&self.manifest));
        if location.is_one_file() {
            report.limit(ONE_FILE);
        }
        for difference in location.compare_files(&self.manifest)? {
            report.different(FILES, difference);
        }
        if !report.has_difference() {
            self.check_loaders(&mut report)?;
        }
        if self.manifest.writer().is_none() {
            report.not_checked("all in its files but the tensors", OTHER_WRITER, None);
        }
        Ok(report)
    }

    fn replay_run(
        &self,
        run: &RunOrigin,
        options: &ExportAuditOptions,
        mut report: AuditReport,
        observer: impl FnOnce(&AuditReport),
    ) -> Result<AuditReport, Error> {
        let rank = &options.rank;
        // Rank 0 keeps the temporary files alive.
        let mut search = None;
        let (skipped, mut report) = rank.on_rank_zero(|| {
            let search = search.insert(InputSearch::new(self, run, &options.inputs)?);
            Ok((search.find(&mut report)?.then_some(search.skipped), report))
        })?;
        let Some(skipped) = skipped else { return Ok(report) };
        let mut observer = Some(observer);
        let mut replayed = PathBuf::new();
        let mut device = self.model_options().device;
        for stage in run.stages().into_iter().skip(skipped) {
            let inputs;
            (inputs, report) = rank.on_rank_zero(|| match &mut search {
                Some(search) => Ok((search.next_stage(&mut report)?, report)),
                None => unreachable!("rank 0 has searched"),
            })?;
            let Some(inputs) = inputs else { return Ok(report) };
            if let Some(observer) = observer.take() {
                observer(&report);
            }
            let overrides = options.overrides.clone();
            let of_run = RunAuditOptions { overrides, rank: rank.clone(), ..Default::default() };
            let audit = RunAudit::from_log(&inputs.config, stage.log.clone(), of_run)?;
            if rank.is_rank_zero() {
                let steps = describe_steps(stage.first_step().saturating_add(1)..=stage.step);
                progress::note(format_args!("replaying {steps} on {}", audit.kernels.describe()));
            }
            if !audit.retrain(inputs.parent.as_deref(), &stage, &mut report)? {
                return Ok(report);
            }
            replayed.clone_from(&audit.config().run.dir);
            device = audit.config().device.clone();
        }
        rank.on_rank_zero(|| {
            self.compare_model(&replayed, &mut report)?;
            if let Some((stated, search)) = self.manifest.heldout.as_ref().zip(search.as_ref()) {
                let options = ModelOptions { device, ..self.model_options() };
                let model = Model::open_as_recorded(&replayed, &options)?;
                heldout::compare(&model, stated, run, &search.datasets(), &mut report)?;
            }
            Ok(report)
        })
    }

    /// Exports the model `name` as the manifest says, and compares the result.
    fn compare_model(&self, name: &Path, report: &mut AuditReport) -> Result<(), Error> {
        let model = Model::open_as_recorded(name, &self.model_options())?;
        // `check_adapter_base` compares this name with the parent.
        let is_adapter = self.manifest.export == ExportFormat::Adapter;
        let base = is_adapter.then(|| self.claimed_base()).transpose()?;
        self.compare_export(model.lineage()?, report, |out, manifest| {
            model.export_with_manifest(out, manifest, base)?;
            Ok(())
        })
    }

    /// How the exported model was opened.
    pub(super) fn model_options(&self) -> ModelOptions {
        ModelOptions { profile: Some(self.manifest.profile), ..ModelOptions::default() }
    }

    /// Lets `write` export the replayed model, with the claims that have been checked and with its
    /// true `lineage`, and compares the result.
    pub(super) fn compare_export(
        &self,
        lineage: Lineage,
        report: &mut AuditReport,
        write: impl FnOnce(&Path, ExportManifest) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let claimed = &self.manifest;
        let mut lineage = claimed.with_stated_convictions(lineage);
        lineage.exceptions().into_iter().for_each(|text| report.fact("in doubt", text));
        if claimed.may_predate(&lineage) {
            let earlier = named("from").with("EARLIER_ARCHIVE").to_string();
            report.not_checked("the lineage", NEWER_TOTALS, Some(earlier));
            lineage.clone_from(&claimed.lineage);
        } else if claimed.lineage != lineage {
            report.different("the lineage", "the manifest's is not the model's");
        }
        let scratch = ConvertedRun::create()?;
        let out = scratch.path().join("export");
        write(&out, claimed.for_replay(lineage))?;
        let location = ExportLocation::new(&out);
        let derived = location.read_manifest()?;
        if claimed.writer().is_none() {
            return self.compare_tensors(&location.tensors(&derived)?, report);
        }
        for (name, file) in &derived.files {
            if claimed.files.get(name) != Some(file) {
                report.different(FILES, format!("{name} is not what the replay gives"));
            }
        }
        for name in claimed.files.keys().filter(|name| !derived.files.contains_key(*name)) {
            report.different(FILES, format!("the replay gives no {name}"));
        }
        if claimed.files == derived.files {
            report.equal(format!("{FILES}, {} in all", derived.files.len()));
        }
        Ok(())
    }

    /// Compares the export's tensors with the `derived` ones.
    fn compare_tensors(
        &self,
        derived: &BTreeSet<StoredTensor>,
        report: &mut AuditReport,
    ) -> Result<(), Error> {
        let claimed = match self.export.location.tensors(&self.manifest) {
            Err(export::Error::Rejected { what, .. }) => {
                report.different(TENSORS, abbreviate(&what, 200));
                return Ok(());
            }
            read => read?,
        };
        match claimed.symmetric_difference(derived).next() {
            Some(tensor) => {
                let name = abbreviate(&tensor.name, 200);
                report.different(TENSORS, format!("{name} is not what the replay gives"));
            }
            None => report.equal(format!("{TENSORS}, {} in all", derived.len())),
        }
        Ok(())
    }
}

/// Removes the one archive from `data`, which leaves the text.
fn take_archive(data: &mut Vec<PathBuf>) -> Result<(PathBuf, PathKind), Error> {
    let kinds = data.iter().map(|path| PathKind::detect(path).ok()).enumerate();
    let archives = kinds.filter_map(|(index, kind)| match kind? {
        kind @ (PathKind::Archive | PathKind::Member) => Some((index, kind)),
        _ => None,
    });
    let [(index, kind)] = Vec::from_iter(archives)[..] else {
        let reason = format!(
            "besides the text, name one archive of the federation, or a member that runs with {}",
            named("Archiving::On")
        );
        return Err(Error::invalid(&named("data"), reason));
    };
    Ok((data.remove(index), kind))
}

/// The author's choices in writing the files.
fn describe_format(manifest: &ExportManifest) -> String {
    let describe = |weights| match weights {
        ExportedWeights::Rounded(dtype) => format!("{dtype:?} weights").to_lowercase(),
        ExportedWeights::Master => "master weights".to_owned(),
    };
    let mut text = match manifest.export {
        ExportFormat::HuggingFace { weights, max_file_bytes: DEFAULT_FILE_BYTES } => {
            format!("Hugging Face, {}", describe(weights))
        }
        ExportFormat::HuggingFace { weights, max_file_bytes } => {
            format!("Hugging Face, {} in files of {max_file_bytes} bytes", describe(weights))
        }
        ExportFormat::Gguf(weights) => format!("GGUF, {}", describe(weights)),
        ExportFormat::Adapter => "an adapter for PEFT".to_owned(),
    };
    if !manifest.profile.is_portable() {
        text += &format!(", rounded as in the profile {}", manifest.profile.name());
    }
    text
}

const FILES: &str = "the files";
const TENSORS: &str = "the tensors";
const OTHER_WRITER: &str = "an older release wrote them, and this one writes other bytes";
const NEWER_TOTALS: &str = "the parent's federation now counts more work of volunteers or private \
                            members, which may have come later";
const PRIVATE: &str = "its steps were private, and nobody can replay them without their data and \
                       their noise";
const ONE_FILE: &str = "This covers one file. llama.cpp also reads those beside it, if it is given \
                        their directory or repository.";
