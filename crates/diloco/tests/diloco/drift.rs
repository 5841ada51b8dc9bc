//! The drift limit: the monitors' votes, and the scale that the ledger makes of them.

use neuroshard_base::crypto::PeerId;
use neuroshard_base::rng::{Address, Purpose, fill_normal};
use neuroshard_diloco::aggregate::{
    Aggregator, Config, DriftMonitor, DriftSampler, Input, RoundLimits, Rule,
};
use neuroshard_diloco::codec::{self, CodecKind, Layout, Update, UpdateId, UpdateReader};
use neuroshard_protocol::participant::UpdateKey;
use neuroshard_protocol::{
    Amendment, CodeKind, Grant, Payload, PlaceApplication, RefusalReason, Rules, UpdateScale,
    Window,
};

use crate::federation::{ALL, Federation, GENESIS, Statement, grant, hash, rules, rules_with};

/// A member's `Held` with the same vote for the updates of all `authors`.
fn vote(f: &Federation, member: usize, authors: &[usize], scale: u8) -> Statement {
    let mut held = f.held(member);
    let Payload::Held { scales, .. } = &mut held.1 else { unreachable!() };
    let id = |author: &usize| f.ledger.pending().get(f.seat(*author)).unwrap().id;
    scales.extend(authors.iter().map(|author| (id(author), UpdateScale(scale))));
    scales.sort();
    held
}

fn agreed(f: &Federation, author: usize) -> u8 {
    f.ledger.rounds().closed(f.open() - 1).unwrap().update_from(&f.id(author)).unwrap().scale.0
}

#[test]
fn a_coalition_cannot_move_a_scale_beyond_the_honest_votes() {
    // Member 0 is Byzantine, and one honest member is too slow to vote. With three members f is 0.
    for (members, false_vote, expected) in [(4, 0, 100), (4, 255, 120), (3, 0, 255)] {
        let mut f = Federation::new(&rules(members));
        f.each(&ALL[..members], Federation::receipt);
        f.each(&[0, 1, 2], |f, m| vote(f, m, &[1], [false_vote, 100, 120][m]));
        assert_eq!((agreed(&f, 1), agreed(&f, 2)), (expected, 255));
    }
}

#[test]
fn votes_are_about_the_statements_own_receipts() {
    let mut f = Federation::new(&rules(4));
    f.each(&ALL, Federation::receipt);
    assert_eq!(f.examine(&vote(&f, 0, &[1, 1], 0)), Err(RefusalReason::ReceiptList));
    let mut held = vote(&f, 0, &ALL, 0);
    let Payload::Held { receipts, .. } = &mut held.1 else { unreachable!() };
    receipts.pop();
    assert_eq!(f.examine(&held), Err(RefusalReason::ReceiptList));
    let mut held = f.held(0);
    let Payload::Held { receipts, .. } = &mut held.1 else { unreachable!() };
    *receipts = vec![hash(1)];
    assert_eq!(f.examine(&held), Err(RefusalReason::UnknownReceipt));
}

/// A federation of four in which member 3 may drift, and all nodes vote like one monitor.
struct Watched {
    f: Federation,
    monitor: DriftMonitor,
    kind: CodecKind,
    /// What member 3 adds to every element of the second tensor, in standard deviations.
    drift: f32,
    /// Whether member 3's updates reach the monitor only after their round has closed.
    is_late: bool,
    /// What happens after every close, before a late update arrives.
    after_close: fn(&mut Federation),
    /// The elements of the second tensor.
    width: usize,
    /// The rounds with updates so far.
    rounds: u64,
}

impl Watched {
    fn new(kind: CodecKind, drift: f32) -> Self {
        let f = Federation::new(&Rules { restore_points: 2, ..rules(4) });
        let monitor = DriftMonitor::new(&Config::default());
        Self {
            f,
            monitor,
            kind,
            drift,
            is_late: false,
            after_close: |_| (),
            width: 4096,
            rounds: 0,
        }
    }

