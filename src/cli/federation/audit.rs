//! `neuroshard audit` of a member or an archive: replays spans of a federation, offline.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use neuroshard_base::files::ScratchDir;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::History;
use neuroshard_protocol::{Seat, Seats};
use neuroshard_train::train::provenance::ModelOrigin;
use serde_json::{Value, json};

use crate::cli::audit::{Args, ReportPrinter, on_ranks};
use crate::cli::output::Stdout;
use crate::cli::progress::SlowNotice;
use crate::cli::terminal::count;
use crate::cli::{CommandStatus, Failure};
use crate::config::RunConfig;
use crate::job::federation::{
    Archive, ArchiveAudit, ArchivedExport, ArchivedSpan, CHAIN_FILE, NodeDir, SpanVerdict,
    TrustedFederation, check_regular_files, federation_settings, node_history,
};
use crate::job::{self, AuditReport, AuditSubject, ExportAudit, PathKind, Rank};
use crate::progress;

/// With an `export`, this ties it to the archive, and replays the spans that are in it.
pub fn run(
    args: &Args,
    kind: PathKind,
    export: Option<&ExportAudit>,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    let is_member = kind == PathKind::Member;
    let history = if is_member { node_history(&args.path) } else { History::new(&args.path) };
    let history = history.only_updates();
    check_regular_files(history.dir())?;
    let trusted = TrustedFederation::new(args.trust.as_ref())?;
    let mut genesis = args.genesis(kind, &trusted)?;
    if export.is_some() {
        // The federation's hash does not cover this path, so only `--set` may name it.
        genesis.data.dir = None;
    }
    let federation = federation_settings(&genesis, Path::new("federation"));
    let config =
        RunConfig::load_over("the federation", &federation, |_| true, None, &args.overrides)?;
    on_ranks(args, out, |rank, out| {
        let notice = rank.is_rank_zero().then(|| SlowNotice::new("reading the archive"));
        // A node's database is exported only once: a crafted one can give another chain each time.
        let scratch = ScratchDir::create()?;
        let (archive, chain) = rank.on_rank_zero(|| args.read(&history, &genesis, &scratch))?;
        drop(notice);
        let report = match export {
            Some(export) => rank.on_rank_zero(|| export.start_report())?,
            None => AuditReport::new(AuditSubject::Steps),
        };
        let mut audit = Audit {
            args,
            genesis: &genesis,
            history: &history,
            config: &config,
            archive: &archive,
            export,
            report,
            printer: ReportPrinter::new(args.json, kind),
            rows: Vec::new(),
            unsampled: 0,
        };
        audit.report_archive(&trusted);
        audit.printer.update(&audit.report, out)?;
        let spans = match export {
            Some(export) => audit.compare_export(export, &chain, rank)?,
            None => Some(rank.agree(args.matching(&archive, &genesis))?),
        };
        match spans {
            Some(spans) if args.lists() => return audit.list(spans, out),
            Some(spans) => audit.replay(spans, rank, out)?,
            None => {}
        }
        let details = audit.details();
        audit.printer.finish(&audit.report, details, out)
    })
}

impl Args {
    /// Whether the spans are only listed.
    fn lists(&self) -> bool {
        self.sample == Some(0)
    }

    /// The genesis file. Fails if the directory has that of another federation than is `trusted`.
    fn genesis(&self, kind: PathKind, trusted: &TrustedFederation) -> Result<Genesis, Failure> {
        let genesis = trusted.genesis_for(&self.path, kind)?;
        let node = NodeDir::new(&self.path);
        let own = if node.has_genesis() { node.genesis()?.hash() } else { genesis.hash() };
        if let Some(hash) = trusted.hash.filter(|hash| *hash != own) {
            let found = format!("{} is about federation {own}", self.path.display());
            return Err(format!("--trust: {found}, not {hash}").into());
        }
        Ok(genesis)
    }

    /// Returns the archive, and the file of its chain, if it has one.
    fn read(
        &self,
        history: &History,
        genesis: &Genesis,
        scratch: &ScratchDir,
    ) -> Result<(Archive, PathBuf), job::Error> {
        let own = self.path.join(CHAIN_FILE);
        if own.is_file() || History::is_in(&self.path) {
            return Ok((Archive::read(history, genesis, own.is_file().then_some(&own))?, own));
        }
        let exported = scratch.path().join(CHAIN_FILE);
        Ok((Archive::read_from_node(&self.path, genesis, &exported)?, exported))
    }

