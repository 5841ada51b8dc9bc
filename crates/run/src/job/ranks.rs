//! The ranks of a job: how they connect, share a host's cores and GPUs, and form a mesh.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use neuroshard_base::crypto::{Domain, Hash, hash_file};
use neuroshard_base::limits;
use neuroshard_base::naming::named;
use neuroshard_collective as collective;
use neuroshard_collective::mpi::MpiBinding;
use neuroshard_collective::{
    BindPreference, Binding, Communicator, ConnectedRanks, CpuAssignment, Oversubscription,
    StartOptions,
};
use neuroshard_data::Dataset;
use neuroshard_kernels::backend;
use neuroshard_kernels::backend::cuda::device::CudaError;
use neuroshard_kernels::backend::cuda::driver::{GpuInfo, detect_gpus};
use neuroshard_kernels::backend::{DeviceKind, Unavailable};
use neuroshard_kernels::ops::Kernels;
use neuroshard_page::count;
use neuroshard_train as train;
use neuroshard_train::Plan;
use neuroshard_train::parallel::{HostState, JobShape, Mesh, Pipeline, Placement};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::device_links::link_devices;
use super::{Error, place_layers, select_device, verify_device};
use crate::config::RunConfig;

/// One rank of a job. The default is a job with a single rank.
///
/// All ranks must make the same calls in the same order. Results are bitwise identical for any
/// number of ranks.
#[derive(Clone, Debug)]
pub struct Rank {
    #[doc(hidden)]
    pub world: Arc<dyn Communicator>,
    /// `None` if all ranks are threads of this process.
    processes: Option<Arc<ConnectedRanks>>,
    pool: Option<Arc<PoolSeat>>,
}

/// What a rank knows of its pool.
#[derive(Debug)]
pub struct PoolSeat {
    /// The machines of all ranks.
    pub pipeline: Pipeline,
    /// This machine's device, which outlasts the rank.
    pub kernels: Arc<dyn Kernels>,
    /// This machine's name.
    pub name: String,
}

/// The device of a rank.
#[derive(Debug)]
pub struct RankDevice {
    pub kernels: Arc<dyn Kernels>,
    /// The rank's share of its host, for logs.
    pub binding: String,
    /// The settings that have selected it, until it has passed its self-test.
    untested: Option<backend::Config>,
}

/// The ranks, arranged in pipeline stages and data-parallel groups.
#[derive(Debug)]
pub struct RankMesh {
    #[doc(hidden)]
    pub mesh: Mesh,
    /// How gradients travel between GPUs, for logs.
    pub link: Option<String>,
    /// Every rank's share of its host's cores or GPUs, for logs.
    pub bindings: Vec<String>,
}

impl RankMesh {
    /// How the ranks divide the work.
    #[doc(hidden)]
    pub fn describe(&self) -> String {
        let Self { mesh, link, bindings } = self;
        format!(
            "{} in {} x {}, {} shards; {}{}",
            count(bindings.len() as u64, "rank"),
            count(mesh.stages() as u64, "stage"),
            mesh.dp_group().size(),
            mesh.shards(),
            mesh.world().describe(),
            link.as_ref().map_or(String::new(), |link| format!("; gradients {link}"))
        )
    }

    /// Where the first ranks run.
    #[doc(hidden)]
    pub fn details(&self) -> Vec<String> {
        let mut lines = Vec::from_iter(self.bindings.iter().take(MAX_LISTED_RANKS).cloned());
        if self.bindings.len() > MAX_LISTED_RANKS {
            lines.push(format!("… and {} more", self.bindings.len() - MAX_LISTED_RANKS));
        }
        lines
    }
}

/// The memory of one process, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct PeakMemory {
    /// 0 if the system does not report it.
    pub measured: u64,
    pub predicted: u64,
}

impl Default for Rank {
    fn default() -> Self {
        Self { world: collective::single_rank(), processes: None, pool: None }
    }
}

impl Rank {
    /// How this build reaches MPI.
    #[cfg(feature = "mpi")]
    #[doc(hidden)]
    pub const MPI: MpiBinding = neuroshard_mpi::LINKED;
    /// How this build reaches MPI.
    #[cfg(not(feature = "mpi"))]
    #[doc(hidden)]
    pub const MPI: MpiBinding = collective::mpi::LOADER;

    /// Whether a pool or a job script (slurm/train.sbatch) replaces a faulty machine.
    #[doc(hidden)]
    pub fn can_be_replaced(&self) -> bool {
        self.is_in_pool() || std::env::var_os("NEUROSHARD_SPARE_NODES").is_some()
    }

