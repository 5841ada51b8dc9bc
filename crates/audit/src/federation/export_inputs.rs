//! Ties what a federation began with and was trained on to the auditor's parent model and text.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use neuroshard_base::{files, naming};
use neuroshard_data::{InputList, Manifest};
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::{Bundle, BundleFile, History};
use neuroshard_federation::{InitialModel, NodeDir, Predecessor};
use neuroshard_formats::export::{BaseModelName, KeptFile};
use neuroshard_protocol::BlobRef;
use neuroshard_run::job::MemberWeights::AfterRounds;
use neuroshard_run::job::{
    ConvertedRun, Error, ModelWork, PathKind, check_bundle, genesis_in, model_files,
    with_local_data,
};
use neuroshard_train::provenance::{
    CARD_FILE, ExportFormat, FederationOrigin, Lineage, TrainingTexts,
};

use super::export::ArchivedExport;
use crate::{AuditReport, ClaimedDataset, check_datasets, find_parent, report_reading};

/// A dataset of the federation, as its archive has it.
struct ArchivedDataset {
    /// `None` for a genesis dataset of which every member has its own copy.
    bundle: Option<BlobRef>,
    dir: PathBuf,
    manifest: Manifest,
    list: InputList,
    /// What the model has read of it.
    tokens: u64,
}

