//! The jobs of all members on these ranks: any model size, and any dataset that this machine has.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_base::metrics::RunDir;
use neuroshard_base::naming::named;
use neuroshard_data::Loader;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::{History, OuterSetup, OuterSource};
use neuroshard_diloco::member::{
    BegunRounds, EngineSetup, JobFailure, JobSource, JobSpec, MemberJob, SpanEngine,
};
use neuroshard_kernels::backend::malloc;
use neuroshard_kernels::ops::Kernels;
use neuroshard_protocol::DataSource;
use neuroshard_run::config::{Devices, RunConfig};
use neuroshard_run::job::{
    Error, FederationError, PrivateText, Rank, RankMesh, check_gpu_heads, check_inputs_are_known,
    memory_of_ranks, model_files, note_later_corpora, or_warn, place_in_memory, sample_bytes,
    sample_text, with_local_data,
};
use neuroshard_train as train;
use neuroshard_train::parallel::{HostState, MemoryBudget, Placement, allocatable_bytes};
use neuroshard_train::provenance::{Lineage, TrainingTexts};
use neuroshard_train::{Plan, PrivacySecret, PrivateTraining, StopSignal, Timeouts, Trainer};

use super::dispute_memory::dispute_memory_warning;
use crate::agreed::FederatedJob;
use crate::corpora::prepare_private_text;

/// The jobs that these ranks can compute.
pub struct JobCatalog<'a> {
    genesis: &'a Genesis,
    history: History,
    /// The host memory of the outer loop, in bytes per parameter.
    outer_bytes: u64,
    rank: &'a Rank,
    kernels: Arc<dyn Kernels>,
    pub ranks: RankMesh,
    /// Whether any rank computes on a GPU.
    has_gpus: bool,
    /// The memory of each rank, measured before any model was allocated.
    memory: Vec<MemoryBudget>,
    public: FederatedJob,
    /// The held-out passages of each corpus that it has evaluated.
    passages: Mutex<neuroshard_data::Config>,
    /// The job on this member's own text, if it is private.
    private: Option<FederatedJob>,
    /// The rounds that this member has begun, if it is private.
    pub begun_rounds: Option<BegunRounds>,
}

impl<'a> JobCatalog<'a> {
    /// Opens the device and the public dataset, and connects the ranks. Collective.
    pub fn new(
        genesis: &'a Genesis,
        history: &History,
        config: &RunConfig,
        rank: &'a Rank,
    ) -> Result<Self, Error> {
        let mut config = config.clone();
        let is_given = config.given.contains("data.dir");
        let local =
            rank.agree((!is_given).then(|| with_local_data(genesis, history)).transpose())?;
        config.data.dir = local.map_or(config.data.dir, |local| local.data.dir);
        let config = &config;
        let world = rank.world.as_ref();
        let device = rank.open_device(config)?;
        let remedy = "give all ranks the same directory";
        train::check_equal(world, "another genesis file", remedy, genesis.hash().as_bytes())?;
        let public = rank.agree(FederatedJob::with_settings(genesis, config))?;
        rank.check_same_job(config, &public.dataset, public.plan())?;
        let ranks = rank.connect_mesh(public.plan(), &device)?;
        let kernels = device.kernels;
        let memory = memory_of_ranks(public.plan(), &ranks.mesh, kernels.as_ref())?;
        let has_gpus = Devices::gather(rank, kernels.as_ref())?.has_gpus();
        let source = rank.agree(history.source())?;
        Ok(Self {
            genesis,
            history: history.clone(),
            outer_bytes: genesis.outer_bytes_from(source)?,
            rank,
            kernels,
            ranks,
            has_gpus,
            memory,
            public,
            passages: Mutex::new(genesis.data.clone()),
            private: None,
            begun_rounds: None,
        })
    }

    /// The job on a private member's `text`, which is prepared in the trainer's `dir` if it is raw.
    /// Collective.
    pub(super) fn open_private_text(&self, text: &Path, dir: &Path) -> Result<FederatedJob, Error> {
        let open = || {
            let public = self.public.dataset.corpus().dir();
            let dataset = prepare_private_text(self.genesis, text, public, &dir.join("private"))?;
            self.public.on_private_text(self.genesis, &dataset)
        };
        let job = self.rank.agree(open())?;
        let is_checked = self.rank.is_rank_zero() && self.genesis.privacy.unit.is_some();
        self.rank.agree(is_checked.then(|| self.check_private_text(&job)).transpose())?;
        Ok(job)
    }

