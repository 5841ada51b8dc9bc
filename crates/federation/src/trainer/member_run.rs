//! Sets up a member's trainer, or its auditor job, on its ranks.

use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard_base::crypto::PeerId;
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::event::Notice;
use neuroshard_base::naming::named;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::{BundleState, History};
use neuroshard_diloco::member::{
    Behavior, Byzantine, Honest, JobSpec, MemberAttack, MemberEnding, MemberSetup, MemberTrainer,
    TrainerRole, TrainingEvent, from_rank_zero,
};
use neuroshard_diloco::spool;
use neuroshard_diloco::spool::Spool;
use neuroshard_node::{BLOBS, SPOOL};
use neuroshard_protocol::{Grant, MAX_BATCHES};
use neuroshard_run::config::RunConfig;
use neuroshard_run::job::{Error, Rank, RankMesh, deadline, missing_dataset};
use neuroshard_train::{StopSignal, Timeouts};

use super::catalog::JobCatalog;
use super::epsilon_limit::{EpsilonLimit, KeptLimit};

/// One invocation of a member's trainer or auditor job.
#[derive(Clone)]
pub struct MemberRun {
    /// The directory of the member's node.
    pub dir: PathBuf,
    pub genesis: Genesis,
    /// The federation's settings, with the member's own overrides.
    pub config: RunConfig,
    pub role: TrainerRole,
    /// The longest wait without anything to compute, after which the trainer exits.
    pub idle: Option<Duration>,
    /// A private member's text, raw or prepared.
    pub private_text: Option<PathBuf>,
    /// The limit that its owner has named for this start.
    pub max_epsilon: Option<EpsilonLimit>,
    pub attack: Option<MemberAttack>,
    pub stop: StopSignal,
    /// The time limit counts from here.
    pub started: Instant,
}