impl ArchivedExport<'_> {
    /// Reports the parent and the datasets. Returns whether the archive has all of the latter.
    pub(super) fn check_inputs(
        &self,
        work: &ModelWork,
        report: &mut AuditReport,
    ) -> Result<bool, Error> {
        let Some(datasets) = self.open_datasets(work, report)? else { return Ok(false) };
        let scratch = ConvertedRun::create()?;
        let parent = self.check_parent(&scratch.path().with_file_name("parent"), report)?;
        // A parent that nobody has named is already on the author's word.
        if parent.is_some() || self.genesis.federation.initial_weights.is_none() {
            let model = parent.as_ref().and_then(InitialModel::model);
            self.export.check_adapter_base(&self.genesis.model.dims()?, model, report)?;
        }
        let total = work.summarize(0, u64::MAX).tokens.total;
        for (index, ArchivedDataset { bundle, manifest, tokens, .. }) in datasets.iter().enumerate()
        {
            // Amendments and the card name it so.
            if let Some(id) = bundle {
                report.fact("bundle", format!("{}: {}", index + 1, id.hash));
            }
            report_reading(index, manifest, *tokens, total, report);
        }
        for sources in work.mixtures() {
            let is_part =
                |it: &&ArchivedDataset| sources.iter().any(|s| Some(s.bundle) == it.bundle);
            let lists = datasets.iter().filter(is_part).map(|it| &it.list);
            if let Err(problem) = InputList::check_mixture(lists) {
                report.different("a mixture", problem.to_string());
            }
        }
        if !report.has_difference() {
            let tokenizer = parent.as_ref().and_then(|parent| parent.tokenizer.as_deref());
            self.check_text(&datasets, tokenizer, &scratch.path(), report)?;
        }
        Ok(true)
    }

    /// The genesis dataset, those that the model has read, and those that have supplied its chat
    /// template. `None` if the archive lacks one.
    fn open_datasets(
        &self,
        work: &ModelWork,
        report: &mut AuditReport,
    ) -> Result<Option<Vec<ArchivedDataset>>, Error> {
        let first = self.genesis.federation.data_bundle;
        let of_template = self.mixture(work).into_iter().flat_map(|mixture| mixture.sources);
        let mut used = vec![(first, 0)];
        used.extend(work.tokens_by_dataset(0));
        used.extend(of_template.map(|source| (Some(source.bundle), 0)));
        let mut datasets = Vec::<ArchivedDataset>::new();
        for (bundle, tokens) in used {
            if let Some(known) = datasets.iter_mut().find(|it| it.bundle == bundle) {
                known.tokens += tokens;
                continue;
            }
            let dir = match (bundle, &self.genesis.data.dir) {
                (Some(id), _) if self.history.has_bundle(id) => check_bundle(self.history, id)?,
                (None, Some(dir)) => dir.clone(),
                _ => {
                    let what = format!("dataset {}", datasets.len() + 1);
                    let remedy = match bundle {
                        Some(_) => format!("{} with a complete archive", naming::named("data")),
                        None => naming::named("data.dir").with("DATASET").to_string(),
                    };
                    report.not_checked(what, "the archive lacks it", Some(remedy));
                    return Ok(None);
                }
            };
            let manifest = Manifest::load(&dir)?;
            let list = InputList::load(&dir, &manifest.recipe)?;
            datasets.push(ArchivedDataset { bundle, manifest, list, dir, tokens });
        }
        Ok(Some(datasets))
    }

    /// Prepares the datasets again. The replay reads the archive's copies, so those must be equal.
    fn check_text(
        &self,
        datasets: &[ArchivedDataset],
        parent_tokenizer: Option<&Path>,
        scratch: &Path,
        report: &mut AuditReport,
    ) -> Result<(), Error> {
        let claimed = Vec::from_iter(datasets.iter().map(|it| ClaimedDataset {
            recipe: &it.manifest.recipe,
            list: &it.list,
            root: Some(it.manifest.root),
            copy: Some(&it.dir),
        }));
        let prepared = check_datasets(self.named, &claimed, parent_tokenizer, scratch, report)?;
        for ((number, dataset), dir) in (1..).zip(datasets).zip(prepared) {
            let Some(dir) = dir else { continue };
            let manifest =
                Manifest { signed: dataset.manifest.signed.clone(), ..Manifest::load(&dir)? };
            let archived = match dataset.bundle {
                Some(id) => self.history.open_bundle(id)?,
                None => Bundle::from_dataset(&dataset.dir, &dataset.manifest)?,
            };
            let derived = Bundle::from_dataset(&dir, &manifest)?;
            let is_compared = |file: &&BundleFile| file.name != Manifest::FILE;
            let [archived, derived] =
                [&archived, &derived].map(|it| it.files().iter().filter(is_compared));
            if manifest != dataset.manifest || !archived.eq(derived) {
                let how = "the archive has other files than the text and the recipe give";
                report.different(format!("dataset {number}"), how);
            }
        }
        Ok(())
    }

    /// Reports the start. Returns the auditor's parent, if there is one.
    fn check_parent(
        &self,
        scratch: &Path,
        report: &mut AuditReport,
    ) -> Result<Option<InitialModel>, Error> {
        let Self { genesis, history, named, .. } = *self;
        let Some(weights) = genesis.federation.initial_weights else {
            if named.from.is_some() {
                let reason = "the federation began with random weights; leave it out";
                return Err(Error::invalid(&naming::named("from"), reason));
            }
            report.fact("start", "random weights");
            return Ok(None);
        };
        report.fact("start", "the parent");
        for id in [weights].into_iter().chain(genesis.federation.model_files) {
            check_bundle(history, id)?;
        }
        let Some(name) = find_parent(named, None, report)? else { return Ok(None) };
        let is_member = PathKind::detect(&name).ok() == Some(PathKind::Member);
        let rounds = if is_member { self.rounds_of_parent(&name)? } else { None };
        let mut parent = InitialModel::open_as_recorded(&name, AfterRounds(rounds))?;
        let mut attempt = report.clone();
        self.compare_parent(&parent, scratch, &mut attempt)?;
        if attempt.has_difference() && is_member && rounds.is_none() {
            // `federation create --continue` starts from the restore point that was clean then.
            let dir = NodeDir::new(&name);
            let points = Vec::from_iter(dir.ledger()?.restore_points().keys().copied());
            for point in points.into_iter().rev().chain([0]) {
                parent = Predecessor::open_with(&dir, AfterRounds(Some(point)))?.model()?;
                attempt = report.clone();
                self.compare_parent(&parent, scratch, &mut attempt)?;
                if !attempt.has_difference() {
                    break;
                }
            }
        }
        *report = attempt;
        Ok(Some(parent))
    }

    /// The rounds of the initial model, if it was taken from the federation of the `member`.
    fn rounds_of_parent(&self, member: &Path) -> Result<Option<u64>, Error> {
        let files = model_files(self.genesis, self.history)?;
        let file = files.iter().find(|file| file.name == FederationOrigin::FILE);
        let origin: Option<FederationOrigin> = file.and_then(|file| file.parse_json().ok());
        let federation = genesis_in(member)?.hash();
        Ok(origin.filter(|origin| origin.hash == federation).map(|origin| origin.rounds))
    }

    /// Founds the federation again from `parent`, in the directory `scratch`, and compares the
    /// initial weights and their files.
    fn compare_parent(
        &self,
        parent: &InitialModel,
        scratch: &Path,
        report: &mut AuditReport,
    ) -> Result<(), Error> {
        let Self { genesis, history, .. } = *self;
        if !parent.is_model_of(genesis)? {
            report.different(INITIAL_MODEL, "its architecture is not the parent's");
            return Ok(());
        }
        files::create_dir(scratch, 0o777)?;
        let own = History::new(scratch);
        let mut derived = with_local_data(genesis, history)?;
        parent.add_to(&mut derived, &own)?;
        if derived.federation.initial_weights != genesis.federation.initial_weights {
            let why = "its weights are not the parent's. The parent of a successor is the \
                       directory of a member of its predecessor, and not an export";
            report.different(INITIAL_MODEL, why);
            return Ok(());
        }
        // The release that wrote such a manifest kept other files of a parent.
        if self.export.manifest.writer().is_none() {
            report.equal(format!("the weights of {INITIAL_MODEL}"));
            return Ok(());
        }
        self.compare_model_files(&derived, &own, report)
    }

    /// Compares the files of the initial model with those that the `derived` genesis file names.
    fn compare_model_files(
        &self,
        derived: &Genesis,
        own: &History,
        report: &mut AuditReport,
    ) -> Result<(), Error> {
        let by_name = |genesis, history| -> Result<BTreeMap<_, _>, Error> {
            let mut files = model_files(genesis, history)?;
            let lineage = Lineage::from_attachments(&files)?;
            let (convictions, kept_work, is_unchecked, budgets) = Default::default();
            Lineage { convictions, kept_work, is_unchecked, budgets, ..lineage }.attach(&mut files);
            Ok(files.into_iter().map(|it| (it.name, it.bytes)).collect())
        };
        // The parent may have had more convictions since, and earlier releases passed on none.
        let inherited = Lineage::from_attachments(&model_files(derived, own)?)?;
        for conviction in inherited.convictions {
            report.fact("convicted", conviction.describe());
        }
        let claimed = by_name(self.genesis, self.history)?;
        let derived = by_name(derived, own)?;
        let format = self.export.manifest.export;
        let names = BTreeSet::from_iter(claimed.keys().chain(derived.keys()));
        for name in names.into_iter().filter(|&name| claimed.get(name) != derived.get(name)) {
            match name.as_str() {
                // Only a GGUF file quotes the card.
                CARD_FILE if !matches!(format, ExportFormat::Gguf(_)) => {}
                // Only an adapter names its base, and `check_adapter_base` compares that name.
                BaseModelName::FILE => {}
                // They affect no weight, and depend on the form in which the parent was given.
                _ if TrainingTexts::is_stored_in(name) => {}
                _ if !claimed.contains_key(name) && is_note(name) => {}
                _ => report.different(INITIAL_MODEL, format!("its {name} is not the parent's")),
            }
        }
        if !report.has_difference() {
            report.equal(format!("{INITIAL_MODEL} and its files"));
        }
        Ok(())
    }
}

/// Whether a file is one that only some copies of a model have, and no export, such as a log.
fn is_note(name: &str) -> bool {
    let file = KeptFile::from_checkpoint(name, Vec::new());
    // The program's own records, such as the lineage, are no notes.
    name != CARD_FILE
        && !name.starts_with("neuroshard")
        && file.is_some_and(|file| !KeptFile::is_essential(&file.name))
}

const INITIAL_MODEL: &str = "the initial model";
