//! The simulator's chain without participants and trainers, for tests of consensus. A second after
//! each block, every node backs or withdraws an amendment of its own, which causes the next block.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use neuroshard_protocol::{Amendment, Ledger, Offence, Payload};

use super::adversary::back;
use super::chain::Chain;
use super::invariants::check_votes;
use super::scenario::{Millis, SECOND, Scenario, node_key};

pub struct Validators {
    pub chain: Chain,
    pub now: Millis,
    /// After the newest block that any node has decided.
    pub ledger: Rc<Ledger>,
    /// What every node backs instead of its own amendment, as long as it can.
    pub approved: Option<Amendment>,
    /// When which hosts start.
    starts: BTreeSet<(Millis, usize)>,
}

impl Validators {
    pub fn new(scenario: &Scenario) -> Self {
        let ledger = Rc::new(Ledger::new(&scenario.rules()));
        let starts = (0..scenario.members.len()).map(|host| (0, host)).collect();
        Self { chain: Chain::new(scenario, &ledger), now: 0, ledger, approved: None, starts }
    }

    /// Validators with one vote each. The `twins` are hostile, and each has a second host. Those
    /// come after all others.
    pub fn with_twins(count: usize, twins: &[usize], seed: u64) -> Self {
        let mut scenario = Scenario::fast(count, seed);
        for twin in twins {
            scenario.members[*twin].is_honest = false;
        }
        let mut validators = Self::new(&scenario);
        for twin in twins {
            validators.starts.insert((0, validators.chain.hosts.len()));
            validators.chain.add_twin(*twin);
        }
        validators
    }

    pub fn honest(count: usize, seed: u64) -> Self {
        Self::with_twins(count, &[], seed)
    }

    pub fn height(&self) -> u64 {
        self.ledger.height()
    }

    /// Runs until `is_done`, but at most for `limit`. Returns whether it is done.
    pub fn run(&mut self, limit: Millis, is_done: impl Fn(&Self) -> bool) -> bool {
        let deadline = self.now + limit;
        while !is_done(self) {
            let start = self.starts.first().map(|(at, _)| *at);
            let next = start.into_iter().chain(self.chain.next_event()).min();
            let Some(next) = next.filter(|at| *at <= deadline) else {
                self.now = deadline;
                return false;
            };
            self.now = next;
            if start == Some(next) { self.start_host() } else { self.step() }
        }
        true
    }

    pub fn run_for(&mut self, time: Millis) {
        self.run(time, |_| false);
    }

    /// Runs until every honest node has the block of this height.
    pub fn run_to(&mut self, height: u64, limit: Millis) -> bool {
        self.run(limit, |validators| {
            let mut honest = validators.chain.hosts.iter().filter(|host| host.is_honest);
            honest.all(|host| host.height() >= Some(height))
        })
    }

    /// The nodes that are convicted of a double vote.
    pub fn convicted(&self) -> BTreeSet<usize> {
        let convictions = self.ledger.convictions().recent().iter();
        let double_votes = convictions.filter(|it| it.offence == Offence::DoubleVote);
        double_votes.map(|it| it.seat.0 as usize).collect()
    }

    /// Checks that no honest node has voted twice or is convicted. The chain itself checks every
    /// block for a fork and for its certificate.
    pub fn check(&self) {
        check_votes(&self.chain);
        for node in self.convicted() {
            assert!(!self.chain.hosts[node].is_honest, "I1: honest node {node} is convicted");
        }
    }

    fn start_host(&mut self) {
        let (_, host) = self.starts.pop_first().unwrap();
        let node = self.chain.hosts[host].twin.map_or(host, |twin| twin.min(host));
        self.chain.start(self.now, host, Arc::new(node_key(node, 0)));
    }

    fn step(&mut self) {
        let Some(step) = self.chain.step() else { return };
        self.chain.broadcasts.clear();
        if let Some(commit) = step.commit {
            self.ledger = commit.ledger;
        }
        if let Some((_, restart_at)) = step.crash {
            self.starts.insert((restart_at, step.node));
        }
        if let Some(statement) = step.ledger.and_then(|it| self.statement(step.node, &it)) {
            self.chain.state(self.now + SECOND, step.node, vec![statement]);
        }
    }

    /// Twins have different amendments, and so propose different blocks.
    fn statement(&self, host: usize, ledger: &Ledger) -> Option<Payload> {
        let id = self.chain.hosts[host].id;
        let seat = ledger.members().by_key(&id)?.seat;
        let approval = self.approved.clone().map(|amendment| back(ledger, amendment, true));
        if let Some(approval) = approval.filter(|it| ledger.examine(&id, it).is_ok()) {
            return Some(approval);
        }
        let amendment = Amendment { inner_steps: Some(10 + host as u64), ..Amendment::default() };
        let is_backed = ledger.proposals().is_backed_by(&amendment, seat);
        Some(back(ledger, amendment, !is_backed))
    }
}
