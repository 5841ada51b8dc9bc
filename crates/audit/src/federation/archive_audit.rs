//! Replays spans from an archive. This needs no node, no key and no network.

use neuroshard_base::crypto::{Domain, Hash, random_bytes};
use neuroshard_base::files;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::History;
use neuroshard_diloco::member::{JobSpec, ReplayOutcome, SpanEngine};
use neuroshard_federation::JobCatalog;
use neuroshard_protocol::participant::AuditOrder;
use neuroshard_protocol::{AuditFinding, WorkResult};
use neuroshard_run::config::RunConfig;
use neuroshard_run::job::{Error, Rank};
use neuroshard_train::{StopSignal, Timeouts};
use serde::Serialize;

use super::archive::ArchivedSpan;

/// The devices and datasets for replaying the spans of one archive.
pub struct ArchiveAudit<'a> {
    genesis: &'a Genesis,
    history: &'a History,
    rank: &'a Rank,
    catalog: JobCatalog<'a>,
}

/// The result of replaying a span.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum SpanVerdict {
    /// Every loss, execution key and update is bitwise identical.
    Equal,
    /// The receipt of this round is false, in this respect.
    Different { round: u64, what: String },
    /// There is no verdict, for this reason.
    NotChecked(String),
}

impl<'a> ArchiveAudit<'a> {
    /// Opens the device and the datasets. `config` has the federation's settings with the
    /// auditor's overrides. Collective.
    pub fn open(
        genesis: &'a Genesis,
        history: &'a History,
        config: &RunConfig,
        rank: &'a Rank,
    ) -> Result<Self, Error> {
        let catalog = JobCatalog::new(genesis, history, config, rank)?;
        Ok(Self { genesis, history, rank, catalog })
    }

    /// The device, for logs.
    pub fn device(&self) -> String {
        self.catalog.device()
    }

    /// Why a span cannot be replayed here, if it cannot.
    pub fn obstacle(&self, span: &ArchivedSpan) -> Option<String> {
        if span.is_private {
            return Some("its author trained on private text, which cannot be audited".into());
        }
        if span.snapshot.is_none() {
            return Some("the archive lacks a part of the history before it".into());
        }
        self.catalog.place(JobSpec::public(span.size)).err().map(|error| error.to_string())
    }

    /// A uniform sample of those `spans` that can be replayed here. Collective.
    pub fn sample(
        &self,
        mut spans: Vec<ArchivedSpan>,
        count: u32,
    ) -> Result<Vec<ArchivedSpan>, Error> {
        let unreadable = files::Error::new("read", "/dev/urandom".as_ref());
        let seed = self.rank.on_rank_zero(|| Ok(random_bytes().map_err(unreadable)?))?;
        // If none can be replayed, keep one so that the reason is reported.
        let first = spans.first().copied();
        spans.retain(|span| self.obstacle(span).is_none());
        spans.sort_by_cached_key(|ArchivedSpan { id, .. }| {
            Hash::digest(Domain::Plan, &[&seed[..], &id.author.0, &id.first.to_le_bytes()].concat())
        });
        spans.truncate(count as usize);
        spans.sort_by_key(|span| span.id);
        Ok(if spans.is_empty() { Vec::from_iter(first) } else { spans })
    }

    /// Replays the spans in order, and reports each verdict. Collective.
    pub fn replay(
        &self,
        spans: &[ArchivedSpan],
        mut report: impl FnMut(&ArchivedSpan, SpanVerdict),
    ) -> Result<(), Error> {
        let stop = StopSignal::new();
        // An engine that has an earlier outer state may step past a snapshot instead of loading it.
        // After a rollback, it would read the record of a cancelled round, which nobody has signed.
        for spans in spans.chunk_by(|a, b| a.snapshot == b.snapshot) {
            let mut engine = self.catalog.engine(&stop, Timeouts::new(None))?;
            for span in spans {
                let verdict = match self.obstacle(span) {
                    Some(why) => SpanVerdict::NotChecked(why),
                    None => self.replay_span(&mut engine, span)?,
                };
                report(span, verdict);
            }
        }
        Ok(())
    }

    fn replay_span(
        &self,
        engine: &mut SpanEngine<'_>,
        span: &ArchivedSpan,
    ) -> Result<SpanVerdict, Error> {
        let rank = self.rank;
        let ArchivedSpan { id, end, .. } = *span;
        rank.on_rank_zero(|| span.check_snapshot(self.genesis, self.history))?;
        let snapshot = span.snapshot.unwrap_or(0);
        let order = AuditOrder { span: id, end, snapshot, dispute: None };
        let outcome = match engine.replay(&order, &mut || true) {
            // Withholding one file must not hide the verdicts on other spans.
            Err(neuroshard_diloco::member::Error::History { cause, .. }) => {
                return Ok(SpanVerdict::NotChecked(cause.to_string()));
            }
            outcome => outcome?,
        };
        Ok(match outcome {
            ReplayOutcome::Finished { finding: AuditFinding::Correct, .. } => SpanVerdict::Equal,
            ReplayOutcome::Finished {
                finding: AuditFinding::Differs { round, result }, ..
            } => {
                let what = rank.on_rank_zero(|| {
                    let closed = self.history.require_closed(round)?;
                    let update = self.history.counted_update(&id.author, round)?;
                    let claim = update.as_ref().map(|it| &it.receipt.result);
                    Ok(difference(claim.unwrap_or(&result), &result, closed.plan.first_step))
                })?;
                SpanVerdict::Different { round, what }
            }
            ReplayOutcome::WrongState { round } => SpanVerdict::NotChecked(format!(
                "in round {round} its author started from another outer state than the \
                 archive's"
            )),
            ReplayOutcome::Interrupted(by) => SpanVerdict::NotChecked(format!("stopped by {by}")),
        })
    }
}

/// The first thing in which a claim differs from the replay.
fn difference(claim: &WorkResult, replay: &WorkResult, first_step: u64) -> String {
    let mut losses = claim.losses.iter().zip(&replay.losses).zip(first_step.saturating_add(1)..);
    if let Some(((claimed, found), step)) = losses.find(|((claimed, found), _)| claimed != found) {
        let claimed = f32::from_bits(*claimed);
        let found = f32::from_bits(*found);
        format!("step {step} has the loss {found}, but the receipt claims {claimed}")
    } else if claim.execution_key != replay.execution_key {
        "the execution key does not result from the assigned training".into()
    } else {
        "the published update does not result from the assigned training".into()
    }
}
