//! `neuroshard plan`: assigns layers to pipeline stages and forecasts memory per rank and step
//! time, without training. It also explains the derived defaults.

use std::num::NonZeroUsize;
use std::sync::Arc;

use neuroshard_base::plot::{format_duration, format_si};
use neuroshard_data::Manifest;
use neuroshard_kernels::backend::DeviceKind;
use neuroshard_kernels::ops::Kernels;
use neuroshard_train::collective::DeviceTransport;
use neuroshard_train::parallel;
use neuroshard_train::parallel::{
    FastestPlacement, MachineSpeeds, MemoryBudget, SaveMode, Zero, find_fastest,
};
use neuroshard_train::train::Numerics;
use serde_json::json;

use super::model::job_shape_from_config;
use super::next::{command_line, next_commands};
use super::output::Stdout;
use super::summary::SYNCHRONOUS_SAVING;
use super::values::{parse_size, positive};
use super::{CommandStatus, Failure, device};
use crate::config::{Context, Derived, Devices, GivenSettings, Hardware};
use crate::job;
use crate::job::{Explanation, measure_rank_speed, ranks_on_a_device};

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLE)]
pub struct Args {
    #[command(flatten)]
    model: super::model::Args,
    /// Number of ranks in the job (world size).
    #[arg(long, value_name = "N", default_value_t = 1)]
    ranks: usize,
    /// GPU memory per rank, such as 24GiB or 141GB: one value for all, one per pipeline stage, or
    /// one per rank. With device.kind=cpu it is host memory. Default: plan for this machine, with
    /// its free memory (or parallel.memory_gib) and its throughput, measured in about a second.
    #[arg(long, value_name = "SIZE[,SIZE...]")]
    memory: Option<String>,
    /// Host memory per rank with a GPU. Default: this machine's, or unlimited with --memory.
    #[arg(long, value_name = "SIZE")]
    host_memory: Option<String>,
    /// Number of pipeline stages, or `auto` for the fastest. Default: parallel.stages.
    #[arg(long, value_name = "auto|N")]
    stages: Option<String>,
    /// ZeRO stage, or `auto` for the fastest. Default: parallel.zero.
    #[arg(long, value_name = "auto|0..3")]
    zero: Option<String>,
    /// Bandwidth between ranks on different hosts, in GB/s.
    #[arg(long, value_name = "GB/S", default_value_t = 45.0, value_parser = positive)]
    bandwidth: f64,
    /// Bandwidth between ranks on the same host, in GB/s. Default: that of this machine's memory,
    /// or 360 with --memory.
    #[arg(long, value_name = "GB/S", value_parser = positive)]
    host_bandwidth: Option<f64>,
    /// Number of ranks on a host. Default: all, or 8 with --memory.
    #[arg(long, value_name = "RANKS")]
    host_ranks: Option<NonZeroUsize>,
    /// End-to-end training throughput per rank, in TFLOP/s. Default: measured, or with --memory
    /// an estimate for an H100: 500 in the bf16 profile, and less in grid.
    #[arg(long, value_name = "TFLOP/S", value_parser = positive)]
    flops: Option<f64>,
    /// Memory bandwidth per rank, in GB/s. Default: measured, or 4000 with --memory.
    #[arg(long, value_name = "GB/S", value_parser = positive)]
    memory_bandwidth: Option<f64>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

const EXAMPLE: &str = "\
Examples:
  neuroshard plan --preset tiny
  neuroshard plan --preset 7b --ranks 64 --memory 141GB --stages auto --zero auto
The first plans for this machine, the second for a GPU cluster. Neither starts a run.
docs/reference/cost-model.md has the formulas and example forecasts.";

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let given = args.given_settings()?;
    // This reports invalid settings before a device is opened.
    let device = given.derive(&Context::default())?.config.device;
    let kernels = match args.memory {
        Some(_) => None,
        None => Some(device::open(&device)?),
    };
    let has_gpus = kernels.as_ref().map_or(device.kind != DeviceKind::Cpu, |k| k.is_gpu());
    let devices = if has_gpus { Devices::GpusOfOneKind } else { Devices::Cpus };
    let hardware = Hardware { ranks: args.ranks, is_pool: false, devices };
    let Derived { config, explanations } = given.preview(hardware)?;
    if let (None, Some(dir)) = (config.model.vocab, config.data.first_dir()) {
        // Says why the vocabulary is unknown.
        Manifest::load(dir)?;
    }
    job::check_new_run(&config, devices)?;
    let config = if has_gpus { config.with_gpu_micro_batch() } else { config };
    let job = job_shape_from_config(&config)?;
    let stages = args.stages(&config.parallel, job.dims.layers)?;
    let zeros = args.zeros(&config.parallel)?;
    let memory_bytes = args.memory_bytes(&config.parallel, &stages, kernels.as_deref())?;
    let host_bytes = args.host_bytes(has_gpus, kernels.as_deref())?;
    let budget = |bytes| MemoryBudget { bytes, host_bytes };
    let budgets: Vec<_> = memory_bytes.into_iter().map(budget).collect();
    let mut machine = args.machine(kernels.as_ref(), &config.numerics)?;
    if has_gpus && config.parallel.device_link == DeviceTransport::Host {
        machine = machine.staged_through_host();
    }
    let choice = find_fastest(&job, &budgets, &stages, &zeros, &machine);
    let choice = choice.map_err(|error| match kernels {
        Some(_) => format!("{error}\nThis plan is for this machine; for another, use --memory"),
        None => error.to_string(),
    })?;
    if args.json {
        out.json(&as_json(&choice, &machine, &explanations))?;
        return Ok(CommandStatus::Done);
    }
    print(&choice, out)?;
    if let Some(kernels) = kernels {
        out.line(format_args!("machine     this one: {}", kernels.describe()))?;
    }
    print_forecast(&choice, &machine, config.train.steps, out)?;
    print_defaults(&explanations, out)?;
    if args.memory.is_none() {
        next_commands(out, &[("train it", args.train_command(&choice))])?;
    }
    Ok(CommandStatus::Done)
}

