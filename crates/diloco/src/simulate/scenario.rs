//! What a simulation trains: the job of a genesis file, and the members that attack or are late.

use std::path::PathBuf;

use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_base::naming::named;
use neuroshard_base::validation::ValidationErrors;
use neuroshard_data::Manifest;
use neuroshard_protocol::{MAX_MEMBERS, Rules};
use neuroshard_train::parallel;

use super::{Error, attack, chain};
use crate::genesis::{FederationConfig, Genesis, GenesisMember};

/// The input of a simulation.
#[derive(Clone, Debug, PartialEq)]
pub struct Scenario {
    /// The settings that affect training. Its members are the simulated clusters.
    pub genesis: Genesis,
    pub faulty: Option<FaultyMembers>,
    /// The dataset of the private members. Without it, they train on the public one.
    pub private_text: Option<PathBuf>,
    /// Whether the federation has places for volunteers, so that its outer steps are coded. The
    /// places stay empty and take no data, so nothing else differs from a run without them.
    pub has_places: bool,
    /// The number of rounds between evaluations. With 0, only the final weights are evaluated.
    pub eval_every: u64,
}

/// The last `count` members of a scenario, which all have the same fault.
#[derive(Clone, Debug, PartialEq)]
pub struct FaultyMembers {
    pub count: usize,
    pub fault: MemberFault,
}

/// How a member departs from the protocol.
#[derive(Clone, Debug, PartialEq)]
pub enum MemberFault {
    /// It colludes with the other faulty members in this attack.
    Attack(attack::Config),
    /// It is honest, but each of its updates is a span of its own and counts this many rounds late.
    Late { rounds: u64 },
}

impl Scenario {
    /// The training that a valid `genesis` describes, with its founders or with `members` equal
    /// ones. Either way, each member trains for as many steps as a founder. If it has several
    /// corpora, `data.mixture` must name their datasets.
    ///
    /// # Errors
    /// [`Error::Scenario`] if the federation needs what a simulation lacks, or if `data.dir` is not
    /// its dataset.
    pub fn from_genesis(genesis: &Genesis, members: Option<usize>) -> Result<Self, Error> {
        check_supported(genesis)?;
        check_dataset(genesis)?;
        let mut train = genesis.train.clone();
        train.steps = genesis.rounds().saturating_mul(genesis.outer.inner_steps);
        // Nodes stretch the schedule of `train.steps` over the budget of `federation.tokens`.
        let stretch = |steps: u64| {
            (u128::from(steps) * u128::from(train.steps) / u128::from(genesis.train.steps)) as u64
        };
        let mut optim = genesis.optim.clone();
        optim.warmup_steps = stretch(optim.warmup_steps);
        optim.decay_steps = stretch(optim.decay_steps);
        let genesis = Genesis {
            federation: FederationConfig {
                seed: genesis.federation.seed,
                byzantine_fraction: genesis.federation.byzantine_fraction,
                span_steps: genesis.federation.span_steps,
                max_members: MAX_MEMBERS,
                restore_points: 0,
                audit_percent: 0,
                ..FederationConfig::default()
            },
            model: genesis.model.clone(),
            data: genesis.data.clone(),
            numerics: genesis.numerics.clone(),
            parallel: parallel::Config { shards: genesis.parallel.shards, ..Default::default() },
            train,
            optim,
            outer: genesis.outer.clone(),
            codec: genesis.codec.clone(),
            aggregate: genesis.aggregate,
            members: members.map_or_else(|| trainers(genesis), equal_members),
            ..Genesis::default()
        };
        Ok(Self { genesis, faulty: None, private_text: None, has_places: false, eval_every: 1 })
    }

    /// The same scenario with these faulty members.
    ///
    /// # Errors
    /// If there are more of them than members, or a parameter of their fault is invalid.
    pub fn with_faulty(self, faulty: FaultyMembers) -> Result<Self, ValidationErrors> {
        let mut errors = ValidationErrors::new();
        errors.require_within(
            &*named("FaultyMembers"),
            faulty.count,
            1..=self.genesis.members.len(),
        );
        match &faulty.fault {
            MemberFault::Attack(attack) => {
                let reason = format!(
                    "at least one member must be honest; use fewer, or more {}",
                    named("members")
                );
                errors.require(
                    faulty.count != self.genesis.members.len(),
                    &*named("FaultyMembers"),
                    reason,
                );
                errors.merge(attack.validate());
            }
            MemberFault::Late { rounds } => {
                errors.require_within(&*named("MemberFault::Late"), *rounds, 1..=MAX_LATE_ROUNDS);
            }
        }
        errors.into_result()?;
        Ok(Self { faulty: Some(faulty), ..self })
    }

