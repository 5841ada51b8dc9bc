//! Honest operators who amend their federation at arbitrary moments. They approve amendments, and
//! their nodes' local policy backs these.

use std::collections::BTreeSet;

use neuroshard_base::crypto::Hash;
use neuroshard_protocol::{
    Amendment, Amount, BlobRef, ByzantineFraction, Charter, Corpora, DataChange, DataSource,
    Economy, Grant, LearningRate, LedgerEvent, Member, MemberChange, Offence, Seat,
};

use super::scenario::{Scenario, pick};
use super::work::digest;
use super::world::World;

/// The most by which an amendment multiplies H.
const MAX_STRETCH: u64 = 3;
/// The most datasets that an amendment mixes.
const MAX_DATASETS: u64 = 2;

/// What the honest operators have decided.
#[derive(Default)]
pub struct Operators {
    /// The IDs of the amendments that they have approved, and that were not accepted since.
    pub authorized: BTreeSet<Hash>,
    /// Those of them that are still valid.
    approved: Vec<Amendment>,
    /// The invitees before this index in the scenario are invited, or have joined.
    invited: usize,
    /// How many random amendments they have drawn.
    drawn: u32,
}

impl Scenario {
    /// A charter whose bounds on storage and time also hold after any of the amendments below.
    pub fn widest_charter(&self) -> Charter {
        let mut charter = self.rules.first_charter.clone();
        if self.amendments > 0 {
            charter.inner_steps *= MAX_STRETCH;
            let sources = (0..MAX_DATASETS).map(|index| source(index, Seat(0)));
            charter.corpora = Corpora::Unnamed(sources.collect());
        }
        charter
    }
}

impl World {
    /// All honest operators approve an amendment.
    pub fn approve(&mut self, amendment: Amendment) {
        if !self.operators.approved.contains(&amendment) {
            self.operators.approved.push(amendment);
        }
        self.update_policies();
    }

    /// Whether an amendment is valid, and leaves the honest members in control.
    pub fn is_acceptable(&self, amendment: &Amendment) -> bool {
        self.ledger.charter_after(amendment).is_ok_and(|charter| self.is_sound(&charter))
    }

    /// What the operators do after a block.
    pub fn steer(&mut self, events: &[LedgerEvent]) {
        let mut chance = 0.06;
        for event in events {
            match event {
                LedgerEvent::Amended { id, .. } => {
                    self.operators.authorized.remove(id);
                    self.operators.approved.retain(|amendment| amendment.id() != *id);
                }
                LedgerEvent::Convicted(it) if it.offence == Offence::TimedOut => {
                    // Only the operators can tell an absent trainer from a staller.
                    let is_honest = self.is_honest(&it.member);
                    let decide =
                        if is_honest { Amendment::reinstatement } else { Amendment::removal };
                    self.approve(decide(it.seat));
                }
                // These invite a rollback or an extension.
                LedgerEvent::ModelGrown { .. } | LedgerEvent::Finished => chance = 0.5,
                _ => {}
            }
        }
        self.operators.approved.retain(|amendment| self.ledger.charter_after(amendment).is_ok());
        if self.operators.invited < self.nodes.len() && self.random.chance(0.1) {
            let founders = self.scenario.members.iter().filter(|it| it.is_founder).count();
            self.operators.invited = self.operators.invited.max(founders) + 1;
        }
        if self.operators.drawn < self.scenario.amendments && self.is_time_to_disturb(chance) {
            let amendment = self.draw_amendment();
            if self.is_acceptable(&amendment) {
                self.operators.drawn += 1;
                self.approve(amendment);
            }
        }
        self.update_policies();
    }

    /// Hands the approved amendments to the honest nodes. A default invitation needs the approval
    /// of only more than a third of the votes if the others' policy allows these.
    fn update_policies(&mut self) {
        let invitation = self.invitation();
        let default = Grant::TRAINER;
        let is_automatic = self.scenario.policy.backs_invitations
            && invitation.iter().flat_map(|it| it.join.values()).all(|grant| *grant == default);
        let mut hosts = BTreeSet::new();
        for node in self.honest_validators() {
            if !self.ledger.members().includes_honest(|it| hosts.contains(&it.key)) {
                hosts.insert(node.id);
            }
        }
        let all = self.operators.approved.iter().chain(&invitation);
        self.operators.authorized.extend(all.map(Amendment::id));
        for node in self.nodes.iter_mut().filter(|node| node.is_honest) {
            let mut approved = self.operators.approved.clone();
            approved
                .extend(invitation.clone().filter(|_| !is_automatic || hosts.contains(&node.id)));
            if node.inventory.policy.approved != approved {
                node.change_inventory().policy.approved = approved;
            }
        }
    }

