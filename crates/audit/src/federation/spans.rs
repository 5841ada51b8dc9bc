//! The audit of an archive, alone or with an export: which spans are replayed, and what follows.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use neuroshard_base::files::ScratchDir;
use neuroshard_base::naming::named;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::History;
use neuroshard_federation::{NodeDir, shown_name};
use neuroshard_page::count;
use neuroshard_protocol::{Seat, Seats};
use neuroshard_run::config::RunConfig;
use neuroshard_run::job::{CHAIN_FILE, Error, PathKind, federation_settings, node_history};
use neuroshard_run::progress;
use neuroshard_train::provenance::ModelOrigin;
use serde_json::{Value, json};

use super::archive::{Archive, ArchivedSpan, check_regular_files};
use super::archive_audit::{ArchiveAudit, SpanVerdict};
use super::export::ArchivedExport;
use super::record::TrustedFederation;
use crate::{
    ArchiveAuditOptions, AuditEvent, AuditOutcome, AuditReport, AuditSubject, ExportAudit,
    NamedInputs,
};

/// Replays spans of an archive. With an `export`, this first ties that to the archive and to the
/// auditor's inputs, and replays the spans that are in it. Collective.
pub fn audit_archive(
    options: ArchiveAuditOptions<'_>,
    export: Option<(&ExportAudit, &NamedInputs)>,
    observer: &mut dyn FnMut(AuditEvent<'_>),
) -> Result<AuditOutcome, Error> {
    let ArchiveAuditOptions { dir, kind, rank, .. } = options;
    let history = if kind == PathKind::Member { node_history(dir) } else { History::new(dir) };
    let history = history.only_updates();
    rank.agree(check_regular_files(history.dir()))?;
    let trusted = rank.agree(TrustedFederation::new(options.trust))?;
    let mut genesis = rank.agree(options.genesis(&trusted))?;
    if export.is_some() {
        // The federation's hash does not cover this path, so only the auditor may name it.
        genesis.data.dir = None;
    }
    let agreed = federation_settings(&genesis, Path::new("federation"));
    let config = RunConfig::load_over("the federation", &agreed, |_| true, None, options.overrides);
    let config = rank.agree(config)?;
    observer(AuditEvent::Began("reading the archive"));
    // A node's database is exported only once: a crafted one can give another chain each time.
    let scratch = ScratchDir::create()?;
    let (archive, chain) = rank.on_rank_zero(|| options.read(&history, &genesis, &scratch))?;
    observer(AuditEvent::Ended);
    let report = match export {
        Some((export, _)) => rank.on_rank_zero(|| export.start_report())?,
        None => AuditReport::new(AuditSubject::Steps),
    };
    let mut audit = Audit {
        options,
        genesis: &genesis,
        history: &history,
        config: &config,
        archive: &archive,
        export: export.map(|(export, _)| export),
        report,
        rows: Vec::new(),
        unsampled: 0,
    };
    audit.report_archive(&trusted);
    observer(AuditEvent::Found(&audit.report));
    let spans = match export {
        Some((export, inputs)) => {
            observer(AuditEvent::Began("computing the export again"));
            let spans = audit.compare_export(export, inputs, &chain)?;
            observer(AuditEvent::Ended);
            spans
        }
        None => Some(rank.agree(options.matching(&archive, &genesis))?),
    };
    match spans {
        Some(spans) if options.lists() => audit.list(spans),
        Some(spans) => audit.replay(spans, observer)?,
        None => {}
    }
    Ok(AuditOutcome { details: audit.details(), report: audit.report })
}

impl ArchiveAuditOptions<'_> {
    /// Whether the spans are only listed.
    fn lists(&self) -> bool {
        self.sample == Some(0)
    }

    /// The genesis file. Fails if the directory has that of another federation than is `trusted`.
    fn genesis(&self, trusted: &TrustedFederation) -> Result<Genesis, Error> {
        let genesis = trusted.genesis_for(self.dir, self.kind)?;
        let node = NodeDir::new(self.dir);
        let own = if node.has_genesis() { node.genesis()?.hash() } else { genesis.hash() };
        if let Some(hash) = trusted.hash.filter(|hash| *hash != own) {
            let reason = format!("{} is about federation {own}, not {hash}", self.dir.display());
            return Err(Error::invalid(&named("trust"), reason));
        }
        Ok(genesis)
    }

    /// Returns the archive, and the file of its chain, if it has one.
    fn read(
        &self,
        history: &History,
        genesis: &Genesis,
        scratch: &ScratchDir,
    ) -> Result<(Archive, PathBuf), Error> {
        let own = self.dir.join(CHAIN_FILE);
        if own.is_file() || History::is_in(self.dir) {
            return Ok((Archive::read(history, genesis, own.is_file().then_some(&own))?, own));
        }
        let exported = scratch.path().join(CHAIN_FILE);
        Ok((Archive::read_from_node(self.dir, genesis, &exported)?, exported))
    }

    /// The spans that `member` and `at` select.
    fn matching(&self, archive: &Archive, genesis: &Genesis) -> Result<Vec<ArchivedSpan>, Error> {
        let mut spans = archive.spans.clone();
        let hint = format!("{} lists the spans", named("sample").with(0));
        if let Some(member) = self.member {
            let seat = author_seat(member, &spans, genesis).ok_or_else(|| {
                let reason = format!("{member} does not name one author in the archive; {hint}");
                Error::invalid(&named("member"), reason)
            })?;
            spans.retain(|span| span.seat == seat);
        }
        if let Some(round) = self.at {
            spans.retain(|span| (span.id.first..span.end).contains(&round));
            if spans.is_empty() {
                let reason = format!("no such span contains round {round}; {hint}");
                return Err(Error::invalid(&named("at"), reason));
            }
        }
        if spans.is_empty() && !self.lists() {
            return Err(Error::invalid("the archive", "it has no closed round yet"));
        }
        Ok(spans)
    }
}

