//! Ties the export of a federation's model to an archive. `archive_audit` then replays its spans.

use std::collections::BTreeMap;
use std::io::ErrorKind::NotFound;
use std::ops::Range;
use std::path::Path;

use neuroshard_base::{files, naming};
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::{History, OuterModel, OuterSetup};
use neuroshard_run::job::{
    AgreedModel, Error, MemberWeights, Model, ModelStore, ModelWork, RoundMixture, check_file,
    lineage_of, lineage_with_history, model_files, origin_of,
};
use neuroshard_train::StopSignal;
use neuroshard_train::provenance::{ExportFormat, FederationOrigin, Lineage, is_fixed_path};
use walkdir::WalkDir;

use super::archive::{Archive, ArchivedSpan};
use crate::{AuditReport, ExportAudit, NamedInputs};

/// An export, and the archive that it claims to come from.
pub struct ArchivedExport<'a> {
    pub export: &'a ExportAudit,
    pub origin: &'a FederationOrigin,
    /// The auditor's text and parent model.
    pub named: &'a NamedInputs,
    /// The directory of the archive or the member.
    pub dir: &'a Path,
    /// Its `data.dir` is the auditor's.
    pub genesis: &'a Genesis,
    /// With [`History::only_updates`].
    pub history: &'a History,
    pub archive: &'a Archive,
    /// The file with which `archive` has been compared.
    pub chain: &'a Path,
}

