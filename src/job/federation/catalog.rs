//! The jobs of all members on these ranks: any model size, any arithmetic, and any dataset that
//! this machine has.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use neuroshard_base::crypto::PeerId;
use neuroshard_base::files;
use neuroshard_base::metrics::RunDir;
use neuroshard_data::Loader;
use neuroshard_diloco::genesis::{
    Genesis, arithmetic_id, arithmetic_name, arithmetic_numerics, replayable_arithmetics,
};
use neuroshard_diloco::history::{History, OuterSetup};
use neuroshard_diloco::member::{
    BegunRounds, EngineSetup, JobFailure, JobSource, JobSpec, MemberJob, SpanEngine,
};
use neuroshard_kernels::ops::{Kernels, TensorCore};
use neuroshard_protocol::{ArithmeticId, ArithmeticSet, DataSource};
use neuroshard_train::parallel::{HostState, MemoryBudget, Placement};
use neuroshard_train::train;
use neuroshard_train::train::{
    Plan, PrivacySecret, PrivateTraining, StopSignal, Timeouts, Trainer,
};

use super::private_text::{PrivateMembers, invalid};
use super::{FederatedJob, FederationError, PrivateText, check_texts, with_local_data};
use crate::config::RunConfig;
use crate::job::{
    Error, Rank, RankMesh, check_head_dim, memory_of_ranks, native_tensor_core, place_in_memory,
    warn_of_reference_profile,
};

/// The jobs that these ranks can compute.
pub(super) struct JobCatalog<'a> {
    genesis: &'a Genesis,
    history: History,
    rank: &'a Rank,
    kernels: Arc<dyn Kernels>,
    pub ranks: RankMesh,
    /// Whether any rank computes on a GPU.
    has_gpus: bool,
    /// The memory of each rank, measured before any model was allocated.
    memory: Vec<MemoryBudget>,
    /// The arithmetic of its settings.
    arithmetic: ArithmeticId,
    /// The arithmetics that the devices of all ranks support.
    supported: ArithmeticSet,
    public: FederatedJob,
    private: BTreeMap<PeerId, FederatedJob>,
    /// The rounds that this member has begun, if it is private.
    pub begun_rounds: Option<BegunRounds>,
}