/// The seat of the one author of `spans` that has this name, or a key that begins with it.
fn author_seat(member: &str, spans: &[ArchivedSpan], genesis: &Genesis) -> Option<Seat> {
    let founder = genesis.members.iter().position(|founder| founder.name == member);
    let is_meant = |span: &&ArchivedSpan| match founder {
        Some(index) => span.seat.0 as usize == index,
        None => span.id.author.to_string().starts_with(member),
    };
    let seats: Seats = spans.iter().filter(is_meant).map(|span| span.seat).collect();
    seats.first().copied().filter(|_| seats.len() == 1)
}

/// An audit in progress, on one rank.
struct Audit<'a> {
    options: ArchiveAuditOptions<'a>,
    genesis: &'a Genesis,
    history: &'a History,
    config: &'a RunConfig,
    archive: &'a Archive,
    export: Option<&'a ExportAudit>,
    report: AuditReport,
    rows: Vec<(ArchivedSpan, Option<SpanVerdict>)>,
    /// The number of selected spans that the random sample has left out.
    unsampled: usize,
}

impl Audit<'_> {
    /// Reports the federation, who has named it, and how far its chain vouches for the archive.
    fn report_archive(&mut self, trusted: &TrustedFederation) {
        let Self { options, genesis, archive, report, .. } = self;
        let name = shown_name(&genesis.federation.name);
        report.fact("federation", format!("{} ({name})", genesis.hash()));
        if let Some(names) = trusted.unverified_names(genesis) {
            report.fact("names", names);
        }
        match trusted.hash {
            Some(_) => report.named("the genesis file"),
            None if self.export.is_some() => {
                report.on_authors_word("the genesis file", named("trust").with("GENESIS_FILE"));
            }
            None => {
                let trust = named("trust");
                report.limit(format!("Only {trust} shows that this is the federation you mean."));
            }
        }
        let Archive { rounds, spans, gaps, chain, .. } = archive;
        let dir = self.history.dir().display();
        report.fact("archive", format!("{dir}: {rounds} rounds, {} spans", spans.len()));
        for gap in gaps {
            let rounds = format!("rounds {} to {}", gap.start, gap.end - 1);
            report.fact("missing", format!("{rounds}; a founder keeps them by default"));
        }
        let Some(chain) = chain else {
            let remedy = "an archive with the file `chain`, which `ledger export` writes".into();
            return report.not_checked(
                "the members' signatures",
                "there is no chain",
                Some(remedy),
            );
        };
        let blocks = format!("blocks {} to {}", chain.base + 1, chain.height);
        let text = format!("{blocks} confirm {} of {rounds} rounds", chain.confirmed);
        report.fact("chain", format!("{text}; ledger {}", chain.root));
        if chain.later_records > 0 {
            report.fact("later", format!("{} rounds follow the chain's end", chain.later_records));
        }
        // An export needs only its own rounds, and checks that they are there.
        let claims_all_rounds = options.sample.is_none() && options.at.is_none();
        if claims_all_rounds && self.export.is_none() && !archive.is_complete() {
            let why = "they are missing, or later than the chain";
            report.not_checked("the other rounds", why, Some("a complete archive".into()));
        }
    }

    /// Returns the spans of `export` that remain to be replayed. Collective.
    fn compare_export(
        &mut self,
        export: &ExportAudit,
        named: &NamedInputs,
        chain: &Path,
    ) -> Result<Option<Vec<ArchivedSpan>>, Error> {
        let ModelOrigin::Federation(origin) = &export.manifest.origin else {
            return Err(Error::invalid("the export", "it is not the model of a federation"));
        };
        let Self { options: ArchiveAuditOptions { dir, rank, .. }, history, archive, .. } = *self;
        let genesis = &Genesis { data: self.config.data.clone(), ..self.genesis.clone() };
        let archived =
            ArchivedExport { export, origin, named, dir, genesis, history, archive, chain };
        let mut report = self.report.clone();
        let spans;
        (spans, self.report) =
            rank.on_rank_zero(|| Ok((archived.compare(&mut report)?, report)))?;
        Ok(spans)
    }

    /// Replays the `spans`, or a sample of them. A false one is told at once. Collective.
    fn replay(
        &mut self,
        spans: Vec<ArchivedSpan>,
        observer: &mut dyn FnMut(AuditEvent<'_>),
    ) -> Result<(), Error> {
        let rank = self.options.rank;
        let audit = ArchiveAudit::open(self.genesis, self.history, self.config, rank)?;
        let spans = self.choose(&audit, spans)?;
        observer(AuditEvent::Replaying(&self.report));
        let note = |text: String| rank.is_rank_zero().then(|| progress::note(text));
        note(format!("replaying {} on {}", count(spans.len() as u64, "span"), audit.device()));
        let mut noted = Instant::now();
        audit.replay(&spans, |span, verdict| {
            if let SpanVerdict::Different { round, what } = &verdict {
                self.report.different(self.describe(span), format!("in round {round}, {what}"));
                observer(AuditEvent::Found(&self.report));
            }
            self.rows.push((*span, Some(verdict)));
            if noted.elapsed() > PROGRESS_PERIOD {
                note(format!("replayed {} of {} spans ...", self.rows.len(), spans.len()));
                noted = Instant::now();
            }
        })?;
        self.summarize_spans();
        let all = self.archive.spans.len();
        if self.export.is_none() && spans.len() < all {
            let part = format!("{} of the archive's {all} spans", spans.len());
            self.report.spot_check(&part);
        }
        Ok(())
    }

    /// The spans to replay. Collective.
    fn choose(
        &mut self,
        audit: &ArchiveAudit<'_>,
        spans: Vec<ArchivedSpan>,
    ) -> Result<Vec<ArchivedSpan>, Error> {
        let Some(size) = self.options.sample else { return Ok(spans) };
        let all = spans.len();
        // A forger would put its false updates into exactly those that no sample can draw.
        let always_counts = |span: &_| self.export.is_some() && audit.obstacle(span).is_some();
        let (mut chosen, others): (Vec<_>, _) = spans.into_iter().partition(always_counts);
        chosen.extend(audit.sample(others, size)?);
        self.unsampled = all - chosen.len();
        // A script must not come to rely on a sample that happens to be large enough.
        if self.export.is_some() {
            self.report.spot_check(&format!("{} of {}", chosen.len(), count(all as u64, "span")));
        }
        Ok(chosen)
    }

    /// Adds one claim for all equal spans, and one for each member and reason that has others.
    fn summarize_spans(&mut self) {
        let mut groups = BTreeMap::<_, Vec<&ArchivedSpan>>::new();
        for (span, verdict) in &self.rows {
            let obstacle = match verdict {
                Some(SpanVerdict::Equal) => None,
                Some(SpanVerdict::NotChecked(why)) => Some((span.seat, why)),
                Some(SpanVerdict::Different { .. }) | None => continue,
            };
            groups.entry(obstacle).or_default().push(span);
        }
        for (obstacle, spans) in groups {
            let first = spans.iter().map(|span| span.id.first).min().unwrap_or(0);
            let last = spans.iter().map(|span| span.end - 1).max().unwrap_or(0);
            let many = format!("{} in rounds {first} to {last}", count(spans.len() as u64, "span"));
            let what = match spans[..] {
                [only] => self.describe(only),
                _ if spans.iter().any(|span| span.seat != spans[0].seat) => many,
                _ => format!("{}, {many}", spans[0].author_name(self.genesis)),
            };
            match obstacle {
                None => self.report.equal(what),
                Some((_, why)) => self.report.not_checked(what, why, None),
            }
        }
    }

    fn describe(&self, span: &ArchivedSpan) -> String {
        let name = span.author_name(self.genesis);
        let mut text = format!("{name}, rounds {} to {}", span.id.first, span.end - 1);
        text += &format!(" ({} batches)", span.batches);
        if self.archive.chain.is_some() && !self.archive.confirms(span) {
            text += ", NOT IN THE CHAIN";
        }
        text
    }

    /// Only lists the `spans`. That claims nothing, so it cannot pass.
    fn list(&mut self, spans: Vec<ArchivedSpan>) {
        for span in spans {
            let obstacle = match span.snapshot {
                _ if span.is_private => ": private text",
                Some(_) => "",
                None => ": its history is incomplete",
            };
            self.report.fact("span", self.describe(&span) + obstacle);
            self.rows.push((span, None));
        }
    }

    /// What a script gets besides the report.
    fn details(&self) -> Value {
        let spans = Vec::from_iter(self.rows.iter().map(|(span, it)| self.json(span, it.as_ref())));
        json!({
            "federation": self.genesis.hash(),
            "manifest": self.export.map(ExportAudit::manifest_hash),
            "missing": self.archive.gaps, "chain": self.archive.chain, "spans": spans,
            "unsampled_spans": self.unsampled,
        })
    }

    fn json(&self, span: &ArchivedSpan, verdict: Option<&SpanVerdict>) -> Value {
        json!({
            "member": span.author_name(self.genesis),
            "seat": span.seat,
            "key": span.id.author,
            "first_round": span.id.first,
            "last_round": span.end - 1,
            "batches": span.batches,
            "is_private": span.is_private,
            "has_history": span.snapshot.is_some(),
            "is_in_chain": self.archive.confirms(span),
            "replay": verdict,
        })
    }
}

const PROGRESS_PERIOD: Duration = Duration::from_secs(60);
