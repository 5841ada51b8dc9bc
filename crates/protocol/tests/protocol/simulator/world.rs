//! The event loop, which connects the nodes, the chain, the coalition and the checks.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::rc::Rc;
use std::sync::Arc;

use neuroshard_base::crypto::{PeerId, SigningKey};
use neuroshard_protocol::participant::{CheckCounts, Line};
use neuroshard_protocol::{BATCH_WEIGHT, Charter, Ledger, LedgerEvent, Payload, Transaction};

use super::adversary::flood;
use super::chain::{Chain, Commit};
use super::host::Loss;
use super::inclusion::{Inclusion, Wait};
use super::invariants::Checker;
use super::links::Links;
use super::node::{Context, Node};
use super::scenario::{Millis, Scenario, log_uniform, node_key, pick};
use super::steering::Operators;
use super::trainer::Usage;
use super::volunteers::Entry;
use super::work::Truth;
use crate::random::Random;

/// How many blocks the coalition adds to those that honest statements cause.
const COALITION_BLOCKS: u32 = 20;

/// How often each kind of event has happened.
pub type Coverage = BTreeMap<String, u64>;

pub struct World {
    pub scenario: Scenario,
    pub now: Millis,
    /// After the newest block that any node has decided.
    pub ledger: Rc<Ledger>,
    pub nodes: Vec<Node>,
    pub chain: Chain,
    pub inclusion: Inclusion,
    pub truth: Truth,
    pub links: Links,
    /// The node behind every key.
    pub node_of: BTreeMap<PeerId, usize>,
    /// Since when more than two thirds of the votes have been online, if they are.
    pub live_since: Option<Millis>,
    /// When the last fault ends.
    pub calm_from: Millis,
    pub coverage: Coverage,
    /// Every event of the ledger, with its time.
    pub events: Vec<(Millis, LedgerEvent)>,
    /// What the trainers had used when the last round closed.
    pub usage: Vec<Usage>,
    /// The batches that rollbacks have taken from the schedule.
    pub undone_batches: u64,
    pub operators: Operators,
    /// Everybody who applies for a place, and the line of each host.
    pub line: Vec<Entry>,
    pub lines: BTreeMap<usize, Line>,
    pub random: Random,
    keys: BTreeMap<PeerId, Arc<SigningKey>>,
    /// The height for which the coalition has last signed transactions.
    coalition_height: u64,
    coalition_turn: Option<Millis>,
    coalition_blocks: u32,
    faults: u32,
}

impl World {
    /// Simulates a scenario to its end, and panics if it violates an invariant.
    pub fn run(scenario: Scenario) -> Self {
        Self::run_until(scenario, |_| false)
    }

    /// As [`World::run`], but calls `is_done` after every block, which may also steer the run.
    pub fn run_until(scenario: Scenario, mut is_done: impl FnMut(&mut Self) -> bool) -> Self {
        let mut world = Self::new(scenario);
        let mut checker = Checker::default();
        loop {
            world.run_nodes();
            checker.check_nodes(&world);
            if world.is_over() {
                checker.check_end(&world);
                world.count_records(&checker);
                return world;
            }
            let has_block = world.advance(&mut checker, None);
            if has_block && (!world.is_sound(world.ledger.charter()) || is_done(&mut world)) {
                return world;
            }
        }
    }

    /// Moves the time to the next event outside the chain, to the `deadline`, or to the next block,
    /// which it checks. Returns whether there is a new block.
    pub fn advance(&mut self, checker: &mut Checker, deadline: Option<Millis>) -> bool {
        let next = self.next_event().into_iter().chain(deadline).min();
        checker.check_progress(self, next.into_iter().chain(self.chain.next_event()).min());
        let commit = self.run_chain(next);
        self.links.advance(self.now, &mut self.nodes, &self.truth);
        let Some(Commit { ledger, events }) = commit else { return false };
        let before = std::mem::replace(&mut self.ledger, ledger);
        self.record_block(&events);
        let counted = self.ledger.rounds().counted_batches();
        self.undone_batches += before.rounds().counted_batches().saturating_sub(counted);
        if !self.is_sound(self.ledger.charter()) {
            // Honest members have left or were removed. No invariant applies from here on.
            checker.check_safety(self, &before, &events);
            self.count("runs in which the coalition reached a third");
            return true;
        }
        checker.check_block(self, &before, &events);
        self.check_inclusion(&before);
        self.count_block(&before, &events);
        self.after_block(&events);
        true
    }