    /// All members push the first tensor the same way, as they do a final norm.
    fn observe(&mut self, key: UpdateKey, member: usize) -> u8 {
        let layout = Layout::new([("norm", 64), ("matrix", self.width)]);
        let mut values = vec![0.0; layout.elements()];
        let seed = member as u64;
        let step = self.rounds;
        fill_normal(Address { seed, purpose: Purpose::Test, step, index: 0 }, 1.0, &mut values);
        values[..64].iter_mut().for_each(|x| *x += 2.0);
        if member == 3 {
            values[64..].iter_mut().for_each(|x| *x += self.drift);
        }
        let codec = codec::Config { kind: self.kind }.codec();
        let id = UpdateId { job: GENESIS, round: key.round, author: key.author };
        let bytes = codec::encode(codec.as_ref(), &layout, &id, &mut values).unwrap();
        let reader = UpdateReader::open(bytes.as_slice(), codec.as_ref(), &layout, &id).unwrap();
        let sample = DriftSampler::new(hash(7)).read(reader).unwrap();
        self.monitor.observe(&self.f.ledger, key, sample).0
    }

    /// Runs `count` rounds with the members on these `seats`, and returns their last scales.
    fn run(&mut self, count: usize, seats: &[usize]) -> Vec<u8> {
        let mut last = Vec::new();
        for _ in 0..count {
            let all = self.f.validators();
            let members = Vec::from_iter(seats.iter().map(|seat| all[*seat]));
            self.f.each(&members, Federation::receipt);
            let mut scales = Vec::new();
            let mut late = None;
            for &seat in seats {
                let update = self.f.ledger.pending().get(self.f.seat(all[seat])).unwrap();
                let id = update.id;
                let key = UpdateKey::new(update.author, &update.receipt);
                if seat == 3 && self.is_late {
                    late = Some(key);
                } else {
                    scales.push((id, UpdateScale(self.observe(key, seat))));
                }
            }
            scales.sort();
            let open = self.f.open();
            self.f.each(&all, |f, m| {
                let mut held = f.held(m);
                let Payload::Held { scales: votes, .. } = &mut held.1 else { unreachable!() };
                votes.clone_from(&scales);
                held
            });
            self.f.offer(all.iter().map(|m| (*m, Payload::Late { round: open })));
            self.f.offer(Vec::from_iter(all.iter().map(|m| self.f.snapshot(*m, open + 1))));
            assert_eq!(self.f.open(), open + 1);
            let mut honest = seats.iter().filter(|seat| **seat != 3 || self.drift == 0.0);
            assert!(honest.all(|m| agreed(&self.f, *m) == 255), "round {open}");
            last = members.iter().map(|m| agreed(&self.f, *m)).collect();
            (self.after_close)(&mut self.f);
            if let Some(key) = late {
                self.observe(key, 3);
            }
            self.rounds += 1;
            self.f.pass(Window::Draw);
        }
        last
    }
}

#[test]
fn only_the_member_that_drifts_is_scaled_down() {
    for kind in [CodecKind::Sign, CodecKind::Int2] {
        let mut watched = Watched::new(kind, 2.0);
        assert!(watched.run(12, &ALL)[3] < 100);
        // A restarted node, or a new one, does not know that yet.
        watched.monitor = DriftMonitor::new(&Config::default());
        assert_eq!(watched.run(1, &ALL)[3], 255);
        assert!(watched.run(8, &ALL)[3] < 100);
    }
}

#[test]
fn an_update_that_arrives_after_the_vote_still_counts() {
    let mut watched = Watched { is_late: true, ..Watched::new(CodecKind::Sign, 2.0) };
    watched.run(10, &ALL);
    watched.is_late = false;
    assert_eq!(watched.run(1, &ALL)[3], 0);
}

/// The scales of a member that drifts, with `after_close` following each round from the tenth on.
fn scales_with(after_close: fn(&mut Federation), is_late: bool) -> Vec<u8> {
    let mut watched = Watched::new(CodecKind::Sign, 2.0);
    watched.run(9, &ALL);
    watched.after_close = after_close;
    watched.is_late = is_late;
    watched.run(2, &ALL);
    watched.is_late = false;
    (0..3).map(|_| watched.run(1, &ALL)[3]).collect()
}

