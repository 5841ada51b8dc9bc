//! A host's local policy: its line, and whom it seats, replaces and dismisses.

use std::sync::Arc;
use std::time::Duration;

use neuroshard_base::crypto::{Hash, PeerId, SigningKey};
use neuroshard_protocol::CodeKind::{self, Personal, Public};
use neuroshard_protocol::participant::{
    Inventory, LINE_EXPIRY, Line, MAX_PUBLIC_APPLICANTS, Participant, TURN_SPANS,
};
use neuroshard_protocol::{Payload, PlaceApplication, Window};

use super::volunteers::hosting;
use crate::federation::{ALL, Federation, key};
use crate::random::Random;

/// The rounds of a turn, with spans of two rounds.
const TURN: u64 = 2 * TURN_SPANS;

/// Member 0 with its two places. A round takes a second.
struct Host {
    f: Federation,
    participant: Participant,
    inventory: Inventory,
    line: Line,
}

impl Host {
    fn new() -> Self {
        Self {
            f: Federation::new(&hosting()),
            participant: Participant::new(Arc::new(key(0))),
            inventory: Inventory::default(),
            line: Line::default(),
        }
    }

    /// In round 1, with these applicants seated.
    fn with(volunteers: &[(usize, CodeKind)]) -> Self {
        let mut host = Self::new();
        for &(member, kind) in volunteers {
            host.apply(member, kind);
        }
        host.round(&[]);
        assert_eq!(host.seated().len(), volunteers.len());
        host
    }

    fn apply(&mut self, member: usize, kind: CodeKind) {
        let federation = self.f.ledger.rules().federation;
        let application = PlaceApplication::new(&self.f.keys[member], federation, self.f.id(0));
        self.line.ask(application, kind, None).unwrap();
    }

    /// Puts the host's statement about its places into a block.
    fn decide(&mut self) {
        self.inventory.policy.applicants = self.line.applicants();
        let now = Duration::from_secs(self.f.open());
        let orders = self.participant.step(now, &self.f.ledger, &self.inventory);
        for statement in orders.statements {
            if matches!(statement, Payload::Host { .. }) {
                self.f.block([(0, statement)]);
            }
        }
    }

    /// Closes the round with updates of the founders, and of those `workers` that are seated.
    fn close(&mut self, workers: &[usize]) {
        let seated = self.seated();
        let workers = workers.iter().copied().filter(|it| seated.contains(it));
        self.f.round(&Vec::from_iter(ALL.into_iter().chain(workers)));
        self.f.pass(Window::Draw);
        for member in self.seated() {
            self.line.remove(self.f.id(member));
        }
    }

    fn round(&mut self, workers: &[usize]) {
        self.decide();
        self.close(workers);
    }

    fn seated(&self) -> Vec<usize> {
        (4..self.f.keys.len()).filter(|member| self.f.is_member(*member)).collect()
    }

    /// Runs rounds until the volunteers change, and returns how many that took. `works` tells
    /// whether they all deliver in a round.
    fn rounds_until_change(&mut self, works: fn(u64) -> bool) -> Option<u64> {
        let before = self.seated();
        (1..=2 * TURN).find(|_| {
            let workers = if works(self.f.open()) { &before[..] } else { &[] };
            self.round(workers);
            self.seated() != before
        })
    }

    fn expected_rounds(&self) -> Vec<Option<u64>> {
        let kinds = self.line.iter().map(|(_, kind)| kind);
        let turns = self.participant.turns();
        turns.expected_rounds(&self.f.ledger, self.f.member(0), &self.inventory.policy, kinds)
    }

    /// Keeps what a node saves.
    fn restart(&mut self) {
        let saved = borsh::to_vec(self.participant.turns()).unwrap();
        self.participant = Participant::new(Arc::new(key(0)));
        self.participant.restore_turns(borsh::from_slice(&saved).unwrap());
    }
}

/// An application that is good enough for a line, which verifies nothing.
fn application(number: u64) -> PlaceApplication {
    let key = SigningKey::from_secret(&PeerId::from_index(number).0);
    PlaceApplication::new(&key, Hash([0; 32]), PeerId([0; 32]))
}

#[test]
fn a_flood_of_public_keys_is_bounded_and_stays_behind_personal_codes() {
    let mut line = Line::default();
    let mut flood = |keys: std::ops::Range<u64>, network| {
        keys.filter_map(|number| line.ask(application(number), Public, network)).count()
    };
    assert_eq!(flood(0..20, Some(7)), 16);
    assert_eq!(flood(20..300, None), MAX_PUBLIC_APPLICANTS - 16);
    assert_eq!(line.ask(application(1000), Personal, Some(7)), Some(1));
    assert_eq!(line.ask(application(1001), Public, None), None);
    assert_eq!(line.ask(application(3), Public, Some(7)), Some(5));
    // The host has named this key.
    assert_eq!(line.ask(application(3), Personal, Some(7)), Some(2));
    assert_eq!(line.iter().count(), MAX_PUBLIC_APPLICANTS + 1);
}