    pub fn new(scenario: Scenario) -> Self {
        let rules = scenario.rules();
        rules.check().unwrap();
        let ledger = Rc::new(Ledger::new(&rules));
        let node = |index| Node::new(&scenario, index, Arc::new(node_key(index, 0)), &ledger);
        let nodes: Vec<_> = (0..scenario.members.len()).map(node).collect();
        let mut world = Self {
            now: 0,
            chain: Chain::new(&scenario, &ledger),
            inclusion: Inclusion::default(),
            ledger,
            node_of: BTreeMap::new(),
            keys: BTreeMap::new(),
            nodes,
            truth: Truth::new(&rules),
            links: Links::default(),
            live_since: Some(0),
            calm_from: scenario.members.iter().filter_map(|it| it.first_wait).max().unwrap_or(0),
            coverage: Coverage::new(),
            events: Vec::new(),
            usage: Vec::new(),
            undone_batches: 0,
            random: Random::new(!scenario.seed),
            coalition_height: 0,
            coalition_turn: None,
            coalition_blocks: 0,
            faults: 0,
            operators: Operators::default(),
            line: Vec::new(),
            lines: BTreeMap::new(),
            scenario,
        };
        for index in 0..world.nodes.len() {
            world.register_keys(index);
        }
        assert!(world.is_sound(world.ledger.charter()), "the coalition is too large");
        world.open_line();
        world.start_needed_trainers();
        world
    }

    pub fn register_keys(&mut self, index: usize) {
        let node = &self.nodes[index];
        let mut coalition = self.chain.coalition.borrow_mut();
        for key in [node.key().clone(), node.next_key()] {
            self.node_of.insert(key.public_key(), index);
            if !node.is_honest {
                coalition.keys.insert(key.public_key());
            }
            self.keys.insert(key.public_key(), key);
        }
    }

    fn sign(&self, signer: &PeerId, payload: Payload) -> Transaction {
        Transaction::new(&self.keys[signer], self.ledger.rules().federation, payload)
    }

    pub fn count(&mut self, what: &str) {
        match self.coverage.get_mut(what) {
            Some(count) => *count += 1,
            None => _ = self.coverage.insert(what.to_owned(), 1),
        }
    }

    /// Adds the extremes of a finished run to its coverage.
    fn count_records(&mut self, checker: &Checker) {
        let Wait { blocks, ticks } = self.inclusion.longest;
        self.count(&format!("runs with a longest wait of {blocks:2} blocks"));
        self.count(&format!("runs with a longest wait of {ticks} ticks"));
        let spans = checker.most_after_challenge().div_ceil(self.scenario.rules.span_rounds);
        self.count(&format!("runs with up to {spans:2}·K false updates after a challenge"));
        let checks = self.nodes.iter().filter_map(|node| node.checking.checks.as_ref());
        for CheckCounts { passed, failed, void } in Vec::from_iter(checks.map(|it| it.counts())) {
            for (count, outcome) in [(passed, "passed"), (failed, "failed"), (void, "void")] {
                if count > 0 {
                    self.count(&format!("runs with {outcome} checks"));
                }
            }
        }
        self.coverage.insert("snapshot downloads".to_owned(), self.links.transferred_snapshots);
        self.coverage.insert("forwarded messages".to_owned(), self.chain.forwarded);
    }

    pub fn node(&self, id: &PeerId) -> &Node {
        &self.nodes[self.node_of[id]]
    }

    pub fn is_honest(&self, id: &PeerId) -> bool {
        self.node(id).is_honest
    }

    pub fn is_volunteer(&self, id: &PeerId) -> bool {
        self.scenario.members[self.node_of[id]].is_volunteer
    }

    pub fn coalition_weight(&self, charter: &Charter) -> u64 {
        charter.members.shares_where(|member| !self.is_honest(&member.key))
    }

    /// Whether the coalition has less than a third of the votes and of the weight. It may have more
    /// than f of the weight, which only the checks of I3 exclude.
    pub fn is_sound(&self, charter: &Charter) -> bool {
        charter.members.has_two_thirds(|member| self.is_honest(&member.key))
            && 3 * self.coalition_weight(charter) < charter.members.total_shares()
    }

    /// The honest nodes that have a seat.
    pub fn honest_members(&self) -> impl Iterator<Item = &Node> {
        self.ledger.members().iter().map(|it| self.node(&it.key)).filter(|node| node.is_honest)
    }

