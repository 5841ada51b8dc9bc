use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::time::Duration;

use neuroshard_base::crypto::PeerId;
use neuroshard_diloco::history::OuterStep;
use neuroshard_protocol::participant::{CheckOutcome, CheckResult};
use neuroshard_protocol::{
    AcceptedUpdate, Amendment, BlobRef, ClosedRound, Conviction, Ledger, LedgerEvent, Offence,
    Payload, SpanId, UpdateReceipt, WorkResult,
};
use tempfile::TempDir;

use super::*;
use crate::short_id;
use crate::test_ledger::{founded, key};

const FEDERATION: Hash = Hash([7; 32]);

/// A ledger of three members, of which the first is the only validator, and that member's log.
struct Run {
    dir: TempDir,
    ledger: Ledger,
    log: WorkLog,
    /// Whether the node sees the blocks.
    is_online: bool,
    /// Every event so far, with the ledgers before and after its block.
    events: Vec<(LedgerEvent, Ledger, Ledger)>,
}

impl Run {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let log = WorkLog::open(dir.path(), FEDERATION, key(0)).unwrap();
        let ledger = founded(&[(1, 1), (0, 1), (0, 1)]);
        Self { dir, ledger, log, is_online: true, events: Vec::new() }
    }

    fn apply(&mut self, statements: &[(u8, Payload)]) {
        let before = self.ledger.clone();
        let statements = statements.iter().map(|(index, payload)| (key(*index), payload));
        for event in self.ledger.apply_unsigned(Hash([0; 32]), statements) {
            if self.is_online {
                self.log.note_event(&event, &before, &self.ledger, short_id);
            }
            self.events.push((event, before.clone(), self.ledger.clone()));
        }
    }

    /// Closes a round with these updates: the author, the round, and the first round of the span.
    fn close(&mut self, updates: &[(u8, u64, u64)]) {
        let round = self.ledger.open_round();
        let publish =
            |&(author, round, first): &_| (author, Payload::Receipt(receipt(round, first)));
        self.apply(&Vec::from_iter(updates.iter().map(publish)));
        let mut receipts = Vec::from_iter(self.ledger.pending().iter().map(|(_, it)| it.id));
        receipts.sort();
        let held = Payload::Held { round, receipts, scales: Vec::new() };
        self.apply(&[(0, held), (0, Payload::Late { round })]);
        assert_eq!(self.ledger.rounds().closed(round).unwrap().updates.len(), updates.len());
    }

    /// Notes an event that would take a whole audit to bring about.
    fn note(&mut self, event: LedgerEvent) {
        self.log.note_event(&event, &self.ledger, &self.ledger, short_id);
        self.events.push((event, self.ledger.clone(), self.ledger.clone()));
    }

    fn attest(&mut self, author: u8, first: u64) {
        let span = SpanId { first, author: key(author) };
        self.note(LedgerEvent::SpanAttested { span, auditor: key(0) });
    }

    fn convict(&mut self, index: u8, round: u64, offence: Offence) {
        let seat = Seat(index.into());
        let member = key(index);
        let conviction = Conviction { seat, member, round, offence, proof: None, forfeited: 1 };
        self.note(LedgerEvent::Convicted(conviction));
    }

    fn restart(&mut self) {
        self.log = WorkLog::open(self.dir.path(), FEDERATION, key(0)).unwrap();
    }

    /// One letter for each cell of each row.
    fn picture(&self) -> Vec<String> {
        let letter = |cell| match cell {
            RoundCell::Unknown => '?',
            RoundCell::Absent => '-',
            RoundCell::Used => 'u',
            RoundCell::Replayed => 'R',
            RoundCell::DownWeighted => 'd',
            RoundCell::ProvenFalse => 'X',
        };
        let text = |row: &WorkRow| row.cells().into_iter().map(letter).collect();
        self.log.history.rows.iter().map(text).collect()
    }
}