    /// Checks that nothing in the federation has read the text of `job` without noise.
    fn check_private_text(&self, job: &FederatedJob) -> Result<(), Error> {
        let text = PrivateText::open(&job.dataset, job.plan().privacy)?;
        let public = self.public.dataset.corpus().dir();
        let earlier = TrainingTexts::from_attachments(&model_files(self.genesis, &self.history)?)?;
        let mut is_read = text.is_in_dataset(public)? || text.is_among(&earlier)?;
        for bundle in self.genesis.other_founding_bundles() {
            self.history.require_bundle(bundle)?;
            is_read |= text.is_in_dataset(&self.history.bundle_dir(bundle))?;
        }
        if is_read {
            let reason = "the federation's dataset, tokenizer or first model has read files of \
                          this text without noise; leave those out";
            return Err(Error::invalid(&named("private_text"), reason));
        }
        check_inputs_are_known(&earlier, "the federation's first model")?;
        text.check_preparation(Some(job.plan().train.seq_len), Some(public))
    }

    /// Whether a private member has trained the first model, under a budget that this federation
    /// does not go on with.
    pub(super) fn renews_budget(&self) -> Result<bool, Error> {
        let Genesis { privacy, federation, .. } = self.genesis;
        if privacy.unit.is_none() || federation.privacy_steps.is_some() {
            return Ok(false);
        }
        Ok(Lineage::from_attachments(&model_files(self.genesis, &self.history)?)?.has_private_work)
    }

    /// Adds that `job` and, with differential privacy, opens the secret in the trainer's `dir`. The
    /// member `has_published` if the last update that it has handed its node was a private one.
    /// Collective.
    pub(super) fn add_private_job(
        &mut self,
        mut job: FederatedJob,
        dir: &Path,
        has_published: bool,
    ) -> Result<(), Error> {
        let genesis = self.genesis;
        let rank = self.rank;
        if genesis.privacy.is_on() {
            let file = RunDir::new(dir).privacy_secret();
            let needs_secret = rank.is_rank_zero() && !files::exists(&file);
            rank.agree(needs_secret.then(|| make_secret(dir, &file, has_published)).transpose())?;
            let secret = PrivacySecret::share(rank.world.as_ref(), || PrivacySecret::read(&file))?;
            let training =
                PrivateTraining::new(secret, job.plan(), &job.dataset, rank.world.as_ref())?;
            self.begun_rounds = Some(rank.agree(BegunRounds::open(dir, training.name()))?);
            job.private = Some(training);
        }
        self.private = Some(job);
        Ok(())
    }

