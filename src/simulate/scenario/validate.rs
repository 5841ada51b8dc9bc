//! Validates a scenario, collecting all errors at once.

use super::{ObjectiveKind, Scenario};
use crate::aggregate::MAX_PEERS;
use crate::diloco::Settings;
use crate::parallel;
use crate::protocol::MAX_EXCHANGE_STEPS;
use crate::validation::ValidationErrors;

/// All errors.
pub(super) fn all(scenario: &Scenario) -> Result<(), ValidationErrors> {
    let mut errors = ValidationErrors::new();
    errors.merge(about(scenario));
    errors.merge(scenario.parts(&scenario.run()).validate());
    let one_rank = parallel::Config { shards: scenario.parallel.shards, ..Default::default() };
    errors.require(
        scenario.parallel == one_rank,
        "parallel",
        "a scenario may only set `shards`; a simulated cluster is always one rank",
    );
    let reason = "a simulation evaluates only on the held-out data; leave it out";
    errors.require(scenario.data.validation.is_empty(), "data.validation", reason);
    errors.merge(scenario.toy.validate());
    errors.merge(scenario.network.validate());
    errors.merge(scenario.protocol.validate());
    for (index, group) in scenario.clusters.iter().enumerate() {
        errors.merge(group.validate(index));
    }
    errors.merge(outer(scenario));
    errors.merge(growth(scenario));
    errors.merge(clusters(scenario));
    errors.into_result()
}

fn about(scenario: &Scenario) -> Result<(), ValidationErrors> {
    let (about, mut errors) = (&scenario.scenario, ValidationErrors::new());
    if about.average_moments && about.objective == ObjectiveKind::Toy {
        errors.push("scenario.average_moments", "needs scenario.objective = \"neurollm\"");
    }
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let named = (1..=MAX_NAME).contains(&about.name.len()) && about.name.chars().all(plain);
    if !named || about.name.starts_with('.') {
        errors.push(
            "scenario.name",
            format!(
                "`{}` is not a valid directory name; use 1 to {MAX_NAME} letters, digits, - _ .",
                about.name
            ),
        );
    }
    if about.seed >= 1 << 63 {
        errors.push("scenario.seed", format!("{} is not below 2^63", about.seed));
    }
    if about.control && about.objective == ObjectiveKind::Toy {
        errors.push("scenario.control", "needs scenario.objective = \"neurollm\"");
    }
    errors.into_result()
}

fn outer(scenario: &Scenario) -> Result<(), ValidationErrors> {
    let codec = scenario.codec.codec()?;
    let layers = match scenario.scenario.objective {
        ObjectiveKind::Toy => scenario.toy.tensors,
        ObjectiveKind::NeuroLlm => scenario.model.dims().map_or(usize::MAX, |dims| dims.layers),
    };
    let peers = scenario.members().take(MAX_PEERS).count() as u64;
    let settings = Settings::new(&scenario.outer, peers, codec.as_ref(), layers);
    let mut errors = settings.err().unwrap_or_default();
    let (steps, parts) = (scenario.outer.inner_steps, scenario.outer.fragments as u64);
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
    let why = format!("an exchange has at most {MAX_EXCHANGE_STEPS} steps; use shorter rounds");
    errors.require(steps.div_ceil(parts.max(1)) <= MAX_EXCHANGE_STEPS, "outer.inner_steps", why);
    errors.into_result()
}

/// A model grows when all clusters have the same weights, and no update is under way.
fn growth(scenario: &Scenario) -> Result<(), ValidationErrors> {
    let (at_step, outer) = (scenario.growth.at_step, &scenario.outer);
    let mut errors = ValidationErrors::new();
    errors.merge(scenario.growth.validate(&scenario.model, &scenario.optim, scenario.train.steps));
    if scenario.growth.when_flat != 0.0 {
        errors.push("growth.when_flat", "simulations only support growth.at_step");
    }
    if at_step == 0 {
        return errors.into_result();
    }
    if scenario.scenario.objective == ObjectiveKind::Toy {
        errors.push("growth.at_step", "needs scenario.objective = \"neurollm\"");
    }
    if scenario.scenario.control {
        errors.push("growth.at_step", "needs scenario.control = false");
    }
    if outer.inner_steps > 0 && !at_step.is_multiple_of(outer.inner_steps) {
        errors.push(
            "growth.at_step",
            format!(
                "no round ends after step {at_step}, with outer.inner_steps = {}; use {}",
                outer.inner_steps,
                at_step.div_ceil(outer.inner_steps) * outer.inner_steps
            ),
        );
    }
    let needed = [
        ("fragments", outer.fragments as f64, 1.0),
        ("overlap_steps", outer.overlap_steps as f64, 0.0),
    ];
    for (key, value, needed) in needed.into_iter().filter(|(_, value, needed)| value != needed) {
        errors.push(
            format!("outer.{key}"),
            format!("{value}, but a model that grows needs {needed}"),
        );
    }
    errors.into_result()
}

fn clusters(scenario: &Scenario) -> Result<(), ValidationErrors> {
    let mut errors = ValidationErrors::new();
    let count = scenario.clusters.iter().fold(0usize, |n, group| n.saturating_add(group.count));
    if count == 0 {
        return Err(ValidationErrors::single(
            "clusters",
            "there are none; add [[clusters]] with a count",
        ));
    }
    if count > MAX_PEERS {
        let reason = format!("{count} is too many; at most {MAX_PEERS}");
        return Err(ValidationErrors::single("clusters", reason));
    }
    let first = scenario.clusters.iter().filter(|group| group.join_round == 0);
    let first: usize = first.map(|group| group.count).sum();
    if first == 0 {
        errors.push("clusters", "no cluster is present in round 0; one group needs join_round = 0");
    }
    errors.into_result()
}

const MAX_NAME: usize = 64;