fn receipt(round: u64, span_start: u64) -> UpdateReceipt {
    let update = BlobRef { hash: Hash([round as u8; 32]), size_bytes: 1 };
    let execution_key = Some(key(9));
    UpdateReceipt {
        round,
        span_start,
        outer_state: Hash([2; 32]),
        batches: 1,
        requested_batches: 1,
        largest_size: 0,
        result: WorkResult { update, losses: vec![0], execution_key, epsilon_millionths: None },
    }
}

/// Four rounds. The last member's updates for rounds 1 and 2 are late, and count in 2 and 3.
fn run_with_late_updates() -> Run {
    let mut run = Run::new();
    run.close(&[(0, 0, 0), (1, 0, 0), (2, 0, 0)]);
    run.close(&[(0, 1, 0), (1, 1, 0)]);
    run.close(&[(0, 2, 0), (1, 2, 2), (2, 1, 1)]);
    run.close(&[(0, 3, 0), (1, 3, 2), (2, 2, 2)]);
    assert_eq!(run.picture(), ["uuuu", "uuuu", "u-uu"]);
    run
}

#[test]
fn an_attestation_marks_the_rounds_that_have_counted_its_span() {
    let mut run = run_with_late_updates();
    run.attest(1, 0);
    run.attest(2, 2);
    // A second auditor replays nothing new.
    run.attest(1, 0);
    assert_eq!(run.picture(), ["uuuu", "RRuu", "u-uR"]);
    let totals = run.log.totals(&run.ledger);
    assert_eq!((totals.replayed_tokens, totals.tokens, totals.missed_rounds), (3, 11, 0));
}

#[test]
fn only_a_proof_or_a_concession_makes_a_round_false() {
    let mut run = run_with_late_updates();
    for offence in [Offence::TimedOut, Offence::DoubleVote, Offence::FalseChallenge] {
        run.convict(0, 1, offence);
    }
    run.convict(1, 3, Offence::Conceded);
    run.convict(2, 1, Offence::FalseTraining);
    let step = OuterStep { outvoted: vec![key(2)], skipped: None };
    for round in [2, 3] {
        run.log.add_outer_step(&run.ledger, round, &step);
    }
    assert_eq!(run.picture(), ["uuuu", "uuuX", "u-Xd"]);
    run.note(LedgerEvent::RolledBack { cancelled: 4, to: 3 });
    assert_eq!([0, 1].map(|end| run.log.history.model.first_round(Seat(2), end)), [None, Some(0)]);
    let left = run.log.history.convicted_work(&run.log.history.model.rounds(5));
    let has_false_update = Vec::from_iter(left.iter().map(|work| work.has_false_update()));
    assert_eq!(has_false_update, [false, false, false, false, true], "even if down-weighted");
    assert_eq!(left[4].rounds_in_model, [0..1, 2..3]);
    assert_eq!(run.picture(), ["uuuu-", "uuuX-", "u-Xd-"]);
    // The ledger has none of them, as if it had forgotten them.
    run.restart();
    assert_eq!(run.log.convictions(&run.ledger, &BTreeMap::new(), short_id).len(), 5);
}

#[test]
fn a_convicted_member_cannot_rename_its_conviction() {
    let mut run = run_with_late_updates();
    run.convict(2, 1, Offence::FalseTraining);
    for name in ["mallory", "alice"] {
        run.log.add(&Entry::Row { row: 2, owner: RowOwner::Member(Seat(2)), name: name.into() });
        let convictions = run.log.convictions(&run.ledger, &BTreeMap::new(), short_id);
        assert_eq!(convictions[0].name, "mallory");
        run.restart();
    }
}

#[test]
fn missed_rounds_are_unknown_and_count_as_not_replayed() {
    let mut run = Run::new();
    run.close(&[(0, 0, 0), (1, 0, 0)]);
    run.is_online = false;
    run.close(&[(0, 1, 0), (1, 1, 0)]);
    run.close(&[(0, 2, 0)]);
    run.is_online = true;
    run.close(&[(0, 3, 0)]);
    run.attest(1, 0);
    assert_eq!(run.picture(), ["u??u", "R??-", "-??-"]);
    let totals = run.log.totals(&run.ledger);
    assert_eq!((totals.replayed_tokens, totals.tokens, totals.missed_rounds), (1, 6, 2));
}