    /// The honest nodes whose members vote.
    pub fn honest_validators(&self) -> impl Iterator<Item = &Node> {
        let validators = self.ledger.members().iter().filter(|member| member.is_validator());
        validators.map(|member| self.node(&member.key)).filter(|node| node.is_honest)
    }

    /// Whether the run has finished, and nothing remains that honest members wait for.
    fn is_over(&self) -> bool {
        let ledger = &self.ledger;
        let is_at_rest = |node: &Node| {
            node.ledger.height() == ledger.height()
                && node.inbox.is_empty()
                && node.inventory.states.contains_key(&ledger.open_round())
                && node.inventory.policy.wanted(ledger).is_empty()
                && !node.will_back_rollback()
        };
        ledger.is_finished()
            && ledger.spans().iter().next().is_none()
            && self.honest_validators().all(is_at_rest)
    }

    pub fn run_nodes(&mut self) {
        let Self { scenario, truth, random, nodes, chain, .. } = self;
        let now = self.now;
        let mut context = Context { now, scenario, truth, random };
        let mut has_honest_statements = false;
        for node in nodes.iter_mut() {
            let mut statements = node.run(&mut context);
            if node.is_up && !chain.is_running(node.index) {
                chain.start(now, node.index, node.key().clone());
            }
            statements.retain(|it| node.is_honest || !scenario.strategy.suppresses(it));
            if !statements.is_empty() {
                has_honest_statements |= node.is_honest;
                chain.state(now, node.index, statements);
            }
        }
        self.links.schedule(nodes, scenario, self.ledger.open_round());
        if self.coalition_turn.take_if(|at| *at <= now).is_some() {
            let transactions = self.sign_for_coalition();
            self.chain.gossip(now, &transactions);
        } else if has_honest_statements && self.coalition_height <= self.ledger.height() {
            self.chain.riders = self.sign_for_coalition();
        }
        let is_live = self.ledger.members().has_two_thirds(|member| {
            let node = self.node(&member.key);
            node.is_up && (node.is_honest || !self.scenario.strategy.abstains)
        });
        if !is_live && self.live_since.is_some() {
            self.count("chain halted");
        }
        self.live_since = is_live.then(|| self.live_since.unwrap_or(now));
        self.chain.set_live(now, is_live);
    }

    /// When something next happens outside the chain.
    fn next_event(&self) -> Option<Millis> {
        let is_live = self.live_since.is_some();
        // Timers would only repeat statements that go nowhere, every 30 seconds for days.
        let is_heard = |node: &Node| node.is_honest || self.scenario.strategy.silences.is_empty();
        let nodes = self.nodes.iter().filter_map(|node| node.next_event(is_live && is_heard(node)));
        nodes.chain(self.coalition_turn).chain(self.links.next_event).min()
    }

    /// Runs the replicas until a new block is decided, or until something else is due.
    fn run_chain(&mut self, mut until: Option<Millis>) -> Option<Commit> {
        while let Some(at) = self.chain.next_event().filter(|at| until.is_none_or(|it| *at <= it)) {
            self.now = at;
            let step = self.chain.step();
            for transaction in std::mem::take(&mut self.chain.broadcasts) {
                if !self.is_volunteer(&transaction.member()) {
                    self.inclusion.watch(transaction);
                }
            }
            let Some(step) = step else { continue };
            let node = &mut self.nodes[step.node];
            if let Some(ledger) = step.ledger {
                // Nodes that react on a grid do so together, which saves most events.
                let grid = 2 * self.scenario.latency;
                let is_busy = self.random.chance(0.1);
                let lag = if is_busy { self.random.below(self.scenario.max_lag) } else { 0 };
                let seen_at = (at + grid + lag).next_multiple_of(grid);
                node.inbox.push_back((seen_at, ledger));
                until = Some(until.map_or(seen_at, |it| it.min(seen_at)));
            }
            match step.crash {
                Some((Loss::Disk { .. }, restart_at)) => node.lose_disk(at, restart_at),
                Some((_, restart_at)) => node.crash(restart_at),
                None => {}
            }
            if step.commit.is_some() || step.crash.is_some() {
                return step.commit;
            }
        }
        self.now = until.unwrap_or(self.now).max(self.now);
        None
    }

