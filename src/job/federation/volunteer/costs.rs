//! What a run costs a volunteer, and whether its machine is large, fast and exact enough.

use std::sync::Arc;
use std::time::Instant;

use neuroshard_base::crypto::Hash;
use neuroshard_base::plot::{format_duration, format_si};
use neuroshard_data::Batch;
use neuroshard_diloco::genesis::{Genesis, NodeFootprint, TrafficForecast};
use neuroshard_diloco::history::frozen_file_bytes;
use neuroshard_kernels::backend;
use neuroshard_kernels::ops::Kernels;
use neuroshard_node::node::{JoinError, Readiness, VolunteerOffer, Welcome};
use neuroshard_protocol::{MAX_MEMBERS, MAX_ROUND_STEPS, StorageBounds};
use neuroshard_train::parallel::{Mesh, RankMemory, RankPosition};
use neuroshard_train::train::{self, Plan, StopReasons, Trainer};

use super::ResourceLimits;
use crate::job::federation::trainer::dispute_bytes;
use crate::job::{Error, check_gpu_heads, open_device};

/// A forecast from the genesis file and the host's offer, with all places taken.
pub struct Costs {
    /// The federation's name.
    pub name: String,
    pub plan: Plan,
    pub offer: VolunteerOffer,
    /// The memory of the training steps, on the GPU if there is one.
    pub device_bytes: u64,
    /// Further host memory: the node, the outer state, and a dispute.
    pub host_bytes: u64,
    pub disk_bytes: u64,
    /// The datasets and a snapshot.
    pub download_bytes: u64,
    /// What it receives in each round. It may send as much.
    pub round_bytes: u64,
}

impl Costs {
    /// Allocates nothing that grows with the model, which a hostile host chooses.
    pub(super) fn new(genesis: &Genesis, welcome: &Welcome) -> Result<Self, Error> {
        let is_plausible = |offer: &VolunteerOffer| {
            (1..=MAX_ROUND_STEPS).contains(&offer.inner_steps)
                && u32::from(offer.updates) <= MAX_MEMBERS
                && welcome.model_size as usize <= genesis.max_growths()
        };
        let offer =
            welcome.offer.filter(is_plausible).ok_or(JoinError::Other("an invalid offer"))?;
        let size = welcome.model_size as u8;
        let plan = genesis.member_plan(size)?;
        let grown = Genesis { model: genesis.model_at(size)?, ..genesis.clone() };
        let members = offer.updates.into();
        let traffic = TrafficForecast { members, ..TrafficForecast::new(&grown)? };
        let mut rules = genesis.rules(Hash([0; 32]), &vec![0; 1 + genesis.max_growths()]);
        rules.restore_points = 0;
        rules.round_ms = offer.round_ms;
        let stored = StorageBounds::usual(&rules, &rules.first_charter, members);
        let node =
            NodeFootprint::new(stored, members, traffic.update_bytes, traffic.snapshot_bytes);
        let per_parameter = genesis.outer_bytes_per_parameter()?;
        let inputs = offer.dataset_bytes.saturating_add(frozen_file_bytes(&plan.dims));
        let files = node.disk_bytes.saturating_add(inputs).saturating_add(CHAIN_BYTES);
        Ok(Self {
            name: genesis.federation.name.clone(),
            offer,
            device_bytes: RankMemory::predict(
                &plan.job_shape(),
                &RankPosition::single_rank(&plan.dims),
            )
            .total(),
            host_bytes: plan
                .dims
                .trainable_parameters()
                .saturating_mul(per_parameter)
                .saturating_add(dispute_bytes(&plan))
                .saturating_add(node.memory_bytes),
            disk_bytes: files.saturating_add(files / 4),
            download_bytes: inputs.saturating_add(traffic.snapshot_bytes),
            round_bytes: traffic.round_bytes(),
            plan,
        })
    }