#[test]
fn a_removed_member_keeps_its_row_and_is_not_absent_afterwards() {
    let mut run = Run::new();
    run.close(&[(0, 0, 0), (2, 0, 0)]);
    let amendment = Box::new(Amendment::removal(Seat(2)));
    let height = run.ledger.next_height();
    run.apply(&[(0, Payload::Back { amendment, is_backed: true, height })]);
    run.close(&[(0, 2, 2)]);
    assert_eq!(run.picture(), ["u-u", "---", "u-"]);
}

#[test]
fn a_crash_and_repeated_blocks_change_nothing() {
    let mut run = run_with_late_updates();
    run.attest(1, 0);
    run.convict(2, 1, Offence::FalseUpdate);
    let history = run.log.history.clone();
    let path = run.dir.path().join(WORK_FILE);
    let whole = fs::read(&path).unwrap();

    // A power cut can leave zeros, and a kill can leave half a line.
    let garbage = [&vec![0; 100_000], &b"\n{\"kind\":\"round\",\"rou"[..]].concat();
    File::options().append(true).open(&path).unwrap().write_all(&garbage).unwrap();
    run.restart();
    assert_eq!(run.log.history, history);
    for length in (0..whole.len()).step_by(37).chain([whole.len()]) {
        fs::write(&path, &whole[..length]).unwrap();
        run.restart();
        for (event, before, after) in &run.events {
            run.log.note_event(event, before, after, short_id);
        }
        assert_eq!(run.log.history, history, "{length}");
        assert_eq!(fs::read(&path).unwrap(), whole, "{length}");
    }

    // The ledger still has the round whose block was stored just before the crash.
    run.is_online = false;
    run.close(&[(0, 4, 4)]);
    run.restart();
    run.log.recover(&run.ledger, 4);
    assert_eq!(run.picture(), ["uuuuu", "RRuu-", "u-Xu-"]);
    let whole = fs::read(&path).unwrap();
    assert!(WorkLog::open(run.dir.path(), Hash([8; 32]), key(0)).unwrap().history.rows.is_empty());
    let mut files = fs::read_dir(run.dir.path()).unwrap().map(|it| fs::read(it.unwrap().path()));
    assert!(files.any(|bytes| bytes.unwrap() == whole));
}