impl Args {
    /// The settings, with the pipeline stages of `--stages`. With `auto`, the batch shards must
    /// suit every number of stages, as those of one stage do.
    fn given_settings(&self) -> Result<GivenSettings, Failure> {
        let mut given = GivenSettings::load(self.model.config.as_deref(), &self.model.overrides())?;
        if let Some(text) = &self.stages {
            let layers = given.config.model.dims().map_or(1, |dims| dims.layers);
            // An impossible number is reported later, as a mistake in the flag.
            let stages = text.parse().ok().filter(|stages| (1..=layers).contains(stages));
            given.config.parallel.stages = stages.unwrap_or(1);
        }
        Ok(given)
    }

    /// Per-rank speeds: from the flags, else measured on `kernels`, else those of a GPU cluster.
    fn machine(
        &self,
        kernels: Option<&Arc<dyn Kernels>>,
        numerics: &Numerics,
    ) -> Result<MachineSpeeds, Failure> {
        let mut machine = MachineSpeeds::GPU_CLUSTER;
        machine.flops_per_s /= parallel::gpu_slowdown(numerics.precision());
        if let Some(kernels) = kernels
            && (self.flops.is_none() || self.memory_bandwidth.is_none())
        {
            let measured = measure_rank_speed(kernels, numerics, self.ranks)?;
            machine.flops_per_s = measured.flops_per_s;
            machine.memory_bytes_per_s = measured.memory_bytes_per_s;
        }
        let flag_or = |flag: Option<f64>, unit: f64, default| flag.map_or(default, |x| x * unit);
        machine.flops_per_s = flag_or(self.flops, 1e12, machine.flops_per_s);
        machine.memory_bytes_per_s =
            flag_or(self.memory_bandwidth, 1e9, machine.memory_bytes_per_s);
        if kernels.is_some() {
            machine = machine.on_one_host(self.ranks);
        }
        Ok(MachineSpeeds {
            network_bytes_per_s: self.bandwidth * 1e9,
            host_bytes_per_s: flag_or(self.host_bandwidth, 1e9, machine.host_bytes_per_s),
            host_ranks: self.host_ranks.map_or(machine.host_ranks, usize::from),
            ..machine
        })
    }

    /// The command that trains what was planned, on this machine.
    fn train_command(&self, FastestPlacement { input, .. }: &FastestPlacement) -> String {
        let mut words = vec!["train".to_owned()];
        if let Some(config) = &self.model.config {
            words.extend(["--config".to_owned(), config.display().to_string()]);
        }
        let chosen = [
            self.stages.as_ref().map(|_| format!("parallel.stages={}", input.stages)),
            self.zero.as_ref().map(|_| format!("parallel.zero={}", u8::from(input.job.zero))),
        ];
        for set in self.model.overrides().into_iter().chain(chosen.into_iter().flatten()) {
            words.extend(["--set".to_owned(), set]);
        }
        if self.ranks > 1 {
            words.extend(["--ranks".to_owned(), self.ranks.to_string()]);
        }
        command_line(words)
    }

