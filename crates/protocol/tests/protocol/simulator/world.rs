//! The event loop, the sequencer that stands in for consensus, and the faults of honest members.

use std::collections::BTreeMap;
use std::rc::Rc;

use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::participant::StoredUpdate;
use neuroshard_protocol::{Amount, Ledger, LedgerEvent, Payload, SpanPhase, SpanRecord};

use super::invariants::Checker;
use super::links::{Item, Links};
use super::node::{Context, Node};
use super::scenario::{Admission, DAY, Millis, Scenario, log_uniform, pick};
use super::trainer::Usage;
use super::work::{Truth, digest};
use crate::network::Random;

/// How many blocks the coalition adds to those that honest statements cause.
const COALITION_BLOCKS: u32 = 20;

/// How often each kind of event has happened.
pub type Coverage = BTreeMap<String, u64>;

pub struct World {
    pub scenario: Scenario,
    pub now: Millis,
    pub ledger: Rc<Ledger>,
    pub nodes: Vec<Node>,
    pub truth: Truth,
    pub links: Links,
    /// The node behind every key.
    pub node_of: BTreeMap<PeerId, usize>,
    /// Since when more than two thirds of the stake have been online, if they are.
    pub live_since: Option<Millis>,
    /// When the last fault ends.
    pub calm_from: Millis,
    pub coverage: Coverage,
    /// Every event of the ledger, with its time.
    pub events: Vec<(Millis, LedgerEvent)>,
    /// What the trainers had used when the last round closed.
    pub usage: Vec<Usage>,
    pub random: Random,
    mempool: Vec<Submission>,
    /// The honest statements so far, which the coalition can replay.
    overheard: Vec<(PeerId, Payload)>,
    coalition_turn: Option<Millis>,
    coalition_blocks: u32,
    faults: u32,
    amendments: u32,
}

struct Submission {
    /// A block must include it by then.
    due: Millis,
    signer: PeerId,
    payload: Payload,
}

impl World {
    /// Simulates a scenario to its end, and panics if it violates an invariant.
    pub fn run(scenario: Scenario) -> Self {
        let mut world = Self::new(scenario);
        let mut checker = Checker::new(&world);
        loop {
            world.run_nodes();
            checker.check_nodes(&world);
            if world.is_over() {
                checker.check_end(&world);
                world
                    .coverage
                    .insert("snapshot downloads".to_owned(), world.links.transferred_snapshots);
                return world;
            }
            let next = world.next_event();
            checker.check_progress(&world, next);
            world.now = next.unwrap().max(world.now);
            world.links.advance(world.now, &mut world.nodes, &world.truth);
            let Some((before, events)) = world.produce_block() else { continue };
            if world.has_lost_honest_supermajority() {
                // By work that was paid, or the check fails. Nothing is promised from here on.
                checker.check_votes(&world, &before, &events);
                world.count("coalition earned a third");
                return world;
            }
            checker.check_block(&world, &before, &events);
            world.count_gains(&before);
            world.after_block(&events);
        }
    }

    fn new(scenario: Scenario) -> Self {
        let rules = scenario.rules();
        rules.check().unwrap();
        let ledger = Rc::new(Ledger::new(&rules));
        let nodes: Vec<_> =
            (0..scenario.members.len()).map(|index| Node::new(&scenario, index, &ledger)).collect();
        let mut world = Self {
            now: 0,
            ledger,
            node_of: nodes
                .iter()
                .flat_map(|it| [(it.id, it.index), (it.next_id, it.index)])
                .collect(),
            nodes,
            truth: Truth::new(&rules),
            links: Links::default(),
            live_since: Some(0),
            calm_from: scenario.members.iter().filter_map(|it| it.first_wait).max().unwrap_or(0),
            coverage: Coverage::new(),
            events: Vec::new(),
            usage: Vec::new(),
            random: Random::new(!scenario.seed),
            mempool: Vec::new(),
            overheard: Vec::new(),
            coalition_turn: None,
            coalition_blocks: 0,
            faults: 0,
            amendments: 0,
            scenario,
        };
        world.start_needed_trainers();
        world
    }

