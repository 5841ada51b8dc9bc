//! `neuroshard launch`.

use std::path::{Path, PathBuf};

use clap::error::ContextKind;
use clap::{ArgMatches, CommandFactory, FromArgMatches};
use neuroshard_kernels::backend::DeviceKind;
use neuroshard_kernels::backend::cuda::embedded;
use neuroshard_run::config::{Devices, Hardware};
use neuroshard_run::hub;
use neuroshard_run::job::{PreparationLevel, Request, check_new_run};
use neuroshard_train::parallel;

use super::job_args::{decided_keys, request};
use super::next::{command_line, next_commands};
use super::output::Stdout;
use super::run_args::RunArgs;
use super::settings::key_of;
use super::{Cli, CommandStatus, Failure, dataset_report, guesses, settings};
use crate::config::RunConfig;
use crate::job::{JobConfig, ResolvedJob, ResumeMode};
use crate::launch::{SbatchOption, SlurmJob, SlurmJobArray};
use crate::{job, launch};

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// What the job runs, after the options: `train ...`, or for a member of a federation
    /// `federation start DIR --only trainer ...` or `--only auditor`.
    #[arg(value_name = "COMMAND", required = true, trailing_var_arg = true)]
    command: Vec<String>,
    /// Number of compute nodes.
    #[arg(long, value_name = "N", default_value = "1", value_parser = count())]
    nodes: usize,
    /// Ranks per node. Use one per GPU, or one per NUMA node without GPUs.
    #[arg(long, value_name = "K", default_value = "1", value_parser = count())]
    tasks_per_node: usize,
    /// CPU cores (and threads) per rank.
    #[arg(long, value_name = "C", default_value = "1", value_parser = count())]
    cpus_per_task: usize,
    /// GPUs per node. The run fails if it cannot use them. To choose their type, add an option
    /// such as --sbatch gres=gpu:a100:4.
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
    /// Pass any other option to sbatch, such as qos=long, mem=64G or exclusive. Can be repeated.
    #[arg(long, value_name = "OPTION[=VALUE]", allow_hyphen_values = true)]
    sbatch: Vec<String>,
    /// Print the script instead of submitting it.
    #[arg(long)]
    dry_run: bool,
    /// Run the ranks in this Apptainer image.
    #[arg(long, value_name = "IMAGE", help_heading = "Advanced")]
    container: Option<PathBuf>,
    /// Load this environment module. Can be repeated.
    #[arg(long = "module", value_name = "MODULE", help_heading = "Advanced")]
    modules: Vec<String>,
    /// Submit a job array with one run per line of this file. Each line has space-separated
    /// settings, such as model.size=30m optim.lr=1e-3.
    #[arg(long, value_name = "FILE", help_heading = "Advanced")]
    array: Option<PathBuf>,
}

/// A command that has been checked against the job's resources.
struct Workload {
    /// The job's name in the queue.
    name: String,
    /// The directory of the run, or of the member.
    dir: PathBuf,
    is_member: bool,
    /// The command's words. Names on the Hub are pinned, so the job gets what was checked here.
    command: Vec<String>,
    config: RunConfig,
    job_array: Option<SlurmJobArray>,
}

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let words = ["neuroshard"].into_iter().chain(args.command.iter().map(String::as_str));
    let matches = Cli::command().try_get_matches_from(words);
    let matches = match matches.and_then(|it| settings::check(&it).map(|()| it)) {
        Ok(matches) => matches,
        Err(error) if !error.use_stderr() => {
            return out.print(&error.to_string()).map(|()| CommandStatus::Done);
        }
        Err(error) => {
            if let Some(flag) = misplaced_option(&error) {
                return Err(
                    format!("{flag} is an option of `launch`; put it before the command").into()
                );
            }
            guesses::print_usage_error(
                &error,
                &Vec::from_iter(args.command.iter().map(Into::into)),
            );
            return Ok(CommandStatus::Unusable);
        }
    };
    let member = matches.subcommand_matches("federation").and_then(ArgMatches::subcommand);
    let workload = match (matches.subcommand(), member) {
        (Some(("train", train)), _) => {
            training(args, &RunArgs::from_arg_matches(train).map_err(Failure::new)?)?
        }
        (_, Some(("start", start))) => member_job(args, start)?,
        _ => return Err(NOT_A_JOB.into()),
    };
    let job = slurm_job(args, &workload)?;
    if args.dry_run {
        return out.print_data(&launch::render_script(&job)?).map(|()| CommandStatus::Done);
    }
    let job = launch::submit(&job)?;
    out.line(format_args!("submitted job {job}"))?;
    let mut commands = vec![("see the queue", format!("squeue --jobs {job}"))];
    if args.array.is_none() {
        let status = command_line(["status", &workload.dir.to_string_lossy()]);
        commands.push(("see its progress", status));
    }
    next_commands(out, &commands).map(|()| CommandStatus::Done)
}