    /// Brings the ground truth and the nodes' keys up to date with the newest block.
    fn record_block(&mut self, events: &[LedgerEvent]) {
        self.trace(events);
        self.record_transfers();
        let ledger = self.ledger.clone();
        for event in events {
            match *event {
                LedgerEvent::RoundClosed { round } => {
                    self.truth.close(ledger.rounds().closed(round).unwrap());
                }
                LedgerEvent::RolledBack { cancelled, to } => {
                    self.truth.roll_back(&ledger.rounds().get(cancelled).unwrap().plan, to);
                }
                LedgerEvent::KeyReplaced { old_key, member } => {
                    let index = self.node_of[&old_key];
                    assert_eq!(self.nodes[index].next_id, member, "I1: a key was stolen");
                    self.nodes[index].replace_key(self.now);
                    self.register_keys(index);
                    self.chain.reinstall(index);
                    self.renew_applications(index);
                }
                LedgerEvent::MemberJoined { member, .. } => self.start_volunteer(member),
                _ => {}
            }
        }
    }

    fn check_inclusion(&mut self, before: &Ledger) {
        let is_timely = self.chain.is_timely(self.now)
            && self.honest_validators().all(|node| self.chain.is_running(node.index));
        self.inclusion.check_block(before, &self.ledger, self.chain.last_block(), is_timely);
    }

    /// What the coalition's identities sign for the next block.
    fn sign_for_coalition(&mut self) -> Vec<Transaction> {
        let Self { scenario, truth, random, nodes, ledger, chain, .. } = self;
        let strategy = &scenario.strategy;
        let mut context = Context { now: self.now, scenario, truth, random };
        let mut statements = Vec::new();
        for node in nodes.iter_mut().filter(|node| !node.is_honest) {
            statements.extend(strategy.act(node, ledger, &mut context));
            if ledger.height() > 0 && context.random.chance(strategy.noise) {
                // Anybody can resend a transaction, or sign a copy of its payload.
                let age = context.random.below(ledger.height()) >> context.random.below(8);
                let old = &chain.block(ledger.height() - age).transactions;
                if let Some(old) = old.get(context.random.below(old.len() as u64 + 1) as usize) {
                    let signer = pick(context.random, &[old.member(), node.id]);
                    statements.push((signer, old.payload.clone()));
                }
            }
        }
        statements.extend(self.hostile_place_changes());
        self.coalition_height = self.ledger.height() + 1;
        let mut transactions = Vec::new();
        for (signer, payload) in statements {
            let is_valid = self.ledger.examine(&signer, &payload).is_ok();
            if is_valid {
                self.count(&format!("coalition signed {}", kind(&payload)));
            }
            // Signing is slow, and most invalid transactions only repeat an earlier one.
            if is_valid || self.random.chance(0.05) {
                transactions.push(self.sign(&signer, payload));
            }
        }
        transactions
    }

    fn after_block(&mut self, events: &[LedgerEvent]) {
        let now = self.now;
        if self.coalition_turn.is_none()
            && self.coalition_blocks < COALITION_BLOCKS
            && self.random.chance(0.2)
        {
            let delay = log_uniform(&mut self.random, 1.0, self.scenario.compute_time as f64);
            self.coalition_turn = Some(now + delay as Millis);
            self.coalition_blocks += 1;
        }
        if self.scenario.strategy.floods.contains(&(self.ledger.height() + 1)) {
            let hostile = self.nodes.iter().filter(|node| !node.is_honest);
            let floods: Vec<_> = hostile.flat_map(|node| flood(node.key(), &self.ledger)).collect();
            self.chain.flood(now, &floods);
        }
        self.events.extend(events.iter().map(|event| (now, *event)));
        if events.contains(&LedgerEvent::Finished) {
            self.usage = self.nodes.iter().map(|node| node.trainer.usage).collect();
        }
        self.steer(events);
        self.steer_volunteers(events);
        self.start_needed_trainers();
        self.keep_faults_tolerable();
        if self.faults < self.scenario.faults && self.is_time_to_disturb(0.08) {
            self.faults += 1;
            self.inject_fault();
        }
    }

    /// Whether a fault or an amendment follows this block, which usually has the given chance.
    pub fn is_time_to_disturb(&mut self, chance: f64) -> bool {
        match self.scenario.disturbs_disputes {
            true => self.ledger.spans().disputes().next().is_some() && self.random.chance(0.2),
            false => self.random.chance(chance),
        }
    }