    pub fn count(&mut self, what: &str) {
        match self.coverage.get_mut(what) {
            Some(count) => *count += 1,
            None => _ = self.coverage.insert(what.to_owned(), 1),
        }
    }

    pub fn is_honest(&self, id: &PeerId) -> bool {
        self.nodes[self.node_of[id]].is_honest
    }

    pub fn coalition_stake(&self, ledger: &Ledger) -> u64 {
        ledger.stake_where(|id, _| !self.is_honest(id))
    }

    pub fn has_lost_honest_supermajority(&self) -> bool {
        3 * self.coalition_stake(&self.ledger) >= self.ledger.all_stake()
    }

    /// The honest nodes whose members vote.
    pub fn honest_validators(&self) -> impl Iterator<Item = &Node> {
        let votes =
            |node: &Node| self.ledger.members().get(&node.id).is_some_and(|it| it.is_validator());
        self.nodes.iter().filter(move |node| node.is_honest && votes(node))
    }

    /// Whether the run has finished, and nothing remains that honest members wait for.
    fn is_over(&self) -> bool {
        let ledger = &self.ledger;
        let concerns_honest = |(_, span): (_, &SpanRecord)| {
            let mut members = ledger.members().iter();
            span.phase != SpanPhase::Drawn
                || members.any(|(id, member)| self.is_honest(id) && span.involves(member.seat))
        };
        let is_at_rest = |node: &Node| {
            node.inbox.is_empty() && node.inventory.states.contains_key(&ledger.open_round())
        };
        ledger.is_finished()
            && !ledger.spans().iter().any(concerns_honest)
            && self.honest_validators().all(is_at_rest)
    }

    fn run_nodes(&mut self) {
        let Self { scenario, truth, random, nodes, mempool, .. } = self;
        let (now, strategy) = (self.now, &scenario.strategy);
        let mut context = Context { now, scenario, truth, random };
        for node in nodes.iter_mut() {
            for payload in node.run(&mut context) {
                let delay = match node.is_honest {
                    true if strategy.censors => scenario.max_delay,
                    true => 1 + context.random.below(scenario.max_delay),
                    false if strategy.suppresses(&payload) => continue,
                    false => 1 + context.random.below(scenario.max_delay),
                };
                mempool.push(Submission { due: now + delay, signer: node.id, payload });
            }
        }
        self.links.schedule(nodes, scenario, self.ledger.open_round());
        let is_live = self.ledger.is_decided(|id, _| {
            let node = &self.nodes[self.node_of[id]];
            node.is_up && (node.is_honest || !self.scenario.strategy.abstains)
        });
        if !is_live && self.live_since.is_some() {
            self.count("chain halted");
        }
        self.live_since = is_live.then(|| self.live_since.unwrap_or(now));
    }

    fn next_event(&self) -> Option<Millis> {
        let is_live = self.live_since.is_some();
        // Timers would only repeat statements that go nowhere, every 30 seconds for days.
        let is_heard = |node: &Node| node.is_honest || self.scenario.strategy.silences.is_empty();
        let nodes = self.nodes.iter().filter_map(|node| node.next_event(is_live && is_heard(node)));
        let blocks = self.mempool.iter().map(|it| it.due).chain(self.coalition_turn);
        nodes.chain(blocks.filter(|_| is_live)).chain(self.links.next_event).min()
    }

