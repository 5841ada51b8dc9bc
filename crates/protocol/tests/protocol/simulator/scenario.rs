//! What a run simulates: the rules, the members' hardware, the faults and the coalition.

use std::collections::BTreeMap;

use neuroshard_base::crypto::{Hash, PeerId, SigningKey};
use neuroshard_protocol::participant::Policy;
use neuroshard_protocol::{
    ByzantineFraction, Charter, DEFAULT_VOLUNTEER_PERCENT, Economy, Grant, GrowthRules, Members,
    ModelSize, Payload, RuleFlags, Rules,
};

use super::adversary::{Cheat, Move, Strategy};
use super::proposer::{Censorship, Trick};
use super::routing::Routing;
use super::tactics::Tactic;
use super::volunteers::Applicant;
use super::work::digest;
use crate::random::Random;

/// Virtual time, in milliseconds.
pub type Millis = u64;
pub const SECOND: Millis = 1000;
pub const MINUTE: Millis = 60 * SECOND;
pub const HOUR: Millis = 60 * MINUTE;
pub const DAY: Millis = 24 * HOUR;

/// The most members of a random federation.
const MAX_SEATS: u32 = 32;

#[derive(Clone, Debug)]
pub struct Scenario {
    pub seed: u64,
    /// Complete apart from the founders, which [`Scenario::rules`] adds.
    pub rules: Rules,
    /// The founders in seat order, then the invitees, and then the volunteers seated so far.
    pub members: Vec<MemberSetup>,
    /// The line for the places.
    pub applicants: Vec<Applicant>,
    pub parameters: u64,
    /// How long a member of speed 1 computes for a round with one batch per step.
    pub compute_time: Millis,
    /// The share of a round's steps that a trainer takes before the previous one has closed.
    pub overlap: f64,
    /// The most that a message takes, unless the network is congested. The least is half of it.
    pub latency: Millis,
    /// The most by which a busy node reacts late to a block.
    pub max_lag: Millis,
    /// How many faults strike honest members.
    pub faults: u32,
    /// How often the honest members vote for an amendment.
    pub amendments: u32,
    /// Whether faults and amendments come only while a dispute is open.
    pub disturbs_disputes: bool,
    /// What the honest nodes back without their operators.
    pub policy: Policy,
    /// Batch queues with random allocations, instead of trainers that run until a fault.
    pub queue: Option<BatchQueue>,
    pub strategy: Strategy,
    pub routing: Routing,
    /// Whether the chain takes no shortcuts: it parks no timer, every replica starts with a
    /// challenge, and certificates are verified. That suits only runs of a few minutes.
    pub is_detailed: bool,
}

#[derive(Clone, Debug)]
pub struct MemberSetup {
    pub is_honest: bool,
    pub is_founder: bool,
    pub is_volunteer: bool,
    /// Its first grant.
    pub grant: Grant,
    /// Of its trainer, relative to [`Scenario::compute_time`].
    pub speed: f64,
    /// Of its node's link, in each direction.
    pub mbit: f64,
    /// At which its node reads and writes an outer state, in MB/s.
    pub disk_speed: f64,
    /// How long its first job waits in the queue. `None`: until the federation needs it.
    pub first_wait: Option<Millis>,
}

/// Allocations and waits have exponentially distributed lengths.
#[derive(Clone, Copy, Debug)]
pub struct BatchQueue {
    pub mean_allocation: Millis,
    pub mean_wait: Millis,
    /// A trainer that has waited for this long gives up its allocation and requeues.
    pub idle_exit: Option<Millis>,
}

impl MemberSetup {
    pub fn founder(votes: u32, shares: u16) -> Self {
        Self {
            is_honest: true,
            is_founder: true,
            is_volunteer: false,
            grant: Grant { votes, shares, ..Grant::FOUNDER },
            speed: 1.0,
            mbit: 100.0,
            disk_speed: 500.0,
            first_wait: Some(0),
        }
    }
}

/// A member's `generation`th node key.
pub fn node_key(index: usize, generation: u32) -> SigningKey {
    SigningKey::from_secret(&digest(&("node", index as u64, generation)).0)
}

pub fn first_id(index: usize) -> PeerId {
    node_key(index, 0).public_key()
}