/// The option of `launch` that the job's command has rejected, if that is the error.
fn misplaced_option(error: &clap::Error) -> Option<String> {
    let flag = error.get(ContextKind::InvalidArg)?.to_string();
    let name = flag.strip_prefix("--")?;
    let cli = Cli::command();
    let mut options = cli.find_subcommand("launch")?.get_arguments();
    options.any(|option| option.get_long() == Some(name)).then(|| flag.clone())
}

fn slurm_job(args: &Args, workload: &Workload) -> Result<SlurmJob, Failure> {
    // The script adds `train` itself. The user's own settings come last, and take precedence.
    let (verbs, rest) = workload.command.split_at(if workload.is_member { 2 } else { 1 });
    let verbs = if workload.is_member { verbs } else { &[] };
    let device = gpu_setting(args, &workload.config)?;
    Ok(SlurmJob {
        name: workload.name.clone(),
        nodes: args.nodes,
        tasks_per_node: args.tasks_per_node,
        cpus_per_task: args.cpus_per_task,
        gpus_per_node: args.gpus_per_node,
        options: sbatch_options(args)?,
        time: args.time.clone(),
        container: args.container.clone(),
        inputs: inputs(&workload.config),
        modules: args.modules.clone(),
        program: std::env::current_exe()?,
        run_dir: (!workload.is_member).then(|| workload.dir.clone()),
        arguments: [verbs, &device, &without_run_dir(rest)].concat(),
        job_array: workload.job_array.clone(),
    })
}

/// `words` without `--set run.dir=...`. The script gets that directory as a path, since it cannot
/// read a setting's quotes and `~`.
fn without_run_dir(words: &[String]) -> Vec<String> {
    let is_run_dir = |setting: &str| key_of(setting) == "run.dir";
    let mut kept: Vec<String> = Vec::new();
    for word in words {
        if is_run_dir(word) && kept.last().is_some_and(|flag| flag == "--set") {
            kept.pop();
        } else if !word.strip_prefix("--set=").is_some_and(is_run_dir) {
            kept.push(word.clone());
        }
    }
    kept
}

fn training(args: &Args, run: &RunArgs) -> Result<Workload, Failure> {
    if run.ranks.is_some() {
        return Err(NO_THREADS.into());
    }
    let job = run.job_config()?;
    let dir = job.run_dir()?;
    let (resolved, job_array) = match &args.array {
        Some(file) => job_array(args, &job, file).map(|(first, array)| (first, Some(array)))?,
        None => (resolve(args, &request(&job)?)?, None),
    };
    dataset_report::print_warnings(resolved.dataset_reports())?;
    Ok(Workload {
        name: job_name(&dir),
        dir,
        is_member: false,
        command: with_pinned_names(&args.command, &job, resolved.pinned_request()),
        config: resolved.config,
        job_array,
    })
}

/// Refuses what the job would, before it waits in a queue, and downloads what it needs, because
/// compute nodes often have no internet access.
fn resolve(args: &Args, job: &Request) -> Result<ResolvedJob, job::Error> {
    let ranks = args.nodes * args.tasks_per_node;
    let devices = if args.gpus_per_node > 0 { Devices::GpusOfOneKind } else { Devices::Cpus };
    let preparation =
        if args.dry_run { PreparationLevel::Nothing } else { PreparationLevel::Downloads };
    // The script resumes a run that exists.
    job.restartable().resolve(preparation, Hardware { ranks, devices, ..Hardware::default() })
}