impl ArchivedExport<'_> {
    /// Checks the inputs and the manifest's claims, repeats the outer steps, and compares the
    /// files. That takes all updates as they are.
    ///
    /// Returns the spans that are in the model, each up to its last round in it, or `None` if a
    /// replay of those could not change the verdict.
    pub fn compare(&self, report: &mut AuditReport) -> Result<Option<Vec<ArchivedSpan>>, Error> {
        let Self { origin, genesis, .. } = self;
        check_has_no_symlinks(self.dir)?;
        if origin.hash != genesis.hash() || origin.genesis != genesis.hashed_text() {
            report.different(MANIFEST, "its genesis file is not the archive's");
        }
        if report.has_difference() {
            return Ok(None);
        }
        let work = self.read_work()?;
        self.report_choices(&work, report);
        if !self.check_inputs(&work, report)? || report.has_difference() {
            return Ok(None);
        }
        self.check_claims(&work, report);
        if let Some(rounds) = self.repeat_outer_steps(&work, report)? {
            self.compare_files(rounds, &work, report)?;
        }
        (!report.has_difference()).then(|| self.spans_in(&work)).transpose()
    }

    /// The mixture from which the export has its chat template.
    pub(super) fn mixture(&self, work: &ModelWork) -> Option<RoundMixture> {
        self.origin.mixture_round.and_then(|round| work.mixture_in(round))
    }

    /// Fails unless the verified chain confirms every record that the model depends on.
    fn read_work(&self) -> Result<ModelWork, Error> {
        let rounds = self.origin.rounds;
        let end = rounds.max(self.origin.mixture_round.map_or(0, |it| it.saturating_add(1)));
        let is_complete = self.archive.chain.is_some_and(|it| it.base == 0 && it.closed >= end)
            && self.archive.gaps.iter().all(|gap| gap.start >= end);
        if !is_complete {
            let reason = format!(
                "{} lacks some of the first {end} rounds, or their chain; name the archive of a \
                 founder, or of another member that has kept one from the start",
                self.dir.display()
            );
            return Err(Error::invalid(&naming::named("data"), reason));
        }
        ModelWork::read_chain(self.chain, self.genesis, rounds)
    }

    fn check_claims(&self, work: &ModelWork, report: &mut AuditReport) {
        let Self { origin, genesis, .. } = *self;
        // Version 1 claims nothing about the start, the datasets and the convictions.
        let claims_all = self.export.manifest.writer().is_some();
        let mut derived = origin_of(genesis, origin.rounds, self.mixture(work).as_ref());
        derived.initial_weights = derived.initial_weights.filter(|_| claims_all);
        if derived != (FederationOrigin { is_from_site: false, chain: None, ..origin.clone() }) {
            report.different(MANIFEST, "its start or its mixture is not the federation's");
        }
        let Some(claimed) = &origin.chain else { return };
        if self.archive.chain.is_some_and(|chain| chain.height < claimed.height) {
            let why = format!("they need a chain up to block {}", claimed.height);
            let remedy =
                format!("{} with an archive that has a longer chain", naming::named("data"));
            return report.not_checked("the manifest's counts", why, Some(remedy));
        }
        let found = work.summarize(claimed.first_round, claimed.height);
        for (what, is_equal) in [
            ("counts of tokens", found.tokens == claimed.tokens),
            ("datasets", !claims_all || found.datasets == claimed.datasets),
            ("convictions", !claims_all || found.convictions == claimed.convictions),
            ("snapshot", found.snapshot == claimed.snapshot),
        ] {
            if !is_equal {
                report.different(MANIFEST, format!("the chain does not confirm its {what}"));
            }
        }
    }

    /// Derives each snapshot from the one before it, beginning with the initial weights. Returns
    /// the rounds from the last snapshot to the model, or `None` if a snapshot is false.
    fn repeat_outer_steps(
        &self,
        work: &ModelWork,
        report: &mut AuditReport,
    ) -> Result<Option<Range<u64>>, Error> {
        let Self { genesis, history, .. } = self;
        let setup = OuterSetup::new(genesis, &genesis.member_plan(0)?)?;
        let snapshots = &self.archive.snapshots;
        let mut stretches = Vec::new();
        for Range { mut start, end } in work.rounds() {
            for &snapshot in snapshots.keys() {
                if start < snapshot && snapshot <= end {
                    stretches.push(start..snapshot);
                    start = snapshot;
                }
            }
            stretches.push(start..end);
        }
        // The archive's host, and not the export's author, is to blame for a wrong file.
        for round in stretches.iter().map(|stretch| stretch.start) {
            if let Some(Some(blob)) = snapshots.get(&round) {
                check_file(&history.snapshot_path(round), *blob)?;
            }
        }
        for (before, after) in stretches.iter().zip(&stretches[1..]) {
            let round = after.start;
            let derived = hash_state(&history.load(&setup, before.clone())?);
            if derived != hash_state(&history.load(&setup, round..round)?) {
                let what = format!("the snapshot before round {round}");
                report.different(what, "it does not follow from the updates");
                return Ok(None);
            }
        }
        Ok(stretches.pop())
    }

    fn compare_files(
        &self,
        rounds: Range<u64>,
        work: &ModelWork,
        report: &mut AuditReport,
    ) -> Result<(), Error> {
        let Self { export, origin, genesis, history, .. } = *self;
        let mixture = self.mixture(work);
        let mixture = mixture.as_ref();
        let lineage = self.lineage(work)?;
        export.compare_export(lineage, report, |out, manifest| {
            let model =
                AgreedModel::after_rounds(genesis, history, rounds, mixture, &work.history)?;
            if origin.is_from_site && manifest.export == ExportFormat::default() {
                return model.export_for_site(out, manifest, &StopSignal::new());
            }
            let config = model.config().clone();
            let store = ModelStore::Member(Box::new(model));
            let model = Model::new(store, config, &export.model_options())?;
            model.export_with_manifest(out, manifest, None)?;
            Ok(())
        })
    }

    /// The true lineage. A node's count of volunteers' updates runs ahead of its weights, so a
    /// manifest may state more of them, but never fewer.
    fn lineage(&self, work: &ModelWork) -> Result<Lineage, Error> {
        let claimed = &self.export.manifest.lineage;
        let earlier = self.genesis.federation.volunteer_totals.unwrap_or_default();
        let mut totals = work.volunteer_totals();
        totals.updates = totals.updates.saturating_add(earlier.updates);
        totals.public_updates = totals.public_updates.saturating_add(earlier.public_updates);
        let mut least = lineage_of(&model_files(self.genesis, self.history)?, totals)?;
        if self.origin.has_private_work() {
            least.add_private_work(self.origin);
        }
        let (end, weights) = (self.origin.rounds, MemberWeights::Newest);
        let all =
            lineage_with_history(least.clone(), self.origin.hash, &work.history, end, weights);
        Ok(Lineage {
            kept_work: all.kept_work,
            volunteer_updates: least.volunteer_updates.max(claimed.volunteer_updates),
            anonymous_updates: least.anonymous_updates.max(claimed.anonymous_updates),
            has_private_work: least.has_private_work || claimed.has_private_work,
            ..least
        })
    }

    fn spans_in(&self, work: &ModelWork) -> Result<Vec<ArchivedSpan>, Error> {
        let empty = |span: &ArchivedSpan| (span.id, ArchivedSpan { end: 0, batches: 0, ..*span });
        let mut spans = BTreeMap::from_iter(self.archive.spans.iter().map(empty));
        for update in work.updates() {
            let Some(span) = spans.get_mut(&update.span) else {
                let reason = format!("it lacks the record of round {}", update.round);
                return Err(Error::invalid("the archive", reason));
            };
            span.end = update.round + 1;
            span.batches = span.batches.saturating_add(update.batches);
        }
        Ok(spans.into_values().filter(|span| span.end > 0).collect())
    }
}

/// The audit reads a file several times. A symlink, such as one into `/proc/self/fd`, could show it
/// one thing when it checks, and another when it computes the weights.
fn check_has_no_symlinks(dir: &Path) -> Result<(), Error> {
    if files::exists(dir) && !is_fixed_path(dir) {
        return Err(Error::invalid("the archive", "its path leads through /proc; make a copy"));
    }
    for entry in WalkDir::new(dir).min_depth(1) {
        let reason = match entry {
            Ok(entry) if !entry.path_is_symlink() => continue,
            Ok(link) => format!("{} is a symlink; make it a copy", link.path().display()),
            // A running node may remove any entry meanwhile.
            Err(error) if error.io_error().is_some_and(|it| it.kind() == NotFound) => continue,
            // The files in a directory that cannot be listed may still be opened.
            Err(error) => format!("{error}; make it readable"),
        };
        return Err(Error::invalid("the archive", reason));
    }
    Ok(())
}

/// Unlike the hash in receipts, this covers the momentum, which moves the weights later.
fn hash_state(model: &OuterModel) -> [blake3::Hash; 2] {
    let state = model.slice();
    [&state.weights, &state.momentum].map(|values| blake3::hash(bytemuck::cast_slice(values)))
}

const MANIFEST: &str = "the manifest";