/// The member for which a catalog trains.
#[derive(Clone, Copy)]
pub(super) struct OwnMember<'a> {
    pub peer: PeerId,
    /// The directory of its trainer, which holds a private member's secret.
    pub dir: &'a Path,
    /// Whether it has ever handed its node an update.
    pub has_published: bool,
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
        train::check_equal(world, "another genesis file", genesis.hash().as_bytes())?;
        let public = rank.agree(FederatedJob::with_settings(genesis, config))?;
        rank.check_same_job(config, &public.dataset, public.plan())?;
        let ranks = rank.connect_mesh(public.plan(), &device)?;
        let kernels = device.kernels;
        let memory = memory_of_ranks(public.plan(), &ranks.mesh, kernels.as_ref())?;
        let unsupported = !replayable_arithmetics(kernels.as_ref()).0;
        let supported = ArithmeticSet(!train::all_reduce_or(world, unsupported.into())? as u32);
        let has_gpus = train::all_reduce_or(world, kernels.is_gpu().into())? != 0;
        let private = BTreeMap::new();
        let begun_rounds = None;
        Ok(Self {
            genesis,
            history: history.clone(),
            rank,
            kernels,
            ranks,
            has_gpus,
            memory,
            arithmetic: arithmetic_id(&config.numerics),
            supported,
            public,
            private,
            begun_rounds,
        })
    }

    /// Opens the datasets of private members: `own`'s to train, and the others' to audit.
    /// Collective.
    pub fn add_private_texts(
        &mut self,
        members: &PrivateMembers,
        texts: &[PrivateText],
        own: Option<OwnMember<'_>>,
    ) -> Result<(), Error> {
        let genesis = self.genesis;
        let rank = self.rank;
        rank.agree(check_texts(
            genesis,
            members,
            own.map_or(PeerId([0; 32]), |own| own.peer),
            texts,
        ))?;
        let on_gpu = genesis.privacy.is_on() && !texts.is_empty() && self.kernels.is_gpu();
        let reason = "differentially private steps run on CPUs only; set device.kind = \"cpu\"";
        rank.agree(if on_gpu { Err(invalid(reason)) } else { Ok(()) })?;
        for &member in members.keys() {
            let name = genesis.member_name(&member);
            let Some(text) = texts.iter().find(|text| text.name == name) else { continue };
            let mut job = rank.agree(self.public.on_private_text(genesis, &text.dir))?;
            if !genesis.privacy.is_on() {
                self.private.insert(member, job);
                continue;
            }
            let own = own.filter(|own| own.peer == member);
            let dir = own.map_or(text.dir.as_path(), |own| own.dir);
            let file = RunDir::new(dir).privacy_secret();
            let missing =
                |file: &Path| FederationError::MissingCopy(file.into(), text.name.clone());
            rank.agree(match own {
                _ if !rank.is_rank_zero() || file.exists() => Ok(()),
                Some(own) => make_secret(own, &file),
                None => Err(missing(&file).into()),
            })?;
            let secret = PrivacySecret::share(rank.world.as_ref(), || PrivacySecret::read(&file))?;
            let training = PrivateTraining::new(secret, job.plan(), job.loader.num_train());
            let begun = rank.agree(BegunRounds::open(dir, training.name()))?;
            if own.is_some() {
                self.begun_rounds = Some(begun);
            } else if begun.is_empty() {
                return Err(missing(begun.path()).into());
            }
            job.private = Some(training);
            self.private.insert(member, job);
        }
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
            let spec =
                JobSpec { size: size as u8, arithmetic: self.arithmetic, private_member: None };
            if let Ok((_, placed)) = self.place(spec) {
                outer.align_with_stages(size, &placed.stages);
            }
        }
        let setup = EngineSetup { genesis, outer, history, jobs: self, world, stop, timeouts };
        Ok(SpanEngine::new(setup)?)
    }

    /// The arithmetic in which a member with `config` trains: that of its GPUs' tensor cores,
    /// unless it sets another or they cannot compute the model. Collective.
    pub fn choose_arithmetic(&self, config: &RunConfig) -> Result<ArithmeticId, Error> {
        let core = native_tensor_core(self.rank, self.kernels.as_ref())?;
        let mut numerics = config.numerics.clone();
        let mut fast = config.clone();
        if core.is_some_and(|core| core != TensorCore::Amx && fast.take_gpu_tensor_core(core)) {
            let arithmetic = arithmetic_id(&fast.numerics);
            match self.place(JobSpec { size: 0, arithmetic, private_member: None }) {
                Ok(_) => numerics = fast.numerics,
                Err(why) if config.given.contains("numerics.profile") => return Err(why),
                Err(why) if self.rank.is_rank_zero() => {
                    tracing::warn!("this member cannot use its tensor cores: {why}");
                }
                Err(_) => {}
            }
        }
        if self.has_gpus && self.rank.is_rank_zero() {
            warn_of_reference_profile(numerics.precision());
        }
        Ok(arithmetic_id(&numerics))
    }

    /// The device, for logs.
    pub fn device(&self) -> String {
        self.kernels.describe()
    }

    /// The largest model size at which these ranks can compute `own`, and also replay the
    /// federation's default arithmetic.
    pub fn largest_size(&self, own: JobSpec) -> u8 {
        let default =
            JobSpec { size: 0, arithmetic: self.genesis.arithmetic(), private_member: None };
        let fits = |size: &u8| {
            [own, default]
                .into_iter()
                .all(|spec| self.place(JobSpec { size: *size, ..spec }).is_ok())
        };
        let larger = 1..=self.genesis.federation.max_growths.unwrap_or(0);
        larger.take_while(fits).last().unwrap_or(0)
    }

    /// The arithmetics in which these ranks can compute the model up to this size. Announcing one
    /// that stops fitting after a growth would let a cheater choose it, and outwait every audit.
    pub fn replays(&self, size: u8) -> ArithmeticSet {
        let spec = |arithmetic| JobSpec { size, arithmetic, private_member: None };
        (0..32).map(ArithmeticId).filter(|id| self.place(spec(*id)).is_ok()).collect()
    }

    /// Places a job on the ranks, or says why they cannot compute it. The same on all ranks.
    pub fn place(&self, spec: JobSpec) -> Result<(Plan, Placement), Error> {
        let numerics = arithmetic_numerics(spec.arithmetic);
        let Some(numerics) = numerics.filter(|_| self.supported.contains(spec.arithmetic)) else {
            let device = self.device();
            let arithmetic = arithmetic_name(spec.arithmetic);
            return Err(FederationError::Unsupported { device, arithmetic }.into());
        };
        let mut plan = self.job(spec)?.plan_at(self.genesis, spec.size, &numerics)?;
        if self.has_gpus {
            check_head_dim(plan.precision, plan.dims.head_dim)?;
        }
        let bytes_per_parameter = self.genesis.outer_bytes_per_parameter()?;
        let outer_state = HostState::OuterState { bytes_per_parameter };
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

    fn job(&self, spec: JobSpec) -> Result<&FederatedJob, Error> {
        let Some(member) = spec.private_member else { return Ok(&self.public) };
        let missing = || FederationError::NoPrivateText(self.genesis.member_name(&member)).into();
        self.private.get(&member).ok_or_else(missing)
    }

    fn open_job(&self, spec: JobSpec, sources: &[DataSource]) -> Result<MemberJob<'_>, Error> {
        let (plan, placement) = self.rank.agree(self.place(spec))?;
        let mesh = &self.ranks.mesh;
        let job = self.job(spec)?;
        let mut loader = job.loader.clone();
        if spec.private_member.is_none() && !sources.is_empty() {
            loader = self.rank.agree(job.on_mixture(&self.history, sources))?.loader;
        }
        let layers = placement.stages[mesh.stage()].clone();
        let trainer = Trainer::with_zero_weights(self.kernels.clone(), &plan, mesh, layers);
        let trainer = self.rank.agree(trainer)?;
        Ok(MemberJob { trainer, loader, private: job.private.as_ref() })
    }
}

