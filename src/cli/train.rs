//! `neuroshard train`.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use super::grow::grow_in_place;
use super::next::{command_line, next_commands};
use super::output::Stdout;
use super::progress::{ProgressPrinter, SlowNotice};
use super::start::{Start, StartArgs};
use super::{CommandStatus, Failure, error_text, federated, ranks, summary};
use crate::collective;
use crate::config::RunConfig;
use crate::data::Dataset;
use crate::data::PASSAGE;
use crate::data::RepeatedText;
use crate::job::check_tokenizer_of;
use crate::job::federation::PrivateText;
use crate::job::{
    Rank, all_prefer_amx, attachments, check_vocab, deadline, place_layers, plan_for,
};
use crate::member::MemberAttack;
use crate::metrics::RunFolder;
use crate::ops::Kernels;
use crate::train;
use crate::train::LossTrend;
use crate::train::Plan;
use crate::train::RunOutcome;
use crate::train::RunSetup;
use crate::train::SilentObserver;
use crate::train::StartMode;
use crate::train::StopSignal;

/// Arguments of `train`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    pub start: StartArgs,
    /// Runs this many ranks in one process, for laptops and tests. Under mpirun or srun, each
    /// process is a rank without this flag.
    #[arg(long, value_name = "N")]
    pub ranks: Option<usize>,
    /// Writes receipts into the run folder: hashes of the state after every tenth step. With them,
    /// anybody can check a part of the training; see `neuroshard audit`. Another number of steps: --set
    /// train.receipt_every=N.
    #[arg(long, conflicts_with = "node")]
    receipts: bool,
    /// Trains for a member of a federation: the one whose node runs in this folder. The federation
    /// decides all settings that change results; the others, such as device.kind or parallel.zero, are
    /// the member's own. If the trainer ended, the same command goes on.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["run", "resume", "resume_or_start", "from"])]
    node: Option<PathBuf>,
    /// With --node: the same as --set device.threads=N.
    #[arg(long, value_name = "N", requires = "node", default_value_t = 0)]
    pub threads: usize,
    /// With --node: where the text of a private member is, if this member is the private one or audits it. For an audit, the
    /// folder also has the member's files `privacy-*`. Can be repeated. See docs/PRIVACY.md.
    #[arg(long, value_name = "NAME=DIR", requires = "node")]
    pub private_text: Vec<PrivateText>,
    /// With --node: lies, to test a federation.
    #[arg(long, value_name = "KIND", requires = "node", hide = true)]
    pub lie: Option<MemberAttack>,
}

const EXAMPLES: &str = "\
Examples:
  neuroshard train runs/tiny --set model.preset=tiny --set train.steps=1000
  neuroshard train runs/tiny --resume
  neuroshard train runs/longer --from runs/tiny --set train.steps=2000
  neuroshard train runs/proved --receipts --set train.steps=200
  mpirun -np 8 neuroshard train --config run.toml
  neuroshard train --node member
Ctrl-C, SIGTERM or a closed terminal writes a checkpoint and ends the run with code 85. A second
Ctrl-C ends it at once. `nohup neuroshard train ...` goes on without its terminal.";

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let stop = StopSignal::with_signal_handlers()?;
    if collective::open_mpi_kill_timeout().is_some() {
        stop.add_open_mpi()?;
    }
    let begun = Instant::now();
    if args.node.is_none() && !args.private_text.is_empty() {
        return Err("--private-text: only with --node, for a member of a federation; for a private run, set data.dir and \
                    privacy.epsilon"
            .into());
    }
    if let Some(dir) = &args.node {
        return federated::run(dir, args, &stop, begun, out);
    }
    // Errors are reported later, once for all ranks. Also a rank with an error must meet the others,
    // so the place does not depend on what a rank finds in the folder.
    let start = args.start.resolve().and_then(|mut start| {
        let every = &mut start.config.train.receipt_every;
        *every = if args.receipts && *every == 0 { RECEIPT_EVERY } else { *every };
        if *every > 0 && start.config.growth.is_planned() {
            return Err("growth.at_step: receipts are about one model; end the run there with train.stop_after, \
                and go on with `neuroshard grow`"
                .into());
        }
        Ok(start)
    });
    let dir = args.start.run_dir().unwrap_or_else(|_| PathBuf::from("."));
    let start = start.map_err(|error| error_text(error.as_ref()));
    ranks::run(args.ranks, &dir, out, |rank, out| {
        let mut start = ranks::agree(rank, start.clone().map_err(Failure::from))?;
        loop {
            match train(args, &start, rank, (&stop, begun), out)? {
                PartEnding::Run(status) => return Ok(status),
                PartEnding::Growth(larger) => start = *larger,
            }
        }
    })
}