/// What [`FederatedTrainer::train`](crate::FederatedTrainer::train) reports to its
/// observer.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum MemberEvent<'a> {
    /// This other process still trains for the member.
    WaitingForLock(&'a str),
    /// The node is starting, or is not running.
    WaitingForNode,
    /// The node does not have these files yet; the text says which, and how far it is.
    WaitingForFiles(&'a str),
    /// The ranks have opened their devices, and are connected.
    Connected(&'a RankMesh),
    /// After this many growths, the ranks have no memory to accumulate gradients over batches.
    SingleBatch(usize),
    /// A span, a round, an audit or a move in a dispute.
    Training(&'a TrainingEvent),
}

impl MemberEvent<'_> {
    /// Its severity and its wording, with the `name` of each member that it mentions.
    pub fn notice(&self, name: &dyn Fn(&PeerId) -> String) -> Notice {
        let notice = match *self {
            Self::WaitingForLock(owner) => Notice::warning(format!(
                "{owner} is training for this member; waiting for it to exit"
            )),
            Self::WaitingForNode => {
                Notice::routine("waiting for the node, which is starting or not running")
            }
            Self::WaitingForFiles(what) => {
                Notice::info(format!("waiting for the node to fetch {what}"))
            }
            Self::Connected(ranks) => {
                Notice { details: ranks.details(), ..Notice::routine(ranks.describe()) }
            }
            Self::SingleBatch(0) => Notice::info("there is memory for only one batch per step"),
            Self::SingleBatch(size) => Notice::info(format!(
                "after growth {size}, there is memory for only one batch per step"
            )),
            Self::Training(event) => event.notice(name),
        };
        // The trainer may share its log with the node.
        Notice { text: format!("trainer: {}", notice.text), ..notice }
    }
}

type Report<'a> = &'a mut dyn FnMut(MemberEvent<'_>);

impl MemberRun {
    /// Trains and audits until the run or the membership ends, a stop request, or the idle limit.
    /// An auditor job ends when no audit is left for it. Collective.
    pub fn run(&self, rank: &Rank, report: Report<'_>) -> Result<MemberEnding, Error> {
        let storage = rank.world.storage();
        let dir = self.dir.join(SPOOL);
        let spool = rank.agree(match storage.is_remote() {
            true => Ok(Spool::in_storage(storage, &dir)),
            false => Spool::open(&dir),
        })?;
        let notify = |owner: &str| report(MemberEvent::WaitingForLock(owner));
        let needs_lock = rank.is_rank_zero() && self.role == TrainerRole::Trainer;
        let _lock = rank.agree(needs_lock.then(|| spool.lock(notify)).transpose())?;
        if needs_lock && !rank.is_in_pool() {
            _ = spool.write_pool_status(None);
        }
        let ending = match self.await_node(&spool, rank, report)? {
            Ok(peer) => self.run_as(peer, &spool, rank, report)?,
            Err(ending) => ending,
        };
        // No rank may exit while another still works: MPI would take that for the end of the job.
        rank.barrier()?;
        Ok(ending)
    }

    /// Waits until the node has started and has the files. Returns the member, or why the trainer
    /// has given up. Collective.
    pub fn await_node(
        &self,
        spool: &Spool,
        rank: &Rank,
        report: Report<'_>,
    ) -> Result<Result<PeerId, MemberEnding>, Error> {
        let world = rank.world.as_ref();
        let mut notice = Some(MemberEvent::WaitingForNode);
        let mut next_notice = Instant::now();
        loop {
            let is_idle = self.idle.is_some_and(|idle| self.started.elapsed() >= idle);
            let look = || Ok((spool.member(), self.missing_files(spool.history()), is_idle));
            match from_rank_zero(world, look)? {
                (Some(peer), None, _) => return Ok(Ok(peer)),
                (Some(_), Some(missing), _) if next_notice <= Instant::now() => {
                    notice = None;
                    next_notice = Instant::now() + NOTICE_INTERVAL;
                    report(MemberEvent::WaitingForFiles(&missing));
                }
                (_, _, true) => return Ok(Err(MemberEnding::Idle)),
                (_, _, false) => {}
            }
            let stop = self.stop.reasons().gather(world)?;
            if !stop.is_empty() {
                return Ok(Err(MemberEnding::Stopped(stop)));
            }
            if let Some(event) = notice.take() {
                report(event);
            }
            sleep(POLL_PERIOD);
        }
    }

    /// What the node must fetch before any span can be computed.
    fn missing_files(&self, history: &History) -> Option<String> {
        let has_snapshot = || history.snapshots().is_ok_and(|all| !all.is_empty());
        let weights = self.genesis.federation.initial_weights;
        let is_needed = || self.genesis.frozen_weights().is_some() || !has_snapshot();
        let weights = weights.filter(|id| !history.has_bundle(*id) && is_needed());
        // They say what the first model has read.
        let files = self.genesis.federation.model_files.filter(|_| self.private_text.is_some());
        let weights = weights.or(files.filter(|id| !history.has_bundle(*id)));
        let is_given = self.config.given.contains("data.dir");
        // A private text is compared with them.
        let mut others =
            self.genesis.other_founding_bundles().filter(|_| self.private_text.is_some());
        let other = others.find(|id| !history.has_bundle(*id));
        let first =
            missing_dataset(&self.genesis, history, &self.config.data).filter(|_| !is_given);
        match first.or(other) {
            Some(id) => Some(format!("the dataset ({})", history.bundle_state(id))),
            None => weights.map(|id| match history.bundle_state(id) {
                // A later member's node fetches a snapshot instead.
                BundleState::Unseen => "the weights".to_owned(),
                state => format!("the weights ({state})"),
            }),
        }
    }

    fn run_as(
        &self,
        peer: PeerId,
        spool: &Spool,
        rank: &Rank,
        report: Report<'_>,
    ) -> Result<MemberEnding, Error> {
        let Self { genesis, config, stop, role, idle, .. } = self;
        let is_trainer = *role == TrainerRole::Trainer;
        // Otherwise a rank would wait forever for its slice of the history.
        let is_shared = rank.is_in_pool() || spool.member() == Some(peer);
        let unshared = || {
            Error::from(
                Diagnostic::new(format!(
                    "{} is not the node's directory on this host",
                    self.dir.display()
                ))
                .with_remedy("every rank reads from it, so put it on a shared file system"),
            )
        };
        rank.agree(is_shared.then_some(()).ok_or_else(unshared))?;
        let mut catalog = JobCatalog::new(genesis, spool.history(), config, rank)?;
        report(MemberEvent::Connected(&catalog.ranks));
        let grant = from_rank_zero(rank.world.as_ref(), || Ok(self.grant(peer, spool)?))?;
        let is_private = is_trainer && self.private_text.is_some();
        if is_trainer {
            self.open_private_text(&mut catalog, peer, grant, spool, rank)?;
        }
        let spec = JobSpec { size: catalog.smallest_size(), is_private };
        // Ranks that cannot compute the federation's job end here, before they claim any work.
        let max_batches = rank.agree(self.max_batches(&catalog, spec, report))?;
        catalog.warn_of_dispute_memory(catalog.largest_size(spec));
        let byzantine = |attack| Byzantine::new(attack, genesis, peer, self.dir.join(BLOBS));
        let byzantine = self.attack.map(byzantine);
        let timeouts = Timeouts::new(deadline(config.train.wall_clock_s, self.started));
        let engine = catalog.engine(stop, timeouts)?;
        let setup = MemberSetup {
            spool,
            peer,
            is_private,
            role: *role,
            max_batches: &max_batches,
            idle: *idle,
            checkpoint_period: config.train.checkpoint_period(),
            can_replace_machines: rank.can_be_replaced(),
            begun_rounds: catalog.begun_rounds.as_ref(),
            behavior: byzantine.as_ref().map_or::<&dyn Behavior, _>(&Honest, |member| member),
        };
        let trainer = MemberTrainer::new(engine, setup);
        Ok(trainer.run(&mut |event| report(MemberEvent::Training(event)))?)
    }

    /// Collective.
    fn open_private_text(
        &self,
        catalog: &mut JobCatalog<'_>,
        peer: PeerId,
        grant: Grant,
        spool: &Spool,
        rank: &Rank,
    ) -> Result<(), Error> {
        let Some(text) = &self.private_text else {
            let missing =
                Diagnostic::new(format!("{} is a private member", self.genesis.member_name(&peer)))
                    .with_remedy(format!(
                        "pass its text with {}",
                        named("private_text").with("PATH").in_command("federation start")
                    ));
            return rank.agree(if grant.is_private { Err(Error::from(missing)) } else { Ok(()) });
        };
        let receipt = rank.agree(rank.is_rank_zero().then(|| spool.receipt()).transpose())?;
        let has_published = receipt.flatten().is_some_and(|it| it.result.execution_key.is_none());
        let job = catalog.open_private_text(text, &self.config.run.dir)?;
        let enforce = || {
            let limit = KeptLimit::new(&self.dir);
            if catalog.renews_budget()? {
                limit.exhaust_unless_begun()?;
            }
            limit.enforce(&self.genesis, job.plan(), job.privacy_units()?, self.max_epsilon)
        };
        rank.agree(rank.is_rank_zero().then(enforce).transpose())?;
        if rank.is_rank_zero() {
            neuroshard_run::job::PrivateMember::new(&self.dir).note_text(text);
        }
        catalog.add_private_job(job, &self.config.run.dir, has_published)
    }

    /// The member's grant according to its node, or else the one with which it has probably begun.
    /// The trainer checks it again before each span.
    fn grant(&self, peer: PeerId, spool: &Spool) -> Result<Grant, spool::Error> {
        if let Some(order) = spool.training_order()? {
            return Ok(order.grant);
        }
        let genesis = &self.genesis;
        Ok(match genesis.members.iter().find(|founder| founder.key == peer) {
            Some(founder) => founder.grant(),
            None => Grant::TRAINER,
        })
    }

    /// [`MemberSetup::max_batches`] for ranks that start with `spec`. Fails if they cannot compute
    /// that.
    fn max_batches(
        &self,
        catalog: &JobCatalog<'_>,
        spec: JobSpec,
        report: Report<'_>,
    ) -> Result<Vec<u16>, Error> {
        // The number of sequences in a private step is secret, and one batch on average.
        let has_noise = spec.is_private && self.genesis.privacy.is_on();
        let allowed = if has_noise { 1 } else { MAX_BATCHES };
        let mut max_batches = Vec::new();
        for size in 0..=catalog.largest_size(spec) {
            let (_, placement) = catalog.place(JobSpec { size: size.max(spec.size), ..spec })?;
            max_batches.push(if placement.fits_accumulation() { allowed } else { 1 });
        }
        if let Some(size) = max_batches.iter().position(|most| *most < allowed) {
            report(MemberEvent::SingleBatch(size));
        }
        Ok(max_batches)
    }
}

/// How often the trainer checks whether its node has started.
const POLL_PERIOD: Duration = Duration::from_millis(50);
const NOTICE_INTERVAL: Duration = Duration::from_secs(60);
