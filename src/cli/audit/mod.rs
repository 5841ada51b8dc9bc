//! `neuroshard audit`: replays the work of an export, a run, a federation or a completion.

mod archive;
mod completion;
mod export;
mod report;
mod run;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use self::report::ReportPrinter;
use super::output::Stdout;
use super::settings::key_of;
use super::verify::parse_trust;
use super::{CommandStatus, Failure, ranks};
use crate::job::{Error, ExportAudit, NamedInputs, PathKind, Rank, TrustAnchor};

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub struct Args {
    /// An export, a run, a member's directory, a federation's archive, or a saved response of the
    /// server. `-` reads a response from standard input. An export may be OWNER/MODEL on the Hub.
    #[arg(value_parser = super::volunteer_dir::path_or_volunteer())]
    pub path: PathBuf,
    /// Replay the work that contains this step of a run, or this round of a federation.
    #[arg(long, value_name = "STEP|ROUND")]
    pub at: Option<u64>,
    /// What you got from a source that you trust: the hash of an export's manifest, a run's `chain`
    /// hash, or a federation's hash or genesis file.
    #[arg(long, value_name = "HASH|GENESIS_FILE", value_parser = parse_trust)]
    pub trust: Option<TrustAnchor>,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
    /// Your own copy of the text that the model was trained on, in any order: files, directories,
    /// or OWNER/DATASET on the Hub. For the model of a federation, also its archive.
    #[arg(long, value_name = "TEXT", num_args = 1.., help_heading = "For an export")]
    data: Vec<PathBuf>,
    /// Your own copy of the model that its training started from, or OWNER/MODEL on the Hub.
    #[arg(long, value_name = "MODEL", help_heading = "For an export")]
    from: Option<PathBuf>,
    /// Its tokenizer, if that is neither the parent's nor learned from the text: a model or a
    /// directory, or a tokenizer.json, which counts without the files beside it.
    #[arg(long, value_name = "MODEL", help_heading = "For an export")]
    tokenizer: Option<PathBuf>,
    /// Its chat template, if that did not come with the tokenizer: a Jinja file.
    #[arg(long, value_name = "FILE", help_heading = "For an export")]
    chat_template: Option<PathBuf>,
    /// Replay only this member's work, under all its keys: a founder's name, or the beginning of a
    /// public key.
    #[arg(long, value_name = "MEMBER", help_heading = "For a federation")]
    pub member: Option<String>,
    /// Replay only this many random spans. A span is a few consecutive rounds of one member. 0
    /// lists the spans, and needs no dataset. For a run, `--sample 1` replays one random segment.
    /// The verdict is then a spot check at best.
    #[arg(long, value_name = "N", help_heading = "For a federation")]
    pub sample: Option<u32>,
    /// The model that should have generated the response.
    #[arg(long, value_name = "MODEL", help_heading = "For a completion")]
    model: Option<PathBuf>,
    /// Run this many ranks as threads of one process. Under mpirun or srun, each process is a rank
    /// and this flag is not needed. Does not affect the result.
    #[arg(long, value_name = "N", help_heading = "Advanced")]
    pub ranks: Option<usize>,
    /// Override a setting that does not affect results, such as device.kind=cuda, or data.dir if
    /// the dataset has moved. Repeatable.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE", help_heading = "Advanced")]
    pub overrides: Vec<String>,
}

const AFTER_HELP: &str = "\
Examples:
  neuroshard audit book-hf --data book.txt
  neuroshard audit runs/book
  neuroshard audit runs/book --at 20 --set device.threads=1
  neuroshard audit member --member jena --sample 1
  neuroshard audit answer.json --model runs/book

Training is bitwise deterministic, so a replay must give exactly the claimed result. An archive is
first checked against its chain: that of the member, or the file `chain` in the archive.

Exit codes: 0 the replay matches, and you have named every input; 1 a claim is false; 2 something
is on the author's word, or was not checked. 0 does not mean that a model is harmless.";

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    audit(args, out).map_err(|failure| {
        // An error may quote the author, whose text must not begin a line of its own.
        let text = failure.report();
        match text.lines().skip(1).all(|line| line.starts_with(' ')) {
            true => failure,
            false => text.replace('\n', "\n  ").into(),
        }
    })
}