/// Rules for 12 rounds of `trainers` with one share each. The founders are missing.
pub fn default_rules(trainers: usize) -> Rules {
    let first_charter = Charter {
        number: 0,
        first_round: 0,
        members: Members::default(),
        byzantine_fraction: match trainers {
            4.. => ByzantineFraction::THIRD,
            _ => ByzantineFraction::ZERO,
        },
        model_size: 0,
        lr: None,
        total_batches: 12 * 4 * trainers as u64,
        inner_steps: 4,
        audit_percent: 100,
        volunteer_percent: DEFAULT_VOLUNTEER_PERCENT,
        corpora: Default::default(),
        economy: Economy::default(),
    };
    Rules {
        federation: digest(&"federation"),
        first_charter,
        balances: BTreeMap::new(),
        volunteer_totals: Default::default(),
        keeps_credits: false,
        outer_state: Hash([0; 32]),
        batch_tokens: 1 << 19,
        data: None,
        max_rounds: None,
        span_rounds: 4,
        snapshot_rounds: 4,
        restore_points: 0,
        flags: RuleFlags { has_explicit_fraction: true, ..RuleFlags::default() },
        round_ms: 10 * MINUTE,
        max_update_bytes: 125_000_000,
        growth: GrowthRules::default(),
        max_members: MAX_SEATS,
        draw_window_s: 60,
        audit_window_s: 3 * DAY / SECOND,
    }
}

impl Scenario {
    /// Honest founders with one vote and one share each, who train 1B parameters for 12 rounds of
    /// ten minutes on 100 Mbit/s, without faults.
    pub fn new(founders: usize) -> Self {
        Self {
            seed: 0,
            rules: default_rules(founders),
            members: vec![MemberSetup::founder(1, 1); founders],
            applicants: Vec::new(),
            parameters: 1_000_000_000,
            compute_time: 10 * MINUTE,
            overlap: 0.0,
            latency: 40,
            max_lag: SECOND,
            faults: 0,
            amendments: 0,
            disturbs_disputes: false,
            policy: Policy::default(),
            queue: None,
            strategy: Strategy::default(),
            routing: Routing::default(),
            is_detailed: false,
        }
    }

    /// A detailed run without an end, in which a tiny model takes two seconds per round. Nothing is
    /// audited, because a member that audits sits out some rounds.
    pub fn fast(founders: usize, seed: u64) -> Self {
        let mut scenario = Self {
            seed,
            parameters: 1000,
            compute_time: 2 * SECOND,
            latency: 30,
            max_lag: 100,
            is_detailed: true,
            ..Self::new(founders)
        };
        let rules = &mut scenario.rules;
        rules.first_charter.total_batches = 1 << 30;
        rules.first_charter.audit_percent = 0;
        rules.max_update_bytes = 1000;
        rules.round_ms = 0;
        rules.span_rounds = 2;
        rules.draw_window_s = 4;
        scenario
    }

    pub fn random(seed: u64) -> Self {
        let random = &mut Random::new(seed);
        let mut scenario = Self { seed, ..Self::new(0) };
        scenario.rules.federation = digest(&("federation", seed));
        scenario.rules.flags.keeps_model_history = !seed.is_multiple_of(5);
        scenario.draw_honest_founders(random);
        scenario.draw_coalition(random);
        scenario.draw_hardware(random);
        scenario.draw_rules(random);
        scenario.draw_invitees(random);
        scenario.latency = log_uniform(random, 4.0, 150.0) as Millis;
        scenario.max_lag = log_uniform(random, 100.0, 40_000.0) as Millis;
        scenario.faults = pick(random, &[0, 1, 3, 6, 10]);
        scenario.amendments = pick(random, &[0, 0, 0, 1, 3, 6]);
        let accomplice = scenario.members.iter().rposition(|member| !member.is_honest);
        scenario.strategy = Strategy::random(random, accomplice.unwrap_or(0));
        if random.chance(0.2) {
            scenario.allow_growth();
            scenario.policy.backs_growth = random.chance(0.7);
            scenario.amendments += 1;
        }
        scenario.focus(random);
        if seed % 4 == 3 && !scenario.is_large() {
            scenario.disturb_disputes(random);
        }
        if seed.is_multiple_of(200) {
            scenario.race_the_clock();
        }
        scenario.routing = Routing::random(random, &scenario.members);
        if scenario.routing.claimed_lead.is_some() && random.chance(0.7) {
            scenario.strategy.tricks.push(Trick::Isolate);
        }
        if !scenario.is_large() && random.chance(0.2) {
            scenario.strategy.habits.push(Move::LateReceipt);
            scenario.strategy.silences.extend(random.chance(0.5).then_some(Move::Receipt));
        }
        if seed % 5 == 2 {
            scenario.draw_places(random);
        }
        scenario
    }