    /// Applies a block if one is due. Returns the ledger before it, and its events.
    fn produce_block(&mut self) -> Option<(Rc<Ledger>, Vec<LedgerEvent>)> {
        let now = self.now;
        self.live_since?;
        let is_coalitions = self.coalition_turn.take_if(|at| *at <= now).is_some();
        if !is_coalitions && self.mempool.iter().all(|it| it.due > now) {
            return None;
        }
        let share = pick(&mut self.random, &[1.0, 1.0, 1.0, 0.5]);
        let included = self.mempool.extract_if(.., |it| it.due <= now || self.random.chance(share));
        let mut block: Vec<_> = included.map(|it| (it.signer, it.payload)).collect();
        let is_useful = |(signer, payload): &(PeerId, Payload)| {
            matches!(payload, Payload::Draw { .. }) || self.ledger.examine(signer, payload).is_ok()
        };
        if !is_coalitions && !block.iter().any(is_useful) {
            return None;
        }
        self.add_coalition(&mut block);
        for index in 1..block.len() {
            block.swap(index, self.random.below(index as u64 + 1) as usize);
        }
        let before = self.ledger.clone();
        // With few different IDs, a long search can cache the VRF, which takes half of its time.
        let id = digest(&self.random.below(16));
        let statements = block.iter().map(|(signer, payload)| (*signer, payload));
        let events = Rc::make_mut(&mut self.ledger).apply_unsigned(id, statements);
        self.trace(&block, &events);
        self.overheard
            .extend(block.into_iter().filter(|(id, _)| self.nodes[self.node_of[id]].is_honest));
        for node in &mut self.nodes {
            if self.ledger.members().contains_key(&node.next_id) {
                node.replace_key(now);
                self.node_of.insert(node.next_id, node.index);
            }
        }
        for event in &events {
            match *event {
                LedgerEvent::RoundClosed { round } => {
                    self.truth.close(self.ledger.closed(round).unwrap());
                }
                LedgerEvent::RolledBack { cancelled, to } => {
                    self.truth.roll_back(&before.rounds()[&cancelled].plan, to);
                }
                _ => {}
            }
        }
        Some((before, events))
    }

    /// The coalition sees the block's honest statements before it adds its own.
    fn add_coalition(&mut self, block: &mut Vec<(PeerId, Payload)>) {
        let Self { scenario, truth, random, nodes, ledger, overheard, .. } = self;
        let (strategy, honest) = (&scenario.strategy, block.len());
        let mut context = Context { now: self.now, scenario, truth, random };
        for node in nodes.iter_mut().filter(|node| !node.is_honest) {
            block.extend(strategy.act(node, ledger, &mut context));
            if !overheard.is_empty() && context.random.chance(strategy.noise) {
                // Anybody can resend a transaction, or sign a copy of its payload.
                let age = context.random.below(overheard.len() as u64) >> context.random.below(8);
                let (signer, payload) = overheard[overheard.len() - 1 - age as usize].clone();
                block.push((pick(context.random, &[signer, node.id]), payload));
            }
        }
        for (signer, payload) in &block[honest..] {
            if self.ledger.examine(signer, payload).is_ok() {
                self.count(&["coalition signed ", kind(payload)].concat());
            }
        }
    }

    fn after_block(&mut self, events: &[LedgerEvent]) {
        let (now, max_delay) = (self.now, self.scenario.max_delay);
        for node in &mut self.nodes {
            let lag = if self.random.chance(0.1) { self.random.below(max_delay) } else { 0 };
            if !node.is_up {
                node.inbox.clear();
            }
            node.inbox.push_back((now + lag, self.ledger.clone()));
        }
        if self.coalition_turn.is_none()
            && self.coalition_blocks < COALITION_BLOCKS
            && self.random.chance(0.2)
        {
            let delay = log_uniform(&mut self.random, 1.0, self.scenario.compute_time as f64);
            self.coalition_turn = Some(now + delay as Millis);
            self.coalition_blocks += 1;
        }
        for event in events {
            self.events.push((now, *event));
            self.count_event(event);
            if *event == LedgerEvent::Finished {
                self.usage = self.nodes.iter().map(|node| node.trainer.usage).collect();
            }
        }
        if !self.ledger.is_finished()
            && !self.ledger.pending().is_empty()
            && self.ledger.missing().is_empty()
            && !self.ledger.has_quorum()
        {
            self.count("blocks below quorum with nobody to wait for");
        }
        if self.ledger.is_history_full() {
            self.count("history full");
        }
        self.admit_honest();
        self.reinstate();
        self.start_needed_trainers();
        if self.faults < self.scenario.faults && self.random.chance(0.08) {
            self.faults += 1;
            self.inject_fault();
        }
        if self.amendments < self.scenario.amendments && self.random.chance(0.06) {
            self.amendments += 1;
            self.amend();
        }
        self.count("blocks");
    }