    /// The spans that `--member` and `--at` select.
    fn matching(
        &self,
        archive: &Archive,
        genesis: &Genesis,
    ) -> Result<Vec<ArchivedSpan>, job::Error> {
        let mut spans = archive.spans.clone();
        if let Some(member) = &self.member {
            let seat = author_seat(member, &spans, genesis).ok_or_else(|| {
                let reason = format!(
                    "{member} does not name one author in the archive; --sample 0 lists the spans"
                );
                job::Error::invalid("--member", reason)
            })?;
            spans.retain(|span| span.seat == seat);
        }
        if let Some(round) = self.at {
            spans.retain(|span| (span.id.first..span.end).contains(&round));
            if spans.is_empty() {
                let reason =
                    format!("no such span contains round {round}; --sample 0 lists the spans");
                return Err(job::Error::invalid("--at", reason));
            }
        }
        if spans.is_empty() && !self.lists() {
            return Err(job::Error::invalid("the archive", "it has no closed round yet"));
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
    args: &'a Args,
    genesis: &'a Genesis,
    history: &'a History,
    config: &'a RunConfig,
    archive: &'a Archive,
    export: Option<&'a ExportAudit>,
    report: AuditReport,
    printer: ReportPrinter,
    rows: Vec<(ArchivedSpan, Option<SpanVerdict>)>,
    /// The number of selected spans that the random sample has left out.
    unsampled: usize,
}

impl Audit<'_> {
    /// Reports the federation, who has named it, and how far its chain vouches for the archive.
    fn report_archive(&mut self, trusted: &TrustedFederation) {
        let Self { args, genesis, archive, report, .. } = self;
        let name = super::node_status::shown_name(&genesis.federation.name);
        report.fact("federation", format!("{} ({name})", genesis.hash()));
        if let Some(names) = trusted.unverified_names(genesis) {
            report.fact("names", names);
        }
        match trusted.hash {
            Some(_) => report.named("the genesis file"),
            None if self.export.is_some() => {
                report.on_authors_word("the genesis file", "--trust GENESIS_FILE");
            }
            None => report.limit("Only --trust shows that this is the federation you mean."),
        }
        let Archive { rounds, spans, gaps, chain, .. } = archive;
        let dir = self.history.dir().display();
        report.fact("archive", format!("{dir}: {rounds} rounds, {} spans", spans.len()));
        for gap in gaps {
            let rounds = format!("rounds {} to {}", gap.start, gap.end - 1);
            report.fact("missing", format!("{rounds}; a founder keeps them by default"));
        }
        let Some(chain) = chain else {
            let remedy = "an archive with the file `chain`, which `ledger export` writes";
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
        if args.all && args.at.is_none() && self.export.is_none() && !archive.is_complete() {
            let why = "they are missing, or later than the chain";
            report.not_checked("the other rounds", why, Some("a complete archive"));
        }
    }

    /// Returns the spans of `export` that remain to be replayed. Collective.
    fn compare_export(
        &mut self,
        export: &ExportAudit,
        chain: &Path,
        rank: &Rank,
    ) -> Result<Option<Vec<ArchivedSpan>>, Failure> {
        let ModelOrigin::Federation(origin) = &export.manifest.origin else {
            return Err("the export is not the model of a federation".into());
        };
        let Self { args, history, archive, .. } = *self;
        let genesis = &Genesis { data: self.config.data.clone(), ..self.genesis.clone() };
        let (named, dir) = (&args.named_inputs(), &args.path);
        let archived =
            ArchivedExport { export, origin, named, dir, genesis, history, archive, chain };
        let _notice = rank.is_rank_zero().then(|| SlowNotice::new("computing the export again"));
        let mut report = self.report.clone();
        let spans;
        (spans, self.report) =
            rank.on_rank_zero(|| Ok((archived.compare(&mut report)?, report)))?;
        Ok(spans)
    }

    /// Replays the `spans`, or a sample of them. A false one is printed at once. Collective.
    fn replay(
        &mut self,
        spans: Vec<ArchivedSpan>,
        rank: &Rank,
        out: &mut Stdout,
    ) -> Result<(), Failure> {
        let audit = ArchiveAudit::open(self.genesis, self.history, self.config, rank)?;
        let spans = self.choose(&audit, spans)?;
        self.printer.update(&self.report, out)?;
        let note = |text: String| rank.is_rank_zero().then(|| progress::note(text));
        note(format!("replaying {} on {}", count(spans.len() as u64, "span"), audit.device()));
        let mut noted = Instant::now();
        audit.replay(&spans, |span, verdict| {
            if let SpanVerdict::Different { round, what } = &verdict {
                self.report.different(self.describe(span), format!("in round {round}, {what}"));
            }
            self.rows.push((*span, Some(verdict)));
            if noted.elapsed() > PROGRESS_PERIOD {
                note(format!("replayed {} of {} spans ...", self.rows.len(), spans.len()));
                noted = Instant::now();
            }
            self.printer.update(&self.report, out)
        })?;
        self.summarize_spans();
        Ok(())
    }

    /// The spans to replay. Collective.
    fn choose(
        &mut self,
        audit: &ArchiveAudit<'_>,
        spans: Vec<ArchivedSpan>,
    ) -> Result<Vec<ArchivedSpan>, Failure> {
        let args = self.args;
        let Some(size) = args.sample.or((!args.all && args.at.is_none()).then_some(1)) else {
            return Ok(spans);
        };
        let all = spans.len();
        // A forger would put its false updates into exactly those that no sample can draw.
        let always_counts = |span: &_| self.export.is_some() && audit.obstacle(span).is_some();
        let (mut chosen, others): (Vec<_>, _) = spans.into_iter().partition(always_counts);
        chosen.extend(audit.sample(others, size)?);
        self.unsampled = all - chosen.len();
        let rest = format!("{} of {}", self.unsampled, count(all as u64, "span"));
        match self.export {
            None if self.unsampled == 0 => {}
            // A script must not come to rely on a sample that happens to be large enough.
            Some(_) if self.unsampled == 0 => {
                let why = "--sample asks only for a spot check, however large it is";
                self.report.not_checked("the export as a whole", why, Some("--all"));
            }
            Some(_) => self.report.not_checked(rest, "they are not in the sample", Some("--all")),
            None => self.report.fact("sample", format!("leaves out {rest}; --all replays them")),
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

    /// Only lists the `spans`, which is no audit and has no verdict.
    fn list(
        mut self,
        spans: Vec<ArchivedSpan>,
        out: &mut Stdout,
    ) -> Result<CommandStatus, Failure> {
        for span in spans {
            let obstacle = match span.snapshot {
                _ if span.is_private => ": private text",
                Some(_) => "",
                None => ": its history is incomplete",
            };
            self.report.fact("span", self.describe(&span) + obstacle);
            self.rows.push((span, None));
        }
        match self.args.json {
            true => out.json(&self.details())?,
            false => self.printer.update(&self.report, out)?,
        }
        Ok(CommandStatus::Done)
    }

    /// What JSON has besides the report.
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
