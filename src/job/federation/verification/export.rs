//! Ties the export of a federation's model to an archive. `archive_audit` then replays its spans.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use neuroshard_base::files;
use neuroshard_diloco::diloco::OuterSource;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::{History, OuterModel, OuterSetup};
use neuroshard_protocol::BlobRef;
use neuroshard_train::train::StopSignal;
use neuroshard_train::train::provenance::{FederationOrigin, Lineage, TokenCounts};
use serde::{Deserialize, Serialize};

use super::archive::{Archive, ArchivedSpan, check_initial_weights};
use crate::job::export_audit::create_scratch;
use crate::job::federation::agreed::{
    AgreedModel, ModelWork, StreamedModel, lineage_of, model_files, with_local_data,
};
use crate::job::federation::error::FederationError;
use crate::job::{Error, ExportAudit, ExportAuditReport, ExportFormat};

/// An export, and the archive that it claims to come from.
pub struct ArchivedExport<'a> {
    pub export: &'a ExportAudit,
    pub origin: &'a FederationOrigin,
    /// The directory of the archive or the member.
    pub dir: &'a Path,
    pub genesis: &'a Genesis,
    pub history: &'a History,
    pub archive: &'a Archive,
}

/// What follows from an archive about an export, if all its updates are taken as they are.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ExportComparison {
    pub report: ExportAuditReport,
    /// The tokens in the model, by the whole chain.
    pub tokens: Option<TokenCounts>,
    /// The spans that are in the model, each up to its last round in it.
    pub spans: Vec<ArchivedSpan>,
}