    /// Connects this process to the others that `mpirun` or `srun` started; without a launcher, it
    /// is the only rank. If MPI cannot be used, the ranks connect over TCP. `dir` is a directory
    /// that all ranks see, for the secret with which they then admit each other.
    ///
    /// # Errors
    /// If the ranks do not connect in time, or only some of them can use MPI.
    pub fn connect(dir: &Path) -> Result<Self, Error> {
        let timeout = collective::timeout_after(START_TIME);
        let options = StartOptions { run_dir: dir.to_owned(), timeout, mpi: Self::MPI };
        let ranks = collective::start(&options)?;
        Ok(Self { world: ranks.world.clone(), processes: Some(Arc::new(ranks)), pool: None })
    }

    /// Creates `count` ranks in this process. Each needs its own thread.
    ///
    /// # Errors
    /// If `count` is not within 1..=64.
    pub fn threads(count: usize) -> Result<Vec<Self>, Error> {
        if !(1..=MAX_THREAD_RANKS).contains(&count) {
            let reason = format!("{count} is not within 1..={MAX_THREAD_RANKS}");
            return Err(Error::invalid(&named("Rank::threads"), reason));
        }
        let worlds = collective::thread_ranks(count).into_iter();
        Ok(worlds.map(|world| Self { world, processes: None, pool: None }).collect())
    }

    /// A stage of a pool.
    #[allow(dead_code, reason = "pools need the feature `federation`")]
    #[doc(hidden)]
    pub fn in_pool(world: Arc<dyn Communicator>, seat: PoolSeat) -> Self {
        Self { world, processes: None, pool: Some(Arc::new(seat)) }
    }

    /// Whether it is a stage of a pool, whose leader has derived all settings.
    #[doc(hidden)]
    pub fn is_in_pool(&self) -> bool {
        self.pool.is_some()
    }

    /// Places `plan` on the machines of the pool, if there is one, and sets its schedule.
    #[doc(hidden)]
    pub fn place_in_pool(
        &self,
        plan: &mut Plan,
        host_state: HostState,
    ) -> Result<Option<Placement>, Error> {
        let Some(pool) = &self.pool else { return Ok(None) };
        let stages = pool.pipeline.machines.len();
        if stages > plan.dims.layers {
            let reason =
                format!("{} layers cannot be split over {stages} machines", plan.dims.layers);
            return Err(Error::invalid("pool start", reason));
        }
        let placed = pool.pipeline.place(&JobShape { host_state, ..plan.job_shape() });
        let placed = placed.map_err(Box::new)?;
        plan.pipeline_slack = placed.slack;
        Ok(Some(placed.placement))
    }

    /// Assigns the layers of a run to the ranks, and sets how `plan` saves them. Collective.
    pub(super) fn place_layers(
        &self,
        plan: &mut Plan,
        mesh: &Mesh,
        kernels: &dyn Kernels,
    ) -> Result<Placement, Error> {
        let placement = match self.agree(self.place_in_pool(plan, HostState::CheckpointCopy))? {
            Some(placement) => placement,
            None => self.agree(place_layers(plan, mesh, kernels))?,
        };
        plan.save_mode = placement.save_mode;
        Ok(placement)
    }

    /// Whether this is rank 0, which writes the job's logs and receipts.
    pub fn is_rank_zero(&self) -> bool {
        self.world.rank() == 0
    }

    /// Waits for all ranks. Call it before a process exits: MPI takes the exit of one rank for the
    /// end of the job.
    ///
    /// # Errors
    /// If a rank has exited, or does not arrive in time.
    pub fn barrier(&self) -> Result<(), Error> {
        Ok(self.world.barrier()?)
    }

    /// The host name of `rank`, if ranks are processes.
    #[doc(hidden)]
    pub fn host(&self, rank: usize) -> Option<&str> {
        let processes = self.processes.as_ref().filter(|_| rank < self.world.size())?;
        Some(processes.hosts.name(rank))
    }

    /// [`collective::agree`] among all ranks.
    #[doc(hidden)]
    pub fn agree<T>(&self, mine: Result<T, impl Into<Error>>) -> Result<T, Error> {
        collective::agree(self.world.as_ref(), mine.map_err(Into::into))
    }

    /// Runs `work` on rank 0, however long it takes, and returns its result on every rank.
    /// Collective.
    #[doc(hidden)]
    pub fn on_rank_zero<T: Serialize + DeserializeOwned>(
        &self,
        work: impl FnOnce() -> Result<T, Error>,
    ) -> Result<T, Error> {
        if self.world.size() == 1 {
            return work();
        }
        // Rank 0 keeps its own value, with the parts that are not sent.
        let mut own = None;
        let failed = |error| Error::invalid("the result of rank 0", error);
        let encode = || serde_json::to_vec(own.insert(work()?)).map_err(failed);
        let json = collective::run_on_rank_zero(self.world.as_ref(), encode)?;
        own.map_or_else(|| serde_json::from_slice(&json).map_err(failed), Ok)
    }