    /// Lets the model grow twice, and makes the trainers fast enough for that.
    pub fn allow_growth(&mut self) {
        let bytes = self.rules.max_update_bytes;
        let size = |scale| ModelSize { flops_per_token: scale, max_update_bytes: scale * bytes };
        let last_batches = self.rules.first_charter.total_batches;
        self.rules.growth =
            GrowthRules { sizes: [1, 2, 4].map(size).into(), rounds: 2, last_batches };
        for member in &mut self.members {
            member.speed *= 4.0;
        }
    }

    /// The coalition stays, cheats and challenges, and everything else goes wrong meanwhile.
    fn disturb_disputes(&mut self, random: &mut Random) {
        self.disturbs_disputes = true;
        self.faults = pick(random, &[3, 10]);
        self.amendments = pick(random, &[2, 6]);
        self.rules.first_charter.audit_percent = 100;
        let strategy = &mut self.strategy;
        strategy.cheats = Cheat::BIT_FLIPS.into();
        strategy.cheat_rate = 0.7;
        strategy.noise = 0.0;
        strategy.tricks.retain(|trick| *trick != Trick::Equivocate);
        strategy.escapes.retain(|escape| *escape != Move::DoubleVote);
        strategy.habits.extend(random.chance(0.4).then_some(Move::Challenge));
        strategy.habits.extend(random.chance(0.5).then_some(Move::Tick));
    }

    /// Hostile proposers in a row include only ticks, which are shorter than their turns.
    fn race_the_clock(&mut self) {
        self.rules.draw_window_s = 1;
        self.rules.span_rounds = 1;
        self.rules.first_charter.audit_percent = 100;
        self.latency = 150;
        self.max_lag = 1;
        self.faults = 0;
        let censors: Censorship = |it| !matches!(it, Payload::Tick { .. });
        self.strategy = Strategy { censors: Some(censors), ..Strategy::default() };
    }

    /// Sometimes combines the settings that an attack needs, which would rarely meet by chance.
    fn focus(&mut self, random: &mut Random) {
        let strategy = &mut self.strategy;
        let charter = &mut self.rules.first_charter;
        match random.below(12) {
            // Few receipts name each outer state, and most nodes lag behind the snapshots.
            0 => {
                charter.byzantine_fraction = ByzantineFraction::ZERO;
                self.rules.snapshot_rounds = 2;
                strategy.cheats = vec![Cheat::OuterState];
                strategy.habits.push(Move::Snapshot);
                strategy.silences = vec![Move::Snapshot];
                if random.chance(0.5) {
                    strategy.habits.push(Move::LateChallenge);
                    strategy.silences.push(Move::Attest);
                }
                let slow = self.parameters as f64 * 8e-3 / (4 * self.compute_time) as f64;
                for member in self.members.iter_mut().skip(1).filter(|it| it.is_honest) {
                    member.disk_speed = slow;
                }
            }
            // The coalition cheats, and its auditors look away.
            1 => {
                strategy.cheats = vec![Cheat::Training];
                strategy.silences = vec![Move::Challenge];
            }
            // The coalition challenges every span that it draws, and lies about the proofs.
            2 | 3 => {
                charter.audit_percent = 100;
                strategy.habits.push(Move::Challenge);
                strategy.silences = vec![Move::Attest];
                strategy.tactics.push(Tactic::FalseVerdicts);
            }
            _ => {}
        }
    }

    pub fn rules(&self) -> Rules {
        let founders = self.members.iter().take_while(|member| member.is_founder).enumerate();
        let mut rules = self.rules.clone();
        rules.first_charter.members =
            Members::founders(founders.map(|(index, it)| (first_id(index), it.grant)));
        rules
    }

    /// A time in which a timely federation reacts to a block with a statement in another block,
    /// even if every proposer of a rotation times out.
    pub fn max_delay(&self) -> Millis {
        let members = self.seats();
        self.max_lag + members * (members / 8).max(1) * 3 * SECOND
    }

    /// FLOPs, updates and snapshots of a model size, relative to the initial one.
    pub fn scale(&self, size: u8) -> u64 {
        self.rules.growth.sizes.get(usize::from(size)).map_or(1, |size| size.flops_per_token)
    }

