//! Sets up a member's trainer on its ranks, and again whenever the model grows.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::catalog::JobCatalog;
use super::{FederatedJob, PrivateText, federation_settings};
use crate::config::RunConfig;
use crate::crypto::PeerId;
use crate::diloco::Resume;
use crate::genesis::{Genesis, UpdateFormat};
use crate::job::{Error, Rank, RankMesh, deadline, memory_of_ranks, place_in_memory};
use crate::member::{
    Behavior, Byzantine, Honest, MemberAttack, MemberEnding, MemberSetup, MemberTrainer,
    TrainerDir, TrainingEvent, WorkCounter, from_rank_zero,
};
use crate::node::{BLOBS, SPOOL};
use crate::parallel::{PlacementInput, TrainingJob};
use crate::spool::Spool;
use crate::train::{StopSignal, Timeouts};
use crate::{parallel, spool, train};

/// One invocation of a member's trainer.
#[derive(Clone)]
pub struct MemberRun {
    /// The directory of the member's node.
    pub dir: PathBuf,
    pub genesis: Genesis,
    /// The federation's settings, with the member's own overrides.
    pub config: RunConfig,
    /// The member's private dataset, and those of the members that it audits.
    pub private_texts: Vec<PrivateText>,
    pub attack: Option<MemberAttack>,
    pub stop: StopSignal,
    /// The time limit counts from here.
    pub started: Instant,
}