#[test]
fn a_damaged_header_costs_no_other_line() {
    let mut run = run_with_late_updates();
    let path = run.dir.path().join(WORK_FILE);
    let whole = fs::read_to_string(&path).unwrap();
    let damaged = whole.replacen('{', "z", 1);
    fs::write(&path, &damaged).unwrap();
    run.restart();
    assert_eq!(fs::read_to_string(&path).unwrap(), whole);
    assert_eq!(fs::read_to_string(path.with_added_extension("damaged")).unwrap(), damaged);

    let newer = whole.replacen(r#""version":1"#, r#""version":2"#, 1);
    fs::write(&path, &newer).unwrap();
    let error = WorkLog::open(run.dir.path(), FEDERATION, key(0)).err().unwrap();
    assert!(neuroshard_base::diagnostic::Diagnose::diagnose(&error).is_from_other_release());
    assert_eq!(fs::read_to_string(&path).unwrap(), newer);
}

#[test]
fn volunteers_share_a_bounded_number_of_rows_with_their_hosts_checks() {
    let mut run = Run::new();
    run.close(&[(0, 0, 0)]);
    let first = run.ledger.rounds().closed(0).unwrap().clone();
    // In each round, new volunteers hold all places.
    let volunteer = |round: u64, index: u16| PeerId::from_index(100 * round + u64::from(index));
    let closed = |round: u64| {
        let update = |index: u16| AcceptedUpdate {
            member: volunteer(round, index),
            seat: Seat(100 * round as u32 + u32::from(index)),
            place: Some(PlaceId { host: Seat(0), index }),
            receipt: receipt(round, round),
            ..first.updates[0].clone()
        };
        let mut closed = ClosedRound { updates: (0..40).map(update).collect(), ..first.clone() };
        closed.updates.sort_by_key(|update| update.member);
        closed.plan.round = round;
        closed
    };
    for round in 1..4 {
        run.log.add_round(&run.ledger, round, Some(&closed(round)), |_| true);
    }
    assert_eq!(run.log.history.rows.len(), 3 + MAX_PLACE_ROWS + 1);

    let own_row = |index| run.log.history.row(RowOwner::Place(PlaceId { host: Seat(0), index }));
    let alone = (0..40).find(|index| own_row(*index).is_some()).unwrap();
    let shared = (0..40).find(|index| own_row(*index).is_none()).unwrap();
    let failed = CheckOutcome::Failed { round: 3 };
    for (round, outcome) in [(1, CheckOutcome::Passed), (3, failed)] {
        for index in [alone, shared] {
            let span = SpanId { first: round, author: volunteer(round, index) };
            let result = CheckResult {
                span,
                end: round + 1,
                outcome: outcome.clone(),
                time: Duration::ZERO,
            };
            run.log.add_check(&run.ledger, &result, &[closed(round)]);
        }
    }
    let mut checked = run.picture();
    checked.retain(|row| row.contains('X'));
    checked.sort();
    assert_eq!(checked, ["RuX", "uuX"]);
    let totals = run.log.totals(&run.ledger);
    assert_eq!((totals.checked_tokens, totals.volunteer_tokens, totals.tokens), (1, 120, 121));
}

#[test]
fn a_long_run_stays_small_on_disk_and_in_memory() {
    let mut run = Run::new();
    for row in 0..64 {
        let owner = RowOwner::Member(Seat(row as u32));
        run.log.add(&Entry::Row { row, owner, name: format!("member-{row}") });
    }
    let counted = Counted { updates: 64, tokens: 1 << 30, ..Counted::default() };
    let round = |round| Entry::Round { round, cells: "u".repeat(64), counted };
    (0..1000).for_each(|number| run.log.add(&round(number)));
    assert!(fs::metadata(run.dir.path().join(WORK_FILE)).unwrap().len() < 1000 * 170);

    for number in [MAX_ROUNDS as u64 + 500, 1 << 60, u64::MAX] {
        run.log.add(&round(number));
        assert!(run.log.history.rows[0].marks.len() <= MAX_ROUNDS);
    }
    assert_eq!(run.log.history.rows[0].first_round, 1 << 60);
}

#[test]
fn a_log_decides_what_is_clean_unless_it_has_missed_rounds_of_the_model() {
    let mut run = run_with_late_updates();
    run.convict(1, 2, Offence::Conceded);
    // Nobody has challenged its own work.
    run.convict(2, 1, Offence::TimedOut);
    run.restart();
    let doubted = |run: &Run| {
        let history = run.log.model_history(&run.ledger);
        let work = history.doubted_work(run.ledger.open_round());
        Vec::from_iter(work.iter().map(|it| (it.doubt.seat.0, it.first_round, it.is_certain)))
    };
    assert_eq!(doubted(&run), [(1, 0, true)]);
    run.is_online = false;
    run.close(&[(0, 4, 4), (1, 4, 4)]);
    assert_eq!(doubted(&run), [(1, 0, false)]);

    for (is_online, expected) in [(false, vec![(1, 0, false)]), (true, Vec::new())] {
        run.is_online = is_online;
        let amendment = Box::new(Amendment::rollback(0));
        let height = run.ledger.next_height();
        run.apply(&[(0, Payload::Back { amendment, is_backed: true, height })]);
        assert_eq!(doubted(&run), expected);
    }
}
