//! Validates a scenario, collecting all errors at once.

use neuroshard_base::validation::ValidationErrors;
use neuroshard_protocol::{MAX_BATCHES, MAX_ROUND_STEPS};
use neuroshard_train::parallel;

use super::Scenario;
use crate::aggregate::MAX_PEERS;
use crate::diloco::Settings;

/// Returns every validation error.
pub(super) fn all(scenario: &Scenario) -> Result<(), ValidationErrors> {
    let mut errors = ValidationErrors::new();
    errors.require(scenario.scenario.seed < 1 << 63, "scenario.seed", "must be below 2^63");
    errors.merge(scenario.parts(&scenario.run()).validate());
    let one_rank = parallel::Config { shards: scenario.parallel.shards, ..Default::default() };
    errors.require(
        scenario.parallel == one_rank,
        "parallel",
        "a scenario may only set `shards`; a simulated cluster is always one rank",
    );
    let reason = "a simulation evaluates only on the held-out data; leave it out";
    errors.require(scenario.data.validation.is_empty(), "data.validation", reason);
    errors.merge(scenario.protocol.validate());
    errors.merge(outer(scenario));
    errors.merge(clusters(scenario));
    errors.into_result()
}

fn outer(scenario: &Scenario) -> Result<(), ValidationErrors> {
    let mut errors = Settings::new(&scenario.outer).err().unwrap_or_default();
    let steps = scenario.outer.inner_steps;
    let all = scenario.steps();
    if !scenario.scenario.control && steps > 0 && !all.is_multiple_of(steps) {
        errors.push(
            "train.steps",
            format!(
                "{all} is not a multiple of outer.inner_steps = {steps}; use {}",
                all.div_ceil(steps) * steps
            ),
        );
    }
    let why = format!("a round has at most {MAX_ROUND_STEPS} steps");
    errors.require(steps <= MAX_ROUND_STEPS, "outer.inner_steps", why);
    errors.into_result()
}

fn clusters(scenario: &Scenario) -> Result<(), ValidationErrors> {
    let mut errors = ValidationErrors::new();
    let count = scenario.clusters.iter().fold(0usize, |n, group| n.saturating_add(group.count));
    errors.require(count > 0, "clusters", "there are none; add [[clusters]] with a count");
    let why = format!("{count} is too many; at most {MAX_PEERS}");
    errors.require(count <= MAX_PEERS, "clusters", why);
    let has_votes = scenario.clusters.iter().any(|group| group.count > 0 && group.votes > 0);
    errors.require(count == 0 || has_votes, "clusters", "none has a vote; set `votes` above 0");
    for (index, group) in scenario.clusters.iter().enumerate() {
        errors.require_within(format!("clusters.{index}.batches"), group.batches, 1..=MAX_BATCHES);
        let key = format!("clusters.{index}.late_rounds");
        errors.require_within(&key, group.late_rounds, 0..=MAX_LATE_ROUNDS);
        let is_honest_or_timely = group.attack.is_none() || group.late_rounds == 0;
        errors.require(is_honest_or_timely, key, "attackers cannot be late; leave it out");
        if let Some(attack) = &group.attack {
            errors.merge(attack.validate(index));
        }
    }
    errors.into_result()
}

/// Each round of delay keeps one more update in memory.
const MAX_LATE_ROUNDS: u64 = 16;
