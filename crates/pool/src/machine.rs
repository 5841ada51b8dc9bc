//! This machine as a part of a pool: its device, its offer, and its rank in each formation.

use std::sync::Arc;
use std::time::{Duration, Instant};

use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_base::diagnostic::Diagnose;
use neuroshard_base::naming::named;
use neuroshard_collective as collective;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::member::TrainerRole;
use neuroshard_federation::MemberRun;
use neuroshard_kernels::backend;
use neuroshard_kernels::ops::{Kernels, Profile, matmul};
use neuroshard_node::invitation::PoolInvitation;
use neuroshard_run::config::RunConfig;
use neuroshard_run::job::{Error, JobOptions, PoolSeat, Rank};
use neuroshard_train::StopSignal;
use neuroshard_train::parallel::{MemoryBudget, available_bytes};

use super::probe::probe_on;
use super::recovery::failure;
use super::secret::machine_secret;
use super::serving::HeldStage;
use super::workloads::open_job;
use super::{Task, TaskKind};
use crate::network::{
    Formation, Machine, MachineEnding, MachineId, NETWORK_BYTES, Offer, PoolObserver,
};

/// The resources that an operator contributes to a pool.
#[derive(Clone, Debug, Default)]
pub struct MachineOptions {
    /// A name for logs. Default: the host name.
    pub name: Option<String>,
    /// The most memory to use, in bytes: the GPU's if there is one. Default: what is free.
    pub memory_bytes: Option<u64>,
    /// The device to compute on, as in the `[device]` table.
    pub device: backend::Config,
}

/// This machine, with its device open and measured.
pub struct LocalMachine {
    pub(super) kernels: Arc<dyn Kernels>,
    pub offer: Offer,
}

impl LocalMachine {
    /// Opens the device and times a matmul on it, in the default profile of pools.
    pub fn open(options: &MachineOptions) -> Result<Self, Error> {
        let rank = Rank::default();
        let config = RunConfig { device: options.device.clone(), ..RunConfig::default() };
        let kernels = rank.open_device(&config)?.kernels;
        let host = available_bytes().unwrap_or(UNKNOWN_BYTES);
        let device = kernels.memory();
        let free = device.as_ref().map_or(host, |device| device.free_bytes);
        let bytes = options.memory_bytes.unwrap_or(free);
        if bytes > free + free / 10 {
            let bytes = bytes >> 20;
            let free = free >> 20;
            tracing::warn!(
                "{} offers {bytes} MiB, but only {free} MiB are free",
                named("memory_bytes")
            );
        }
        let for_stage = |bytes: u64| bytes.saturating_sub(NETWORK_BYTES);
        let budget = match device {
            Some(_) => MemoryBudget { bytes, host_bytes: Some(for_stage(host)) },
            None => for_stage(bytes).into(),
        };
        let flops_per_s = matmul_flops(kernels.as_ref(), Profile::Grid);
        let offer = Offer {
            name: options.name.clone().unwrap_or_else(collective::host_name),
            identity: options.identity(),
            budget,
            flops_per_s: TRAINING_SHARE * flops_per_s.map_err(neuroshard_train::Error::from)?,
        };
        Ok(Self { kernels, offer })
    }

    /// The device, for logs.
    pub fn device(&self) -> String {
        self.kernels.describe()
    }

    /// Works for the pool of `invitation` until that finishes, or `stop` is requested.
    pub fn join(
        &self,
        invitation: PoolInvitation,
        stop: &StopSignal,
        observer: PoolObserver,
    ) -> Result<MachineEnding, Error> {
        let offer = self.offer.clone();
        let probe = probe_on(self.kernels.clone());
        let secret = machine_secret(invitation.leader.peer, offer.identity)?;
        let machine = Machine { invitation, secret, offer, probe, stop: stop.clone(), observer };
        let mut held = HeldStage::new(self.kernels.clone());
        let mut work = |formation: &Formation| {
            let worked =
                self.rank_in(formation).and_then(|rank| work(formation, rank, &mut held, stop));
            worked.err().map(|error| failure(formation, &error))
        };
        Ok(machine.run(&mut work)?)
    }