impl ArchivedExport<'_> {
    /// Checks the manifest's claims, repeats the outer steps, and compares the files.
    pub fn compare(&self) -> Result<ExportComparison, Error> {
        let Self { origin, genesis, .. } = self;
        let mut report = self.export.verify_files()?;
        if origin.hash != genesis.hash() || origin.genesis != genesis.hashed_text() {
            report.differences.push("the manifest's genesis is not the archive's".to_owned());
        }
        if !report.differences.is_empty() {
            return Ok(ExportComparison { report, ..ExportComparison::default() });
        }
        let work = self.read_work()?;
        self.check_claims(&work, &mut report);
        if let Some(rounds) = self.repeat_outer_steps(&work, &mut report)? {
            self.compare_files(rounds, &work, &mut report)?;
        }
        if genesis.federation.initial_weights.is_some() {
            report.unchecked_parts.push("how the initial model was made".to_owned());
        }
        let tokens = Some(work.summarize(0, u64::MAX).tokens);
        Ok(ExportComparison { report, tokens, spans: self.spans_in(&work) })
    }

    /// Fails unless the verified chain confirms every record that the model depends on.
    fn read_work(&self) -> Result<ModelWork, Error> {
        let rounds = self.origin.rounds;
        let end = rounds.max(self.origin.mixture_round.map_or(0, |it| it.saturating_add(1)));
        let is_complete = self.archive.chain.is_some_and(|it| it.base == 0 && it.closed >= end)
            && self.archive.gaps.iter().all(|gap| gap.start >= end)
            && self.history.source()? == OuterSource::Updates;
        if !is_complete {
            let reason = format!(
                "{} lacks some of the first {end} rounds, or their chain; name the archive of a \
                 member that has run with --archive from the start",
                self.dir.display()
            );
            return Err(Error::invalid("--data", reason));
        }
        ModelWork::read(self.dir, self.genesis, rounds)
    }

    fn check_claims(&self, work: &ModelWork, report: &mut ExportAuditReport) {
        let Some(claimed) = &self.origin.chain else { return };
        if self.archive.chain.is_some_and(|chain| chain.height < claimed.height) {
            let why = format!("they need a chain up to block {}", claimed.height);
            return report.unchecked_claims.push(format!("the manifest's token counts: {why}"));
        }
        let found = work.summarize(claimed.first_round, claimed.height);
        if found.tokens != claimed.tokens {
            let text =
                format!("the chain does not confirm the manifest's tokens, {}", claimed.tokens);
            report.differences.push(text);
        }
        if found.convictions != claimed.convictions {
            report.differences.push("the manifest's convictions are not the chain's".to_owned());
        }
        if found.snapshot != claimed.snapshot {
            report.differences.push("the manifest's snapshot is not the agreed one".to_owned());
        }
    }

    /// Derives each snapshot from the one before it, beginning with the initial weights. Returns
    /// the rounds from the last snapshot to the model, or `None` if a snapshot is false.
    fn repeat_outer_steps(
        &self,
        work: &ModelWork,
        report: &mut ExportAuditReport,
    ) -> Result<Option<Range<u64>>, Error> {
        let Self { genesis, history, .. } = self;
        if let Some(id) = genesis.federation.initial_weights {
            check_initial_weights(id, history)?;
        }
        let setup = OuterSetup::new(genesis, &genesis.member_plan(0)?)?;
        let snapshots = history.snapshots()?;
        let mut stretches = Vec::new();
        for Range { mut start, end } in work.rounds() {
            for &snapshot in &snapshots {
                if start < snapshot && snapshot <= end {
                    stretches.push(start..snapshot);
                    start = snapshot;
                }
            }
            stretches.push(start..end);
        }
        for (before, after) in stretches.iter().zip(&stretches[1..]) {
            let round = after.start;
            let derived = hash_state(&history.load(&setup, before.clone())?);
            if derived != hash_state(&history.load(&setup, round..round)?) {
                let text =
                    format!("the snapshot before round {round} does not follow from the updates");
                report.differences.push(text);
                return Ok(None);
            }
        }
        Ok(stretches.pop())
    }

    fn compare_files(
        &self,
        rounds: Range<u64>,
        work: &ModelWork,
        report: &mut ExportAuditReport,
    ) -> Result<(), Error> {
        let Self { export, origin, genesis, history, .. } = *self;
        let mixture = origin.mixture_round.and_then(|round| work.mixture_in(round));
        let mixture = mixture.as_ref();
        let sources = mixture.iter().flat_map(|it| &it.sources).map(|source| source.bundle);
        for id in sources.chain(genesis.federation.data_bundle) {
            if history.has_bundle(id) {
                check_bundle(history, id)?;
            } else {
                let text = "the chat template: it comes from data.dir, and not from the archive";
                report.unchecked_parts.push(text.to_owned());
            }
        }
        let lineage = self.lineage(work)?;
        export.compare_export(lineage, report, |out, manifest| {
            if origin.is_from_site && manifest.export == ExportFormat::default() {
                let model = StreamedModel::open(genesis, history, rounds)?;
                return model.export(out, manifest, mixture, &StopSignal::new());
            }
            let scratch = create_scratch()?;
            let mut model = AgreedModel::new(&with_local_data(genesis, history)?)?;
            model.read_rounds(history, rounds, mixture)?;
            model.write_run(&scratch.path())?;
            drop(model);
            export.open_model(&scratch.path())?.export_with_manifest(out, manifest, None)?;
            Ok(())
        })
    }

    /// The true lineage. A node's count of volunteers' updates runs ahead of its weights, so a
    /// manifest may state more of them, but never fewer.
    fn lineage(&self, work: &ModelWork) -> Result<Lineage, Error> {
        let claimed = self.export.manifest.lineage;
        let earlier = self.genesis.federation.volunteer_totals.unwrap_or_default();
        let mut totals = work.volunteer_totals();
        totals.updates = totals.updates.saturating_add(earlier.updates);
        totals.public_updates = totals.public_updates.saturating_add(earlier.public_updates);
        let least = lineage_of(&model_files(self.genesis, self.history)?, totals);
        Ok(Lineage {
            volunteer_updates: least.volunteer_updates.max(claimed.volunteer_updates),
            anonymous_updates: least.anonymous_updates.max(claimed.anonymous_updates),
            ..least
        })
    }

    fn spans_in(&self, work: &ModelWork) -> Vec<ArchivedSpan> {
        let empty = |span: &ArchivedSpan| (span.id, ArchivedSpan { end: 0, batches: 0, ..*span });
        let mut spans = BTreeMap::from_iter(self.archive.spans.iter().map(empty));
        for update in work.updates() {
            if let Some(span) = spans.get_mut(&update.span) {
                span.end = update.round + 1;
                span.batches = span.batches.saturating_add(update.batches);
            }
        }
        spans.into_values().filter(|span| span.end > 0).collect()
    }
}

/// Checks the small files of a dataset, from which the model gets its chat template.
fn check_bundle(history: &History, id: BlobRef) -> Result<(), Error> {
    let bundle = history.open_bundle(id)?;
    let dir = history.bundle_dir(id);
    let is_known =
        |name: &str| name.starts_with('.') || bundle.files().iter().any(|it| it.name == name);
    match files::list_names(&dir)?.iter().find(|name| !is_known(name)) {
        Some(name) => Err(FederationError::ForgedArchive(dir.join(name)).into()),
        None => Ok(()),
    }
}

/// Unlike the hash in receipts, this covers the momentum, which moves the weights later.
fn hash_state(model: &OuterModel) -> [blake3::Hash; 2] {
    let state = model.slice();
    [&state.weights, &state.momentum].map(|values| blake3::hash(bytemuck::cast_slice(values)))
}
