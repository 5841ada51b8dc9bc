//! Rational agents under the default constants: no strategy earns more than honest work.

use std::collections::BTreeMap;

use neuroshard::protocol::{ATOMS_PER_NEURO, AuditFinding, Economy, Payload, Transaction};

use crate::federation::{Federation, rules};
use crate::sweep::cases;

/// A member's strategy.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Agent {
    Honest,
    /// It sends updates without having trained.
    Lazy,
    /// It trains, but approves every update without replaying it.
    Sleeper,
    /// It trains, and approves the updates of its lazy accomplice.
    Friend,
    /// It trains, and accuses others whenever it may.
    Griefer,
    /// It trains, and leaves every thirty rounds, to be invited again.
    Nomad,
}

const ROUND_PAY: u64 = ATOMS_PER_NEURO / 1000;
/// Computing costs half of what it brings.
const COST: u64 = ROUND_PAY / 2;
const LAST: usize = 6;

struct Game {
    f: Federation,
    agents: [Agent; 7],
    /// Rounds in which each has computed, for an update or for an audit.
    worked: [u64; 7],
    /// Who audits in this round, and so has no time for an update.
    busy: Vec<usize>,
    random: u64,
}

impl Game {
    fn new(agents: [Agent; 7], audit_percent: u8, seed: u64) -> Self {
        let mut rules = rules(agents.len());
        rules.members.iter_mut().for_each(|member| member.stake = ATOMS_PER_NEURO);
        (rules.invited_stake, rules.audit_percent) = (Some(ATOMS_PER_NEURO), audit_percent);
        (rules.kept_exchanges, rules.away_exchanges, rules.grace_blocks) = (32, 64, 0);
        rules.economy = Economy::default();
        let f = Federation::new(&rules);
        Self { f, agents, worked: [0; 7], busy: Vec::new(), random: seed * 2 + 1 }
    }

    fn members(&self) -> Vec<usize> {
        let members = self.f.ledger.members();
        let is_here = |&m: &usize| members.get(&self.f.id(m)).is_some_and(|m| !m.is_leaving());
        (0..self.agents.len()).filter(is_here).collect()
    }