    fn count_gains(&mut self, before: &Ledger) {
        for (id, old) in before.members() {
            if self.ledger.members().get(id).is_some_and(|new| new.stake > old.stake) {
                self.count(if old.is_newcomer() { "newcomers promoted" } else { "stake vested" });
            }
        }
    }

    fn count_event(&mut self, event: &LedgerEvent) {
        let what = match *event {
            LedgerEvent::Convicted(it) => format!("convicted: {:?}", it.offence),
            LedgerEvent::StandingChanged { standing, .. } => format!("standing: {standing:?}"),
            LedgerEvent::RoundClosed { .. } => "rounds".to_owned(),
            LedgerEvent::SpanAttested { .. } => "attestations".to_owned(),
            LedgerEvent::SpanAcquitted { .. } => "acquittals".to_owned(),
            LedgerEvent::Defaulted { party, .. } => format!("{party:?} defaults"),
            LedgerEvent::DrawExpired { .. } => "expired draws".to_owned(),
            LedgerEvent::OuterStateDiffers { .. } => "wrong outer states".to_owned(),
            LedgerEvent::ModelGrown { .. } => "growths".to_owned(),
            LedgerEvent::MemberLeft { .. } => "departures".to_owned(),
            LedgerEvent::Amended { .. } => "amendments".to_owned(),
            LedgerEvent::RolledBack { .. } => "rollbacks".to_owned(),
            _ => return,
        };
        self.count(&what);
    }

    pub fn submit(&mut self, signer: PeerId, payload: Payload) {
        if self.ledger.examine(&signer, &payload).is_ok() {
            self.mempool.push(Submission {
                due: self.now + self.scenario.max_delay,
                signer,
                payload,
            });
        }
    }

    /// The honest operators' part in admission: they invite, and they ask to join.
    fn admit_honest(&mut self) {
        let height = self.ledger.height() + 1;
        let is_outside = |node: &&Node| {
            let mut events = self.events.iter();
            node.is_honest
                && self.scenario.members[node.index].admission != Admission::Founder
                && !self.ledger.members().contains_key(&node.id)
                && !events.any(|(_, it)| *it == LedgerEvent::MemberLeft { member: node.id })
        };
        let Some(node) = self.nodes.iter().find(is_outside) else { return };
        let member = node.id;
        if self.scenario.members[node.index].admission == Admission::Newcomer {
            self.submit(member, Payload::Join { height });
        } else if self.random.chance(0.1) {
            for id in self.honest_validators().map(|node| node.id).collect::<Vec<_>>() {
                self.submit(id, Payload::Invite { member, height });
            }
        }
    }

    /// Absent trainers start only when those that are present have too little stake for a quorum,
    /// and for the audits after the run. So I4 is tested at the edge of its precondition.
    fn start_needed_trainers(&mut self) {
        loop {
            let present = self.ledger.stake_where(|id, _| {
                let node = &self.nodes[self.node_of[id]];
                node.is_honest && !node.trainer.is_absent()
            });
            // The others may have to wait for a trainer to say what it can replay.
            let has_default =
                self.scenario.members.iter().all(|it| !it.is_honest || it.arithmetic.0 == 0);
            let all = u128::from(self.ledger.all_stake());
            let is_enough = 3000 * u128::from(present)
                > 2 * u128::from(self.ledger.byzantine_fraction().0) * all
                && has_default
                && !self.ledger.is_finished();
            let absent = self
                .nodes
                .iter_mut()
                .find(|it| it.trainer.is_absent() && (!is_enough || !it.is_honest));
            let Some(node) = absent else { return };
            node.trainer.starts_at = Some(self.now);
        }
    }