    /// The numbers of stages to try.
    fn stages(&self, config: &parallel::Config, layers: usize) -> Result<Vec<usize>, Failure> {
        if !(1..=MOST_RANKS).contains(&self.ranks) {
            return Err(format!("--ranks {}: not within 1..={MOST_RANKS}", self.ranks).into());
        }
        match self.stages.as_deref() {
            None => Ok(vec![config.stages]),
            Some("auto") => {
                let most = layers.min(self.ranks);
                Ok((1..=most).filter(|&n| self.ranks.is_multiple_of(n)).collect())
            }
            Some(text) => match text.parse() {
                Ok(stages) => Ok(vec![stages]),
                Err(_) => Err(format!("--stages {text}: use a number of stages or auto").into()),
            },
        }
    }

    /// The ZeRO stages to try.
    fn zeros(&self, config: &parallel::Config) -> Result<Vec<Zero>, Failure> {
        match self.zero.as_deref() {
            None => Ok(vec![config.zero]),
            Some("auto") => Ok(Zero::ALL.to_vec()),
            Some(text) => {
                let level = text.parse::<u8>().ok().and_then(|level| Zero::try_from(level).ok());
                let level =
                    level.ok_or_else(|| format!("--zero {text}: use 0, 1, 2, 3 or auto"))?;
                Ok(vec![level])
            }
        }
    }

    /// The host memory of each rank, if the ranks compute on GPUs.
    fn host_bytes(
        &self,
        has_gpus: bool,
        kernels: Option<&dyn Kernels>,
    ) -> Result<Option<u64>, Failure> {
        let Some(text) = &self.host_memory else {
            let here = kernels.and_then(|_| parallel::available_bytes());
            return Ok(has_gpus.then(|| here.map_or(u64::MAX, |bytes| bytes / self.ranks as u64)));
        };
        if !has_gpus {
            return Err("--host-memory is for ranks with GPUs; give theirs with --memory".into());
        }
        let invalid = || format!("--host-memory {text}: use a size such as 24GiB or 141GB");
        Ok(Some(parse_size(text).ok_or_else(invalid)?))
    }

    /// Memory of every rank. If there is one value per stage, `stages` must contain only that
    /// number of stages.
    fn memory_bytes(
        &self,
        config: &parallel::Config,
        stages: &[usize],
        kernels: Option<&dyn Kernels>,
    ) -> Result<Vec<u64>, Failure> {
        let ranks = self.ranks;
        let Some(list) = &self.memory else {
            if let Some(declared) = config.declared_bytes(ranks) {
                return Ok(declared);
            }
            let of_device = kernels.and_then(|kernels| {
                let share = ranks_on_a_device(kernels, ranks) as u64;
                kernels.memory().map(|memory| memory.free_bytes / share)
            });
            let of_host = || parallel::available_bytes().map(|bytes| bytes / ranks as u64);
            let left = of_device
                .or_else(of_host)
                .ok_or("this system does not report its free memory; use --memory")?;
            return Ok(vec![left; ranks]);
        };
        let sizes = list.split(',').map(|text| {
            parse_size(text).ok_or_else(|| {
                format!("--memory {text}: use a size such as 24GiB, 141GB or 512MiB")
            })
        });
        let sizes = sizes.collect::<Result<Vec<u64>, _>>()?;
        match (sizes.len(), stages) {
            (1, _) => Ok(vec![sizes[0]; ranks]),
            (n, _) if n == ranks => Ok(sizes),
            (n, &[stages]) if n == stages => {
                let each = ranks.div_ceil(stages);
                Ok((0..ranks).map(|rank| sizes[rank / each]).collect())
            }
            (n, _) => Err(format!(
                "--memory {list}: {n} sizes; give one for all ranks, one for each of the {ranks} \
                 ranks, or one for each stage of a given --stages"
            )
            .into()),
        }
    }
}