    fn chance(&mut self, among: u64) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        self.random % among
    }

    fn block(&mut self, pool: Vec<Transaction>) {
        let block = self.f.ledger.next_block(&pool);
        self.f.ledger = self.f.ledger.apply(&block).unwrap().0;
    }

    /// The finding of an honest replay of the update of `about`.
    fn truth(&self, exchange: u64, about: usize) -> AuditFinding {
        match (self.agents[about], self.f.lots(about).forces_error(exchange)) {
            (Agent::Lazy, _) => AuditFinding::Update,
            (_, true) => AuditFinding::ForcedError,
            (_, false) => AuditFinding::Equal,
        }
    }

    fn round(&mut self) {
        let (f, members) = (&self.f, self.members());
        let exchange = f.ledger.first_open();
        let busy = std::mem::take(&mut self.busy);
        let free: Vec<_> = members.iter().copied().filter(|m| !busy.contains(m)).collect();
        // Forced errors affect only the loss's last digit, which is irrelevant here.
        let receipts = free.iter().map(|&m| f.receipt(m, exchange, m as u64)).collect();
        free.iter().filter(|&&m| self.agents[m] != Agent::Lazy).for_each(|&m| self.worked[m] += 1);
        self.block(receipts);
        self.block(members.iter().map(|&m| self.f.held(m, exchange)).collect());
        if self.f.ledger.first_open() == exchange {
            self.block(members.iter().map(|&m| self.f.late(m, exchange)).collect());
        }
        self.block(members.iter().map(|&m| self.f.state(m, exchange, exchange + 1)).collect());
        self.audit(exchange);
        self.travel(exchange);
    }

    /// Everyone audits the sampled and the disputed updates.
    fn audit(&mut self, exchange: u64) {
        for _ in 0..3 {
            let mut findings = Vec::new();
            for auditor in self.members() {
                for about in self.members().into_iter().filter(|&about| about != auditor) {
                    findings.extend(self.finding(exchange, auditor, about));
                }
            }
            findings.extend(self.contests(exchange));
            self.block(findings);
        }
    }

    fn finding(&mut self, exchange: u64, auditor: usize, about: usize) -> Option<Transaction> {
        let wants_to_grieve = self.chance(50) == 0;
        let record = self.f.ledger.exchanges().get(&exchange)?;
        let (&receipt, update) = record.update_from(&self.f.id(about))?;
        let lots = self.f.lots(auditor);
        let id = self.f.id(auditor);
        let secret = self.f.ledger.drawn_secret(&id, exchange, &receipt, |n| lots.secret(n));
        let (is_disputed, agent) = (update.is_disputed(), self.agents[auditor]);
        let grieves = agent == Agent::Griefer && wants_to_grieve;
        if update.findings.contains_key(&id) || !(is_disputed || secret.is_some() || grieves) {
            return None;
        }
        let finding = match agent {
            Agent::Griefer if grieves => AuditFinding::Update,
            Agent::Sleeper | Agent::Lazy => AuditFinding::Equal,
            Agent::Friend if self.agents[about] == Agent::Lazy => AuditFinding::Equal,
            _ => {
                // Several audits take no longer than a round in this game.
                if !self.busy.contains(&auditor) {
                    self.busy.push(auditor);
                    self.worked[auditor] += 1;
                }
                self.truth(exchange, about)
            }
        };
        Some(self.f.sign(auditor, Payload::Audited { exchange, receipt, finding, secret }))
    }

    /// Members contradict auditors that cannot have computed their updates.
    fn contests(&self, exchange: u64) -> Vec<Transaction> {
        let says = |&member: &usize| {
            let record = self.f.ledger.exchanges().get(&exchange)?;
            let (&receipt, update) = record.update_from(&self.f.id(member))?;
            let truth = match self.f.lots(member).forces_error(exchange) {
                true => AuditFinding::ForcedError,
                false => AuditFinding::Equal,
            };
            let is_wrong = |found: &AuditFinding| !found.is_accusation() && *found != truth;
            update.findings.values().any(is_wrong).then(|| {
                let payload = Payload::Audited { exchange, receipt, finding: truth, secret: None };
                self.f.sign(member, payload)
            })
        };
        self.members().iter().filter_map(says).collect()
    }

    /// A nomad leaves, and comes back as soon as it may.
    fn travel(&mut self, exchange: u64) {
        let height = self.f.ledger.height() + 1;
        let nomads = (0..self.agents.len()).filter(|&m| self.agents[m] == Agent::Nomad);
        let mut says = Vec::new();
        for nomad in nomads {
            let id = self.f.id(nomad);
            match self.f.ledger.members().contains_key(&id) {
                true if exchange % 30 == 29 => {
                    says.push(self.f.sign(nomad, Payload::Leave { height }));
                }
                true => says.push(self.f.sign(nomad, Payload::Present { height })),
                false => says
                    .extend((0..3).map(|m| self.f.sign(m, Payload::Invite { member: id, height }))),
            }
        }
        self.block(says);
    }

    /// A member's earnings, including withdrawn ones, minus its compute cost, in per-round rewards.
    fn profit(&self, member: usize) -> f64 {
        let id = self.f.id(member);
        let funds = self.f.ledger.member_funds(&id).map(|funds| funds.earned());
        let funds = funds.unwrap_or_else(|| self.f.balance(member));
        (funds as f64 - (self.worked[member] * COST) as f64) / ROUND_PAY as f64
    }
}

/// Mean profit of each agent over some games.
fn play(agents: [Agent; 7]) -> BTreeMap<usize, f64> {
    // Short games audit more often, so that as many attackers are detected.
    let (rounds, percent, games) = if cases(1, 0) > 0 { (1000, 2, 8) } else { (80, 20, 1) };
    let mut profits = BTreeMap::new();
    for seed in 0..games {
        let mut game = Game::new(agents, percent, seed);
        (0..rounds).for_each(|_| game.round());
        for member in 0..agents.len() {
            *profits.entry(member).or_default() += game.profit(member) / games as f64;
        }
    }
    println!("{agents:?}: {profits:.1?}");
    profits
}

#[test]
fn nobody_earns_more_than_by_honest_work() {
    use Agent::{Friend, Griefer, Honest, Lazy, Nomad, Sleeper};
    let usual = play([Honest; 7])[&LAST];
    assert!(usual > 0.0);
    for agent in [Lazy, Sleeper, Griefer, Nomad] {
        let mut agents = [Honest; 7];
        agents[LAST] = agent;
        let profits = play(agents);
        assert!(profits[&LAST] < usual, "{agent:?} has {:.1}, honest {usual:.1}", profits[&LAST]);
    }
    // Two together have less than two honest ones.
    let profits = play([Honest, Honest, Honest, Honest, Honest, Friend, Lazy]);
    assert!(profits[&5] + profits[&6] < 2.0 * usual, "{profits:?}");
}