    /// Connects to the other ranks of a formation. Collective.
    pub(super) fn rank_in(&self, formation: &Formation) -> Result<Rank, Error> {
        let (world, pipeline) = formation.connect()?;
        let kernels = self.kernels.clone();
        let name = self.offer.name.clone();
        Ok(Rank::in_pool(world, PoolSeat { pipeline, kernels, name }))
    }
}

impl MachineOptions {
    /// A given name is the identity. Host names need not be unique, so without one the installation
    /// and the device count too. It needs no file, which a container might lose.
    fn identity(&self) -> MachineId {
        let text = self.name.clone().unwrap_or_else(|| {
            let installation = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
            let visible = std::env::var("CUDA_VISIBLE_DEVICES").unwrap_or_default();
            let index = self.device.index.unwrap_or(0);
            format!("{} {installation} {visible} {index}", collective::host_name())
        });
        let [a, b, c, d, ..] = Hash::digest(Domain::Invitation, text.as_bytes()).0;
        MachineId(u32::from_le_bytes([a, b, c, d]))
    }
}

/// Runs a rank other than the leader's. Collective.
fn work(
    formation: &Formation,
    rank: Rank,
    held: &mut HeldStage,
    stop: &StopSignal,
) -> Result<(), Error> {
    let task = serde_json::from_value(formation.task().clone());
    let Task { mut config, given, kind } =
        task.map_err(|why| Error::invalid("the pool's task", why))?;
    config.given = given;
    config.data.storage = rank.world.storage();
    // The leader's time limit comes first, because it has started earlier.
    let stop = stop.clone();
    let started = Instant::now();
    match kind {
        TaskKind::Serve(task) => held.serve(&task, rank.world.as_ref(), &stop),
        TaskKind::Run(mut job) => {
            job.config.data.storage = config.data.storage;
            let job = open_job(*job, JobOptions { rank, stop, started: Some(started) })?;
            job.train(|_| ()).map(drop)
        }
        TaskKind::Member { dir, genesis, is_auditor, idle } => {
            let role = if is_auditor { TrainerRole::Auditor } else { TrainerRole::Trainer };
            let genesis = Genesis::parse(&genesis).map_err(|error| error.diagnose())?;
            let attack = None;
            let member = MemberRun {
                dir,
                genesis,
                config,
                role,
                idle,
                private_text: None,
                max_epsilon: None,
                attack,
                stop,
                started,
            };
            member.run(&rank, &mut |_| ()).map(drop)
        }
    }
}

/// The FLOP/s of the fastest of a few square matmuls.
fn matmul_flops(
    kernels: &dyn Kernels,
    precision: Profile,
) -> Result<f64, neuroshard_kernels::ops::OpError> {
    let size = if kernels.is_gpu() { 4096 } else { 384 };
    let matrix = || kernels.zeros(precision.activation_dtype(), &[size, size]);
    let mut out = matrix()?;
    let inp = matrix()?;
    let weight = matrix()?;
    let begun = Instant::now();
    let mut best = Duration::MAX;
    while begun.elapsed() < MEASURE_TIME {
        let started = Instant::now();
        let out = out.view_mut();
        let inp = inp.view();
        let weight = weight.view();
        matmul::forward(kernels, matmul::Forward { out, inp, weight, precision })?;
        kernels.synchronize()?;
        best = best.min(started.elapsed());
    }
    Ok(2.0 * (size as f64).powi(3) / best.as_secs_f64())
}

const MEASURE_TIME: Duration = Duration::from_millis(200);
/// A whole step reaches about this share of a matmul's FLOP/s.
const TRAINING_SHARE: f64 = 0.7;
/// The memory offered if the free memory is unknown and the operator sets no limit.
const UNKNOWN_BYTES: u64 = 4 << 30;
