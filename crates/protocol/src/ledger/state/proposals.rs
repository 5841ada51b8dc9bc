//! The amendments that members back.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::Hash;

use crate::{Amendment, Members, Seat, Seats};

/// The most amendments that a validator can back at once.
pub const MAX_BACKINGS: usize = 8;

/// An amendment that at least one member backs.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Proposal {
    pub amendment: Amendment,
    pub backers: Seats,
}

impl Proposal {
    /// The votes of its backers, by their current grants.
    pub fn votes(&self, members: &Members) -> u64 {
        members.votes_where(|member| self.backers.contains(&member.seat))
    }
}

/// The open proposals. Each stays backed for as long as it is valid.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Proposals {
    open: BTreeMap<Hash, Proposal>,
    /// For replay protection: the last block with a member's `Back`, with its new key, or with an
    /// accepted amendment on which it could vote.
    used_heights: BTreeMap<Seat, u64>,
    /// The IDs of the amendments that were accepted last, newest last.
    accepted: Vec<Hash>,
}

impl Proposals {
    /// The open proposals, ordered by the IDs of their amendments.
    pub fn iter(&self) -> impl Iterator<Item = &Proposal> + Clone {
        self.open.values()
    }

    pub fn is_backed_by(&self, amendment: &Amendment, seat: Seat) -> bool {
        self.open.get(&amendment.id()).is_some_and(|proposal| proposal.backers.contains(&seat))
    }

    /// The amendments that a member backs.
    pub fn backed_by(&self, seat: Seat) -> impl Iterator<Item = &Amendment> {
        self.iter().filter(move |it| it.backers.contains(&seat)).map(|it| &it.amendment)
    }

    /// The IDs of the last 16 accepted amendments, newest last.
    pub fn accepted(&self) -> &[Hash] {
        &self.accepted
    }

    /// The targets of the rollbacks that more than a third of the votes back.
    pub(crate) fn backed_rollbacks(&self, members: &Members) -> Vec<u64> {
        let is_backed = |it: &&Proposal| members.includes_honest(|m| it.backers.contains(&m.seat));
        self.iter().filter(is_backed).filter_map(|it| it.amendment.rollback).collect()
    }

    pub(crate) fn used_height(&self, seat: Seat) -> u64 {
        self.used_heights.get(&seat).copied().unwrap_or(0)
    }

    pub(crate) fn back(&mut self, seat: Seat, amendment: &Amendment, height: u64) {
        let new = || Proposal { amendment: amendment.clone(), backers: Seats::new() };
        self.open.entry(amendment.id()).or_insert_with(new).backers.insert(seat);
        self.used_heights.insert(seat, height);
    }

    pub(crate) fn withdraw(&mut self, seat: Seat, amendment: &Amendment, height: u64) {
        self.retain_backings(|backer, backed| backer != seat || backed != amendment);
        self.used_heights.insert(seat, height);
    }

    /// Withdraws the backings of a member that has got a key in the block at `height`. A thief may
    /// have signed them.
    pub(crate) fn note_key(&mut self, seat: Seat, height: u64) {
        self.retain_backings(|backer, _| backer != seat);
        self.used_heights.insert(seat, height);
    }

    /// Voids every `Back` that a member has signed up to `height` and that no block has. One that
    /// came too late for its amendment could be replayed once that is valid again.
    pub(crate) fn void_unrecorded(&mut self, seat: Seat, height: u64) {
        self.used_heights.insert(seat, height);
    }

    pub(crate) fn retain_backings(&mut self, keeps: impl Fn(Seat, &Amendment) -> bool) {
        self.open.retain(|_, Proposal { amendment, backers }| {
            backers.retain(|backer| keeps(*backer, amendment));
            !backers.is_empty()
        });
    }

    pub(crate) fn remove(&mut self, id: &Hash) {
        self.open.remove(id);
    }

    /// Removes and returns the first amendment that more than two thirds of the votes back.
    pub(crate) fn take_accepted(&mut self, members: &Members) -> Option<Amendment> {
        let is_accepted = |_: &Hash, proposal: &mut Proposal| {
            members.has_two_thirds(|member| proposal.backers.contains(&member.seat))
        };
        let (id, proposal) = self.open.extract_if(.., is_accepted).next()?;
        if self.accepted.len() >= REMEMBERED {
            self.accepted.remove(0);
        }
        self.accepted.push(id);
        Some(proposal.amendment)
    }

    /// Without the heights that protect against replay.
    pub(crate) fn projected(&self) -> impl BorshSerialize {
        let Self { open, used_heights: _, accepted } = self;
        (open, accepted)
    }

    pub(crate) fn forget(&mut self, seat: Seat) {
        self.used_heights.remove(&seat);
    }
}

/// Enough for a voter to learn the outcome although other amendments have followed.
const REMEMBERED: usize = 16;
