//! What lies outside the ledger: keys, the true results of training, and the signed parts of
//! statements.

use std::cell::RefCell;
use std::collections::BTreeMap;

use neuroshard_base::crypto::{Hash, PeerId, SigningKey, VrfProof};
use neuroshard_protocol::consensus::{SignedVote, Vote, VoteStep};
use neuroshard_protocol::{
    Amount, AuditFinding, AuditLot, BlobRef, ByzantineFraction, Charter, CodeKind,
    DEFAULT_VOLUNTEER_PERCENT, DataSource, Economy, Grant, GrowthRules, Ledger, Members, Payload,
    PlaceApplication, RuleFlags, Rules, Seat, SnapshotRef, SpanId, Testimony, UpdateReceipt,
    WorkResult,
};

use crate::scope::{FAULTY, HOST, Letter, Scope, Seating, Ticket};

/// The ledger compares outer states only within a round, so one hash serves for all rounds.
pub const TRUE_STATE: Hash = Hash([1; 32]);
pub const OTHER_STATE: Hash = Hash([2; 32]);
pub const TRUE_SNAPSHOT: SnapshotRef = SnapshotRef { blob: blob(1), state: TRUE_STATE };
pub const FALSE_SNAPSHOT: SnapshotRef = SnapshotRef { blob: blob(2), state: OTHER_STATE };
/// In atoms.
pub const ROUND_PAY: u64 = 1000;
/// The index of the key that an amendment can give to a member. The founders' keys precede it.
pub const SPARE_KEY: u32 = 4;

/// The indices of the keys that apply for the place, and the kinds of their codes.
const APPLICANTS: [(u32, CodeKind); 2] = [(6, CodeKind::Public), (7, CodeKind::Personal)];

pub const fn blob(tag: u8) -> BlobRef {
    BlobRef { hash: Hash([tag; 32]), size_bytes: 1 }
}

pub fn key(index: u32) -> SigningKey {
    SigningKey::from_secret(&[index as u8 + 1; 32])
}

/// A scope with its federation. Signatures are cached, because they would dominate the search.
pub struct World {
    pub scope: Scope,
    pub rules: Rules,
    /// The scope's tickets with their proofs.
    pub tickets: Vec<(Ticket, VrfProof)>,
    pub applicants: [(PlaceApplication, CodeKind); 2],
    keys: BTreeMap<PeerId, SigningKey>,
    execution_key: SigningKey,
    true_result: WorkResult,
    testimonies: RefCell<BTreeMap<(PeerId, SpanId, AuditFinding), Testimony>>,
    double_votes: RefCell<BTreeMap<(PeerId, u64), Payload>>,
}

impl World {
    pub fn new(scope: Scope) -> Self {
        let mut candidates = (0..=u16::MAX).map(|attempt| {
            let mut federation = Hash([0; 32]);
            federation.0[..2].copy_from_slice(&attempt.to_le_bytes());
            Some((federation, winning_proofs(&scope, federation)?))
        });
        let (federation, tickets) = candidates.find_map(|it| it).expect("too many tickets");
        let rules = rules(&scope, federation);
        rules.check().unwrap();
        let execution_key = key(SPARE_KEY + 1);
        let true_result = WorkResult {
            update: blob(1),
            losses: vec![1],
            execution_key: Some(execution_key.public_key()),
            epsilon_millionths: None,
        };
        Self {
            scope,
            rules,
            tickets,
            applicants: APPLICANTS.map(|(index, code)| {
                (PlaceApplication::new(&key(index), federation, key(HOST.0).public_key()), code)
            }),
            keys: (0..=SPARE_KEY)
                .chain(APPLICANTS.map(|(index, _)| index))
                .map(key)
                .map(|key| (key.public_key(), key))
                .collect(),
            execution_key,
            true_result,
            testimonies: RefCell::default(),
            double_votes: RefCell::default(),
        }
    }

    /// The result that a receipt of this kind claims.
    pub fn result(&self, kind: Letter) -> WorkResult {
        let result = self.true_result.clone();
        match kind {
            Letter::TrueReceipt => result,
            Letter::FalseUpdate => WorkResult { update: blob(2), ..result },
            _ => WorkResult { losses: vec![2], ..result },
        }
    }