    /// Selects this rank's device, and verifies it in the profile of `config`. Collective.
    #[doc(hidden)]
    pub fn open_device(&self, config: &RunConfig) -> Result<RankDevice, Error> {
        self.verify_device(self.select_device(config)?, config)
    }

    /// Runs the self-test of a GPU in the profile of `config`. Collective.
    pub(crate) fn verify_device(
        &self,
        device: RankDevice,
        config: &RunConfig,
    ) -> Result<RankDevice, Error> {
        let Some(selected) = &device.untested else { return Ok(device) };
        let kernels =
            self.agree(verify_device(device.kernels, selected, config.numerics.profile))?;
        Ok(RankDevice { kernels, binding: device.binding, untested: None })
    }

    /// Opens this rank's share of the host's cores or GPUs, without testing it. More threads than
    /// cores are rejected unless `parallel.oversubscribe` is set. Collective.
    #[doc(hidden)]
    pub fn select_device(&self, config: &RunConfig) -> Result<RankDevice, Error> {
        if let Some(pool) = &self.pool {
            let binding = format!("{}: {}", pool.name, pool.kernels.describe());
            return Ok(RankDevice { kernels: pool.kernels.clone(), binding, untested: None });
        }
        let parallel = &config.parallel;
        let threads = config.device.threads;
        let (cpus, local_ranks) = match &self.processes {
            None => (self.share_cores(config)?, (0..self.world.size()).collect()),
            Some(all) => {
                let binding = if parallel.bind { Binding::Bind } else { Binding::Leave };
                let oversubscription = if parallel.oversubscribe {
                    Oversubscription::Allow
                } else {
                    Oversubscription::Refuse
                };
                let preference = BindPreference { threads, binding, oversubscription };
                let cpus = collective::bind(all, &preference)?;
                (cpus, all.hosts.local_ranks())
            }
        };
        let threads = if threads == 0 {
            limits::fit_threads(cpus.threads, local_ranks.len())
        } else {
            threads
        };
        let device = backend::Config { threads, ..config.device.clone() };
        let gpu = match self.find_gpu(&device, &local_ranks) {
            Err(why) if device.kind != DeviceKind::Cuda => {
                if self.is_rank_zero() {
                    backend::warn_of_unused_gpu(&why);
                }
                Ok(None)
            }
            found => found,
        };
        let selected = gpu.and_then(|gpu| {
            let device = device.with_gpu(gpu.as_ref());
            Ok((select_device(&device)?, device))
        });
        let (kernels, device) = self.agree(selected)?;
        Ok(RankDevice { kernels, binding: cpus.line, untested: Some(device) })
    }

    /// This rank's GPU. The `local_ranks` of a host take its GPUs in order, unless the config names
    /// one. Collective: if one rank cannot use its GPU, all fail.
    fn find_gpu(
        &self,
        device: &backend::Config,
        local_ranks: &[usize],
    ) -> Result<Option<GpuInfo>, Error> {
        let local_rank = local_ranks.iter().position(|rank| *rank == self.world.rank());
        let found = device.find_gpu(local_rank.unwrap_or(0)).map_err(Unavailable::from);
        let gpu = self.agree(found)?;
        // Indices cannot be compared, because each rank may see other GPUs.
        let assigned = gpu.as_ref().filter(|_| device.index.is_none());
        if assigned.is_some()
            && self.world.size() == 1
            && let Ok(visible @ 2..) = detect_gpus().map(|(_, gpus)| gpus.len())
        {
            tracing::warn!(
                "using 1 of {visible} visible GPUs; for all of them, pass {} {visible} or \
                 start one process per GPU; device.index silences this",
                named("Rank::threads")
            );
        }
        let mine = assigned.map_or(0, |gpu| gpu.uuid);
        let mut all = vec![0u128; self.world.size()];
        self.world.all_gather(&mine.to_ne_bytes(), bytemuck::cast_slice_mut(&mut all))?;
        let taken = local_ranks.iter().map(|&rank| all[rank]).filter(|&uuid| uuid != 0);
        let ranks = taken.clone().count();
        let gpus = taken.collect::<BTreeSet<_>>().len();
        let too_few = Unavailable::from(CudaError::TooFewGpus { ranks, gpus });
        self.agree(if gpus < ranks { Err(too_few) } else { Ok(gpu) })
    }