/// How a part of a run ended, in which the model had one size.
enum PartEnding {
    /// With the run.
    Run(CommandStatus),
    /// The run goes on with a larger model.
    Growth(Box<Start>),
}

/// Runs the training as one rank, until it ends or its model grows.
fn train(
    args: &Args,
    start: &Start,
    rank: &Rank,
    (stop, begun): (&StopSignal, Instant),
    out: &mut Stdout,
) -> Result<PartEnding, Failure> {
    let folder = RunFolder::new(&start.config.run.dir);
    let opening = rank.is_rank_zero().then(|| SlowNotice::new("opening the device and the data"));
    let device = rank.open_device(&start.config)?;
    let kernels = &device.kernels;
    let mut config = start.config.clone();
    let takes_amx =
        all_prefer_amx(rank, kernels.as_ref())? && start.is_from_scratch() && config.take_amx();
    let opened =
        ranks::agree(rank, open(args, start, config, kernels.as_ref(), rank.world.size()))?;
    drop(opening);
    let Opened { mut config, dataset, mut plan } = opened;
    let (stop_after, grows_at) = (plan.train.stop_after, config.growth.at_step);
    if (1..stop_after).contains(&grows_at) {
        plan.train.stop_after = grows_at;
    }
    rank.check_same_job(&config, &dataset, &plan)?;
    let connected = rank.connect_mesh(&plan, &device)?;
    let mesh = connected.mesh.clone();
    let placement = rank.agree(place_layers(&plan, &mesh, kernels.as_ref()))?;
    let layers = placement.stages[mesh.stage()].clone();
    let loader = plan.loader(dataset.clone())?;
    let peak = kernels.peak_flops(plan.precision);
    summary::print_start(&plan, &loader, kernels.as_ref(), &config, out)?;
    if takes_amx {
        out.line("profile   chosen for CPUs with AMX; for a run that can move to GPUs or change its micro-batch, set numerics.profile=bf16")?;
    }
    summary::print_parent(&plan, start, out)?;
    if config.parallel.shards != start.config.parallel.shards {
        let (shards, batch_sequences) = (config.parallel.shards, plan.train.batch_sequences);
        out.line(format_args!(
            "shards    {shards}, of a batch of {batch_sequences} sequences: as many as ranks share it"
        ))?;
    }
    summary::print_memory(&placement, out)?;
    summary::print_ranks(&connected, out)?;
    let setup = RunSetup {
        plan: &plan,
        kernels: kernels.clone(),
        mesh,
        layers,
        loader: &loader,
        folder: folder.clone(),
        config: start.config_text(&config)?,
        metrics: config.metrics.clone(),
        attachments: attachments(&dataset),
        loss_trend: LossTrend::new(&config.growth, &plan),
        start: start.mode(),
        peak_flops: Some(peak),
        stop: stop.clone(),
        deadline: deadline(plan.train.wall_clock_s, begun),
    };
    let outcome = if rank.is_rank_zero() {
        let starting = match setup.start {
            StartMode::New => "making the first weights, and the first step",
            _ => "reading the last checkpoint",
        };
        let deadline = setup.deadline;
        let mut progress = ProgressPrinter::new(&plan, dataset.clone(), deadline, starting);
        let outcome = train::run(setup, &mut progress);
        progress.finish();
        outcome?
    } else {
        train::run(setup, &mut SilentObserver)?
    };
    let (step, is_flat) = (outcome.trainer.steps_done(), outcome.is_flat);
    let is_finished = outcome.ending == train::RunEnding::Finished;
    if is_finished && step < stop_after && (step == grows_at || is_flat) {
        drop(outcome);
        if is_flat {
            let part = config.growth.when_flat;
            out.line(format_args!("\nthe training loss is flat (growth.when_flat = {part})"))?;
        }
        config.growth.at_step = step;
        let grown =
            if rank.is_rank_zero() { grow_in_place(start, &config, &dataset, out) } else { Ok(()) };
        ranks::agree(rank, grown)?;
        let larger = config.grown().map_err(Failure::from);
        let larger = larger.and_then(|config| start.after_growth(config));
        return Ok(PartEnding::Growth(Box::new(ranks::agree(rank, larger)?)));
    }
    if is_finished && step == plan.train.steps && config.growth.is_planned() {
        out.line(
            "\nthe model has not grown: its loss was never flat while the learning rate was constant",
        )?;
    }
    let peaks = summary::gather_peak_memory(rank, &placement)?;
    let ended = print_result(outcome, (&peaks, &dataset, &folder), rank, out)?;
    // No rank may end while another still works: MPI would take this for the end of the job.
    rank.world.barrier().map_err(train::Error::from)?;
    Ok(PartEnding::Run(ended))
}

