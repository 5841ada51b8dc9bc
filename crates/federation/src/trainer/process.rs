//! [`FederatedTrainer`]: opens a member's trainer, or its auditor job.

use std::fmt::Display;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_base::naming::named;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::member::{MemberEnding, TrainerRole};
use neuroshard_kernels::backend;
use neuroshard_node::access::{AUDITOR, STATE};
use neuroshard_node::{KEY_FILE, access};
use neuroshard_protocol::Grant;
use neuroshard_run::config::RunConfig;
use neuroshard_run::job::{Error, JobOptions, Rank, federation_settings, readers_of_inputs};
use neuroshard_train::StopSignal;

use super::epsilon_limit::{EpsilonLimit, KeptLimit};
use super::member_run::{MemberEvent, MemberRun};
use super::trial::epsilon_for_text;
use crate::agreed::FederatedJob;
use crate::node_dir::NodeDir;

/// For which member a [`FederatedTrainer`] works, and how: the trainer's arguments of
/// `neuroshard federation start`.
///
/// The federation fixes all settings that affect results. The member chooses the rest, such as
/// `device.kind` or `parallel.zero`.
#[derive(Clone, Debug)]
pub struct TrainerConfig {
    /// The directory of the member's node.
    pub dir: NodeDir,
    /// A config file (TOML) with the member's own settings.
    pub file: Option<PathBuf>,
    /// Settings as `section.key=value`, which take precedence over `file`.
    pub overrides: Vec<String>,
    /// Whether it trains, or only audits.
    pub role: TrainerRole,
    /// When a trainer without work ends, to free its machines. An auditor job never waits.
    pub idle: IdleLimit,
    /// A private member's text: a file, a directory or a prepared dataset. Nobody else gets it.
    pub private_text: Option<PathBuf>,
    /// What the federation may spend on that text. The member's directory keeps it. Default: the
    /// one that is kept, or else an epsilon of 8.
    pub max_epsilon: Option<EpsilonLimit>,
}

/// How long a trainer waits with nothing to train or audit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IdleLimit {
    /// Under Slurm, PBS or LSF: three planned rounds, and at least 15 minutes. Elsewhere there is
    /// no limit, because nothing would restart the trainer.
    #[default]
    Automatic,
    /// It waits for as long as it takes.
    Unlimited,
    /// It ends with [`MemberEnding::Idle`] after this time.
    After(Duration),
}

/// One rank's part of a member's trainer, ready to [`train`](Self::train).
///
/// It keeps no state, and talks to the member's `Node` only through
/// files. So it can be stopped at any time and opened again, also on other machines that see the
/// directory.
pub struct FederatedTrainer {
    #[doc(hidden)]
    pub run: MemberRun,
    rank: Rank,
}

impl FederatedTrainer {
    /// Reads the federation's settings and the member's own. The node need not be running.
    /// Collective: if one rank fails, all do.
    ///
    /// If the directory is shared with a group, the process's umask gives that group access.
    ///
    /// # Errors
    /// [`FederationError::NoNode`](neuroshard_run::job::FederationError::NoNode) before the node's
    /// first start; [`Error::Config`] for invalid settings.
    pub fn open(config: &TrainerConfig, options: JobOptions) -> Result<Self, Error> {
        access::share_trainer_files(config.dir.path());
        let opened = if options.rank.is_rank_zero() { config.open_dir() } else { Ok(()) };
        let (genesis, settings) = options.rank.agree(opened.and_then(|()| config.load()))?;
        let run = MemberRun {
            dir: config.dir.path().to_owned(),
            role: config.role,
            idle: config.idle_limit(Some(&genesis)),
            private_text: config.private_text.clone(),
            max_epsilon: config.max_epsilon,
            attack: None,
            stop: options.stop,
            started: options.started.unwrap_or_else(Instant::now),
            genesis,
            config: settings,
        };
        Ok(Self { run, rank: options.rank })
    }

    /// Trains and audits until the run or the membership ends, a stop is requested, or the idle
    /// limit is reached. An auditor job ends when no audit is left for it. Collective.
    ///
    /// # Errors
    /// [`FederationError::OtherSettings`](neuroshard_run::job::FederationError::OtherSettings) if
    /// the member's settings would change results; others if the device or the dataset is
    /// unavailable, or the model does not fit in memory.
    pub fn train(self, mut observer: impl FnMut(MemberEvent<'_>)) -> Result<MemberEnding, Error> {
        self.run.run(&self.rank, &mut observer)
    }
}

impl TrainerConfig {
    /// A trainer for the node in `dir`, with default settings.
    pub fn new(dir: &NodeDir) -> Self {
        Self {
            dir: dir.clone(),
            file: None,
            overrides: Vec::new(),
            role: TrainerRole::Trainer,
            idle: IdleLimit::default(),
            private_text: None,
            max_epsilon: None,
        }
    }

    /// Overrides the setting `key`, such as `device.threads`.
    #[must_use]
    pub fn set(mut self, key: &str, value: impl Display) -> Self {
        self.overrides.push(format!("{key}={value}"));
        self
    }

    /// The directory for [`Rank::connect`]. That of an auditor job differs from the trainer's, so
    /// that both can run at the same time.
    pub fn rendezvous_dir(&self) -> PathBuf {
        self.dir.path().join(match self.role {
            TrainerRole::Trainer => STATE,
            TrainerRole::Auditor => AUDITOR,
        })
    }