fn print(choice: &FastestPlacement, out: &mut Stdout) -> Result<(), Failure> {
    let FastestPlacement { input, placement, forecast } = choice;
    let job = &input.job;
    out.line(format_args!(
        "job         {:.2} M parameters, steps of {} x {} tokens in {} batch shards, {} \
         micro-batches of {} per rank, profile {}",
        job.dims.parameters() as f64 / 1e6,
        job.batch_sequences,
        job.seq_len,
        job.shards,
        job.micro_batches(input.dp_size()),
        job.micro_batch_sequences,
        job.precision.name(),
    ))?;
    let recompute = if job.activation_mode == neuroshard_train::model::ActivationMode::Recomputed {
        "recomputed"
    } else {
        "stored"
    };
    out.line(format_args!(
        "placement   pipeline stages {}, data-parallel size {}, ZeRO-{}, activations {recompute}",
        input.stages,
        input.dp_size(),
        u8::from(job.zero),
    ))?;
    if placement.save_mode == SaveMode::Synchronous {
        out.line(format_args!("saving      {SYNCHRONOUS_SAVING}"))?;
    }
    out.line("")?;
    out.print(&placement.to_string())?;
    out.line("")?;
    if input.budgets.len() == 1 {
        return Ok(());
    }
    out.line(format_args!(
        "  {:20} {:>14} {:>14} {:>14} {:>14}",
        "bytes sent per rank", "reduce-scatter", "all-gather", "all-to-all", "activations"
    ))?;
    for (stage, traffic) in forecast.traffic.iter().enumerate() {
        let gigabytes = |bytes: u64| format!("{:.3} GB", bytes as f64 / 1e9);
        out.line(format_args!(
            "  stage {stage:14} {:>14} {:>14} {:>14} {:>14}",
            gigabytes(traffic.reduce_scatter),
            gigabytes(traffic.all_gather),
            gigabytes(traffic.all_to_all),
            gigabytes(traffic.pipeline)
        ))?;
    }
    out.line("")
}

/// Prints the speeds, and the times that follow from them.
fn print_forecast(
    choice: &FastestPlacement,
    machine: &MachineSpeeds,
    steps: u64,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let FastestPlacement { input, forecast, .. } = choice;
    out.line(format_args!(
        "speeds      {} in training and {} memory bandwidth per rank",
        format_si(machine.flops_per_s, "FLOP/s"),
        format_si(machine.memory_bytes_per_s, "B/s")
    ))?;
    if input.budgets.len() > 1 {
        out.line(format_args!(
            "            {} between hosts, {} among the {} ranks of a host, latency {} us",
            format_si(machine.network_bytes_per_s, "B/s"),
            format_si(machine.host_bytes_per_s, "B/s"),
            machine.host_ranks,
            machine.latency_s * 1e6
        ))?;
    }
    let communication = match input.budgets.len() {
        1 => String::new(),
        _ => format!(
            " + {} exposed communication (of {})",
            seconds(forecast.exposed_s),
            seconds(forecast.communication_s)
        ),
    };
    out.line(format_args!(
        "step        {} = {} compute{communication} + {} optimizer",
        seconds(forecast.step_s),
        seconds(forecast.compute_s),
        seconds(forecast.update_s)
    ))?;
    if input.stages > 1 {
        let bubble = 100.0 * forecast.bubble;
        out.line(format_args!("bubble      {bubble:.1}% of compute time"))?;
    }
    out.line(format_args!(
        "speed       {:.0} tokens/s, {:.0} per rank",
        forecast.tokens_per_s,
        forecast.tokens_per_s / input.budgets.len() as f64
    ))?;
    let tokens = steps as f64 * (input.job.batch_sequences * input.job.seq_len) as f64;
    out.line(format_args!(
        "run         {steps} steps, {} tokens: about {}",
        format_si(tokens, ""),
        format_duration(steps as f64 * forecast.step_s)
    ))
}

/// Prints each derived setting with its reason.
fn print_defaults(explanations: &[Explanation], out: &mut Stdout) -> Result<(), Failure> {
    out.line("\ndefaults    derived from the model, the data and the ranks; --set overrides each")?;
    for Explanation { key, value, reason, .. } in explanations {
        out.line(format_args!("  {:33} {reason}", format!("{key} = {value}")))?;
    }
    Ok(())
}

/// Formats seconds with a suitable unit.
fn seconds(s: f64) -> String {
    if s >= 1.0 { format!("{s:.2} s") } else { format!("{:.2} ms", s * 1e3) }
}

fn as_json(
    choice: &FastestPlacement,
    machine: &MachineSpeeds,
    defaults: &[Explanation],
) -> serde_json::Value {
    let FastestPlacement { input, placement, forecast } = choice;
    let job = &input.job;
    json!({
        "ranks": input.budgets.len(),
        "stages": input.stages,
        "data_ranks": input.dp_size(),
        "zero": u8::from(job.zero),
        "recompute": job.activation_mode == neuroshard_train::model::ActivationMode::Recomputed,
        "profile": job.precision.name(),
        "shards": job.shards,
        "micro_batch_sequences": job.micro_batch_sequences,
        "micro_batches": job.micro_batches(input.dp_size()),
        "placement": placement,
        "total_bytes": placement.used_bytes(),
        "machine": machine,
        "forecast": forecast,
        "defaults": defaults,
    })
}

/// Anything larger is a typo.
const MOST_RANKS: usize = 1 << 20;