    /// Weights and outer momentum, in 32 bits each.
    pub fn snapshot_bytes(&self, size: u8) -> u64 {
        8 * self.parameters * self.scale(size)
    }

    /// The batches per step that a member can train in the planned time, and at least one.
    pub fn capacity(&self, member: usize, size: u8) -> u16 {
        (self.members[member].speed as u64 / self.scale(size)).max(1) as u16
    }

    /// How long a member takes for `batches` in all, on a model of this size.
    pub fn work_time(&self, member: usize, batches: u64, size: u8) -> Millis {
        let steps = self.rules.first_charter.inner_steps as f64;
        let work = (batches * self.scale(size)) as f64 / steps;
        (work * self.compute_time as f64 / self.members[member].speed) as Millis + 1
    }

    /// How long a member's node takes to read or write an outer state.
    pub fn disk_time(&self, member: usize, size: u8) -> Millis {
        (self.snapshot_bytes(size) as f64 / self.members[member].disk_speed / 1000.0) as Millis + 1
    }

    /// Whether the coalition has eight or ten seats. A block's cost is quadratic in the members, so
    /// few seeds have many.
    fn is_large(&self) -> bool {
        matches!(self.seed % 200, 0 | 100 | 151)
    }

    fn draw_honest_founders(&mut self, random: &mut Random) {
        let count = match self.seed % 200 {
            100 => pick(random, &[9, 14, 22]),
            _ => pick(random, &[2, 3, 3, 3, 3, 4, 4, 5]),
        };
        let unit = if self.is_large() { 12.0 } else { pick(random, &[2.0, 3.0, 6.0]) };
        let spread = pick(random, &[1.0, 1.0, 3.0, 10.0]);
        for index in 0..count {
            let votes = (12.0 * log_uniform(random, 1.0, spread)) as u32;
            let batches = (unit * log_uniform(random, 1.0, spread)) as u16;
            let mut member = MemberSetup::founder(votes, batches);
            match random.below(10) {
                0 if index > 1 => member.grant.votes = 0,
                1 if index > 1 => member.grant.shares = 0,
                _ => {}
            }
            self.members.push(member);
        }
    }

    /// It has just under a third of the votes, a quarter, a sixth, or little. So with the weight.
    fn draw_coalition(&mut self, random: &mut Random) {
        let honest = self.rules().first_charter.members;
        let seats = match self.is_large() {
            true => pick(random, &[8, 10, 10]),
            false => pick(random, &[0, 1, 1, 1, 1, 2, 2, 2, 3]),
        };
        let mut split = |honest: u64| {
            let most = (honest - 1) / 2;
            let mut rest = ((honest - 1) / pick(random, &[2, 2, 2, 3, 5, 20])).max(seats).min(most);
            let mut parts = Vec::new();
            for left in (0..seats).rev() {
                let part = if left == 0 { rest } else { rest.div_ceil(1 + left + random.below(2)) };
                rest -= part;
                parts.push(part);
            }
            parts
        };
        let votes = split(honest.total_votes());
        for (votes, batches) in votes.into_iter().zip(split(honest.total_shares())) {
            let has_votes = self.is_large() || batches == 0 || random.chance(0.85);
            let member = MemberSetup::founder(votes as u32 * u32::from(has_votes), batches as u16);
            if !member.grant.is_empty() {
                self.members.push(MemberSetup { is_honest: false, ..member });
            }
        }
        // The seats decide who proposes after whom. The first stays honest.
        if self.seed % 2 == 1 {
            for index in 2..self.members.len() {
                self.members.swap(index, 1 + random.below(index as u64) as usize);
            }
        }
    }