    /// If the directory has a key, but its node has not joined a federation yet, calls `on_wait`
    /// and waits for that. Node and trainer can then be launched at the same time. Returns why it
    /// gave up, or `None` if the trainer can be opened.
    pub fn wait_for_node(&self, stop: &StopSignal, on_wait: impl FnOnce()) -> Option<MemberEnding> {
        let has_key = files::exists(&self.dir.path().join(KEY_FILE));
        if self.role == TrainerRole::Auditor || self.dir.has_genesis() || !has_key {
            return None;
        }
        on_wait();
        let limit = self.idle_limit(None);
        let begun = Instant::now();
        while !self.dir.has_genesis() {
            if stop.is_requested() {
                return Some(MemberEnding::Stopped(stop.reasons()));
            }
            if limit.is_some_and(|limit| begun.elapsed() >= limit) {
                return Some(MemberEnding::Idle);
            }
            sleep(POLL_PERIOD);
        }
        None
    }

    /// The settings with which the trainer would start, checked against the federation's.
    #[doc(hidden)]
    pub fn checked_settings(&self) -> Result<RunConfig, Error> {
        let (genesis, settings) = self.load()?;
        self.check(&genesis, &settings).map(|()| settings)
    }

    /// All that would keep an invitee from training, as far as it can tell without the dataset. It
    /// would get `grant`, unless it has a seat already.
    pub(crate) fn check_before_joining(
        &self,
        genesis: &Genesis,
        grant: Option<Grant>,
    ) -> Result<(), Error> {
        if self.private_text.is_some() && grant.is_some_and(|grant| !grant.is_private) {
            let problem = "this invitation is for a member that trains on the federation's text";
            let remedy = format!(
                "ask for one that admits a private member, or leave out {}",
                named("private_text")
            );
            return Err(Diagnostic::new(problem).with_remedy(remedy).into());
        }
        if self.private_text.is_none()
            && grant.is_some_and(|grant| grant.is_private && grant.shares > 0)
        {
            let problem = "this invitation is for a member that trains on a text of its own";
            let remedy = format!(
                "name that text with {}, which shows it to nobody",
                named("private_text").with("PATH")
            );
            return Err(Diagnostic::new(problem).with_remedy(remedy).into());
        }
        let settings = self.settings(genesis)?;
        self.check(genesis, &settings)?;
        if settings.device.kind != backend::DeviceKind::Auto {
            backend::select(&settings.device)?;
        }
        let Some(text) = &self.private_text else { return Ok(()) };
        let needed = epsilon_for_text(genesis, settings, text, self.dir.path())?;
        KeptLimit::new(self.dir.path()).check(genesis, needed, self.max_epsilon)
    }

    fn check(&self, genesis: &Genesis, settings: &RunConfig) -> Result<(), Error> {
        // The node may not have the dataset yet, and any hash will do.
        FederatedJob::check_settings(genesis, settings, genesis.hash())?;
        if self.private_text.is_some() {
            KeptLimit::new(self.dir.path()).check_noise(genesis, self.max_epsilon)?;
        }
        Ok(())
    }

    fn load(&self) -> Result<(Genesis, RunConfig), Error> {
        access::check_trainer_access(self.dir.path())?;
        let genesis = self.dir.genesis()?;
        self.settings(&genesis).map(|settings| (genesis, settings))
    }

    fn settings(&self, genesis: &Genesis) -> Result<RunConfig, Error> {
        let agreed = federation_settings(genesis, &self.dir.path().join(STATE));
        let file = self.file.as_deref();
        Ok(RunConfig::load_over("the federation", &agreed, |_| true, file, &self.overrides)?)
    }

    /// Refuses a directory with a link that leaves it, and closes it to those who cannot read the
    /// private text.
    fn open_dir(&self) -> Result<(), Error> {
        let dir = self.dir.path();
        files::reject_links_out_of(dir)?;
        if self.private_text.is_some() && self.dir.has_genesis() {
            readers_of_inputs(&self.private_text).restrict(dir)?;
        }
        Ok(())
    }

    fn idle_limit(&self, genesis: Option<&Genesis>) -> Option<Duration> {
        if self.role == TrainerRole::Auditor {
            return Some(Duration::ZERO);
        }
        match self.idle {
            IdleLimit::Automatic => automatic_idle_limit(genesis),
            IdleLimit::Unlimited => None,
            IdleLimit::After(limit) => Some(limit),
        }
    }
}

fn automatic_idle_limit(genesis: Option<&Genesis>) -> Option<Duration> {
    let is_scheduled = SCHEDULER_VARIABLES.iter().any(|name| std::env::var_os(name).is_some());
    let federation = genesis.map(|genesis| &genesis.federation);
    let round_s = federation.and_then(|it| it.slowest_round_s.max(it.round_s)).unwrap_or(0);
    is_scheduled.then(|| Duration::from_secs(round_s.saturating_mul(3).max(MIN_IDLE_S)))
}

const POLL_PERIOD: Duration = Duration::from_millis(50);
/// Slurm, PBS and LSF set one of these in a job.
const SCHEDULER_VARIABLES: [&str; 3] = ["SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID"];
/// A shorter wait costs less than queueing and loading again.
const MIN_IDLE_S: u64 = 900;
