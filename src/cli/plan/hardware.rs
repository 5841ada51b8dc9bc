//! The machine that `plan` plans for: this one, or one that `--memory` and `--hardware` describe.

use std::sync::Arc;

use neuroshard_collective::DeviceTransport;
use neuroshard_kernels::backend::cuda::machine_code;
use neuroshard_kernels::backend::{self, DeviceKind};
use neuroshard_kernels::ops::Kernels;
use neuroshard_run::config::{Devices, Hardware};
use neuroshard_run::job::{
    RunPreview, measure_rank_speed, ranks_on_a_device, select_device, verify_device,
};
use neuroshard_train::parallel::{self, GpuRecord, MachineSpeeds, MemoryBudget};

use crate::cli::Failure;
use crate::cli::terminal::count;
use crate::cli::values::{parse_size, positive};

#[derive(Debug, clap::Args)]
pub struct MachineArgs {
    /// Plan for GPUs with this much memory, such as 24GiB or 141GB, instead of for this machine.
    ///
    /// Give one size for all ranks, one per pipeline stage, or one per rank. With
    /// --set device.kind=cpu it is host memory.
    #[arg(long, value_name = "SIZE[,SIZE...]")]
    memory: Option<String>,
    /// Describe the hardware further, such as flops=300,bandwidth=12.5. --help lists the keys.
    #[arg(long, value_name = "KEY=VALUE,...", value_delimiter = ',', long_help = HARDWARE_KEYS)]
    #[arg(value_parser = HardwareValue::parse, help_heading = "Advanced")]
    hardware: Vec<HardwareValue>,
}

/// One entry of `--hardware`. Speeds are in bytes or FLOPs per second.
#[derive(Clone, Copy, Debug)]
enum HardwareValue {
    Flops(f64),
    MemoryBandwidth(f64),
    Bandwidth(f64),
    HostBandwidth(f64),
    HostRanks(usize),
    HostMemory(u64),
}

impl HardwareValue {
    fn parse(text: &str) -> Result<Self, &'static str> {
        let (key, value) = text.split_once('=').ok_or("write KEY=VALUE, such as flops=300")?;
        Ok(match key {
            "flops" => Self::Flops(positive(value)? * 1e12),
            "memory-bandwidth" => Self::MemoryBandwidth(positive(value)? * 1e9),
            "bandwidth" => Self::Bandwidth(positive(value)? * 1e9),
            "host-bandwidth" => Self::HostBandwidth(positive(value)? * 1e9),
            "host-ranks" => {
                let ranks = value.parse().ok().filter(|&ranks| ranks > 0);
                Self::HostRanks(ranks.ok_or("use a whole number above 0")?)
            }
            "host-memory" => {
                Self::HostMemory(parse_size(value).ok_or("use a size such as 24GiB or 141GB")?)
            }
            _ => return Err(UNKNOWN_KEY),
        })
    }
}

/// The ranks of a planned run, and their devices.
pub struct PlannedMachine<'a> {
    args: &'a MachineArgs,
    ranks: usize,
    has_gpus: bool,
    /// The device, if the plan is for this machine.
    kernels: Option<Arc<dyn Kernels>>,
}

impl<'a> PlannedMachine<'a> {
    /// Opens `device`, unless `--memory` describes another machine or it names a GPU that this one
    /// does not have.
    pub fn open(
        args: &'a MachineArgs,
        device: &backend::Config,
        ranks: Option<usize>,
    ) -> Result<Self, Failure> {
        let ranks = ranks.unwrap_or(1);
        if !(1..=MAX_RANKS).contains(&ranks) {
            return Err(format!("--ranks {ranks}: not within 1..={MAX_RANKS}").into());
        }
        let lacks_gpu =
            || device.kind == DeviceKind::Cuda && !matches!(device.find_gpu(0), Ok(Some(_)));
        let is_elsewhere = args.memory.is_some() || lacks_gpu();
        let kernels = if is_elsewhere { None } else { Some(select_device(device)?) };
        let has_gpus = kernels.as_ref().map_or(device.kind != DeviceKind::Cpu, |it| it.is_gpu());
        Ok(Self { args, ranks, has_gpus, kernels })
    }

    pub fn is_this_one(&self) -> bool {
        self.kernels.is_some()
    }

    pub fn hardware(&self) -> Hardware {
        let devices = if self.has_gpus { Devices::GpusOfOneKind } else { Devices::Cpus };
        // `budgets` reports a size that is invalid or unknown.
        let gpu_free_bytes = match &self.args.memory {
            Some(list) => list.split(',').filter_map(parse_size).min(),
            None => self.free_bytes().ok(),
        };
        Hardware { ranks: self.ranks, is_pool: false, devices, gpu_free_bytes }
    }

    pub fn describe(&self) -> String {
        let devices = count(self.ranks as u64, if self.has_gpus { "GPU" } else { "CPU" });
        match &self.kernels {
            Some(kernels) => format!("this one: {}", kernels.describe()),
            None => format!(
                "{devices} elsewhere; an H200 is assumed where --memory and --hardware say nothing"
            ),
        }
    }

    /// Describes the record from which [`Self::speeds`] takes the FLOP/s, if it does.
    pub fn describe_record(&self) -> Option<String> {
        let is_given = self.args.hardware.iter().any(|it| matches!(it, HardwareValue::Flops(_)));
        let is_used = self.has_gpus && !self.is_this_one() && !is_given;
        let record = GpuRecord::assumed().filter(|_| is_used)?;
        Some(record.describe(&machine_code::hashes()))
    }