    fn count_block(&mut self, before: &Ledger, events: &[LedgerEvent]) {
        let ledger = self.ledger.clone();
        let pending = ledger.pending();
        self.count("blocks");
        if !ledger.is_finished()
            && pending.iter().next().is_some()
            && ledger.missing().is_empty()
            && !pending.has_quorum(ledger.charter())
        {
            self.count("blocks below quorum with nobody to wait for");
        }
        if ledger.is_history_full() {
            self.count("history full");
        }
        if ledger.charter().model_size < before.charter().model_size {
            self.count("rollbacks across a growth");
        }
        if before.is_finished() && !ledger.is_finished() {
            self.count("runs resumed after their end");
        }
        if ledger.members().total_places() < before.members().total_places() {
            self.count("places withdrawn");
        }
        for event in events {
            self.count_late_and_volunteer_work(event);
            if let Some(what) = self.describe(before, event) {
                self.count(&what);
            }
        }
    }

    fn count_late_and_volunteer_work(&mut self, event: &LedgerEvent) {
        match *event {
            LedgerEvent::SpanAttested { span, .. } if self.truth.is_late(&span) => {
                self.count("late spans attested");
            }
            LedgerEvent::SpanChallenged { span, .. } if self.truth.is_late(&span) => {
                self.count("late spans challenged");
            }
            LedgerEvent::RoundClosed { round } => {
                for update in self.truth.closed[round as usize].updates.clone() {
                    let whose = if self.is_honest(&update.member) { "honest" } else { "hostile" };
                    if update.receipt.round < round {
                        self.count(&format!("{whose} late updates"));
                    }
                    if update.place.is_some() {
                        self.count(&format!("{whose} volunteer updates"));
                    }
                    if update.weight < BATCH_WEIGHT {
                        self.count("capped volunteer updates");
                    }
                }
            }
            _ => {}
        }
    }

    /// The name under which the coverage counts an event.
    fn describe(&self, before: &Ledger, event: &LedgerEvent) -> Option<String> {
        let whose = |id: &PeerId| if self.is_honest(id) { "honest" } else { "hostile" };
        Some(match event {
            LedgerEvent::MemberLeft { member } if self.is_volunteer(member) => {
                format!("{} volunteer left", whose(member))
            }
            LedgerEvent::MemberJoined { member, .. } if self.is_volunteer(member) => return None,
            LedgerEvent::Convicted(it) => format!("{} {:?}", whose(&it.member), it.offence),
            LedgerEvent::ReceiptAdded { member, .. } => {
                let old = before.pending().get(before.members().by_key(member)?.seat)?;
                format!("{} receipt replaced", if old.is_late { "late" } else { whose(member) })
            }
            LedgerEvent::Reinstated { member } => format!("{} Reinstated", whose(member)),
            LedgerEvent::MemberLeft { member } => format!("{} MemberLeft", whose(member)),
            _ => kind(event),
        })
    }

    /// An honest operator signs a transaction, if the newest ledger accepts it.
    pub fn submit(&mut self, signer: PeerId, payload: Payload) {
        if self.ledger.examine(&signer, &payload).is_ok() {
            self.chain.submit(self.now, self.sign(&signer, payload));
        }
    }

    fn trace(&self, events: &[LedgerEvent]) {
        if !*super::IS_TRACING {
            return;
        }
        let name = |id: &PeerId| self.node_of.get(id).map_or("?".to_owned(), usize::to_string);
        let block = self.chain.last_block().transactions.iter();
        let block: Vec<_> =
            block.map(|it| format!("{}:{}", name(&it.member()), kind(&it.payload))).collect();
        let whose = if self.chain.is_hostile(self.chain.last_block()) { " (hostile)" } else { "" };
        let time = self.now as f64 / 1000.0;
        let height = self.ledger.height();
        println!("{time:>10.1} s  block {height}{whose}: {}", block.join(" "));
        for event in events.iter().filter(|it| !matches!(it, LedgerEvent::ReceiptAdded { .. })) {
            let named = self.node_of.iter().fold(format!("{event:?}"), |text, (id, index)| {
                text.replace(&format!("{id:?}"), &index.to_string())
            });
            println!("{:14}{named}", "");
        }
    }
}

/// The name of a payload's or an event's variant.
pub fn kind(value: &impl Debug) -> String {
    format!("{value:?}").chars().take_while(char::is_ascii_alphabetic).collect()
}