    /// The share of a rank that is a thread: cores are counted, but not pinned.
    fn share_cores(&self, config: &RunConfig) -> Result<CpuAssignment, Error> {
        let me = self.world.rank();
        let ranks = self.world.size();
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let threads = match config.device.threads {
            0 => limits::fit_threads(cores / ranks, ranks),
            threads => threads,
        };
        if threads * ranks > cores && ranks > 1 && !config.parallel.oversubscribe {
            let reason = format!(
                "{ranks} ranks of {threads} threads on {cores} cores; start fewer, lower \
                 device.threads, or allow it with {}",
                named("parallel.oversubscribe").with("true")
            );
            return Err(Error::invalid(&named("Rank::threads"), reason));
        }
        let line = format!("rank {me}: {} of one process", count(threads as u64, "thread"));
        Ok(CpuAssignment { line, threads })
    }

    /// Checks that all ranks run the same program with the same data and settings. Collective.
    #[doc(hidden)]
    pub fn check_same_job(
        &self,
        config: &RunConfig,
        data: &Dataset,
        plan: &Plan,
    ) -> Result<(), Error> {
        let world = self.world.as_ref();
        if world.size() == 1 {
            return Ok(());
        }
        let version = || Hash::digest(Domain::Program, env!("CARGO_PKG_VERSION").as_bytes());
        // The machines of a pool have their own builds, of one version.
        let program = std::env::current_exe().ok().filter(|_| !self.is_in_pool());
        let program = program.and_then(|path| hash_file(Domain::Program, &path).ok());
        // The device may differ between hosts, but no other setting may.
        let shared = RunConfig { device: Default::default(), ..config.clone() };
        let shared = self.agree(shared.to_toml())?;
        let same_command = "start all ranks with the same command";
        let hashes = [
            (
                "another neuroshard program",
                "install the same build on all hosts",
                program.unwrap_or_else(version),
            ),
            (
                "other data (another [data] dir or its contents)",
                "give all ranks the same files",
                data.hash(),
            ),
            ("another plan (other settings)", same_command, plan.hash),
            ("other settings", same_command, Hash::digest(Domain::Plan, shared.as_bytes())),
        ];
        let check = |(what, remedy, hash): (_, _, Hash)| {
            train::check_equal(world, what, remedy, hash.as_bytes())
        };
        self.agree(hashes.into_iter().try_for_each(check))
    }

    /// Arranges the ranks as `plan` says, and connects their devices. Collective.
    #[doc(hidden)]
    pub fn connect_mesh(&self, plan: &Plan, device: &RankDevice) -> Result<RankMesh, Error> {
        let parallel = &plan.parallel;
        let stages = if self.is_in_pool() { self.world.size() } else { parallel.stages };
        let mesh = self.agree(Mesh::new(self.world.clone(), stages, parallel.shards))?;
        // The machines of a pool meet over the internet, which NCCL does not cross.
        let (mesh, link) = if self.is_in_pool() {
            (mesh, None)
        } else {
            link_devices(self, mesh, plan, device.kernels.as_ref())?
        };
        let mut mine = device.binding.clone().into_bytes();
        mine.resize(BINDING_BYTES, b' ');
        let mut all = vec![0; BINDING_BYTES * self.world.size()];
        self.world.all_gather(&mine, &mut all)?;
        let text =
            |bytes: &[u8; BINDING_BYTES]| String::from_utf8_lossy(bytes).trim_end().to_owned();
        let bindings = all.as_chunks().0.iter().map(text).collect();
        Ok(RankMesh { mesh, link, bindings })
    }

    /// The peak memory of every process. Collective.
    pub(super) fn gather_peak_memory(&self, placed: &Placement) -> Result<Vec<PeakMemory>, Error> {
        let mine = train::peak_resident_bytes().unwrap_or(0);
        let mut all = vec![0u64; self.world.size()];
        self.world.all_gather(&mine.to_ne_bytes(), bytemuck::cast_slice_mut(&mut all))?;
        let predicted = (0..all.len()).map(|rank| placed.memory[rank / placed.dp_size].total());
        if self.processes.is_none() && !self.is_in_pool() {
            return Ok(vec![PeakMemory { measured: mine, predicted: predicted.sum() }]);
        }
        let peak = |(measured, predicted)| PeakMemory { measured, predicted };
        Ok(all.into_iter().zip(predicted).map(peak).collect())
    }
}

/// How long a launcher may take to start all ranks.
const START_TIME: Duration = Duration::from_secs(60);
/// More ranks than this in one process are taken for a typo.
const MAX_THREAD_RANKS: usize = 64;
/// The length to which a rank's [`RankDevice::binding`] is padded or truncated.
const BINDING_BYTES: usize = 96;
const MAX_LISTED_RANKS: usize = 64;
