//! `neuroshard federation start`.

use std::path::{Path, PathBuf};

use neuroshard_base::shell::quote;
use neuroshard_collective as collective;
use neuroshard_diloco::member::MemberAttack;

use super::narrator::{Listener, Narration};
use super::network::NetworkArgs;
use super::train::{TrainerLaunch, print_stop};
use super::{LeaderArgs, MEMBER_DIR, node_report};
use crate::cli::next::command_line;
use crate::cli::output::Stdout;
use crate::cli::settings::key_of;
use crate::cli::{CommandStatus, Failure};
use crate::job::StopSignal;
use crate::job::federation::{
    AutoBack, EpsilonLimit, IdleLimit, NodeConfig, NodeDir, Publishing, TrainerConfig, TrainerRole,
};

/// Arguments of `federation start`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  neuroshard federation start
  neuroshard federation start member --only node --relay 4919
  neuroshard federation start --publish site
  mpirun -np 2 neuroshard federation start member --only trainer

A member has a node, which holds its key and talks to the others, and a trainer. By default both run
in this process. Ctrl-C stops them, and the same command continues. On a cluster, keep `--only node`
running on a login node, and submit `--only trainer` as a job with `neuroshard launch`.")]
pub struct Args {
    /// The member's directory, from `federation create` or `join`.
    #[arg(value_name = "DIR", default_value = MEMBER_DIR)]
    pub dir: PathBuf,
    /// Run only one part of the member.
    #[arg(long, value_name = "PART")]
    pub only: Option<Part>,
    /// Override one of the member's own settings, such as device.threads=4. The federation fixes
    /// all that affect results. data.dir=DIR names a local copy of the federation's dataset, which
    /// saves the node its download. Can be repeated.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    pub overrides: Vec<String>,
    /// Keep a public page and the latest weights in this new or empty directory, as static files
    /// for any web server. Later starts remember it, and `--publish off` ends it.
    #[arg(long, value_name = "SITE")]
    publish: Option<PathBuf>,
    #[command(flatten)]
    network: NetworkArgs,
    /// Keep every update, snapshot and block, which an audit of the model needs. A founder does
    /// that by default. The directory then grows with every round. Later starts remember it.
    #[arg(long, help_heading = "Advanced")]
    archive: bool,
    /// Delete the archive's old rounds, and keep only recent ones from now on. Unless another
    /// member has an archive, the model can then never pass an audit. Later starts remember it.
    #[arg(long, conflicts_with = "archive", help_heading = "Advanced")]
    no_archive: bool,
    /// Back these proposals without asking. Later starts do not remember it. A validator's node
    /// always backs requests to leave, and the reinstatement or removal of a slashed member, unless
    /// that has only timed out.
    #[arg(long, value_name = "KIND,...", value_delimiter = ',', help_heading = "Advanced")]
    auto_back: Vec<ProposalKind>,
    /// Leave every rollback to your vote. By default, a validator's node backs one after proven
    /// fraud, if it undoes at most a tenth of the run. Later starts remember it for the
    /// convictions so far.
    #[arg(long, help_heading = "Advanced")]
    no_rollback: bool,
    /// Vote immediately although this member's files were lost. Use it only if the others need this
    /// node's vote and no other node uses its key: conflicting votes are slashed.
    #[arg(long, help_heading = "Advanced")]
    vote_at_once: bool,
    /// Run this many ranks of the trainer as threads of this process. Under mpirun or srun, each
    /// process is a rank and this flag is not needed.
    #[arg(long, value_name = "N", help_heading = "Advanced")]
    pub ranks: Option<usize>,
    /// With --only trainer: exit with code 85 after waiting this long with nothing to train or
    /// audit, to free the allocation; 0: never. Default: under Slurm, PBS or LSF, 900 or three
    /// planned rounds if that is more; otherwise never.
    #[arg(long, value_name = "SECONDS", help_heading = "Advanced")]
    idle: Option<u64>,
    /// The text on which a private member trains: a file, a directory or a prepared dataset. It
    /// stays on this machine. See docs/train/differential-privacy.md.
    #[arg(long, value_name = "PATH", help_heading = "Advanced")]
    private_text: Option<PathBuf>,
    /// Refuse to train if the federation would spend a larger epsilon on that text. `unlimited`
    /// also allows updates without noise. Later starts and successors remember it. Default: 8.
    #[arg(long, value_name = "EPSILON", requires = "private_text", help_heading = "Advanced")]
    max_epsilon: Option<EpsilonLimit>,
    /// Cheat, to test a federation.
    #[arg(long, value_name = "ATTACK", hide = true)]
    cheat: Option<MemberAttack>,
}

/// What `--only` can name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Part {
    /// The node, which needs no GPU and should stay on.
    Node,
    /// The trainer, which also audits. It keeps no state, so it can be a preemptible job.
    Trainer,
    /// A job that replays the pending audits, plays the member's disputes, and exits. It can run
    /// beside the trainer, on other hardware. It saves a replay when it is stopped, and exits with
    /// code 85 if the other party of a dispute has not moved for 15 minutes.
    Auditor,
}

/// What `--auto-back` can name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum ProposalKind {
    /// Other validators' invitations with one share and no vote, once more than a third of the
    /// votes backs them.
    Invitations,
    /// A growth of the model, once enough trainers report the capacity for it.
    Growth,
}

