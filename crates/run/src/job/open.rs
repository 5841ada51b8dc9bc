//! The stages in which the ranks of a job get ready to train.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_base::diagnostic::{Blame, Diagnostic};
use neuroshard_data::{ChoiceTask, Dataset, Manifest, ValidationSet, open_validation_sets};
use neuroshard_train as train;
use neuroshard_train::FaultPolicy;
use neuroshard_train::parallel::memory_of_ranks;

use super::ranks::RankDevice;
use super::{
    Error, Job, JobConfig, JobOptions, PreparationLevel, Rank, Request, ResolvedJob, deadline,
};
use crate::config::{Devices, Hardware, RunConfig};

type ReadRequest = fn(&JobConfig) -> Result<Request, Error>;

impl Job {
    /// Resolves the job, opens the device and the dataset, and places the model on the ranks.
    /// Writes nothing but the dataset of raw files, and a temporary copy of a model that must be
    /// converted. Collective: if one rank fails, all do.
    ///
    /// Only rank 0 reads the config file, the raw text and the Hub. All ranks need the same
    /// `config`, except for overrides of `device.*`.
    ///
    /// # Errors
    /// [`Error::Config`] or [`Error::InvalidSettings`] for invalid settings; others if the run
    /// directory is not as [`JobConfig::resume`] expects, the device or the dataset is unavailable,
    /// or the model does not fit in memory.
    pub fn open(config: &JobConfig, options: JobOptions) -> Result<Self, Error> {
        Self::open_with(config, Request::new, options)
    }

    /// Like [`Self::open`], where rank 0 makes its request with `read`.
    #[doc(hidden)]
    pub fn open_with(
        config: &JobConfig,
        read: ReadRequest,
        mut options: JobOptions,
    ) -> Result<Self, Error> {
        options.started.get_or_insert_with(Instant::now);
        let (job, device) = resolve_on_rank_zero(config, read, &options.rank)?;
        let can_replace_machines = options.rank.can_be_replaced();
        let policy = FaultPolicy { can_replace_machines, saves_twice: false };
        Self::from_resolved(job, device, policy, options)
    }

    /// Opens a job that every rank has received. Collective.
    #[doc(hidden)]
    pub fn from_resolved(
        job: ResolvedJob,
        device: RankDevice,
        policy: FaultPolicy,
        options: JobOptions,
    ) -> Result<Self, Error> {
        let rank = &options.rank;
        let device = rank.verify_device(device, &job.config)?;
        let kernels = device.kernels.as_ref();
        if rank.is_rank_zero() {
            job.warn_of_other_gpu(kernels);
        }

        let (dataset, validation) = open_data(&job, rank)?;
        let mut plan = rank.agree(job.plan())?;
        rank.check_same_job(&job.config, &dataset, &plan)?;

        let ranks = rank.connect_mesh(&plan, &device)?;
        let placement = rank.place_layers(&mut plan, &ranks.mesh, kernels)?;
        let loader = plan.loader(dataset)?;
        let started = options.started.unwrap_or_else(Instant::now);
        let deadline = deadline(plan.train.wall_clock_s, started);
        Ok(Self {
            options,
            resolved: job,
            policy,
            plan,
            loader,
            validation,
            device,
            ranks,
            placement,
            deadline,
        })
    }
}

/// The job, and this rank's device. The settings say which devices to open, and their defaults then
/// depend on those devices, so rank 0 resolves in two steps. Collective.
fn resolve_on_rank_zero(
    config: &JobConfig,
    read: ReadRequest,
    rank: &Rank,
) -> Result<(ResolvedJob, RankDevice), Error> {
    let (own_device, common): (Vec<_>, _) =
        config.overrides.iter().cloned().partition(|set| set.trim().starts_with("device."));
    check_same_arguments(&JobConfig { overrides: common, ..config.clone() }, rank)?;

    let mut inputs = None;
    let mut settings = rank.on_rank_zero(|| {
        Ok(inputs.insert(read(config)?.find_inputs(PreparationLevel::Everything)?).config.clone())
    })?;
    let own = || RunConfig::load_over("rank 0", &settings, |_| true, None, &own_device);
    let has_own_device = !rank.is_rank_zero() && !own_device.is_empty();
    if let Some(own) = rank.agree(has_own_device.then(own).transpose())? {
        settings.device = own.device;
    }

    let device = rank.select_device(&settings)?;
    let memory = device.kernels.memory();
    let budgets = memory_of_ranks(rank.world.as_ref(), &Default::default(), memory.as_ref())?;
    let hardware = Hardware {
        ranks: rank.world.size(),
        is_pool: false,
        devices: Devices::gather(rank, device.kernels.as_ref())?,
        gpu_free_bytes: memory.and(budgets.iter().map(|budget| budget.bytes).min()),
    };
    let job = rank.on_rank_zero(|| match inputs {
        Some(inputs) => inputs.resolve(hardware),
        None => unreachable!("rank 0 has the inputs"),
    })?;
    Ok((job, device))
}

/// Otherwise the arguments of the other ranks would be ignored silently. Collective.
fn check_same_arguments(config: &JobConfig, rank: &Rank) -> Result<(), Error> {
    let hash = Hash::digest(Domain::Plan, format!("{config:?}").as_bytes());
    let remedy = "start all ranks with the same command";
    rank.agree(train::check_equal(rank.world.as_ref(), "other arguments", remedy, hash.as_bytes()))
}

/// Opens the dataset and the validation sets, which every rank must see. Collective.
fn open_data(job: &ResolvedJob, rank: &Rank) -> Result<(Arc<Dataset>, Vec<ValidationSet>), Error> {
    let data = &job.config.data;
    let open = || -> Result<_, Error> {
        let mut dirs = data.dirs().chain(data.validation.iter().map(AsRef::as_ref));
        let file = |dir: &Path| ChoiceTask::stored_file(dir).unwrap_or(dir.join(Manifest::FILE));
        if let Some(dir) = dirs.find(|dir| !data.storage.sees(&file(dir))) {
            let problem = format!("{}: this host does not see the dataset", dir.display());
            return Err(Diagnostic::new(problem)
                .with_remedy(NOT_SHARED)
                .blaming(Blame::Machine)
                .into());
        }
        let dataset = match &job.local.dataset {
            Some(dataset) => dataset.clone(),
            None => Arc::new(Dataset::open(data)?),
        };
        let sets = open_validation_sets(data, &dataset, job.config.train.seq_len)?;
        Ok((dataset, sets))
    };
    let (dataset, sets) = rank.agree(open())?;
    for set in &sets {
        let what = "other data in data.validation";
        let remedy = "give all ranks the same files";
        let hash = set.hash();
        rank.agree(train::check_equal(rank.world.as_ref(), what, remedy, hash.as_bytes()))?;
    }
    Ok((dataset, sets))
}

const NOT_SHARED: &str =
    "put the run and its datasets on a file system that all hosts share, under the same path";