/// The words of a `train` command, with the model and the data of `pinned` for those of `given`.
fn with_pinned_names(command: &[String], given: &JobConfig, pinned: &Request) -> Vec<String> {
    let cli = Cli::command();
    let options = cli.find_subcommand("train").into_iter().flat_map(|it| it.get_arguments());
    let with_values = options.filter(|option| option.get_action().takes_values());
    let with_values = Vec::from_iter(with_values.filter_map(|option| option.get_long()));
    let takes_value =
        |word: &str| word.strip_prefix("--").is_some_and(|it| with_values.contains(&it));
    let from = pinned.from.clone().unwrap_or_default();
    let mut words = command.to_vec();
    for (word, previous) in words[1..].iter_mut().zip(command) {
        let data = given.data.iter().position(|path| path.as_os_str() == word.as_str());
        let eval = |name: &str| given.eval.iter().position(|path| path.as_os_str() == name);
        if let Some(index) = eval(word).filter(|_| previous == "--eval") {
            *word = pinned.eval[index].display().to_string();
        } else if let Some(index) = word.strip_prefix("--eval=").and_then(eval) {
            *word = format!("--eval={}", pinned.eval[index].display());
        } else if previous == "--from" {
            *word = from.display().to_string();
        } else if word.starts_with("--from=") {
            *word = format!("--from={}", from.display());
        } else if let Some(index) = data.filter(|_| !takes_value(previous)) {
            *word = pinned.data[index].display().to_string();
        }
    }
    words
}

/// The job of `federation start`, with its parsed arguments.
fn member_job(args: &Args, start: &ArgMatches) -> Result<Workload, Failure> {
    let values = |id: &str| -> Vec<String> {
        let values = start.try_get_raw(id).ok().flatten().into_iter().flatten();
        values.map(|value| value.to_string_lossy().into_owned()).collect()
    };
    let name = values("only").pop().filter(|part| part != "node").ok_or(NO_NODE)?;
    if !values("ranks").is_empty() {
        return Err(NO_THREADS.into());
    }
    if args.array.is_some() {
        return Err("--array starts several runs, so it goes only with `train`".into());
    }
    let dir = PathBuf::from(values("dir").pop().unwrap_or_else(|| "member".into()));
    let config = super::member_config(&dir, &values("overrides"))?;
    check_member(args, &config)?;
    let command = args.command.clone();
    Ok(Workload { name, dir, is_member: true, command, config, job_array: None })
}

/// The last part of the run's directory, in characters that Slurm and the shell read unchanged.
fn job_name(run: &Path) -> String {
    let name = run.file_name().unwrap_or_default().to_string_lossy();
    let name = name.replace(|c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c), "_");
    let name = name.trim_start_matches(['-', '.']);
    if name.is_empty() { "train" } else { name }.to_owned()
}