impl JobSource for JobCatalog<'_> {
    fn open(&self, spec: JobSpec, sources: &[DataSource]) -> Result<MemberJob<'_>, JobFailure> {
        Ok(self.open_job(spec, sources)?)
    }

    fn public_data(&self) -> &Loader {
        &self.public.loader
    }
}

/// Creates a private member's secret, unless it once had one.
fn make_secret(own: OwnMember<'_>, file: &Path) -> Result<(), Error> {
    // Auditors with the old secret would report all later updates as fraud.
    if own.has_published {
        return Err(FederationError::LostSecret(file.to_owned()).into());
    }
    files::create_dir(own.dir, OWNER_ONLY)?;
    PrivacySecret::read_or_make(file)?;
    Ok(())
}

/// Permissions of a directory that only its owner can access.
const OWNER_ONLY: u32 = 0o700;

#[cfg(test)]
mod tests {
    use neuroshard_base::crypto::SigningKey;

    use super::*;
    use crate::config::{ScenarioFile, load_genesis};
    use crate::job::federation::federation_settings;

    /// Claiming more would let fraud in a size or an arithmetic outwait every audit.
    #[test]
    fn a_member_announces_only_what_it_can_replay_after_a_growth() {
        let key = SigningKey::from_secret(&[1; 32]).public_key();
        let text = format!(
            "federation = {{ max_growths = 2, round_s = 8 }}\nmodel.preset = 'nano'\n\
             optim.schedule = 'constant'\n[[members]]\nname = 'a'\nkey = '{key}'\n"
        );
        let genesis = load_genesis(&ScenarioFile::from_text("test", &text), &[]).unwrap();
        let config = federation_settings(&genesis, Path::new("test"));
        let rank = Rank::default();
        let history = History::new(Path::new("test"));
        let mut catalog = JobCatalog::new(&genesis, &history, &config, &rank).unwrap();
        let default = genesis.arithmetic();
        let hopper = ArithmeticId(2);
        let spec = |size, arithmetic| JobSpec { size, arithmetic, private_member: None };
        let mut least_memory = |spec: JobSpec| {
            let mut enough = 1_u64 << 40;
            for bit in (0..40).rev() {
                catalog.memory = vec![(enough - (1 << bit)).into()];
                enough -= u64::from(catalog.place(spec).is_ok()) << bit;
            }
            enough
        };
        let needed = [1, 2].map(|size| {
            let mut both = [default, hopper].map(|id| (least_memory(spec(size, id)), id));
            both.sort();
            both
        });
        for (size, [(less, lighter), (more, heavier)]) in (1..).zip(needed) {
            assert!(less < more, "{needed:?}");
            // Only one of the two arithmetics fits after this growth.
            catalog.memory = vec![less.into()];
            assert_eq!(catalog.largest_size(spec(0, hopper)), size - 1);
            assert!(catalog.replays(size - 1).contains(heavier));
            let replays = catalog.replays(size);
            assert!(replays.contains(lighter) && !replays.contains(heavier));
            catalog.memory = vec![more.into()];
            assert_eq!(catalog.largest_size(spec(0, hopper)), size);
            assert!(catalog.replays(size).contains(heavier));
        }
    }
}