    /// The speeds of a rank: as given, else as measured here, else those of a GPU cluster.
    pub fn speeds(&mut self, run: &RunPreview) -> Result<MachineSpeeds, Failure> {
        let config = &run.config;
        // A GPU is tested only now, because its profile is a default that depends on the device.
        let verify = |kernels| verify_device(kernels, &config.device, config.numerics.profile);
        self.kernels = self.kernels.take().map(verify).transpose()?;
        let given = &self.args.hardware;
        let link = if self.has_gpus { config.parallel.device_link } else { DeviceTransport::Auto };
        let mut speeds = MachineSpeeds::gpu_cluster(&run.plan.job_shape(), link);
        let is_known = given.iter().any(|it| matches!(it, HardwareValue::Flops(_)))
            && given.iter().any(|it| matches!(it, HardwareValue::MemoryBandwidth(_)));
        if let Some(kernels) = &self.kernels {
            if !is_known {
                let measured = measure_rank_speed(kernels, &config.numerics, self.ranks)?;
                speeds.flops_per_s = measured.flops_per_s;
                speeds.memory_bytes_per_s = measured.memory_bytes_per_s;
            }
            // The bandwidth within this host follows from that of its memory.
            speeds = self.with_given_speeds(speeds).on_one_host(self.ranks);
        }
        Ok(self.with_given_speeds(speeds))
    }

    fn with_given_speeds(&self, mut speeds: MachineSpeeds) -> MachineSpeeds {
        for value in &self.args.hardware {
            match *value {
                HardwareValue::Flops(rate) => speeds.flops_per_s = rate,
                HardwareValue::MemoryBandwidth(rate) => speeds.memory_bytes_per_s = rate,
                HardwareValue::Bandwidth(rate) => speeds.network_bytes_per_s = rate,
                HardwareValue::HostBandwidth(rate) => speeds.host_bytes_per_s = rate,
                HardwareValue::HostRanks(ranks) => speeds.host_ranks = ranks,
                HardwareValue::HostMemory(_) => {}
            }
        }
        speeds
    }

    /// The memory of every rank.
    pub fn budgets(&self, config: &parallel::Config) -> Result<Vec<MemoryBudget>, Failure> {
        let host_bytes = self.host_bytes()?;
        let sizes = match (&self.args.memory, config.declared_bytes(self.ranks)) {
            (Some(list), _) => sizes_of_ranks(list, self.ranks, config.stages)?,
            (None, Some(declared)) => declared,
            (None, None) => vec![self.free_bytes()?; self.ranks],
        };
        Ok(sizes.into_iter().map(|bytes| MemoryBudget { bytes, host_bytes }).collect())
    }

    /// The host memory of each rank, if the ranks compute on GPUs.
    fn host_bytes(&self) -> Result<Option<u64>, Failure> {
        let given = self.args.hardware.iter().rev().find_map(|value| match value {
            HardwareValue::HostMemory(bytes) => Some(*bytes),
            _ => None,
        });
        match (given, self.has_gpus) {
            (Some(bytes), true) => Ok(Some(bytes)),
            (Some(_), false) => {
                Err("--hardware host-memory is for ranks with GPUs; for CPUs, use --memory".into())
            }
            (None, true) => {
                let here = self.kernels.as_ref().and_then(|_| parallel::available_bytes());
                Ok(Some(here.map_or(u64::MAX, |bytes| bytes / self.ranks as u64)))
            }
            (None, false) => Ok(None),
        }
    }

    /// A rank's share of the free memory of its device.
    fn free_bytes(&self) -> Result<u64, Failure> {
        let Some(kernels) = &self.kernels else { return Ok(H200_BYTES) };
        if let Some(memory) = kernels.memory() {
            return Ok(memory.free_bytes / ranks_on_a_device(kernels.as_ref(), self.ranks) as u64);
        }
        let unknown = "this system does not report its free memory; use --memory";
        Ok(parallel::available_bytes().ok_or(unknown)? / self.ranks as u64)
    }
}

/// The size for each rank in `list`, the value of `--memory`.
fn sizes_of_ranks(list: &str, ranks: usize, stages: usize) -> Result<Vec<u64>, Failure> {
    let sizes = list.split(',').map(|text| {
        parse_size(text)
            .ok_or_else(|| format!("--memory {text}: use a size such as 24GiB, 141GB or 512MiB"))
    });
    let sizes = sizes.collect::<Result<Vec<u64>, _>>()?;
    match sizes.len() {
        1 => Ok(vec![sizes[0]; ranks]),
        n if n == ranks => Ok(sizes),
        n if n == stages => {
            let each = ranks.div_ceil(stages);
            Ok((0..ranks).map(|rank| sizes[rank / each]).collect())
        }
        n => Err(format!(
            "--memory {list}: {n} sizes; give one for all ranks, one for each of the {ranks} \
             ranks, or one for each stage of a given parallel.stages"
        )
        .into()),
    }
}

/// Anything larger is a typo.
const MAX_RANKS: usize = 1 << 20;

const H200_BYTES: u64 = 141_000_000_000;

const UNKNOWN_KEY: &str =
    "the keys are flops, memory-bandwidth, bandwidth, host-bandwidth, host-ranks and host-memory";

const HARDWARE_KEYS: &str = "\
Describe the hardware further, such as flops=300,bandwidth=12.5.

key               meaning                                  on this machine  with --memory
flops             TFLOP/s of a rank in whole steps         measured         500, less in grid
memory-bandwidth  GB/s of a rank's memory                  measured         4000
bandwidth         GB/s between ranks on different hosts    45               45
host-bandwidth    GB/s between ranks on one host           its memory's     360
host-ranks        ranks on one host                        all              8
host-memory       host memory per GPU, such as 64GiB       what is free     unlimited";