/// The device setting for a job that reserves GPUs, so that it fails instead of silently training
/// on CPUs.
fn gpu_setting(args: &Args, config: &RunConfig) -> Result<Vec<String>, Failure> {
    if args.gpus_per_node == 0 {
        return Ok(Vec::new());
    }
    let refuse = |why: &str| Err(format!("--gpus-per-node {}: {why}", args.gpus_per_node).into());
    let device = &config.device;
    match device.kind {
        DeviceKind::Auto | DeviceKind::Cuda => {}
        DeviceKind::Cpu => {
            return refuse("the run would not use them; unset device.kind, or set it to cuda");
        }
    }
    let tasks = args.tasks_per_node;
    let gpus = args.gpus_per_node;
    if tasks > gpus && device.index.is_none() {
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
    Ok(vec!["--set".into(), "device.kind=cuda".into()])
}

/// Checks that these ranks and GPUs can train a member's model, before the job waits in a queue.
fn check_member(args: &Args, config: &RunConfig) -> Result<(), Failure> {
    let ranks = args.nodes * args.tasks_per_node;
    let shards = config.parallel.shards(config.train.batch_sequences);
    parallel::data_parallel_size(ranks, config.parallel.stages, shards).map_err(|why| {
        let nodes = args.nodes;
        let tasks = args.tasks_per_node;
        format!("--nodes {nodes} --tasks-per-node {tasks}: {why}")
    })?;
    if args.gpus_per_node > 0 {
        check_new_run(config, Devices::GpusOfOneKind)?;
    }
    Ok(())
}

/// Reads the lines of `file`. Each one must be a valid run. Also returns the first.
fn job_array(
    args: &Args,
    job: &JobConfig,
    file: &Path,
) -> Result<(ResolvedJob, SlurmJobArray), Failure> {
    if job.resume == ResumeMode::Always {
        return Err("--array starts several runs; name their directory with --out".into());
    }
    let text = std::fs::read_to_string(file).map_err(|error| {
        Failure::from(error).at(format!("--array: cannot read {}", file.display()))
    })?;
    let mut first: Option<ResolvedJob> = None;
    let mut lines = 0;
    for line in text.lines() {
        lines += 1;
        let place = format!("--array: {}, line {lines}: ", file.display());
        if line.trim().is_empty() {
            return Err(format!("{place}has no settings; each line must be one run").into());
        }
        let is_fixed = |key: &&str| {
            job.overrides.iter().any(|set| key_of(set) == *key)
                || decided_keys(job).iter().any(|(_, decided)| decided == key)
        };
        if let Some(key) = line.split_whitespace().map(key_of).find(is_fixed) {
            return Err(format!("{place}the command sets {key} too; remove one").into());
        }
        let words = line.split_whitespace().map(str::to_owned);
        let overrides = words.chain(job.overrides.iter().cloned());
        let overrides = overrides.filter(|set| key_of(set) != "run.dir").collect();
        let mut task =
            JobConfig { overrides, ..job.clone() }.out(job.run_dir()?.join(lines.to_string()));
        // All runs get the same commits.
        if let Some(Request { data, from, .. }) = first.as_ref().map(ResolvedJob::pinned_request) {
            task = JobConfig { data: data.clone(), from: from.clone(), ..task };
        }
        let resolved = request(&task).and_then(|task| resolve(args, &task));
        first.get_or_insert(resolved.map_err(|error| format!("{place}{error}"))?);
    }
    let Some(first) = first else {
        return Err(format!("--array: {} is empty; each line is one run", file.display()).into());
    };
    Ok((first, SlurmJobArray { file: file.to_owned(), lines: 1..=lines }))
}

/// The options that only Slurm needs to understand.
fn sbatch_options(args: &Args) -> Result<Vec<SbatchOption>, Failure> {
    let named = [("partition", &args.partition), ("account", &args.account)].into_iter();
    let named = named.filter_map(|(name, value)| Some(SbatchOption::new(name, value.as_ref()?)));
    let given = args.sbatch.iter().map(|text| SbatchOption::parse(text));
    let options = named.chain(given).collect::<Result<Vec<_>, _>>()?;
    if args.gpus_per_node == 0 && options.iter().any(SbatchOption::requests_gpus) {
        tracing::warn!("the job is checked as one on CPUs; add --gpus-per-node for its GPUs");
    }
    Ok(options)
}

/// The files and directories that `config` names, and the cache of downloads.
fn inputs(config: &RunConfig) -> Vec<PathBuf> {
    let mut paths = Vec::from_iter(config.data.dirs().map(Path::to_owned));
    paths.extend(config.data.validation.iter().chain(&config.device.tuning).cloned());
    paths.extend(config.run.parent.iter().map(PathBuf::from));
    paths.extend(hub::cache_dir());
    paths
}

/// Parses a node, task or GPU count.
fn count() -> clap::builder::RangedU64ValueParser<usize> {
    (1..=MAX_COUNT).into()
}

const EXAMPLES: &str = "\
Examples:
  neuroshard launch --nodes 2 --dry-run train books/ --out runs/large
  neuroshard launch --nodes 4 --gpus-per-node 8 --tasks-per-node 8 --time 12:00:00 \\
      --dry-run train --config run.toml
  neuroshard launch --sbatch qos=long --sbatch mem=64G --dry-run train --config run.toml
  neuroshard launch --cpus-per-task 8 --time 24:00:00 \\
      --dry-run federation start member --only trainer

At its time limit the job saves a checkpoint and returns to the queue, until the run is done.
docs/train/train-on-a-cluster.md is the guide.";

const NOT_A_JOB: &str = "a job runs `train ...` or `federation start DIR --only trainer|auditor`";
const NO_NODE: &str = "a member's node must stay on, so it cannot be part of a job; add --only \
                       trainer or --only auditor, and start the node elsewhere with --only node";
const NO_THREADS: &str = "--ranks: a job's ranks are its tasks; use --nodes and --tasks-per-node";

/// No cluster has more hosts, or more ranks on a host.
const MAX_COUNT: u64 = 100_000;
