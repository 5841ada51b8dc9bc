//! `neuroshard audit federation`: replays spans of a federation from an archive, offline.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::History;
use neuroshard_protocol::{Seat, Seats};
use serde_json::json;
use walkdir::WalkDir;

use crate::cli::output::{Stdout, printable};
use crate::cli::progress::SlowNotice;
use crate::cli::{CommandStatus, Failure, ranks};
use crate::config::RunConfig;
use crate::job;
use crate::job::federation::{
    Archive, ArchiveAudit, ArchivedSpan, GENESIS_FILE, NodeDir, SpanVerdict, federation_settings,
    node_history, read_genesis,
};

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct ArchiveArgs {
    /// A node's directory, or a copy of its spool/history. A node keeps the whole run only with
    /// `federation start --archive`. It may be running.
    #[arg(value_name = "ARCHIVE")]
    archive: PathBuf,
    /// The genesis file that you trust. Default: ARCHIVE/genesis.toml, whose hash is printed. That
    /// hash does not cover the founders' names.
    #[arg(long, value_name = "FILE")]
    genesis: Option<PathBuf>,
    /// The chain to verify the archive against, from `neuroshard ledger export`. Default: the
    /// node's own, or ARCHIVE/chain. Without one, the archive is taken on trust.
    #[arg(long, value_name = "FILE")]
    chain: Option<PathBuf>,
    /// Only spans of this member, under all its keys: a founder's name, or the beginning of a
    /// public key.
    #[arg(long, value_name = "MEMBER")]
    member: Option<String>,
    /// Only spans that contain this round, numbered as in the logs. Replays all of them.
    #[arg(long, value_name = "N")]
    round: Option<u64>,
    /// Replay this many spans, chosen at random. Default: 1.
    #[arg(long, value_name = "N", conflicts_with_all = ["all", "list"])]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    sample: Option<u32>,
    /// Replay all spans.
    #[arg(long, conflicts_with = "list")]
    all: bool,
    /// List the spans, and replay none. Needs no dataset.
    #[arg(long)]
    list: bool,
    /// Run this many ranks as threads of one process. Under mpirun or srun, each process is a rank
    /// and this flag is not needed. Does not affect the result.
    #[arg(long, value_name = "N")]
    ranks: Option<usize>,
    /// Override a setting that does not affect results, such as data.dir or device.kind=cpu.
    /// Repeatable.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

const EXAMPLES: &str = "\
Examples:
  neuroshard audit federation runs/archived/anna --list
  neuroshard audit federation runs/archived/anna --member anna --sample 2
Exit codes: 0 every replay matches, 1 a member did not compute what it claims, 2 something that
was asked for cannot be checked.";

pub fn run(args: &ArchiveArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let history = args.history()?;
    let genesis = args.genesis()?;
    let federation = federation_settings(&genesis, Path::new("federation"));
    let config =
        RunConfig::load_over("the federation", &federation, |_| true, None, &args.overrides)?;
    // The ranks rendezvous in the working directory: the archive may be read-only.
    let has_result = AtomicBool::new(false);
    let status = ranks::run(args.ranks, ".".as_ref(), out, |rank, out| {
        let notice = rank.is_rank_zero().then(|| SlowNotice::new("reading the archive"));
        let archive = rank.on_rank_zero(|| args.read(&history, &genesis))?;
        drop(notice);
        let mut report = Report { genesis: &genesis, archive: &archive, rows: Vec::new(), args };
        report.print_archive(&history, out)?;
        let spans = rank.agree(args.matching(&archive, &genesis))?;
        if args.list {
            for span in spans.iter() {
                report.add(span, None, out)?;
            }
            return report.finish(out);
        }
        let audit = ArchiveAudit::open(&genesis, &history, &config, rank)?;
        let count = spans.len();
        let spans = match args.sample.or((!args.all && args.round.is_none()).then_some(1)) {
            Some(size) => audit.sample(spans, size)?,
            None => spans,
        };
        report.line(
            format!("replaying   {} of {count} spans on {}", spans.len(), audit.device()),
            out,
        )?;
        let mut begun = Instant::now();
        audit.replay(&spans, |span, verdict| {
            let seconds = std::mem::replace(&mut begun, Instant::now()).elapsed().as_secs_f64();
            report.add(span, Some((verdict, seconds)), out)
        })?;
        has_result.store(true, Ordering::Relaxed);
        report.finish(out)
    })?;
    // Several processes report an error themselves, which must not look like a verdict.
    let is_error = status == CommandStatus::Failed && !has_result.into_inner();
    Ok(if is_error { CommandStatus::Unusable } else { status })
}

impl ArchiveArgs {
    fn history(&self) -> Result<History, Failure> {
        let candidates = [History::new(&self.archive), node_history(&self.archive)];
        let Some(history) = candidates.into_iter().find(|it| History::is_in(it.dir())) else {
            let dir = self.archive.display();
            let what = "is neither a node's directory nor a copy of its spool/history";
            return Err(format!("{dir} {what}").into());
        };
        check_regular_files(history.dir())?;
        Ok(history)
    }

    fn genesis(&self) -> Result<Genesis, Failure> {
        let node = NodeDir::new(&self.archive);
        match &self.genesis {
            Some(file) => Ok(read_genesis(file)?),
            None if node.has_genesis() => Ok(node.genesis()?),
            None => {
                let dir = self.archive.display();
                Err(format!("{dir} has no {GENESIS_FILE}; name one with --genesis FILE").into())
            }
        }
    }

    fn read(&self, history: &History, genesis: &Genesis) -> Result<Archive, job::Error> {
        let beside = Some(self.archive.join(CHAIN_FILE)).filter(|file| file.is_file());
        let chain = self.chain.clone().or(beside);
        if chain.is_some() || History::is_in(&self.archive) {
            return Archive::read(history, genesis, chain.as_deref());
        }
        Archive::read_from_node(&self.archive, genesis)
    }

    /// The spans that `--member` and `--round` select.
    fn matching(
        &self,
        archive: &Archive,
        genesis: &Genesis,
    ) -> Result<Vec<ArchivedSpan>, job::Error> {
        let mut spans = archive.spans.clone();
        if let Some(member) = &self.member {
            let seat = author_seat(member, &spans, genesis).ok_or_else(|| {
                let reason =
                    format!("{member} does not name one author in the archive; see --list");
                job::Error::invalid("--member", reason)
            })?;
            spans.retain(|span| span.seat == seat);
        }
        if let Some(round) = self.round {
            spans.retain(|span| (span.id.first..span.end).contains(&round));
            if spans.is_empty() {
                let reason = format!("no such span contains round {round}; see --list");
                return Err(job::Error::invalid("--round", reason));
            }
        }
        if spans.is_empty() && !self.list {
            return Err(job::Error::invalid("ARCHIVE", "it has no closed round yet"));
        }
        Ok(spans)
    }
}

/// A third party's tar file can contain a FIFO, which would block its reader for good.
fn check_regular_files(history: &Path) -> Result<(), Failure> {
    // The files of a bundle are the deepest. A running node may remove any entry meanwhile.
    for entry in WalkDir::new(history).follow_links(true).max_depth(3).into_iter().flatten() {
        if !entry.file_type().is_file() && !entry.file_type().is_dir() {
            let path = printable(&entry.path().to_string_lossy());
            return Err(format!("{path} is not a regular file; remove it").into());
        }
    }
    Ok(())
}

/// A line with the founders' keys, for a genesis file that the user has not vouched for. Whoever
/// supplied it can swap their names without changing the federation's hash.
pub(super) fn unverified_names(genesis: &Genesis) -> String {
    let founders =
        genesis.members.iter().map(|it| format!("{} {:.8}", it.name, it.key.to_string()));
    let founders = printable(&Vec::from_iter(founders).join(", "));
    format!("founders    {founders}; only the keys are verified without --genesis")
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

/// Prints results as they arrive, or collects them for `--json`.
struct Report<'a> {
    args: &'a ArchiveArgs,
    genesis: &'a Genesis,
    archive: &'a Archive,
    rows: Vec<(ArchivedSpan, Option<SpanVerdict>)>,
}

impl Report<'_> {
    fn line(&self, text: String, out: &mut Stdout) -> Result<(), Failure> {
        if self.args.json { Ok(()) } else { out.line(text) }
    }

    fn print_archive(&self, history: &History, out: &mut Stdout) -> Result<(), Failure> {
        let Archive { rounds, spans, gaps, chain } = self.archive;
        let genesis = self.genesis;
        self.line(format!("federation  {} ({})", genesis.hash(), genesis.federation.name), out)?;
        if self.args.genesis.is_none() {
            self.line(unverified_names(genesis), out)?;
        }
        let dir = history.dir().display();
        let spans = spans.len();
        self.line(format!("archive     {dir}: {rounds} rounds, {spans} spans"), out)?;
        for gap in gaps {
            let first = gap.start;
            let last = gap.end - 1;
            self.line(
                format!("missing     rounds {first} to {last}; see `federation start --archive`"),
                out,
            )?;
        }
        let Some(chain) = chain else {
            let text = "chain       NOT VERIFIED: there is none, so nothing shows that the members \
                        signed these receipts; see --chain";
            return self.line(text.into(), out);
        };
        let first = chain.base + 1;
        let last = chain.height;
        let confirmed = chain.confirmed;
        let text = format!("blocks {first} to {last} confirm {confirmed} of {rounds} rounds");
        self.line(format!("chain       {text}; ledger {}", chain.root), out)?;
        if chain.later_records > 0 {
            let text = "later rounds in the archive; name a longer chain with --chain";
            self.line(format!("NOT CHECKED {} {text}", chain.later_records), out)?;
        }
        Ok(())
    }

    fn add(
        &mut self,
        span: &ArchivedSpan,
        replay: Option<(SpanVerdict, f64)>,
        out: &mut Stdout,
    ) -> Result<(), Failure> {
        let name = span.author_name(self.genesis);
        let mut about = format!("{name}, rounds {} to {}", span.id.first, span.end - 1);
        about += &format!(" ({} batches)", span.batches);
        if self.archive.chain.is_some() && !self.archive.confirms(span) {
            about += ", NOT IN THE CHAIN";
        }
        let text = match &replay {
            None if span.is_private => format!("span        {about}: private text"),
            None if span.snapshot.is_some() => format!("span        {about}"),
            None => format!("span        {about}: its history is incomplete"),
            Some((SpanVerdict::Equal, seconds)) => format!("equal       {about}; {seconds:.1} s"),
            Some((SpanVerdict::Different { round, what }, _)) => {
                format!("DIFFERENT   {about}: in round {round}, {what}")
            }
            Some((SpanVerdict::NotChecked(why), _)) => format!("NOT CHECKED {about}: {why}"),
        };
        self.rows.push((*span, replay.map(|(verdict, _)| verdict)));
        self.line(text, out)
    }

    fn finish(self, out: &mut Stdout) -> Result<CommandStatus, Failure> {
        let verdicts = || self.rows.iter().filter_map(|(_, verdict)| verdict.as_ref());
        let equal = verdicts().filter(|it| **it == SpanVerdict::Equal).count();
        let different = verdicts().filter(|it| matches!(it, SpanVerdict::Different { .. })).count();
        let unchecked = verdicts().count() - equal - different;
        let Archive { gaps, chain, .. } = self.archive;
        let has_gaps = self.args.all && self.args.round.is_none() && !self.archive.is_complete();
        if self.args.json {
            let spans: Vec<_> =
                self.rows.iter().map(|(span, it)| self.json(span, it.as_ref())).collect();
            let federation = self.genesis.hash();
            out.json(&json!({
                "federation": federation, "missing": gaps, "chain": chain, "spans": spans,
            }))?;
        } else if !self.args.list {
            let gaps = if has_gaps { ", and some rounds are missing" } else { "" };
            let counts = format!("{equal} equal, {different} different, {unchecked} not checked");
            out.line(format_args!("result      {counts}{gaps}"))?;
        }
        Ok(match (different, unchecked, has_gaps) {
            (0, 0, false) => CommandStatus::Done,
            (0, ..) => CommandStatus::Unusable,
            _ => CommandStatus::Failed,
        })
    }

    fn json(&self, span: &ArchivedSpan, verdict: Option<&SpanVerdict>) -> serde_json::Value {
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

/// The name of the chain in an archive.
const CHAIN_FILE: &str = "chain";
