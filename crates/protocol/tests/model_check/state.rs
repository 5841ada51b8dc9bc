//! A state of the model: the real ledger, and what the properties must remember besides.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_protocol::participant::Policy;
use neuroshard_protocol::{Ledger, LedgerEvent, Party, PayReason, Seat, Window};

use crate::scope::FAULTY;
use crate::steps::Statement;
use crate::world::World;

/// The audit ticks that an honest member may let pass before a move: two audit windows.
pub const MOVE_TIME: u32 = 8;

#[derive(Clone, BorshSerialize, BorshDeserialize)]
pub struct State {
    pub ledger: Ledger,
    pub ghost: Ghost,
}

/// History variables. They are kept apart from the ledger's own accounts of time and pay, so that
/// the properties do not trust what they check.
#[derive(Clone, Default, BorshSerialize, BorshDeserialize)]
pub struct Ghost {
    /// The audit ticks that have passed for each honest member's oldest move, and for each verdict
    /// on an honest member's proof. The key is the transcript's hash, and whether there is a proof.
    waits: BTreeMap<(Hash, bool), u32>,
    /// Each member's training pay by round, from its oldest unsettled span on.
    pub unsettled_pay: BTreeMap<(Seat, u64), u64>,
    /// The first round of the oldest span that the last slashing ended, among those that a
    /// restore point preceded.
    pub slashed_round: Option<u64>,
    /// The statements of volunteers in the open round.
    pub volunteer_statements: u8,
}

impl State {
    pub fn new(world: &World) -> Self {
        Self { ledger: Ledger::new(&world.rules), ghost: Ghost::default() }
    }

    /// What identifies it in the search: 128 bits, so that collisions are negligible.
    pub fn fingerprint(&self) -> u128 {
        let bytes = borsh::to_vec(&(self.ledger.projection(), &self.ghost)).unwrap();
        u128::from_le_bytes(*Hash::digest(Domain::Ledger, &bytes).0.first_chunk().unwrap())
    }

    /// The most audit ticks for which the honest members have owed a move or a verdict.
    pub fn longest_wait(&self) -> u32 {
        self.ghost.waits.values().copied().max().unwrap_or(0)
    }

    /// Whether the run has finished, with every span settled, every sanction accepted, every
    /// removed member's record deleted and every deposit paid out.
    pub fn is_complete(&self) -> bool {
        let ledger = &self.ledger;
        ledger.is_finished()
            && ledger.spans().iter().next().is_none()
            && ledger.supply().deposited == 0
            && ledger.members().iter().all(|member| !member.is_removed())
            && Policy::default().wanted(ledger).is_empty()
    }

    /// The state after a block, and the block's events.
    pub fn after(&self, world: &World, block: &[Statement]) -> (Self, Vec<LedgerEvent>) {
        let members = self.ledger.members();
        let signed = block.iter().filter_map(|(seat, it)| Some((members.get(*seat)?.key, it)));
        let mut ledger = self.ledger.clone();
        let events = ledger.apply_unsigned(self.ledger.last_block(), signed);
        let ghost = Ghost {
            waits: self.waits_after(world, &ledger),
            unsettled_pay: self.unsettled_pay_after(&ledger, &events),
            slashed_round: self.slashed_round(&events).or(self.ghost.slashed_round),
            volunteer_statements: self.volunteer_statements_after(&ledger, block),
        };
        (Self { ledger, ghost }, events)
    }

    fn volunteer_statements_after(&self, next: &Ledger, block: &[Statement]) -> u8 {
        if next.open_round() > self.ledger.open_round() {
            return 0;
        }
        let signers = block.iter().filter_map(|(seat, _)| self.ledger.members().get(*seat));
        self.ghost.volunteer_statements + signers.filter(|it| it.is_volunteer()).count() as u8
    }

    fn waits_after(&self, world: &World, next: &Ledger) -> BTreeMap<(Hash, bool), u32> {
        let ticks = next.clocks().ticks(Window::Audit) - self.ledger.clocks().ticks(Window::Audit);
        let spans = next.spans();
        let moves =
            world.scope.honest_seats().filter_map(|it| spans.owed_moves(it).first().copied());
        let proofs = spans.disputes().filter(|game| {
            game.proof.is_some() && spans.party_seat(&game.id, Party::Challenger) != Some(FAULTY)
        });
        let keys = moves.chain(proofs).map(|game| (game.hash, game.proof.is_some()));
        keys.map(|key| (key, self.ghost.waits.get(&key).unwrap_or(&0) + ticks as u32)).collect()
    }

    fn unsettled_pay_after(
        &self,
        next: &Ledger,
        events: &[LedgerEvent],
    ) -> BTreeMap<(Seat, u64), u64> {
        let mut pay = self.ghost.unsettled_pay.clone();
        for event in events {
            if let LedgerEvent::Paid { member, reason: PayReason::Training { round }, amount } =
                event
            {
                pay.insert((next.members().by_key(member).unwrap().seat, *round), *amount);
            }
        }
        pay.retain(|(seat, round), _| next.spans().by_author(*seat).any(|it| it.0.first <= *round));
        pay
    }

    fn slashed_round(&self, events: &[LedgerEvent]) -> Option<u64> {
        let ledger = &self.ledger;
        events.iter().find(|event| matches!(event, LedgerEvent::Convicted(_)))?;
        let mut rounds = ledger.spans().by_author(FAULTY).map(|(id, _)| id.first);
        rounds.find(|round| ledger.restore_points().range(..=round).next().is_some())
    }
}
