//! The scenario of a genesis file.

use neuroshard_base::validation::ValidationErrors;
use neuroshard_data::{Dataset, Manifest};
use neuroshard_train::parallel;

use super::{ClusterGroup, ProtocolConfig, Scenario, ScenarioInfo};
use crate::genesis::{Genesis, GenesisMember};
use crate::simulate::Error;

impl Scenario {
    /// The training that a valid `genesis` describes, with its founders or with `members` equal
    /// ones. Either way, each member trains for as many steps as a founder.
    ///
    /// # Errors
    /// [`Error::Scenario`] if the federation needs what a simulation lacks, or if `data.dir` is not
    /// its dataset.
    pub fn from_genesis(genesis: &Genesis, members: Option<usize>) -> Result<Self, Error> {
        check_supported(genesis)?;
        check_dataset(genesis)?;
        let federation = &genesis.federation;
        let clusters = match members {
            Some(count) => vec![ClusterGroup { count, ..ClusterGroup::default() }],
            None => founders(genesis),
        };
        let mut train = genesis.train.clone();
        train.steps = genesis.rounds().saturating_mul(genesis.outer.inner_steps);
        // Nodes stretch the schedule of `train.steps` over the budget of `federation.tokens`.
        let stretch = |steps: u64| {
            (u128::from(steps) * u128::from(train.steps) / u128::from(genesis.train.steps)) as u64
        };
        let mut optim = genesis.optim.clone();
        optim.warmup_steps = stretch(optim.warmup_steps);
        optim.decay_steps = stretch(optim.decay_steps);
        let scenario = Self {
            scenario: ScenarioInfo { seed: federation.seed, ..ScenarioInfo::default() },
            model: genesis.model.clone(),
            data: genesis.data.clone(),
            numerics: genesis.numerics.clone(),
            parallel: parallel::Config { shards: genesis.parallel.shards, ..Default::default() },
            train,
            optim,
            outer: genesis.outer.clone(),
            codec: genesis.codec.clone(),
            aggregate: genesis.aggregate,
            protocol: ProtocolConfig {
                byzantine_fraction: federation.byzantine_fraction,
                span_steps: federation.span_steps,
            },
            clusters,
        };
        scenario.validate()?;
        Ok(scenario)
    }
}

/// One group for each run of trainers with equal grants. A simulated cluster always trains, so
/// the other founders are left out, and if they have all the votes, each trainer gets one.
fn founders(genesis: &Genesis) -> Vec<ClusterGroup> {
    let trainers = Vec::from_iter(genesis.members.iter().filter(|member| member.batches > 0));
    let has_votes = trainers.iter().any(|member| member.votes > 0);
    let groups = trainers.chunk_by(|a, b| a.votes == b.votes && a.batches == b.batches);
    let group = |members: &[&GenesisMember]| ClusterGroup {
        count: members.len(),
        votes: if has_votes { members[0].votes } else { 1 },
        batches: members[0].batches,
        ..ClusterGroup::default()
    };
    groups.map(group).collect()
}

fn check_supported(genesis: &Genesis) -> Result<(), ValidationErrors> {
    let mut errors = ValidationErrors::new();
    errors.require(
        genesis.federation.initial_weights.is_none(),
        "federation.initial_weights",
        "a simulation starts from random weights; create a genesis file without --from",
    );
    errors.require(
        genesis.max_growths() == 0,
        "federation.max_growths",
        "a simulated model cannot grow; add --set federation.max_growths=0",
    );
    errors.require(
        genesis.private_members().is_empty(),
        "members.private",
        "a simulation has no private data; create a genesis file without private members",
    );
    errors.into_result()
}

fn check_dataset(genesis: &Genesis) -> Result<(), Error> {
    let Some(expected) = genesis.federation.dataset else { return Ok(()) };
    let reason = match &genesis.data.dir {
        Some(dir) if genesis.is_dataset(&Manifest::load(dir)?) => return Ok(()),
        Some(dir) => format!("{} is not the dataset that federation.dataset names", dir.display()),
        None if Dataset::open(&genesis.data, genesis.model.dims()?.vocab)?.hash() == expected => {
            return Ok(());
        }
        None => "the genesis file does not say where its dataset is; add --set data.dir=DIR".into(),
    };
    Err(ValidationErrors::single("data.dir", reason).into())
}