    fn inject_fault(&mut self) {
        let honest: Vec<_> =
            self.nodes.iter().filter(|it| it.is_honest).map(|it| it.index).collect();
        let (index, now) = (pick(&mut self.random, &honest), self.now);
        let longest = pick(&mut self.random, &[20 * self.scenario.compute_time, 5 * DAY, 5 * DAY]);
        let length =
            log_uniform(&mut self.random, longest as f64 / 300.0, longest as f64) as Millis;
        let (member, height) = (self.nodes[index].id, self.ledger.height() + 1);
        let Some(record) = self.ledger.members().get(&member).filter(|_| self.nodes[index].is_up)
        else {
            return;
        };
        let (owner, amount) = (record.owner, Amount(record.deposit - record.earned));
        self.calm_from = self.calm_from.max(now + length);
        let what = match self.random.below(16) {
            0..=2 if self.has_copies(index) => {
                self.nodes[index].lose_disk(now, now + length);
                "fault: lost disk"
            }
            0..=6 => {
                self.nodes[index].crash(now + length);
                "fault: node crash"
            }
            7 => {
                self.submit(owner, self.nodes[index].key_replacement(owner, height));
                self.submit(owner, Payload::Unstake { member, amount, height });
                "fault: replaced key"
            }
            8 if self.can_leave(index) => {
                self.submit(member, Payload::Leave { height });
                "fault: honest member leaves"
            }
            _ => {
                self.nodes[index].trainer.requeue(now, length);
                "fault: preemption"
            }
        };
        self.count(what);
    }

    /// Whether the federation is sound without this member: the rest is honest enough, has all its
    /// bytes, and nobody depends on it in particular.
    fn can_leave(&self, index: usize) -> bool {
        let staying =
            self.ledger.stake_where(|id, _| self.is_honest(id) && self.node_of[id] != index);
        staying > 2 * self.coalition_stake(&self.ledger)
            && self.honest_validators().count() > 2
            && self.scenario.rules.private_members.is_empty()
            && !self.coverage.contains_key("fault: honest member leaves")
    }

    /// Whether other honest nodes have everything that this one has. No protocol survives the loss
    /// of the last copy.
    fn has_copies(&self, index: usize) -> bool {
        let node = &self.nodes[index];

        let updates = node.inventory.updates.iter();
        let updates = updates.filter(|(_, it)| **it != StoredUpdate::Invalid);
        let snapshots = node.inventory.snapshots.iter().map(|(n, blob)| Item::Snapshot(*n, *blob));
        let mut items = updates.map(|(key, _)| Item::Update(*key)).chain(snapshots);
        items.all(|item| self.honest_validators().any(|it| it.index != index && it.has(&item)))
    }

    fn trace(&self, block: &[(PeerId, Payload)], events: &[LedgerEvent]) {
        if !*super::IS_TRACING {
            return;
        }
        let name = |id: &PeerId| self.node_of.get(id).map_or("?".to_owned(), usize::to_string);
        let block: Vec<_> =
            block.iter().map(|(id, it)| format!("{}:{}", name(id), kind(it))).collect();
        let (time, height) = (self.now as f64 / 1000.0, self.ledger.height());
        println!("{time:>10.1} s  block {height}: {}", block.join(" "));
        for event in events.iter().filter(|it| !matches!(it, LedgerEvent::ReceiptAdded { .. })) {
            let named = self.node_of.iter().fold(format!("{event:?}"), |text, (id, index)| {
                text.replace(&format!("{id:?}"), &index.to_string())
            });
            println!("{:14}{named}", "");
        }
    }
}

fn kind(payload: &Payload) -> &'static str {
    match payload {
        Payload::Trainer { .. } => "Trainer",
        Payload::Receipt(_) => "Receipt",
        Payload::Held { .. } => "Held",
        Payload::Late { .. } => "Late",
        Payload::Snapshot { .. } => "Snapshot",
        Payload::Tick { .. } => "Tick",
        Payload::Draw { .. } => "Draw",
        Payload::Audited(_) => "Audited",
        Payload::Move(_) => "Move",
        Payload::Verdict { .. } => "Verdict",
        Payload::DoubleVote { .. } => "DoubleVote",
        Payload::Invite { .. } => "Invite",
        Payload::Leave { .. } => "Leave",
        Payload::Join { .. } => "Join",
        Payload::Present { .. } => "Present",
        Payload::Propose { .. } => "Propose",
        Payload::Upgrade { .. } => "Upgrade",
        Payload::Transfer { .. } => "Transfer",
        Payload::Stake { .. } => "Stake",
        Payload::Unstake { .. } => "Unstake",
        Payload::SetOwner { .. } => "SetOwner",
        Payload::ReplaceKey { .. } => "ReplaceKey",
    }
}