    /// An engine that computes these jobs.
    pub fn engine(
        &'a self,
        stop: &'a StopSignal,
        timeouts: Timeouts,
    ) -> Result<SpanEngine<'a>, Error> {
        let genesis = self.genesis;
        let history = self.history.clone();
        let world = self.rank.world.clone();
        let mut outer = OuterSetup::new(genesis, self.public.plan())?;
        outer.storage = world.storage();
        let sizes = if self.rank.is_in_pool() { outer.format().sizes() } else { 0 };
        for size in 0..sizes {
            let spec = JobSpec::public(size as u8);
            if let Ok((_, placed)) = self.place(spec) {
                outer.align_with_stages(size, &placed.stages);
            }
        }
        let setup = EngineSetup { genesis, outer, history, jobs: self, world, stop, timeouts };
        Ok(SpanEngine::new(setup)?)
    }

    /// Warns if rank 0 has too little memory or disk for a dispute about the model at `size`. Call
    /// it before a trainer is allocated, because a dispute releases that.
    pub fn warn_of_dispute_memory(&self, size: u8) {
        let temp_bytes = || files::free_bytes(&std::env::temp_dir()).unwrap_or(u64::MAX);
        // A volunteer takes part in no dispute.
        let is_volunteer = matches!(self.history.source(), Ok(OuterSource::Steps));
        if self.rank.is_rank_zero()
            && !is_volunteer
            && let (Ok(plan), Some(free)) = (self.genesis.member_plan(size), allocatable_bytes())
            && let Some(warning) = dispute_memory_warning(&plan, free, temp_bytes())
        {
            tracing::warn!("{warning}");
        }
    }

    /// The device, for logs.
    pub fn device(&self) -> String {
        self.kernels.describe()
    }

    /// The smallest model size that has a layer for each machine of a pool; 0 for a cluster.
    pub fn smallest_size(&self) -> u8 {
        let stages = if self.rank.is_in_pool() { self.rank.world.size() } else { 1 };
        let sizes = self.genesis.model_sizes().unwrap_or_default();
        sizes.iter().position(|dims| dims.layers >= stages).unwrap_or(0) as u8
    }

    /// The largest model size at which these ranks can compute `own`, and replay the others.
    pub fn largest_size(&self, own: JobSpec) -> u8 {
        let fits = |&size: &u8| {
            self.place(JobSpec { size, ..own }).is_ok() && self.place(JobSpec::public(size)).is_ok()
        };
        let larger = own.size + 1..=self.genesis.federation.max_growths.unwrap_or(0);
        larger.take_while(fits).last().unwrap_or(own.size)
    }

    /// Places a job on the ranks, or says why they cannot compute it. The same on all ranks.
    pub fn place(&self, spec: JobSpec) -> Result<(Plan, Placement), Error> {
        let mut plan = self.job(spec).plan_at(self.genesis, spec.size)?;
        if self.has_gpus {
            check_gpu_heads(plan.precision, plan.dims.head_dim)?;
        }
        let bytes_per_parameter = self.outer_bytes;
        let outer_state = HostState::OuterState { bytes_per_parameter };
        if self.has_gpus && !self.rank.is_in_pool() {
            // Larger micro-batches are faster, but must not take the memory that an audit needs.
            let plan = self.job(spec).gpu_plan_at(self.genesis, spec.size)?;
            if let Ok(placement) = place_in_memory(&plan, outer_state, self.memory.clone())
                && placement.fits_accumulation()
            {
                return Ok((plan, placement));
            }
        }
        let by_stage = HostState::StageOuterState(bytes_per_parameter);
        let placed = self.rank.place_in_pool(&mut plan, by_stage).transpose();
        match placed.unwrap_or_else(|| place_in_memory(&plan, outer_state, self.memory.clone())) {
            Ok(placement) => Ok((plan, placement)),
            Err(error) if spec.size == 0 => Err(error),
            Err(error) => {
                Err(FederationError::Outgrown(plan.dims.parameters(), error.into()).into())
            }
        }
    }

    /// Whether rank 0 can copy the weights of `plan` and stay well within its memory budget.
    fn has_memory_for_sample(&self, plan: &Plan) -> bool {
        let bytes = sample_bytes(plan);
        // A volunteer was told how much memory it would need, and that does not include a copy.
        if self.is_volunteer() && bytes > MAX_VOLUNTEER_SAMPLE_BYTES {
            return false;
        }
        let host_state = HostState::OuterState { bytes_per_parameter: self.outer_bytes };
        let Ok(placement) = place_in_memory(plan, host_state, self.memory.clone()) else {
            return false;
        };
        let budget = placement.available[0];
        let spare_bytes = budget.bytes.saturating_sub(budget.used(&placement.memory[0]));
        spare_bytes - placement.weight_cache[0] >= bytes.saturating_add(NODE_BYTES)
    }

    fn is_volunteer(&self) -> bool {
        !matches!(self.history.source(), Ok(OuterSource::Updates))
    }

    /// The trainer asks for a private job only if it was given a private text.
    fn job(&self, spec: JobSpec) -> &FederatedJob {
        self.private.as_ref().filter(|_| spec.is_private).unwrap_or(&self.public)
    }

    /// The public `sources`, which are empty for the genesis dataset alone. Collective.
    fn mixture(&self, sources: &[DataSource]) -> Result<Loader, Error> {
        if sources.is_empty() {
            return Ok(self.public.loader.clone());
        }
        Ok(self.rank.agree(self.public.on_mixture(&self.history, sources))?.loader)
    }

    /// The same, with the held-out passages of the corpora that have come since the founding.
    /// Collective.
    fn heldout_data(&self, sources: &[DataSource]) -> Result<Loader, Error> {
        if sources.is_empty() || !self.genesis.data.has_passages() {
            return self.mixture(sources);
        }
        let job = self.rank.agree(self.public.on_mixture(&self.history, sources))?;
        let seen = self.rank.on_rank_zero(|| {
            let mut data = self.passages.lock().unwrap_or_else(PoisonError::into_inner);
            note_later_corpora(self.genesis, &self.history, &job.dataset, &mut data)?;
            Ok(data.seen.clone())
        })?;
        self.rank.agree(job.loader_with(seen))
    }

    fn open_job(&self, spec: JobSpec, sources: &[DataSource]) -> Result<MemberJob<'_>, Error> {
        let (plan, placement) = self.rank.agree(self.place(spec))?;
        let mesh = &self.ranks.mesh;
        let job = self.job(spec);
        let loader = if spec.is_private { job.loader.clone() } else { self.mixture(sources)? };
        let layers = placement.stages[mesh.stage()].clone();
        // The previous trainer's pages would otherwise add to this one's.
        malloc::release_free_pages();
        let trainer = Trainer::with_zero_weights(self.kernels.clone(), &plan, mesh, layers);
        let mut trainer = self.rank.agree(trainer)?;
        // A volunteer was told how much memory it would need, and that does not include a cache.
        let cache_bytes =
            if self.is_volunteer() { 0 } else { placement.weight_cache[mesh.stage()] };
        self.rank.agree(trainer.cache_weights(cache_bytes))?;
        Ok(MemberJob { trainer, loader, private: job.private.as_ref() })
    }
}