    pub fn receipt(&self, kind: Letter, round: u64, span_start: u64) -> Payload {
        Payload::Receipt(UpdateReceipt {
            round,
            span_start,
            outer_state: if kind == Letter::OtherState { OTHER_STATE } else { TRUE_STATE },
            batches: 1,
            requested_batches: 1,
            largest_size: 0,
            result: self.result(kind),
        })
    }

    /// What an honest replay of a span finds.
    pub fn replay(&self, ledger: &Ledger, id: &SpanId, end: u64) -> AuditFinding {
        let is_false = |round: &u64| {
            let closed = ledger.rounds().closed(*round);
            let update = closed.and_then(|closed| closed.update_from(&id.author));
            update.is_some_and(|update| update.receipt.result != self.true_result)
        };
        match (id.first..end).find(is_false) {
            Some(round) => AuditFinding::Differs { round, result: self.true_result.clone() },
            None => AuditFinding::Correct,
        }
    }

    pub fn testimony(&self, auditor: PeerId, span: SpanId, finding: AuditFinding) -> Payload {
        let mut cache = self.testimonies.borrow_mut();
        let testimony = cache.entry((auditor, span, finding.clone())).or_insert_with(|| {
            Testimony::new(self.rules.federation, auditor, span, finding, &self.execution_key)
        });
        Payload::Audited(testimony.clone())
    }

    pub fn double_vote(&self, offender: PeerId, height: u64) -> Payload {
        let sign = |block| {
            let vote = Vote { height, round: 0, step: VoteStep::Prevote, block };
            SignedVote::new(&self.keys[&offender], self.rules.federation, vote)
        };
        let mut cache = self.double_votes.borrow_mut();
        let report = cache.entry((offender, height)).or_insert_with(|| {
            let evidence = borsh::to_vec(&(sign(None), sign(Some(OTHER_STATE)))).unwrap();
            Payload::DoubleVote { offender, height, evidence }
        });
        report.clone()
    }
}

/// The proofs of the scope's tickets, if the real lottery of this federation draws all of them.
fn winning_proofs(scope: &Scope, federation: Hash) -> Option<Vec<(Ticket, VrfProof)>> {
    let chance = AuditLot::CERTAIN / u64::from(scope.seats() - 1);
    let prove = |ticket: &Ticket| {
        let input = borsh::to_vec(&(federation, ticket.author, ticket.first)).unwrap();
        let (proof, output) = VrfProof::new(&key(ticket.auditor.0), &input);
        AuditLot { input, chance }.is_drawn_by(&output).then_some((*ticket, proof))
    };
    scope.tickets.iter().map(prove).collect()
}

fn rules(scope: &Scope, federation: Hash) -> Rules {
    let founders = (0..scope.seats()).map(|seat| {
        let is_invitee = scope.seating == Seating::ThreeWithInvitee && Seat(seat) == FAULTY;
        let grant = if is_invitee { Grant::TRAINER } else { Grant::FOUNDER };
        let places = (scope.has_place && Seat(seat) == HOST).into();
        (key(seat).public_key(), Grant { places, ..grant })
    });
    let first_charter = Charter {
        number: 0,
        first_round: 0,
        members: Members::founders(founders),
        byzantine_fraction: match scope.seating {
            Seating::Four => ByzantineFraction::THIRD,
            _ => ByzantineFraction::ZERO,
        },
        model_size: 0,
        lr: None,
        total_batches: 1000,
        inner_steps: 1,
        audit_percent: 100,
        volunteer_percent: DEFAULT_VOLUNTEER_PERCENT,
        corpora: Default::default(),
        // One snapshot fills a reserve, so that funds flow within two rounds.
        economy: Economy {
            round_pay: Amount(ROUND_PAY),
            uptime_pay: Amount(20 * ROUND_PAY),
            ..Economy::default()
        },
    };
    Rules {
        federation,
        first_charter,
        balances: BTreeMap::new(),
        volunteer_totals: Default::default(),
        keeps_credits: false,
        outer_state: TRUE_STATE,
        batch_tokens: 1,
        data: Some(DataSource { bundle: blob(3), weight: 1, contributor: Seat(1) }),
        max_rounds: Some(scope.rounds),
        span_rounds: scope.span_rounds,
        snapshot_rounds: 1,
        restore_points: 0,
        flags: RuleFlags { has_explicit_fraction: true, ..RuleFlags::default() },
        round_ms: 0,
        max_update_bytes: 1,
        growth: GrowthRules::default(),
        max_members: 4 + u32::from(scope.has_place),
        draw_window_s: 1,
        audit_window_s: 4,
    }
}
