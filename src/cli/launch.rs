//! `neuroshard launch`.

use std::path::{Path, PathBuf};

use neuroshard_base::metrics::RunDir;
use neuroshard_kernels::backend::DeviceKind;
use neuroshard_kernels::backend::cuda::embedded;
use neuroshard_train::parallel;

use super::next::{command_line, next_commands};
use super::output::Stdout;
use super::settings::key_of;
use super::{CommandStatus, Failure};
use crate::config::{Devices, GivenSettings, Hardware, RunConfig};
use crate::launch::{SlurmJob, SlurmJobArray};
use crate::{job, launch};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Generate a Slurm job script and submit it.
    Slurm(Box<Args>),
}

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLE)]
pub struct Args {
    /// The config file. Default: a small model trained on synthetic stories.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Override a setting, such as train.steps=1000 or model.preset=tiny. Can be repeated.
    /// docs/reference/configuration.md lists all keys.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
    /// Submit the trainer of the federation member whose node runs in this directory.
    #[arg(long, value_name = "DIR", conflicts_with = "array")]
    node: Option<PathBuf>,
    /// With --node: submit a job that replays the member's pending audits, and exits.
    #[arg(long, requires = "node")]
    audits_only: bool,
    /// With --node: passed to `train`, which gives up its allocation after waiting this long.
    #[arg(long, value_name = "SECONDS", requires = "node", conflicts_with = "audits_only")]
    idle: Option<u64>,
    /// With --node: passed to `train`, as the dataset of a private member.
    #[arg(long, value_name = "DIR", requires = "node", conflicts_with = "audits_only")]
    private_text: Option<PathBuf>,
    /// Number of compute nodes.
    #[arg(long, value_name = "N", default_value = "1", value_parser = count())]
    nodes: usize,
    /// Ranks per node. Use one per GPU, or one per NUMA node without GPUs.
    #[arg(long, value_name = "K", default_value = "1", value_parser = count())]
    tasks_per_node: usize,
    /// CPU cores (and threads) per rank.
    #[arg(long, value_name = "C", default_value = "1", value_parser = count())]
    cpus_per_task: usize,
    /// GPUs per node. The run fails if it cannot use them.
    #[arg(long, value_name = "G", default_value_t = 0)]
    gpus_per_node: usize,
    /// Slurm partition. Default: the cluster's default partition.
    #[arg(long, value_name = "NAME")]
    partition: Option<String>,
    /// Account to charge. Default: your default account.
    #[arg(long, value_name = "NAME")]
    account: Option<String>,
    /// Time limit per job: minutes, H:MM:SS or D-HH. A run may span several jobs.
    #[arg(long, value_name = "TIME", default_value = "01:00:00")]
    time: String,
    /// Job name.
    #[arg(long, value_name = "NAME", default_value = "neuroshard")]
    name: String,
    /// Run the ranks in this Apptainer image.
    #[arg(long, value_name = "IMAGE")]
    container: Option<PathBuf>,
    /// Load this environment module. Can be repeated.
    #[arg(long = "module", value_name = "MODULE")]
    modules: Vec<String>,
    /// Submit a job array with one run per line of this file. Each line has space-separated
    /// settings, such as optim.lr=1e-3 run.seed=2.
    #[arg(long, value_name = "FILE")]
    array: Option<PathBuf>,
    /// Print the script instead of submitting it.
    #[arg(long)]
    dry_run: bool,
}

pub fn run(command: &Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let Command::Slurm(args) = command;
    let config = match &args.node {
        Some(dir) => super::member_config(dir, args.config.as_deref(), &args.overrides)?,
        None => new_run(args, &args.overrides)?,
    };
    check_run(args, &config, "")?;
    let job_array = args.array.as_deref().map(|file| job_array(args, file)).transpose()?;
    let overrides = [gpu_setting(args, &config)?, args.overrides.clone()].concat();
    let run_dir = config.run.dir;
    let script = launch::render_script(&SlurmJob {
        name: args.name.clone(),
        nodes: args.nodes,
        tasks_per_node: args.tasks_per_node,
        cpus_per_task: args.cpus_per_task,
        gpus_per_node: args.gpus_per_node,
        partition: args.partition.clone(),
        account: args.account.clone(),
        time: args.time.clone(),
        container: args.container.clone(),
        modules: args.modules.clone(),
        program: std::env::current_exe()?,
        run_dir: args.node.is_none().then(|| run_dir.clone()),
        flags: member_flags(args)?,
        config: args.config.clone(),
        overrides,
        job_array,
    })?;
    if args.dry_run {
        out.print(&script)?;
    } else {
        let job = launch::submit(&script)?;
        out.line(format_args!("submitted job {job}"))?;
        let mut commands = vec![("check its status", format!("squeue --jobs {job}"))];
        if let Some(dir) = &args.node {
            let status = command_line(["status", &dir.to_string_lossy()]);
            commands.push(("check the member", status));
        } else if args.array.is_none() {
            commands
                .push(("see its progress", command_line(["status", &run_dir.to_string_lossy()])));
        }
        next_commands(out, &commands)?;
    }
    Ok(CommandStatus::Done)
}