impl JobSource for JobCatalog<'_> {
    fn open(&self, spec: JobSpec, sources: &[DataSource]) -> Result<MemberJob<'_>, JobFailure> {
        Ok(self.open_job(spec, sources)?)
    }

    fn check_memory(&self, spec: JobSpec, batches: u16) -> Result<(), JobFailure> {
        let (_, placement) = self.place(spec)?;
        if batches > 1 && !placement.fits_accumulation() {
            return Err(Diagnostic::new(format!(
                "its steps have {batches} batches, and these ranks lack the memory for a second \
                 copy of the gradients"
            ))
            .with_remedy(format!(
                "run {} with more memory or ranks",
                named("TrainerRole::Auditor").in_command("federation start DIR")
            ))
            .into());
        }
        Ok(())
    }

    fn public_data(&self, sources: &[DataSource]) -> Result<Loader, JobFailure> {
        Ok(self.heldout_data(sources)?)
    }

    fn sample(&self, trainer: &Trainer, proceed: &dyn Fn() -> bool) -> Option<String> {
        // The dataset of the genesis file gives every member the same prompt in every round.
        let dataset = &self.public.dataset;
        let fits = self.has_memory_for_sample(trainer.plan());
        fits.then(|| or_warn(sample_text(trainer, dataset, proceed)))?
    }
}

/// Creates a private member's secret, unless it once had one.
fn make_secret(dir: &Path, file: &Path, has_published: bool) -> Result<(), Error> {
    // With other noise, a second update for the same round would exceed the privacy budget.
    if has_published {
        return Err(Diagnostic::new(format!("{} is lost", file.display()))
            .with_remedy(format!(
                "restore it from a backup, but no other file privacy-*, since those copies are \
                 outdated. Without a backup, remove the other files privacy-*, and create a new \
                 secret (head -c 32 /dev/urandom > {})",
                file.display()
            ))
            .into());
    }
    files::create_dir(dir, OWNER_ONLY)?;
    PrivacySecret::read_or_make(file)?;
    Ok(())
}

/// A sample that needs no more than this is small beside any volunteer's forecast.
const MAX_VOLUNTEER_SAMPLE_BYTES: u64 = 16 << 20;
/// What a sample leaves of the trainer's budget for a node in the same process.
const NODE_BYTES: u64 = 300 << 20;
/// Permissions of a directory that only its owner can access.
const OWNER_ONLY: u32 = 0o700;

#[cfg(test)]
mod tests {
    use neuroshard_base::crypto::SigningKey;
    use neuroshard_run::config::{GenesisFile, load_genesis};
    use neuroshard_run::job::{federation_settings, prepare_stories};

    use super::*;
    use crate::agreed::set_dataset;

    /// Reporting more would let the model grow beyond what its auditors can replay.
    #[test]
    fn a_member_reports_only_sizes_that_it_can_also_replay() {
        let key = SigningKey::from_secret(&[1; 32]).public_key();
        let text = format!(
            "federation = {{ max_growths = 2, round_s = 8 }}\nmodel.preset = \
             'nano'\noptim.schedule = 'constant'\n[[members]]\nname = 'a'\nkey = '{key}'\n"
        );
        let mut genesis = load_genesis(&GenesisFile::from_text("test", &text), &[]).unwrap();
        let temp = tempfile::tempdir().unwrap();
        genesis.data.dir = Some(prepare_stories(&temp.path().join("run"), 512, 256).unwrap());
        set_dataset(&mut genesis, None, None).unwrap();
        let config = federation_settings(&genesis, Path::new("test"));
        let rank = Rank::default();
        let history = History::new(Path::new("test"));
        let mut catalog = JobCatalog::new(&genesis, &history, &config, &rank).unwrap();
        let mut least_memory = |spec: JobSpec| {
            let mut enough = 1_u64 << 40;
            for bit in (0..40).rev() {
                catalog.memory = vec![(enough - (1 << bit)).into()];
                enough -= u64::from(catalog.place(spec).is_ok()) << bit;
            }
            enough
        };
        let needed = [1, 2].map(|size| least_memory(JobSpec::public(size)));
        for (size, bytes) in (1..).zip(needed) {
            catalog.memory = vec![(bytes - 1).into()];
            assert_eq!(catalog.largest_size(JobSpec::public(0)), size - 1);
            catalog.memory = vec![bytes.into()];
            assert_eq!(catalog.largest_size(JobSpec::public(0)), size);
        }
    }
}