    fn draw_hardware(&mut self, random: &mut Random) {
        self.parameters = log_uniform(random, 1e6, 70e9) as u64;
        let bits = pick(random, &[0.145, 1.0, 4.0]);
        self.rules.max_update_bytes = (self.parameters as f64 * bits / 8.0) as u64;
        let mbit = log_uniform(random, 10.0, 1e4);
        let link_spread = pick(random, &[1.0, 3.0, 1e3]);
        let speed_spread: f64 = pick(random, &[1.0, 1.5, 4.0, 1e3_f64.sqrt()]);
        for member in &mut self.members {
            member.mbit =
                (mbit * log_uniform(random, 1.0 / link_spread, link_spread)).clamp(10.0, 1e4);
            member.speed = pick(random, &[1.0 / speed_spread, 1.0, 1.0, speed_spread]);
            member.speed *= f64::from(member.grant.shares.max(1));
            member.disk_speed = log_uniform(random, 50.0, 5000.0);
            let wait = log_uniform(random, 1e3, (5 * DAY) as f64) as Millis;
            member.first_wait =
                pick(random, &[Some(0), Some(0), Some(0), Some(0), Some(wait), None]);
            member.grant.is_private = random.chance(0.05);
        }
        // From a third of the time that a round's transfers take, to thirty times as much.
        let bits = 8.0 * (self.rules.max_update_bytes * self.members.len() as u64) as f64;
        let transfer_time = bits / mbit / 1000.0;
        self.compute_time = (transfer_time * log_uniform(random, 0.3, 30.0)).max(5e3) as Millis;
        self.overlap = pick(random, &[0.0, 0.0, 0.5]);
        let planned = self.compute_time + transfer_time as Millis;
        self.rules.round_ms = pick(random, &[0, planned, planned]);
    }

    fn draw_rules(&mut self, random: &mut Random) {
        let rounds = match self.members.len() {
            9.. => 3,
            _ if random.chance(0.005) => 50,
            _ => 4 + random.below(7),
        };
        let trained = |index: usize| self.members[index].grant.shares.min(self.capacity(index, 0));
        let batches: Vec<_> = (0..self.members.len()).map(|it| u64::from(trained(it))).collect();
        let honest = (0..batches.len()).filter(|index| self.members[*index].is_honest);

        let rules = &mut self.rules;
        let charter = &mut rules.first_charter;
        charter.inner_steps = 1 + random.below(5);
        let per_step: u64 = honest.clone().map(|index| batches[index]).sum();
        charter.total_batches = rounds * charter.inner_steps * per_step;
        charter.byzantine_fraction = ByzantineFraction(pick(random, &[0, 500, 1000, 1000]));
        charter.audit_percent = pick(random, &[0, 2, 2, 10, 10, 50, 50, 100, 100, 100]);
        rules.flags.has_explicit_fraction = charter.byzantine_fraction.0 > 0 || random.chance(0.5);
        rules.span_rounds = pick(random, &[1, 1, 2, 2, 3, 5]);
        rules.snapshot_rounds = 1 + random.below(5);
        rules.restore_points = pick(random, &[0, 1, 3]);
        rules.draw_window_s = pick(random, &[60, 60, 600, 6000]);
        rules.audit_window_s = pick(random, &[6000, 3 * DAY / SECOND]);

        // Most founders leave every member the time to replay its own spans.
        let steps = rules.span_rounds * charter.inner_steps;
        let slowest = honest.map(|index| self.work_time(index, batches[index] * steps, 0)).max();
        if random.chance(0.9) {
            let window = (4 * slowest.unwrap()).min(365 * DAY) / SECOND;
            self.rules.audit_window_s = self.rules.audit_window_s.max(window);
        }
    }

    fn draw_invitees(&mut self, random: &mut Random) {
        let founders = self.members.len();
        if founders + 2 > MAX_SEATS as usize || random.chance(0.75) {
            return;
        }
        self.policy.backs_invitations = random.chance(0.5);
        for _ in 0..pick(random, &[1, 1, 2]) {
            let like = self.members[random.below(founders as u64) as usize].clone();
            let grant = if random.chance(0.7) { Grant::TRAINER } else { like.grant };
            self.members.push(MemberSetup {
                is_founder: false,
                grant,
                first_wait: Some(0),
                ..like
            });
        }
    }
}

pub fn pick<T: Copy>(random: &mut Random, values: &[T]) -> T {
    values[random.below(values.len() as u64) as usize]
}

/// Between 0 and 1, exclusive.
pub fn uniform(random: &mut Random) -> f64 {
    (random.below(1 << 40) as f64 + 0.5) / (1_u64 << 40) as f64
}

/// `libm` gives the same bits on every platform, so a seed means the same everywhere.
pub fn log_uniform(random: &mut Random, min: f64, max: f64) -> f64 {
    min * libm::pow(max / min, uniform(random))
}

pub fn exponential(random: &mut Random, mean: Millis) -> Millis {
    (-libm::log(uniform(random)) * mean as f64) as Millis + 1
}
