//! A simulated network with a virtual clock. It drives any [`Machine`]: a node's code with a
//! simulated disk.
//!
//! Runs are deterministic in the seed. A machine can crash before each effect. Two machines that
//! run honest code may share an identity, which models equivocation ("Twins", Bano et al. 2020).

mod random;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use neuroshard_base::crypto::PeerId;

pub use random::Random;

/// What the network drives.
pub trait Machine {
    type Timer: Copy + Ord;
    type Effect;

    /// Starts, for the first time or after a crash. `random` differs every time. `now` is the time
    /// since the start of the simulation, here and below.
    fn start(&mut self, now: Duration, random: u64) -> Vec<Self::Effect>;
    fn receive(&mut self, now: Duration, from: PeerId, message: &[u8]) -> Vec<Self::Effect>;
    fn timer(&mut self, now: Duration, timer: Self::Timer) -> Vec<Self::Effect>;
    /// Executes an effect, on its own disk or through requests to the network.
    fn perform(&mut self, effect: Self::Effect) -> Vec<Request<Self::Timer>>;
    /// Loses everything but the disk, and there a random part of what was not synced.
    fn crash(&mut self, random: &mut Random);
}

/// What a machine asks of the network.
pub enum Request<Timer> {
    /// To all others.
    Broadcast(Vec<u8>),
    Send(PeerId, Vec<u8>),
    SetTimer(Timer, Duration),
    CancelTimer(Timer),
    /// The machine waits for its disk. What it does next happens later.
    WaitForDisk,
}

/// How messages travel.
#[derive(Clone, Debug)]
pub struct Conditions {
    pub delay: Range<Duration>,
    /// The probabilities of loss, duplication and a bit flip.
    pub loss: f64,
    pub duplicates: f64,
    pub corruption: f64,
    /// The longest time that a disk takes.
    pub disk: Duration,
}

impl Conditions {
    /// A few milliseconds, and nothing is lost.
    pub fn good() -> Self {
        let delay = Duration::from_millis(5)..Duration::from_millis(50);
        Self { delay, loss: 0.0, duplicates: 0.0, corruption: 0.0, disk: Duration::ZERO }
    }
}

pub struct Network<M: Machine> {
    pub machines: Vec<M>,
    pub conditions: Conditions,
    pub random: Random,
    /// The time since the start.
    pub now: Duration,
    pub crashes: u64,
    pub messages: u64,
    nodes: Vec<Node<M::Timer>>,
    /// By time, then in the order of their creation.
    events: BTreeMap<(Duration, u64), Event<M::Timer>>,
    created: u64,
}

/// What the network knows about a machine.
struct Node<Timer> {
    id: PeerId,
    running: bool,
    /// Events for an earlier life are void.
    life: u64,
    /// The event that each timer waits for.
    timers: BTreeMap<Timer, u64>,
    /// The machine crashes after this many more effects.
    effects_left: Option<u64>,
    /// Whom it can send to.
    links: Vec<bool>,
    /// Until then it waits for its disk.
    busy_until: Duration,
}

enum Event<Timer> {
    Start(usize),
    Deliver { from: usize, to: usize, life: u64, message: Vec<u8> },
    Elapsed { node: usize, life: u64, timer: Timer },
}

impl<M: Machine> Network<M> {
    /// A network of machines with these identities. They all start at once.
    pub fn new(seed: u64, machines: Vec<(PeerId, M)>) -> Self {
        let count = machines.len();
        let (ids, machines): (Vec<PeerId>, Vec<M>) = machines.into_iter().unzip();
        let node = |id| Node {
            id,
            running: false,
            life: 0,
            timers: BTreeMap::new(),
            effects_left: None,
            links: vec![true; count],
            busy_until: Duration::ZERO,
        };
        let mut network = Self {
            machines,
            conditions: Conditions::good(),
            random: Random::new(seed),
            now: Duration::ZERO,
            crashes: 0,
            messages: 0,
            nodes: ids.into_iter().map(node).collect(),
            events: BTreeMap::new(),
            created: 0,
        };
        for node in 0..count {
            network.schedule(Duration::ZERO, Event::Start(node));
        }
        network
    }

    /// Connects or separates two machines, in both directions.
    pub fn set_link(&mut self, a: usize, b: usize, connected: bool) {
        self.nodes[a].links[b] = connected;
        self.nodes[b].links[a] = connected;
    }

    /// Connects only the machines for which `connected` is true, and only with each other.
    pub fn set_links(&mut self, mut connected: impl FnMut(usize, usize) -> bool) {
        for a in 0..self.nodes.len() {
            (0..a).for_each(|b| self.set_link(a, b, connected(a, b)));
        }
    }

    /// Lets a machine crash after this many more effects; with `None`, not any more.
    pub fn set_crash(&mut self, node: usize, effects: Option<u64>) {
        self.nodes[node].effects_left = effects;
    }

