//! Finds all errors in a scenario at once.

use super::ObjectiveKind;
use super::Scenario;
use crate::diloco::Settings;
use crate::shard;
use crate::train;

/// All errors, each as `key: why`.
pub(super) fn all(scenario: &Scenario) -> Vec<String> {
    let mut wrong = about(scenario);
    wrong.extend(train::complaints(&scenario.parts(&scenario.run())));
    wrong.extend(parallel(&scenario.parallel));
    wrong.extend(scenario.toy.complaints());
    wrong.extend(scenario.network.complaints());
    wrong.extend(scenario.round.complaints());
    wrong.extend(scenario.aggregate.complaints());
    for (index, group) in scenario.clusters.iter().enumerate() {
        wrong.extend(group.complaints(index));
    }
    wrong.extend(outer(scenario));
    wrong.extend(growth(scenario));
    wrong.extend(clusters(scenario));
    wrong
}

fn about(scenario: &Scenario) -> Vec<String> {
    let (about, mut wrong) = (&scenario.scenario, Vec::new());
    if about.average_moments && about.objective == ObjectiveKind::Toy {
        wrong.push("scenario.average_moments: needs scenario.objective = \"neurollm\"".into());
    }
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let named = (1..=MAX_NAME).contains(&about.name.len()) && about.name.chars().all(plain);
    if !named || about.name.starts_with('.') {
        wrong.push(format!(
            "scenario.name: `{}` cannot name a folder; use 1 to {MAX_NAME} letters, digits, - _ .",
            about.name
        ));
    }
    if about.seed >= 1 << 63 {
        wrong.push(format!("scenario.seed: {} is not below 2^63", about.seed));
    }
    if about.control && about.objective == ObjectiveKind::Toy {
        wrong.push("scenario.control: needs scenario.objective = \"neurollm\"".into());
    }
    wrong
}

/// A simulated cluster is one rank, so other settings than `shards` have no meaning.
fn parallel(config: &shard::Config) -> Option<String> {
    let expected = shard::Config { shards: config.shards, ..Default::default() };
    (*config != expected).then(|| {
        "parallel: a scenario may only set `shards`; a simulated cluster is always one rank".into()
    })
}

fn outer(scenario: &Scenario) -> Vec<String> {
    let codec = match scenario.codec.codec() {
        Ok(codec) => codec,
        Err(error) => return vec![error.to_string()],
    };
    let layers = match scenario.scenario.objective {
        ObjectiveKind::Toy => scenario.toy.tensors,
        ObjectiveKind::NeuroLlm => scenario.model.dims().map_or(usize::MAX, |dims| dims.layers),
    };
    let peers = scenario.members().take(MAX_CLUSTERS).count() as u64;
    let settings = Settings::new(&scenario.outer, peers, codec.as_ref(), layers);
    let mut wrong = settings.err().unwrap_or_default();
    let (steps, parts) = (scenario.outer.inner_steps, scenario.outer.fragments as u64);
    let tau = scenario.outer.overlap_steps;
    let all = scenario.steps();
    if !scenario.scenario.control && steps > 0 && !all.is_multiple_of(steps) {
        wrong.push(format!(
            "train.steps: {all} is not a multiple of outer.inner_steps = {steps}; take {}",
            all.div_ceil(steps) * steps
        ));
    }
    // The clock of the simulation needs an exchange to end before the next one starts.
    if parts > 0 && tau > 0 && tau >= steps / parts {
        wrong.push(format!(
            "outer.overlap_steps: {tau} is not below inner_steps / fragments = {}; \
             simulations need that",
            steps / parts
        ));
    }
    wrong
}

/// A model grows when all clusters have the same weights, and no update is under way.
fn growth(scenario: &Scenario) -> Vec<String> {
    let (at_step, outer) = (scenario.growth.at_step, &scenario.outer);
    let mut wrong =
        scenario.growth.complaints(&scenario.model, &scenario.optim, scenario.train.steps);
    if scenario.growth.when_flat != 0.0 {
        wrong.push("growth.when_flat: a simulation only has growth.at_step".into());
    }
    if at_step == 0 {
        return wrong;
    }
    if scenario.scenario.objective == ObjectiveKind::Toy {
        wrong.push("growth.at_step: needs scenario.objective = \"neurollm\"".into());
    }
    if scenario.scenario.control {
        wrong.push("growth.at_step: needs scenario.control = false".into());
    }
    if outer.inner_steps > 0 && !at_step.is_multiple_of(outer.inner_steps) {
        wrong.push(format!(
            "growth.at_step: no round ends after step {at_step}, with outer.inner_steps = {}; take {}",
            outer.inner_steps,
            at_step.div_ceil(outer.inner_steps) * outer.inner_steps
        ));
    }
    let needed = [
        ("fragments", outer.fragments as f64, 1.0),
        ("overlap_steps", outer.overlap_steps as f64, 0.0),
        ("blend", outer.blend, 0.0),
    ];
    for (key, value, needed) in needed.into_iter().filter(|(_, value, needed)| value != needed) {
        wrong.push(format!("outer.{key}: {value}, but a model that grows needs {needed}"));
    }
    wrong
}

fn clusters(scenario: &Scenario) -> Vec<String> {
    let mut wrong = Vec::new();
    let count = scenario.clusters.iter().fold(0usize, |n, group| n.saturating_add(group.count));
    if count == 0 {
        return vec!["clusters: there are none; add [[clusters]] with a count".into()];
    }
    if count > MAX_CLUSTERS {
        return vec![format!("clusters: {count} are too many; at most {MAX_CLUSTERS}")];
    }
    let first = scenario.clusters.iter().filter(|group| group.join_round == 0);
    let first: usize = first.map(|group| group.count).sum();
    if first == 0 {
        wrong.push("clusters: round 0 has none; one group needs join_round = 0".into());
    }
    let mut stakes: Vec<u64> = scenario.members().map(|member| member.config.stake).collect();
    // Which members are in a group is drawn later, but how many is known.
    if (1..stakes.len()).contains(&scenario.round.group_size) {
        let groups = stakes.len().div_ceil(scenario.round.group_size);
        stakes = vec![1; groups.min(stakes.len() / groups)];
    }
    if !scenario.scenario.control
        && let Err(error) = scenario.aggregate.check_weights(&stakes)
    {
        wrong.push(format!("aggregate.rule: {error}"));
    }
    wrong
}

const MAX_NAME: usize = 64;
/// One process cannot hold more, and the addresses of random numbers have no room for more.
const MAX_CLUSTERS: usize = 1000;