    /// Whether a cluster's updates are those of a private member.
    pub(super) fn is_private(&self, cluster: usize) -> bool {
        self.genesis.members[cluster].private
    }

    /// The number of inner steps of every cluster, if all updates count.
    pub fn steps(&self) -> u64 {
        let train = &self.genesis.train;
        match train.stop_after {
            0 => train.steps,
            steps => steps.min(train.steps),
        }
    }

    /// Sets `eval_every` so that the run has at most `points` evaluations, evenly spaced.
    pub fn limit_evaluations(&mut self, points: u64) {
        let rounds = self.steps().div_ceil(self.genesis.outer.inner_steps);
        self.eval_every = rounds.div_ceil(points);
    }

    pub(super) fn clusters(&self) -> std::ops::Range<usize> {
        0..self.genesis.members.len()
    }

    pub(super) fn is_cheater(&self, cluster: usize) -> bool {
        matches!(self.fault(cluster), Some(MemberFault::Attack(_)))
    }

    /// How many rounds after their own a cluster's updates count.
    pub(super) fn late_rounds(&self, cluster: usize) -> u64 {
        match self.fault(cluster) {
            Some(MemberFault::Late { rounds }) => *rounds,
            Some(MemberFault::Attack(_)) | None => 0,
        }
    }

    fn fault(&self, cluster: usize) -> Option<&MemberFault> {
        let faulty = self.faulty.as_ref()?;
        (cluster + faulty.count >= self.genesis.members.len()).then_some(&faulty.fault)
    }

    /// Whether a periodic evaluation follows this round.
    pub(super) fn evaluates_after(&self, round: u64) -> bool {
        (round + 1).is_multiple_of(self.eval_every)
    }

    /// The federation's identity. It depends only on the seed, so that runs with different settings
    /// can be compared.
    pub(super) fn hash(&self) -> Hash {
        Hash::digest(Domain::Scenario, &self.genesis.federation.seed.to_le_bytes())
    }

    /// The ledger's rules, without a limit on the size of updates.
    pub(super) fn rules(&self) -> Rules {
        let federation = self.hash();
        Rules { federation, ..self.genesis.rules(federation, &[u64::MAX]) }
    }
}

/// `count` clusters with one vote and one share each.
fn equal_members(count: usize) -> Vec<GenesisMember> {
    let member = |cluster| GenesisMember { key: chain::id(cluster), ..GenesisMember::default() };
    (0..count).map(member).collect()
}

/// A cluster for each founder that trains. If the other founders have all the votes, each cluster
/// gets one.
fn trainers(genesis: &Genesis) -> Vec<GenesisMember> {
    let founders = Vec::from_iter(genesis.members.iter().filter(|member| member.shares > 0));
    let has_votes = founders.iter().any(|member| member.votes > 0);
    let mut clusters = equal_members(founders.len());
    for (cluster, founder) in clusters.iter_mut().zip(founders) {
        cluster.shares = founder.shares;
        cluster.private = founder.private;
        if has_votes {
            cluster.votes = founder.votes;
        }
    }
    clusters
}

fn check_supported(genesis: &Genesis) -> Result<(), ValidationErrors> {
    let mut errors = ValidationErrors::new();
    errors.require(
        genesis.federation.initial_weights.is_none(),
        "federation.initial_weights",
        format!(
            "a simulation starts from random weights; create a genesis file without {}",
            named("Founder::model")
        ),
    );
    errors.require(
        genesis.max_growths() == 0,
        "federation.max_growths",
        format!("a simulated model cannot grow; add {}", named("federation.max_growths").with("0")),
    );
    errors.require(
        genesis.private_members().is_empty() || !genesis.privacy.is_on(),
        "privacy",
        "a simulation adds no noise; create a genesis file without [privacy]",
    );
    errors.into_result()
}

fn check_dataset(genesis: &Genesis) -> Result<(), Error> {
    if genesis.federation.dataset.is_none() || !genesis.data.mixture.is_empty() {
        return Ok(());
    }
    if genesis.corpora.len() > 1 {
        let reason = "their datasets are not here; name the genesis file in a member's directory";
        return Err(ValidationErrors::single("corpora", reason).into());
    }
    let reason = match &genesis.data.dir {
        Some(dir) if genesis.is_dataset(&Manifest::load(dir)?) => return Ok(()),
        Some(dir) => format!("{} is not the dataset that federation.dataset names", dir.display()),
        None => format!(
            "the genesis file does not say where its dataset is; add {}",
            named("data.dir").with("DIR")
        ),
    };
    Err(ValidationErrors::single("data.dir", reason).into())
}

/// Each round of delay keeps one more update in memory.
const MAX_LATE_ROUNDS: u64 = 16;