    /// Checks this machine. It trains a few steps, but only if the model fits.
    pub(super) fn check(
        &self,
        limits: &ResourceLimits,
        disk_bytes: u64,
    ) -> Result<Vec<(&'static str, Readiness)>, Error> {
        let kernels =
            open_device(&backend::Config { threads: limits.threads, ..Default::default() })?;
        let mut checks = vec![(
            "disk",
            fits(self.disk_bytes, disk_bytes, "raise --disk, or choose another --dir"),
        )];
        let mut host_bytes = self.host_bytes;
        match kernels.memory() {
            Some(gpu) => {
                checks.push(("GPU", fits(self.device_bytes, gpu.free_bytes, "free its memory")))
            }
            None => host_bytes = host_bytes.saturating_add(self.device_bytes),
        }
        checks.push((
            "memory",
            fits(host_bytes, limits.memory_bytes, "raise --memory, or close other programs"),
        ));
        let device = kernels.describe();
        let head_dim = self.plan.dims.head_dim;
        if kernels.is_gpu() && check_gpu_heads(self.plan.precision, head_dim).is_err() {
            let what = format!("{device} has no kernels for heads of {head_dim}");
            checks.push(("exact", Readiness::Bad(what, "use the CPU: set CUDA_VISIBLE_DEVICES=")));
        }
        if checks.iter().any(|(_, check)| matches!(check, Readiness::Bad(..))) {
            return Ok(checks);
        }
        let (first, first_s) = self.train(&kernels)?;
        let (second, second_s) = self.train(&kernels)?;
        checks.push((
            "exact",
            match first == second {
                true => Readiness::Good(format!("two trials agree on {device}")),
                false => Readiness::Bad(
                    format!("{device} gave {first} and {second} for the same steps"),
                    "it would be slashed; test its memory, and undo any overclocking",
                ),
            },
        ));
        checks.push(("speed", self.judge_speed(first_s.min(second_s), limits)));
        Ok(checks)
    }

    /// Trains on fixed tokens. Returns a digest of the last gradients, and the seconds per step.
    fn train(&self, kernels: &Arc<dyn Kernels>) -> Result<(Hash, f64), Error> {
        let plan = &self.plan;
        let mut trainer = Trainer::new(
            kernels.clone(),
            plan,
            &Mesh::single(plan.parallel.shards),
            0..plan.dims.layers,
        )?;
        let tokens =
            (0..plan.tokens_per_step as usize).map(|i| (i * 7919 % plan.dims.vocab) as u32);
        let batch = Batch { inputs: tokens.clone().collect(), targets: tokens.collect() };
        let mut fastest = f64::INFINITY;
        for _ in 0..TRIAL_STEPS {
            let begun = Instant::now();
            trainer.step(&batch, StopReasons::NONE)?;
            kernels.synchronize().map_err(train::Error::from)?;
            fastest = fastest.min(begun.elapsed().as_secs_f64());
        }
        Ok((trainer.gradient_digest(), fastest))
    }

    fn judge_speed(&self, step_s: f64, limits: &ResourceLimits) -> Readiness {
        let compute_s = step_s * self.offer.inner_steps as f64;
        let transfer_s =
            limits.bytes_per_second.map_or(0.0, |rate| self.round_bytes as f64 / rate.get() as f64);
        let mut what = format!("a round needs {} of compute", format_duration(compute_s));
        if transfer_s > 0.0 {
            what += &format!(" and {} of transfers", format_duration(transfer_s));
        }
        if self.offer.round_ms == 0 {
            return Readiness::Poor(what, "the federation's pace is not known yet");
        }
        let round_s = self.offer.round_ms as f64 / 1e3;
        what += &format!("; the federation closes one in {}", format_duration(round_s));
        // A round waits a quarter of its time, and the next one counts a late update.
        let rounds = (compute_s + transfer_s) / round_s;
        if rounds >= 2.0 || transfer_s >= round_s {
            Readiness::Bad(what, "too slow: no update would count; raise --threads or --mbit")
        } else if rounds > 1.25 {
            Readiness::Poor(what, "only every other round will count an update")
        } else {
            Readiness::Good(what)
        }
    }
}

fn fits(needed: u64, limit: u64, remedy: &'static str) -> Readiness {
    let size = |bytes| format_si(bytes as f64, "B");
    let what = format!("needs {}, may use {}", size(needed), size(limit));
    if needed <= limit { Readiness::Good(what) } else { Readiness::Bad(what, remedy) }
}

/// The recent blocks, and the logs.
const CHAIN_BYTES: u64 = 256 << 20;
/// The first one also touches the memory for the first time.
const TRIAL_STEPS: usize = 2;