/// What rank 0 prints at the end.
fn print_result(
    outcome: RunOutcome,
    (peaks, dataset, folder): (&[String], &Arc<Dataset>, &RunFolder),
    rank: &Rank,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    if let train::RunEnding::Stopped(by) = outcome.ending {
        let step = outcome.trainer.steps_done();
        let samples = outcome.trainer.plan().train.sample_every > 0;
        // There is time for it, unlike after a signal.
        if rank.is_rank_zero() && by == train::StopReasons::TIME_LIMIT && samples {
            summary::print_sample(&outcome.trainer, dataset, out)?;
        }
        out.line(format_args!("stopped by {by} after step {step}; continue with --resume"))?;
        let run = folder.path().display().to_string();
        next_commands(out, &[("continue", command_line(["train", &run, "--resume"]))])?;
        return Ok(CommandStatus::Stopped);
    }
    if rank.is_rank_zero() {
        summary::print_end(&outcome, peaks, dataset, folder, out)?;
    }
    Ok(CommandStatus::Done)
}

/// What a rank opens before it compares its job with the others.
struct Opened {
    /// With the values that follow from the data and the ranks.
    config: RunConfig,
    dataset: Arc<Dataset>,
    plan: Plan,
}

fn open(
    args: &Args,
    start: &Start,
    mut config: RunConfig,
    kernels: &dyn Kernels,
    ranks: usize,
) -> Result<Opened, Failure> {
    if start.is_new() {
        config.take_vocab_of_data()?;
        config.fit_to_ranks(ranks);
    }
    let dims = config.model.dims()?;
    let dataset = Arc::new(Dataset::open(&config.data, dims.vocab)?);
    if let (Some(checkpoint), Some(dir)) = (start.other_checkpoint(), &config.data.dir) {
        check_tokenizer_of(checkpoint, &dataset, dir)?;
    }
    check_vocab(dims.vocab, &dataset)?;
    if config.privacy.update_noise.is_some() {
        return Err(
            "privacy.update_noise: only members of a federation send updates; leave it out".into(),
        );
    }
    if config.privacy.is_on() {
        if kernels.memory().is_some() {
            return Err(
                "privacy.epsilon: private training runs on CPUs only; set device.kind = \"cpu\""
                    .into(),
            );
        }
        start.check_parent_is_public(dataset.hash())?;
        let sequences = dataset.num_train_sequences(config.train.seq_len)?;
        if !start.has_begun() {
            config.fit_noise(sequences, start.steps_before())?;
        }
        if start.is_new() && collective::is_rank_zero() && dataset.corpus().is_some() {
            warn_of_repeated_text(&dataset, config.train.seq_len)?;
        }
    }
    let plan = plan_for(&config, &dataset)?;
    let plan = start.with_parent(plan);
    args.start.check_resumed(start, &plan)?;
    Ok(Opened { config, dataset, plan })
}

/// Copies are less private than epsilon says.
fn warn_of_repeated_text(dataset: &Dataset, seq_len: usize) -> Result<(), Failure> {
    if let Some(RepeatedText { sequences, most }) = dataset.repeated_text(seq_len)? {
        tracing::warn!(
            "{sequences} training sequences have passages of {PASSAGE} tokens or more that others have too. One of these is \
             in {most} sequences. What k sequences say is protected with k times the epsilon only. Remove copies from the \
             text"
        );
    }
    Ok(())
}

/// Steps of a segment if only receipts are asked for.
const RECEIPT_EVERY: u64 = 10;