/// Progress of a [`MemberRun`].
pub enum MemberEvent<'a> {
    /// This other process still holds the spool.
    WaitingForLock(&'a str),
    WaitingForNode,
    /// The private member with this name cannot be audited without its dataset.
    MissingText(&'a str),
    Connected(&'a RankMesh),
    /// Memory limits the batches per step.
    LimitedBatches {
        fitting: usize,
        allowed: usize,
    },
    Training(&'a TrainingEvent),
    /// Training at the current model size has ended.
    Ended(MemberEnding),
}

type Report<'a> = &'a mut dyn FnMut(MemberEvent<'_>);

impl MemberRun {
    /// Trains until the federation's last step, a stop request or the end of the membership.
    /// Collective.
    pub fn train(&self, rank: &Rank, report: Report<'_>) -> Result<MemberEnding, Error> {
        let world = rank.world.as_ref();
        let spool = rank.agree(Spool::open(&self.dir.join(SPOOL)))?;
        let notify = |owner: &str| report(MemberEvent::WaitingForLock(owner));
        let _lock = rank.agree(rank.is_rank_zero().then(|| spool.lock(notify)).transpose())?;
        let mut notice = Some(MemberEvent::WaitingForNode);
        let ending = loop {
            if let Some(peer) = from_rank_zero(world, || Ok::<_, Infallible>(spool.member()))? {
                break self.train_as(peer, &spool, rank, report)?;
            }
            let stop = self.stop.reasons().gather(world)?;
            if !stop.is_empty() {
                break MemberEnding::Stopped(stop);
            }
            notice.take().into_iter().for_each(&mut *report);
            sleep(POLL_PERIOD);
        };
        // No rank may exit while another still works: MPI would take that for the end of the job.
        world.barrier()?;
        Ok(ending)
    }

    fn train_as(
        &self,
        peer: PeerId,
        spool: &Spool,
        rank: &Rank,
        report: Report<'_>,
    ) -> Result<MemberEnding, Error> {
        let Self { genesis, config, stop, .. } = self;
        let device = rank.open_device(config)?;
        let written = rank.is_rank_zero().then(|| spool.write_trainer_dir(&config.run.dir));
        rank.agree(written.transpose())?;
        train::check_equal(rank.world.as_ref(), "another genesis file", genesis.hash().as_bytes())?;
        let byzantine = |attack| Byzantine::new(attack, genesis, peer, self.dir.join(BLOBS));
        let byzantine = self.attack.map(byzantine);
        let behavior = byzantine.as_ref().map_or::<&dyn Behavior, _>(&Honest, |member| member);
        let mut connected = None;
        loop {
            let catalog = JobCatalog::open(self, peer, spool, rank)?;
            catalog.missing_texts(genesis).for_each(|name| report(MemberEvent::MissingText(name)));
            let (job, plan) = (catalog.own(), catalog.own().plan());
            rank.agree(catalog.check_device(device.kernels.as_ref()))?;
            rank.check_same_job(config, &job.dataset, plan)?;
            let mesh = match &connected {
                Some(mesh) => mesh,
                None => {
                    let ranks = rank.connect_mesh(plan, &device)?;
                    report(MemberEvent::Connected(&ranks));
                    connected.insert(ranks.mesh)
                }
            };
            let timeouts = Timeouts::new(deadline(plan.train.wall_clock_s, self.started));
            let memory = memory_of_ranks(plan, mesh, device.kernels.as_ref())?;
            let resume = Resume {
                kernels: device.kernels.clone(),
                plan,
                mesh,
                layers: 0..plan.dims.layers,
                settings: genesis.outer_settings()?,
                codec: genesis.codec.codec()?.into(),
                job: genesis.hash(),
                peer,
            };
            let jobs = catalog.on_ranks(&resume, &memory, rank)?;
            let (work, dir) = (self.work_counter(job, &memory, report)?, self.trainer_dir()?);
            let setup = MemberSetup { spool, jobs, dir, work, behavior, stop, timeouts };
            let trainer = MemberTrainer::new(genesis, setup)?;
            let ending = trainer.run(&mut |event| report(MemberEvent::Training(event)))?;
            report(MemberEvent::Ended(ending));
            if ending != MemberEnding::Grown {
                return Ok(ending);
            }
        }
    }

    /// A counter that also tells the node how many batches and how large a model fit in `memory`.
    fn work_counter(
        &self,
        job: &FederatedJob,
        memory: &[u64],
        report: Report<'_>,
    ) -> Result<WorkCounter, Error> {
        let (genesis, plan) = (&self.genesis, job.plan());
        // The number of sequences in a private step is secret, and one batch on average.
        let allowed = if job.private.is_some() { 1 } else { usize::from(genesis.max_batches()) };
        let fitting = place_in_memory(plan, memory.to_vec())?.fitting_batches(&plan.job(), allowed);
        if fitting < allowed {
            report(MemberEvent::LimitedBatches { fitting, allowed });
        }
        let (format, size) = (UpdateFormat::new(genesis)?, job.plans.len() - 1);
        let fits = |size: &usize| {
            let job = TrainingJob { dims: *format.dims(*size), ..plan.job() };
            let input = PlacementInput::new(job, self.config.parallel.stages, memory.to_vec());
            input.is_ok_and(|input| parallel::place(&input).is_ok())
        };
        let largest = (size + 1..=genesis.max_growths()).take_while(fits).last().unwrap_or(size);
        Ok(WorkCounter::new(fitting as u64).with_largest_size(largest as u64))
    }

    fn trainer_dir(&self) -> Result<TrainerDir, Error> {
        // Auditors fetch the saved states, and should not see this machine's paths.
        let mut public = federation_settings(&self.genesis, Path::new("federation"));
        public.data.dir = None;
        let is_audited = self.genesis.audit_percent() > 0;
        Ok(TrainerDir::new(&self.config.run.dir, public.to_toml()?, is_audited))
    }
}

/// The exchanges after which the model has grown so far. Collective.
pub(super) fn growths_so_far(spool: &Spool, rank: &Rank) -> Result<Vec<u64>, Error> {
    Ok(from_rank_zero(rank.world.as_ref(), || {
        let mut growths = spool.growths()?;
        growths.truncate(spool.newest_size()?);
        Ok::<_, spool::Error>(growths)
    })?)
}

/// How often the trainer checks whether its node has started.
const POLL_PERIOD: Duration = Duration::from_millis(50);