#[test]
fn new_keys_empty_rounds_and_rollbacks_do_not_loosen_the_limit() {
    let replace_key = |f: &mut Federation| {
        let old = f.validators()[3];
        f.replace_key(old, old + 1);
    };
    let roll_back = |f: &mut Federation| {
        let rollback = f.ledger.restore_points().keys().next_back().copied();
        f.amend(&Amendment { rollback, ..Amendment::default() });
    };
    for is_late in [false, true] {
        let undisturbed = scales_with(|_| (), is_late);
        assert!(undisturbed.iter().all(|scale| *scale < 200), "{undisturbed:?}");
        assert_eq!(scales_with(replace_key, is_late), undisturbed);
    }
    // A rollback can prune the last round before the monitor has seen it close.
    let scales = scales_with(roll_back, false);
    assert!(scales.iter().all(|scale| *scale < 100), "{scales:?}");
}

#[test]
fn the_limit_starts_over_when_the_model_grows_or_shrinks() {
    let mut watched = Watched::new(CodecKind::Sign, 2.0);
    for width in [4096, 8192, 4096] {
        watched.width = width;
        assert_eq!(watched.run(1, &ALL)[3], 255);
        assert!(watched.run(8, &ALL)[3] < 100);
    }
}

#[test]
fn members_that_come_and_go_do_not_limit_one_that_stays() {
    for kind in [CodecKind::Sign, CodecKind::Int2] {
        let mut watched = Watched::new(kind, 0.0);
        for members in [[0, 1, 2], [0, 2, 3], [0, 1, 3]] {
            watched.run(10, &members);
        }
    }
}

#[test]
fn the_aggregate_of_equal_updates_is_proportional_to_their_scale() {
    let layout = Layout::new([("matrix", 100)]);
    let codec = codec::Config { kind: CodecKind::Sign }.codec();
    let id = UpdateId { job: GENESIS, round: 0, author: PeerId::from_index(0) };
    let bytes = codec::encode(codec.as_ref(), &layout, &id, &mut [1.0; 100]).unwrap();
    let update = &Update::parse(&bytes, codec.as_ref(), &layout, &id).unwrap();
    let scale = UpdateScale(51);
    let limits = RoundLimits { byzantine_weight: 1, lr_sum: 0.0 };
    let inputs = [0, 1, 2].map(|i| Input {
        peer: PeerId::from_index(i),
        weight: 1,
        scale,
        is_exempt: false,
        update,
    });
    for rule in [Rule::FilteredMean, Rule::Median] {
        let aggregator = Aggregator::new(&Config { rule, ..Config::default() });
        let mut out = [0.0; 100];
        aggregator.aggregate(limits, &layout, &inputs, &mut out).unwrap();
        assert_eq!(out, [0.2; 100]);
    }
}

#[test]
fn a_new_volunteer_inherits_the_drift_of_its_place_even_from_late_updates() {
    let mut w = Watched::new(CodecKind::Int2, 2.0);
    w.f = Federation::new(&rules_with(&[1, 0, 0, 0].map(|places| Grant { places, ..grant(1, 1) })));
    let mut votes = Vec::new();
    for volunteer in [4, 5] {
        let application =
            PlaceApplication::new(&w.f.keys[volunteer], w.f.ledger.rules().federation, w.f.id(0));
        let admit = [(0, (application, CodeKind::Public))].into();
        w.f.block([(0, Payload::Host { round: w.f.open(), admit, dismiss: [].into() })]);
        w.run(1, &[0, 1, 2]);
        for _ in 0..20 {
            let late = w.f.receipt(volunteer);
            let Payload::Receipt(receipt) = &late.1 else { unreachable!() };
            let key = UpdateKey::new(w.f.id(volunteer), receipt);
            w.run(1, &[0, 1, 2]);
            w.f.block([late]);
            votes.push(w.observe(key, 3));
            w.run(1, &[0, 1, 2]);
        }
        w.f.block([w.f.back(volunteer, &Amendment::removal(w.f.seat(volunteer)))]);
        w.f.pass(Window::Draw);
    }
    assert!(votes[0] == 255 && votes[19] < 255 && votes[20] < 255, "{votes:?}");
}