/// The flags of `train` for a federation member's job.
fn member_flags(args: &Args) -> Result<Vec<String>, Failure> {
    let Some(dir) = &args.node else { return Ok(Vec::new()) };
    let mut flags = vec!["--node".to_owned(), std::path::absolute(dir)?.display().to_string()];
    if args.audits_only {
        flags.push("--audits-only".to_owned());
    }
    flags.extend(args.idle.map(|seconds| format!("--idle={seconds}")));
    if let Some(text) = &args.private_text {
        flags.push(format!("--private-text={}", std::path::absolute(text)?.display()));
    }
    Ok(flags)
}

/// The device setting for a job that reserves GPUs, so that it fails instead of silently training
/// on CPUs.
fn gpu_setting(args: &Args, config: &RunConfig) -> Result<Vec<String>, Failure> {
    if args.gpus_per_node == 0 {
        return Ok(Vec::new());
    }
    let refuse = |why: &str| Err(format!("--gpus-per-node {}: {why}", args.gpus_per_node).into());
    match config.device.kind {
        DeviceKind::Auto | DeviceKind::Cuda => {}
        DeviceKind::Cpu => {
            return refuse("the run would not use them; unset device.kind, or set it to cuda");
        }
    }
    let tasks = args.tasks_per_node;
    let gpus = args.gpus_per_node;
    if tasks > gpus && config.device.index.is_none() {
        return refuse(&format!("each rank needs its own GPU; pass --tasks-per-node {gpus}"));
    } else if tasks < gpus {
        tracing::warn!("each rank uses one GPU; for all of them, pass --tasks-per-node {gpus}");
    }
    if embedded::FATBINS.is_empty() && !args.dry_run {
        return refuse(
            "this program was built without kernels for GPUs; run scripts/setup-cuda.sh and `cargo \
             build --release`",
        );
    }
    Ok(vec!["device.kind=cuda".into()])
}

/// The settings that the ranks of a new run will derive when they start.
fn new_run(args: &Args, overrides: &[String]) -> Result<RunConfig, Failure> {
    let given = GivenSettings::load(args.config.as_deref(), overrides)?;
    let ranks = args.nodes * args.tasks_per_node;
    let devices = if args.gpus_per_node > 0 { Devices::GpusOfOneKind } else { Devices::Cpus };
    Ok(given.preview(Hardware { ranks, is_pool: false, devices })?.config)
}

/// Checks that these ranks and GPUs can train the model, before the job waits in a queue. An error
/// message starts with `place`.
fn check_run(args: &Args, config: &RunConfig, place: &str) -> Result<(), Failure> {
    let ranks = args.nodes * args.tasks_per_node;
    let shards = config.parallel.shards(config.train.batch_sequences);
    parallel::data_parallel_size(ranks, config.parallel.stages, shards).map_err(|why| {
        let nodes = args.nodes;
        let tasks = args.tasks_per_node;
        format!("{place}--nodes {nodes} --tasks-per-node {tasks}: {why}")
    })?;
    if args.gpus_per_node > 0 {
        let has_run = args.node.is_none() && RunDir::new(&config.run.dir).has_run();
        if has_run && !config.given.contains("numerics.profile") {
            // It keeps its own profile, which these settings do not show.
            return Ok(());
        }
        job::check_new_run(config, Devices::GpusOfOneKind)
            .map_err(|why| format!("{place}{why}"))?;
    }
    Ok(())
}

/// Reads the lines of `file`. Each one must be a valid run.
fn job_array(args: &Args, file: &Path) -> Result<SlurmJobArray, Failure> {
    let text = std::fs::read_to_string(file)
        .map_err(|error| format!("--array: cannot read {}: {error}", file.display()))?;
    let mut lines = 0;
    for line in text.lines() {
        lines += 1;
        let place = format!("--array: {}, line {lines}: ", file.display());
        if line.trim().is_empty() {
            return Err(format!("{place}has no settings; each line must be one run").into());
        }
        let is_fixed = |key: &&str| args.overrides.iter().any(|set| key_of(set) == *key);
        if let Some(key) = line.split_whitespace().map(key_of).find(is_fixed) {
            return Err(format!("{place}--set overrides its {key}; remove one of them").into());
        }
        let words = line.split_whitespace().map(str::to_owned);
        let overrides: Vec<_> = words.chain(args.overrides.iter().cloned()).collect();
        let config = new_run(args, &overrides).map_err(|error| format!("{place}{error}"))?;
        check_run(args, &config, &place)?;
    }
    if lines == 0 {
        return Err(format!("--array: {} is empty; each line is one run", file.display()).into());
    }
    Ok(SlurmJobArray { file: file.to_owned(), lines: 1..=lines })
}

/// Parses a node, task or GPU count.
fn count() -> clap::builder::RangedU64ValueParser<usize> {
    (1..=MAX_COUNT).into()
}

const EXAMPLE: &str = "\
Examples:
  neuroshard launch slurm --config run.toml --nodes 4 --gpus-per-node 8 --tasks-per-node 8 \\
      --time 12:00:00 --dry-run
  neuroshard launch slurm --node member --cpus-per-task 8 --time 24:00:00 --dry-run
docs/how-to/train-on-a-cluster.md is the guide.";

/// No cluster has more hosts, or more ranks on a host.
const MAX_COUNT: u64 = 100_000;