    /// Lets a machine do something of its own accord, if it runs.
    pub fn act(&mut self, node: usize, body: impl FnOnce(&mut M, Duration) -> Vec<M::Effect>) {
        if self.nodes[node].running {
            let effects = body(&mut self.machines[node], self.now);
            self.perform(node, effects);
        }
    }

    /// Runs until `done`, but at most for `limit`. Returns whether it is done.
    pub fn run(&mut self, limit: Duration, mut done: impl FnMut(&Self) -> bool) -> bool {
        let end = self.now + limit;
        while !done(self) {
            match self.events.first_key_value() {
                Some(((time, _), _)) if *time <= end => self.next_event(),
                _ => {
                    self.now = end;
                    return false;
                }
            }
        }
        true
    }

    pub fn run_for(&mut self, time: Duration) {
        self.run(time, |_| false);
    }

    fn schedule(&mut self, after: Duration, event: Event<M::Timer>) -> u64 {
        self.created += 1;
        self.events.insert((self.now + after, self.created), event);
        self.created
    }

    fn next_event(&mut self) {
        let Some(((time, number), event)) = self.events.pop_first() else { return };
        self.now = time;
        if let Event::Deliver { to: node, .. } | Event::Elapsed { node, .. } = event
            && self.nodes[node].busy_until > time
        {
            self.events.insert((self.nodes[node].busy_until, number), event);
            return;
        }
        match event {
            Event::Start(node) => {
                self.nodes[node].running = true;
                let effects = self.machines[node].start(self.now, self.random.bits64());
                self.perform(node, effects);
            }
            Event::Deliver { from, to, life, message } => {
                // Connections end with a process, and what is on its way with them.
                let node = &self.nodes[to];
                if node.running && node.life == life && self.nodes[from].links[to] {
                    let effects =
                        self.machines[to].receive(self.now, self.nodes[from].id, &message);
                    self.perform(to, effects);
                }
            }
            Event::Elapsed { node, life, timer } => {
                let state = &mut self.nodes[node];
                if state.life == life && state.timers.get(&timer) == Some(&number) {
                    state.timers.remove(&timer);
                    let effects = self.machines[node].timer(self.now, timer);
                    self.perform(node, effects);
                }
            }
        }
    }

    fn perform(&mut self, node: usize, effects: Vec<M::Effect>) {
        for effect in effects {
            match &mut self.nodes[node].effects_left {
                Some(0) => return self.crash(node),
                Some(left) => *left -= 1,
                None => {}
            }
            for request in self.machines[node].perform(effect) {
                self.respond(node, request);
            }
        }
    }

    fn respond(&mut self, node: usize, request: Request<M::Timer>) {
        match request {
            Request::Broadcast(message) => {
                let others: Vec<usize> = (0..self.nodes.len())
                    .filter(|&to| self.nodes[to].id != self.nodes[node].id)
                    .collect();
                others.into_iter().for_each(|to| self.send(node, to, &message));
            }
            Request::Send(peer, message) => {
                let faces: Vec<usize> =
                    (0..self.nodes.len()).filter(|&to| self.nodes[to].id == peer).collect();
                faces.into_iter().for_each(|to| self.send(node, to, &message));
            }
            Request::SetTimer(timer, after) => {
                let life = self.nodes[node].life;
                let number = self.schedule(after, Event::Elapsed { node, life, timer });
                self.nodes[node].timers.insert(timer, number);
            }
            Request::CancelTimer(timer) => {
                self.nodes[node].timers.remove(&timer);
            }
            Request::WaitForDisk => {
                let longest = self.conditions.disk.as_micros() as u64;
                let took = Duration::from_micros(self.random.below(longest + 1));
                let node = &mut self.nodes[node];
                node.busy_until = node.busy_until.max(self.now) + took;
            }
        }
    }

    fn send(&mut self, from: usize, to: usize, message: &[u8]) {
        let Conditions { delay, loss, duplicates, corruption, .. } = self.conditions.clone();
        if !self.nodes[from].links[to] || self.random.chance(loss) {
            return;
        }
        for _ in 0..1 + u32::from(self.random.chance(duplicates)) {
            let mut message = message.to_vec();
            if self.random.chance(corruption) {
                let bit = self.random.below(message.len() as u64 * 8) as usize;
                message[bit / 8] ^= 1 << (bit % 8);
            }
            let spread = (delay.end - delay.start).as_micros() as u64;
            let busy = self.nodes[from].busy_until.saturating_sub(self.now);
            let after = busy + delay.start + Duration::from_micros(self.random.below(spread));
            self.messages += 1;
            let life = self.nodes[to].life;
            self.schedule(after, Event::Deliver { from, to, life, message });
        }
    }

    /// Ends the life of a machine. It starts again within some seconds.
    fn crash(&mut self, node: usize) {
        self.crashes += 1;
        let state = &mut self.nodes[node];
        state.running = false;
        state.life += 1;
        state.timers.clear();
        state.effects_left = None;
        state.busy_until = self.now;
        self.machines[node].crash(&mut self.random);
        let after = Duration::from_millis(1 + self.random.below(8000));
        self.schedule(after, Event::Start(node));
    }
}
