//! The line of applicants, volunteers that come and go, and hostile hosts. An applicant has a node
//! only while it has a seat.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use neuroshard_base::crypto::{PeerId, SigningKey};
use neuroshard_protocol::{
    Amendment, ByzantineFraction, CodeKind, LedgerEvent, Member, Payload, PlaceApplication, PlaceId,
};

use super::adversary::back;
use super::node::Node;
use super::scenario::{MemberSetup, Millis, Scenario, pick};
use super::work::digest;
use super::world::World;
use crate::random::Random;

const NEVER: Millis = Millis::MAX / 2;

#[derive(Clone, Copy, Debug)]
pub struct Applicant {
    /// The index of the member to which it applies. It has the same link and disk.
    pub host: usize,
    pub conduct: Conduct,
    pub speed: f64,
    pub code: CodeKind,
    /// The round in which it first applies.
    pub first_round: u64,
}

impl Applicant {
    /// With the public code of the first member, from the start, and as fast as a founder.
    pub fn public(conduct: Conduct) -> Self {
        Self { host: 0, conduct, speed: 1.0, code: CodeKind::Public, first_round: 0 }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conduct {
    Honest,
    /// Honest, but it soon asks to leave, and then applies again with the same key.
    Visiting,
    /// A key of the coalition that never starts a node.
    Absent,
    /// It follows the coalition's strategy.
    Hostile,
}

/// An applicant in the line, or one that has been in it.
pub struct Entry {
    pub applicant: Applicant,
    key: Arc<SigningKey>,
    pub application: PlaceApplication,
    is_waiting: bool,
}

impl Scenario {
    /// The most members that there are at a time.
    pub fn seats(&self) -> u64 {
        let invited = self.members.iter().filter(|member| !member.is_volunteer);
        invited.map(|member| 1 + u64::from(member.grant.places)).sum()
    }

    /// Grants places, and enough honest weight that aggregation tolerates the coalition with all
    /// of them.
    pub fn draw_places(&mut self, random: &mut Random) {
        let founders = self.rules().first_charter.members;
        let hosts = Vec::from_iter(founders.iter().filter(|it| it.is_validator()));
        let places = 1 + random.below(3);
        for _ in 0..places {
            let host = pick(random, &hosts).seat.0 as usize;
            self.members[host].grant.places += 1;
            for _ in 0..3 {
                use Conduct::{Absent, Honest, Hostile, Visiting};
                let conduct = pick(random, &[Honest, Visiting, Visiting, Absent, Hostile, Hostile]);
                let speed = pick(random, &[0.5, 0.7, 1.0, 4.0]);
                let (code, first_round) = match random.chance(0.2) {
                    true => (CodeKind::Personal, random.below(5)),
                    false => (CodeKind::Public, 0),
                };
                self.applicants.push(Applicant { host, conduct, speed, code, first_round });
            }
        }
        let hostile = founders.shares_where(|it| !self.members[it.seat.0 as usize].is_honest);
        let lacking = (3 * hostile + 2 * places).saturating_sub(founders.total_shares());
        self.members[0].grant.shares += lacking as u16;
        self.rules.flags.has_explicit_fraction = true;
        self.rules.first_charter.byzantine_fraction = ByzantineFraction::THIRD;
        self.rules.first_charter.volunteer_percent = pick(random, &[10, 10, 25, 90]);
        self.policy.download_time = Duration::from_millis(pick(random, &[0, self.compute_time]));
        self.strategy.place_changes = pick(random, &[0.0, 0.1, 0.5]);
        self.strategy.leaving = pick(random, &[0.0, 0.0, 0.05]);
        // Public pay is worth a transfer sooner.
        self.rules.first_charter.economy.transfer_fee.0 /= pick(random, &[1, 100]);
    }
}

impl World {
    pub fn open_line(&mut self) {
        for (position, &applicant) in self.scenario.applicants.iter().enumerate() {
            let key = Arc::new(SigningKey::from_secret(&digest(&("applicant", position)).0));
            let host = self.nodes[applicant.host].id;
            let application = PlaceApplication::new(&key, self.scenario.rules.federation, host);
            self.line.push(Entry { applicant, key, application, is_waiting: true });
        }
        self.tell_hosts();
    }

    /// The applicants of a host with a new key apply again.
    pub fn renew_applications(&mut self, host: usize) {
        let federation = self.scenario.rules.federation;
        for entry in self.line.iter_mut().filter(|entry| entry.applicant.host == host) {
            entry.application = PlaceApplication::new(&entry.key, federation, self.nodes[host].id);
        }
        self.tell_hosts();
    }

    /// The applicants ask their hosts, whose real lines decide who may wait.
    fn tell_hosts(&mut self) {
        let open = self.ledger.open_round();
        for entry in self.line.iter().filter(|it| it.is_waiting && it.applicant.first_round <= open)
        {
            let line = self.lines.entry(entry.applicant.host).or_default();
            line.ask(entry.application.clone(), entry.applicant.code, None);
        }
        for (host, line) in &self.lines {
            let node = &mut self.nodes[*host];
            let applicants = line.applicants();
            if node.inventory.policy.applicants != applicants {
                node.change_inventory().policy.applicants = applicants;
            }
        }
    }

    fn entry(&mut self, id: PeerId) -> Option<&mut Entry> {
        self.line.iter_mut().find(|entry| entry.application.applicant() == id)
    }

    /// Gives a new member a node with an empty disk, if it is an applicant.
    pub fn start_volunteer(&mut self, id: PeerId) {
        let Some(entry) = self.entry(id) else { return };
        entry.is_waiting = false;
        let Applicant { host, conduct, speed, code, .. } = entry.applicant;
        let key = entry.key.clone();
        self.lines.entry(host).or_default().remove(id);
        if code == CodeKind::Personal {
            self.count("personal codes seated");
        }
        let is_honest = matches!(conduct, Conduct::Honest | Conduct::Visiting);
        if let Some(&index) = self.node_of.get(&id) {
            self.count("volunteers seated again");
            self.nodes[index] = Node::new(&self.scenario, index, key.clone(), &self.ledger);
        } else {
            let index = self.nodes.len();
            self.scenario.members.push(MemberSetup {
                is_honest,
                is_founder: false,
                is_volunteer: true,
                grant: self.ledger.members().by_key(&id).unwrap().grant,
                speed,
                first_wait: Some(0),
                ..self.scenario.members[host]
            });
            self.nodes.push(Node::new(&self.scenario, index, key.clone(), &self.ledger));
            self.chain.add_node(id, is_honest);
            self.register_keys(index);
        }
        let index = self.node_of[&id];
        match conduct {
            Conduct::Absent => self.nodes[index].crash(NEVER),
            _ => self.chain.join(self.now, index, key),
        }
        self.count(&format!("volunteers seated: {conduct:?}"));
        self.tell_hosts();
    }

    /// Stops the nodes of former volunteers, and lets visitors leave.
    pub fn steer_volunteers(&mut self, events: &[LedgerEvent]) {
        for event in events {
            if let LedgerEvent::MemberLeft { member } = *event
                && let Some(entry) = self.entry(member)
            {
                entry.is_waiting =
                    matches!(entry.applicant.conduct, Conduct::Visiting | Conduct::Hostile);
                let index = self.node_of[&member];
                self.nodes[index].lose_disk(self.now, NEVER);
                self.chain.crash(index);
            }
        }
        let changes_line = |event: &LedgerEvent| {
            matches!(event, LedgerEvent::MemberLeft { .. } | LedgerEvent::RoundClosed { .. })
        };
        if events.iter().any(changes_line) {
            self.tell_hosts();
        }
        let ledger = self.ledger.clone();
        for member in ledger.members().iter().filter(|member| member.is_volunteer()) {
            let chance = match self.entry(member.key).unwrap().applicant.conduct {
                Conduct::Visiting => 0.05,
                Conduct::Hostile => self.scenario.strategy.leaving,
                Conduct::Honest | Conduct::Absent => 0.0,
            };
            if self.random.chance(chance) {
                self.submit(member.key, back(&ledger, Amendment::removal(member.seat), true));
            }
        }
    }

    /// Lets each host find its own transfers in the newest block.
    pub fn record_transfers(&mut self) {
        let height = self.ledger.height();
        for transaction in self.chain.last_block().transactions.clone() {
            let node = &mut self.nodes[self.node_of[&transaction.member()]];
            if node.is_honest && matches!(transaction.payload, Payload::Transfer { .. }) {
                node.checking.transfers.insert(height, transaction.payload);
                self.count("volunteers paid");
            }
        }
    }

    /// What the hostile hosts sign for the next block.
    pub fn hostile_place_changes(&mut self) -> Vec<(PeerId, Payload)> {
        let ledger = self.ledger.clone();
        let mut statements = Vec::new();
        for host in ledger.members().iter().filter(|member| member.grant.places > 0) {
            if !self.is_honest(&host.key)
                && self.random.chance(self.scenario.strategy.place_changes)
            {
                statements.push((host.key, self.arbitrary_places(host)));
            }
        }
        statements
    }

    /// Seats any keys that have ever applied, and dismisses anybody. Most of that is valid.
    fn arbitrary_places(&mut self, host: &Member) -> Payload {
        let Self { ledger, line, random, node_of, .. } = self;
        let members = ledger.members();
        let is_known = |it: &&Entry| it.applicant.host == node_of[&host.key] || random.chance(0.05);
        let known = Vec::from_iter(line.iter().filter(is_known));
        let mut admit = BTreeMap::new();
        for index in 0..=host.grant.places {
            let place = PlaceId { host: host.seat, index };
            let is_held = members.iter().any(|member| member.place == Some(place));
            if (members.is_granted(place) && !is_held) || random.chance(0.05) {
                admit.insert(
                    index,
                    (
                        pick(random, &known).application.clone(),
                        pick(random, &[CodeKind::Personal, CodeKind::Public]),
                    ),
                );
            }
        }
        let dismissed = members.iter().filter(|member| {
            let is_own = member.place.is_some_and(|place| place.host == host.seat);
            random.chance(if is_own { 0.3 } else { 0.02 })
        });
        let dismiss = dismissed.map(|member| member.seat).collect();
        Payload::Host { round: ledger.open_round(), admit, dismiss }
    }
}