#[test]
fn the_line_keeps_its_order_through_a_long_restart_and_drops_those_that_stay_away() {
    let mut line = Line::default();
    for number in 0..3 {
        line.ask(application(number), Public, None);
    }
    line.hang_up(application(0).applicant());
    line.expire(Duration::ZERO);
    assert_eq!(line.applicants(), [1, 2].map(|it| (application(it), Public)));

    let mut line: Line = borsh::from_slice(&borsh::to_vec(&line).unwrap()).unwrap();
    let back = 100 * LINE_EXPIRY;
    line.expire(back);
    assert!(line.applicants().is_empty());
    line.expire(back + LINE_EXPIRY / 2);
    assert_eq!([2, 0].map(|it| line.ask(application(it), Public, None)), [Some(3), Some(1)]);
    line.expire(back + LINE_EXPIRY);
    assert_eq!(line.position(application(2).applicant()), Some(2));
}

#[test]
fn only_applicants_that_are_present_get_places() {
    let mut host = Host::new();
    for member in 4..8 {
        host.apply(member, Public);
    }
    host.line.hang_up(host.f.id(4));
    host.round(&[]);
    assert_eq!(host.seated(), [5, 6]);
}

#[test]
fn a_place_passes_on_after_eight_spans_and_only_while_somebody_waits() {
    for kind in [Personal, Public] {
        let mut host = Host::with(&[(4, kind), (5, kind)]);
        for member in 6..9 {
            host.apply(member, kind);
        }
        assert_eq!(host.expected_rounds(), [TURN + 1, TURN + 1, 2 * TURN + 2].map(Some));
        for _ in 0..5 {
            host.round(&[4, 5]);
        }
        host.decide();
        host.restart();
        assert_eq!(host.expected_rounds()[0], Some(TURN - 4));
        assert_eq!(host.rounds_until_change(|_| true), Some(TURN - 4));
        assert_eq!(host.seated(), [6, 7]);

        host.line.hang_up(host.f.id(8));
        assert_eq!(host.rounds_until_change(|_| true), None);
        host.apply(8, kind);
        assert_eq!(host.rounds_until_change(|_| true), Some(1));
    }
}

#[test]
fn a_public_code_never_takes_the_place_of_a_personal_code_or_a_named_key() {
    let mut host = Host::with(&[(4, Personal), (5, Public)]);
    host.inventory.policy.names.insert(host.f.id(5), "bob".into());
    host.apply(6, Public);
    assert_eq!(host.expected_rounds(), [None]);
    assert_eq!(host.rounds_until_change(|_| true), None);
}

/// I8(c), against public keys that apply, leave, work and go offline at random.
#[test]
fn a_personal_code_is_seated_within_two_rounds_whatever_public_keys_do() {
    for seed in 0..12 {
        let mut random = Random::new(seed);
        let mut host = Host::new();
        let arrival = random.below(6);
        while !host.f.is_member(4) {
            assert!(host.f.open() < arrival + 2, "seed {seed}");
            let mut workers = Vec::new();
            for member in 5..host.f.keys.len() {
                match (host.f.is_member(member), random.below(4)) {
                    (false, 0) => host.line.hang_up(host.f.id(member)),
                    (false, _) => host.apply(member, Public),
                    (true, 0) => _ = host.f.block([host.f.leave(member)]),
                    (true, choice) => workers.extend((choice > 1).then_some(member)),
                }
            }
            // At worst, it arrives just after all places have been promised.
            host.decide();
            if host.f.open() == arrival {
                host.apply(4, Personal);
            }
            host.round(&workers);
        }
    }
}

#[test]
fn a_host_dismisses_at_twelve_misses_of_sixteen_after_the_download() {
    let dismissal = |download_rounds, works| {
        let mut host = Host::with(&[(4, Public)]);
        host.inventory.policy.download_time = Duration::from_secs(download_rounds);
        host.rounds_until_change(works)
    };
    assert_eq!(dismissal(0, |_| false), Some(13));
    assert_eq!(dismissal(10, |_| false), Some(22));
    assert_eq!(dismissal(100, |round| round == 2), Some(15));
    assert_eq!(dismissal(0, |round| round % 4 == 1), Some(17));
    assert_eq!(dismissal(0, |round| round % 16 < 5), None);
}

#[test]
fn an_unused_place_passes_sooner_if_somebody_waits() {
    let mut host = Host::with(&[(4, Personal), (5, Personal)]);
    host.apply(6, Public);
    assert_eq!(host.rounds_until_change(|_| false), Some(5));

    // The time for the download protects nobody that is not even connected.
    let mut host = Host::with(&[(4, Public), (5, Public)]);
    host.inventory.policy.download_time = Duration::MAX;
    host.inventory.policy.offline.insert(host.f.id(5));
    host.round(&[]);
    assert_eq!(host.seated(), [4, 5]);
    host.apply(6, Public);
    host.round(&[]);
    assert_eq!(host.seated(), [4, 6]);
}

#[test]
fn a_failed_check_or_a_revoked_code_ends_a_seat_and_bars_the_key() {
    let mut host = Host::with(&[(4, Personal), (5, Public)]);
    host.inventory.failed_checks.insert(host.f.id(4));
    host.inventory.policy.revoked.insert(host.f.id(5));
    host.round(&[4, 5]);
    assert!(host.seated().is_empty());
    host.apply(4, Personal);
    host.apply(6, Public);
    host.round(&[]);
    assert_eq!(host.seated(), [6]);
    host.inventory.failed_checks.clear();
    host.round(&[6]);
    assert_eq!(host.seated(), [4, 6]);
}