fn audit(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    if let Some(found) = ExportAudit::find(&args.path)? {
        return export::run(args, found, out);
    }
    let kind = args.kind()?;
    match kind {
        PathKind::Run => {
            args.allow_only(kind, &["--at", "--trust", "--ranks", "--sample"])?;
            run::run(args, out)
        }
        PathKind::Member | PathKind::Archive => {
            args.allow_only(kind, &["--at", "--trust", "--ranks", "--member", "--sample"])?;
            let is_unread = |key: &str| UNREAD_BY_FEDERATIONS.iter().any(|it| key.starts_with(it));
            args.reject_settings(kind, is_unread)?;
            archive::run(args, kind, out)
        }
        PathKind::HuggingFaceModel | PathKind::Adapter | PathKind::Gguf => {
            Err(Error::no_manifest(&args.path).into())
        }
        PathKind::Completion => {
            args.allow_only(kind, &["--model"])?;
            args.reject_settings(kind, |key| !key.starts_with("device."))?;
            let missing = "--model: name the model that should have generated this completion";
            completion::run(args, args.model.as_ref().ok_or(missing)?, out)
        }
        _ => {
            let problem = match kind {
                PathKind::Demo | PathKind::Runs => "so name one of those",
                _ => "but only an export, a run, a member, an archive or a completion is replayed",
            };
            Err(kind.refuse(&args.path, problem))
        }
    }
}

/// Runs an audit on every rank.
fn on_ranks(
    args: &Args,
    out: &mut Stdout,
    body: impl Fn(&Rank, &mut Stdout) -> Result<CommandStatus, Failure> + Sync,
) -> Result<CommandStatus, Failure> {
    let has_verdict = AtomicBool::new(false);
    // The ranks rendezvous in the working directory: the audited one may be read-only.
    let status = ranks::run(args.ranks, ".".as_ref(), out, |rank, out| {
        body(rank, out).inspect(|_| has_verdict.store(true, Ordering::Relaxed))
    })?;
    // Several processes report an error themselves, which must not look like a verdict.
    Ok(if has_verdict.into_inner() { status } else { CommandStatus::Unusable })
}

impl Args {
    fn named_inputs(&self) -> NamedInputs {
        let Self { data, from, tokenizer, chat_template, .. } = self.clone();
        NamedInputs { data, from, tokenizer, chat_template }
    }

    fn kind(&self) -> Result<PathKind, Failure> {
        if self.path == Path::new("-") {
            return Ok(PathKind::Completion);
        }
        Ok(match PathKind::resolve(&self.path)? {
            PathKind::Stream => PathKind::Completion,
            // The parser can say what is wrong with a damaged response.
            PathKind::Text | PathKind::Unknown if self.model.is_some() => PathKind::Completion,
            kind => kind,
        })
    }

    /// Fails if a flag is given that is neither in `allowed` nor common to all kinds.
    fn allow_only(&self, kind: PathKind, allowed: &[&str]) -> Result<(), Failure> {
        let given = [
            ("--at", self.at.is_some()),
            ("--trust", self.trust.is_some()),
            ("--member", self.member.is_some()),
            ("--sample", self.sample.is_some()),
            ("--data", !self.data.is_empty()),
            ("--from", self.from.is_some()),
            ("--tokenizer", self.tokenizer.is_some()),
            ("--chat-template", self.chat_template.is_some()),
            ("--model", self.model.is_some()),
            ("--ranks", self.ranks.is_some()),
        ];
        let path = self.path.display();
        match given.iter().find(|(flag, is_given)| *is_given && !allowed.contains(flag)) {
            Some((flag, _)) => {
                let allowed = allowed.join(", ");
                Err(format!("{flag} does not apply: {path} is {kind}, which takes {allowed}")
                    .into())
            }
            None => Ok(()),
        }
    }

    fn reject_settings(&self, kind: PathKind, is_unread: fn(&str) -> bool) -> Result<(), Failure> {
        match self.overrides.iter().map(|set| key_of(set)).find(|key| is_unread(key)) {
            Some(key) => Err(format!("--set {key} has no effect on {kind}; remove it").into()),
            None => Ok(()),
        }
    }
}

/// The sections that the replay of a span does not read.
const UNREAD_BY_FEDERATIONS: [&str; 3] = ["numerics.", "run.", "metrics."];