    /// The invitation of the first invitee that has not joined.
    fn invitation(&self) -> Option<Amendment> {
        let has_joined = |index: usize| {
            self.events.iter().any(|(_, event)| {
                matches!(event, LedgerEvent::MemberJoined { member, .. }
                    if self.node_of[member] == index)
            })
        };
        let mut invited = self.scenario.members.iter().take(self.operators.invited).enumerate();
        let (index, setup) = invited
            .find(|(index, it)| !it.is_founder && !it.is_volunteer && !has_joined(*index))?;
        let invitation = self.ledger.invitation(self.nodes[index].id, setup.grant);
        self.is_acceptable(&invitation).then_some(invitation)
    }

    fn draw_amendment(&mut self) -> Amendment {
        let ledger = self.ledger.clone();
        let charter = ledger.charter();
        let first = self.scenario.rules.first_charter.clone();
        let members: Vec<_> = ledger.members().iter().copied().collect();
        let member = pick(&mut self.random, &members);
        let mut amendment = Amendment { rollback: self.draw_rollback(), ..Amendment::default() };
        let doubted = ledger.model_history().map(|it| it.doubted_work(ledger.open_round()));
        if let Some(seat) = doubted.unwrap_or_default().first().map(|work| work.doubt.seat)
            && ledger.height().is_multiple_of(2)
        {
            amendment.keep.insert(seat, ledger.doubted_until(seat).unwrap());
        }
        let random = &mut self.random;
        let places = self.scenario.members[self.node_of[&member.key]].grant.places;
        if places > 0 && random.chance(0.5) {
            let places = Some(random.below(u64::from(places) + 1) as u16);
            amendment.members.entry(member.seat).or_default().places = places;
            amendment.volunteer_percent = Some(pick(random, &[10, 25]));
            return amendment;
        }
        let kind = if ledger.is_finished() && random.chance(0.5) { 0 } else { random.below(16) };
        match kind {
            0 | 1 => amendment.total_batches = Some(1 + random.below(2 * first.total_batches)),
            2 => amendment.lr = Some(LearningRate::new(1e-4)),
            3 => amendment.inner_steps = Some(1 + random.below(MAX_STRETCH * first.inner_steps)),
            4 => amendment.audit_percent = Some(pick(random, &[0, 2, 100])),
            5 => {
                let datasets = 0..1 + random.below(MAX_DATASETS);
                amendment.data =
                    DataChange::Mixture(datasets.map(|it| source(it, member.seat)).collect());
            }
            6 => {
                let fraction = ByzantineFraction(pick(random, &[0, 500, 1000]));
                amendment.byzantine_fraction = Some(fraction);
            }
            7 => {
                let round_pay = Amount(first.economy.round_pay.0 * (1 + random.below(8)) / 4);
                amendment.economy = Some(Economy { round_pay, ..charter.economy });
            }
            8 => amendment.model_size = Some(charter.model_size + 1),
            9 => amendment.remove = [member.seat].into(),
            _ => amendment.members = [(member.seat, self.draw_change(&member))].into(),
        }
        amendment
    }

    /// Sometimes the initial state or a restore point that an honest node can serve, if no other
    /// rollback is open.
    fn draw_rollback(&mut self) -> Option<u64> {
        let points = self.ledger.restore_points().iter().filter(|(round, point)| {
            let mut nodes = self.honest_validators();
            nodes.any(|node| node.inventory.snapshots.get(round) == Some(&point.snapshot.blob))
        });
        let points: Vec<_> = points.map(|(round, _)| *round).chain([0]).collect();
        let is_open = self.operators.approved.iter().any(|it| it.rollback.is_some());
        (!is_open && self.random.chance(0.4)).then(|| pick(&mut self.random, &points))
    }

    fn draw_change(&mut self, member: &Member) -> MemberChange {
        let mut change = MemberChange::default();
        match self.random.below(6) {
            0 | 1 => change.key = Some(self.node(&member.key).next_id),
            2 | 3 => change.votes = Some(pick(&mut self.random, &[0, 1, 12, 30])),
            4 => change.shares = Some(pick(&mut self.random, &[0, 1, 3, 8])),
            _ => change.is_private = Some(!member.grant.is_private),
        }
        change
    }
}

fn source(index: u64, contributor: Seat) -> DataSource {
    let bundle = BlobRef { hash: digest(&("dataset", index)), size_bytes: 100 };
    DataSource { bundle, weight: 1 + index as u32, contributor }
}