/// Runs the command. With `pool`, the trainer leads a pool.
pub fn run(
    args: &Args,
    pool: Option<&LeaderArgs>,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    args.check(pool.is_some())?;
    let dir = NodeDir::new(&args.dir);
    let job = TrainerLaunch {
        config: args.trainer_config(&dir),
        ranks: args.ranks,
        cheat: args.cheat,
        pool,
    };
    let stop = StopSignal::with_signal_handlers()?;
    if !args.runs_node() {
        return job.run_alone(&stop, out);
    }
    if args.ranks.is_none() {
        refuse_launcher(&dir)?;
    }
    if args.only.is_none() {
        job.config.checked_settings()?;
    }
    let listener = if args.only.is_none() { Listener::Member } else { Listener::Node };
    let Some(node) = node_report::start_node(&args.node_config(&dir), listener, &stop)? else {
        return Ok(CommandStatus::Stopped);
    };
    if args.only.is_none() {
        return job.run_beside(node, &stop, out);
    }
    let narration = Narration::start(&dir, listener, &stop);
    node.wait()?;
    drop(narration);
    if stop.is_requested() {
        let path = args.dir.display().to_string();
        let start = command_line(["federation", "start", &path, "--only", "node"]);
        print_stop(&dir, stop.reasons(), start, out);
    }
    Ok(CommandStatus::Done)
}

/// Fails if this process is one of several that mpirun or srun has started.
pub fn refuse_launcher(dir: &NodeDir) -> Result<(), Failure> {
    let processes = collective::launched_processes();
    if processes <= 1 {
        return Ok(());
    }
    let dir = quote(dir.path());
    Err(format!(
        "this is one of {processes} processes, but a member has only one node. Run `neuroshard \
         federation start {dir} --only node` once, without mpirun or srun, and launch `neuroshard \
         federation start {dir} --only trainer`"
    )
    .into())
}

/// What the value of `--publish` asks for.
pub fn publishing(value: &Path) -> Publishing {
    if value.as_os_str() == "off" { Publishing::Off } else { Publishing::To(value.to_owned()) }
}

/// The local copy of the dataset that `--set data.dir=DIR` names.
pub fn local_dataset(overrides: &[String]) -> Option<PathBuf> {
    let (_, value) = overrides.iter().rfind(|set| is_local_dataset(set))?.split_once('=')?;
    // Like every setting, it may be written as a TOML string.
    match value.trim().parse() {
        Ok(toml::Value::String(path)) => Some(path.into()),
        _ => Some(value.trim().into()),
    }
}

/// Whether `set` is the only setting that a node reads.
pub fn is_local_dataset(set: &str) -> bool {
    key_of(set) == "data.dir"
}

impl Args {
    /// Whether this process runs the member's node.
    pub fn runs_node(&self) -> bool {
        matches!(self.only, None | Some(Part::Node))
    }

    /// Rejects the flags of a part that does not run.
    fn check(&self, has_pool: bool) -> Result<(), Failure> {
        let computes = self.only != Some(Part::Node);
        let trains = matches!(self.only, None | Some(Part::Trainer));
        let has_settings = !self.overrides.iter().all(|set| is_local_dataset(set));
        let rules = [
            (self.network.first_flag(), self.runs_node(), "node"),
            (self.publish.as_ref().map(|_| "--publish"), self.runs_node(), "node"),
            (self.archive.then_some("--archive"), self.runs_node(), "node"),
            (self.no_archive.then_some("--no-archive"), self.runs_node(), "node"),
            (self.auto_back.first().map(|_| "--auto-back"), self.runs_node(), "node"),
            (self.no_rollback.then_some("--no-rollback"), self.runs_node(), "node"),
            (self.vote_at_once.then_some("--vote-at-once"), self.runs_node(), "node"),
            (has_settings.then_some("--set"), computes, "trainer"),
            (self.ranks.map(|_| "--ranks"), computes, "trainer"),
            (self.cheat.map(|_| "--cheat"), computes, "trainer"),
            (has_pool.then_some("a pool"), computes, "trainer"),
            (self.private_text.as_ref().map(|_| "--private-text"), trains, "trainer"),
        ];
        for (flag, is_read, part) in rules {
            if let Some(flag) = flag.filter(|_| !is_read) {
                return Err(format!("{flag} is for the {part}, which --only leaves out").into());
            }
        }
        if self.idle.is_some() && self.only != Some(Part::Trainer) {
            return Err("--idle: only with --only trainer".into());
        }
        if has_pool && self.ranks.is_some() {
            return Err("--ranks: the ranks of a pool are its machines; leave it out".into());
        }
        Ok(())
    }

    fn node_config(&self, dir: &NodeDir) -> NodeConfig {
        NodeConfig {
            data: local_dataset(&self.overrides),
            vote_at_once: self.vote_at_once,
            archive: self.archive,
            no_archive: self.no_archive,
            publish: self.publish.as_deref().map(publishing),
            auto_back: AutoBack {
                invitations: self.auto_back.contains(&ProposalKind::Invitations),
                growth: self.auto_back.contains(&ProposalKind::Growth),
                no_rollback: self.no_rollback,
            },
            network: self.network.choices(),
            ..NodeConfig::new(dir)
        }
    }

    fn trainer_config(&self, dir: &NodeDir) -> TrainerConfig {
        let is_auditor = self.only == Some(Part::Auditor);
        TrainerConfig {
            overrides: self.overrides.clone(),
            role: if is_auditor { TrainerRole::Auditor } else { TrainerRole::Trainer },
            idle: match self.idle {
                None => IdleLimit::Automatic,
                Some(0) => IdleLimit::Unlimited,
                Some(seconds) => IdleLimit::After(std::time::Duration::from_secs(seconds)),
            },
            private_text: self.private_text.clone(),
            max_epsilon: self.max_epsilon,
            ..TrainerConfig::new(dir)
        }
    }
}
