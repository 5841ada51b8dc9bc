//! Random scenarios, each reproducible from its number.

use neuroshard::aggregate::{Clip, Mix, Rule};
use neuroshard::rng::{Address, Purpose};
use neuroshard::simulate::attack::AttackKind;
use neuroshard::simulate::{
    ClusterGroup, Faults, NetworkConfig, ObjectiveKind, ProtocolConfig, Scenario, ScenarioInfo,
    Topology, Toy, ToyKind, attack,
};
use neuroshard::{aggregate, codec, diloco};

/// The random numbers of scenario `seed`, one after the other.
struct Draw {
    seed: u64,
    next: u64,
}

impl Draw {
    fn below(&mut self, n: u64) -> u64 {
        self.next += 1;
        let purpose = Purpose::Test;
        Address { seed: self.seed, purpose, step: 77, index: self.next }.below(n)
    }

    fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    fn of<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len() as u64) as usize]
    }
}

/// A toy with any codec, rule, round length, network, faults, changing members and attackers.
pub fn scenario(seed: u64) -> Scenario {
    let mut draw = Draw { seed, next: 0 };
    let draw = &mut draw;
    let tensors = 1 + draw.below(4) as usize;
    let steps = 2 + draw.below(5);
    let fragments = (1 + draw.below(tensors.min(2) as u64) as usize).min(steps as usize);
    let slot = steps / fragments as u64;
    let overlap_steps = if draw.one_in(3) { draw.below(slot) } else { 0 };
    let mut scenario = Scenario {
        scenario: ScenarioInfo {
            name: format!("toy-{seed}"),
            seed,
            objective: ObjectiveKind::Toy,
            eval_every: draw.below(3),
            ..ScenarioInfo::default()
        },
        toy: Toy {
            kind: if draw.one_in(6) { ToyKind::Logistic } else { ToyKind::Quadratic },
            parameters: 40 + draw.below(260) as usize,
            tensors,
            ..Toy::default()
        },
        outer: diloco::Config {
            inner_steps: steps,
            fragments,
            overlap_steps,
            lr: draw.of(&[None, Some(0.7)]),
            momentum: draw.of(&[None, Some(0.0), Some(0.9)]),
            ..diloco::Config::default()
        },
        codec: codec(draw),
        network: network(draw),
        protocol: ProtocolConfig {
            byzantine_fraction: draw.of(&[None, Some(0.0), Some(0.2), Some(0.3333)]),
            span_steps: draw.of(&[1, 7, 200]),
            slowest_round_s: None,
        },
        aggregate: rule(draw),
        clusters: groups(draw),
        ..Scenario::default()
    };
    scenario.train.steps = steps * (2 + draw.below(4));
    scenario.train.batch_sequences = 4;
    scenario.train.seq_len = 32;
    scenario
}

fn codec(draw: &mut Draw) -> codec::Config {
    let kind = draw.of(&[codec::CodecKind::F32, codec::CodecKind::TopK]);
    codec::Config { kind, ..codec::Config::default() }
}

fn network(draw: &mut Draw) -> NetworkConfig {
    NetworkConfig {
        topology: draw.of(&[Topology::Direct, Topology::Tree, Topology::Store]),
        up_mbit: draw.of(&[0.05, 1.0, 100.0]),
        down_mbit: draw.of(&[0.05, 1.0, 100.0]),
        delay_ms: draw.of(&[0.0, 20.0]),
        loss: draw.of(&[0.0, 0.0, 0.1]),
        settle_ms: draw.of(&[0.0, 5.0]),
        ..NetworkConfig::default()
    }
}

fn groups(draw: &mut Draw) -> Vec<ClusterGroup> {
    let honest =
        ClusterGroup { count: 1 + draw.below(3) as usize, jitter: 0.2, ..ClusterGroup::default() };
    let mut all = vec![honest];
    if draw.one_in(2) {
        let crashes_per_hour = draw.of(&[0.0, 20_000.0, 60_000.0]);
        let faults = Faults {
            crashes_per_hour,
            recover_s: draw.of(&[0.0, 0.02]),
            slow_rate: draw.of(&[0.0, 0.3]),
            // Slow enough to miss an exchange, unless it would then crash thousands of times.
            slow_factor: (crashes_per_hour == 0.0).then_some(10_000.0),
        };
        let tokens_per_s = draw.of(&[5_000.0, 100_000.0]);
        let count = 1 + draw.below(3) as usize;
        all.push(ClusterGroup { count, tokens_per_s, faults, ..ClusterGroup::default() });
    }
    if draw.one_in(2) {
        let join_round = draw.below(4);
        let leave_round = draw.of(&[None, Some(join_round + 1), Some(join_round + 2)]);
        all.push(ClusterGroup { join_round, leave_round, ..ClusterGroup::default() });
    }
    if draw.one_in(2) {
        let kind = draw.of(&AttackKind::ALL);
        let from_round = draw.below(2);
        let attack = Some(attack::Config { from_round, ..attack::Config::from_kind(kind) });
        all.push(ClusterGroup {
            count: 1 + draw.below(2) as usize,
            attack,
            ..ClusterGroup::default()
        });
    }
    all
}

fn rule(draw: &mut Draw) -> aggregate::Config {
    aggregate::Config {
        rule: draw.of(&[
            Rule::Mean,
            Rule::Median,
            Rule::TrimmedMean,
            Rule::Krum,
            Rule::MultiKrum,
            Rule::GeometricMedian,
            Rule::CenteredClipping,
        ]),
        clip: draw.of(&[Clip::None, Clip::Median, Clip::Adaptive, Clip::Equal]),
        mix: draw.of(&[Mix::None, Mix::Nearest]),
    }
}
