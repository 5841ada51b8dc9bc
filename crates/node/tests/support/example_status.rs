//! A status for the unit tests of this crate, of the dashboard and of the command line.

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_diloco::spool::{NextSize, PoolMachine, PoolStatus};
use neuroshard_node::{
    AuditsStatus, AwaitedPart, ChecksStatus, FundsStatus, HeldoutLoss, LossStatus, MarginStatus,
    MemberStatus, NodePhase, NodeProcess, NodeStatus, OwnContribution, OwnWork, RoundStatus,
    RoundWait, Standing, ToleranceStatus, VolunteerEntry, WorkTotals,
};
use neuroshard_protocol::participant::CheckCounts;
use neuroshard_protocol::{Amount, Seat, VolunteerTotals};

/// A test status: four members with hostile names after three rounds, one of them disconnected and
/// one Byzantine.
pub(super) fn example() -> NodeStatus {
    let id = PeerId::from_index;
    let margin = MarginStatus { members: 4, offline: 1, byzantine: 1, essential: Vec::new() };
    NodeStatus {
        time: 1_000_003,
        started: 999_990,
        federation: Hash([7; 32]),
        federation_name: "<script>".into(),
        model: "1 M parameters".into(),
        process: NodeProcess::default(),
        member: id(1),
        seat: Seat(1),
        has_volunteered: false,
        page: None,
        port: 4919,
        phase: NodePhase::Training,
        hosting: None,
        checks: Some(example_checks()),
        volunteer_totals: VolunteerTotals { updates: 12, public_updates: 5 },
        has_trainer: true,
        pool: Some(example_pool()),
        has_untrusted_ledger: false,
        stalled_seconds: None,
        lost_file: None,
        archive: None,
        failure: None,
        incident: None,
        losses: LossStatus::default(),
        height: 12,
        amendments: 0,
        tolerance: ToleranceStatus { consensus: margin.clone(), training: margin },
        round: 3,
        missing: vec![(id(4), AwaitedPart::Receipt)],
        members: vec![
            member(1, "an\"na\n", None),
            member(2, "<script>alert(1)</script>", Some("10.0.0.2:4919")),
            member(3, "<!-- sections -->", Some("10.0.0.3:4919")),
            member(4, "david", None),
        ],
        wait: RoundWait::Stragglers,
        counted_tokens: 27_000,
        total_tokens: 90_000,
        max_rounds: None,
        stops_at: None,
        outer_state: Some(Hash([2; 32])),
        max_update_bytes: 1 << 20,
        missing_snapshot_bytes: 0,
        audits: AuditsStatus::default(),
        next_round: 3,
        proposals: Vec::new(),
        convictions: Vec::new(),
        convicted_work: Vec::new(),
        rounds_in_model: Vec::new(),
        fraud: None,
        work: WorkTotals::default(),
        contribution: CONTRIBUTION,
        statement: None,
        funds: FundsStatus { balance: Amount(5_000_000), ..FundsStatus::default() },
        heldout: Some(example_heldout()),
        rounds: (0..3).map(example_round).collect(),
        events: Vec::new(),
    }
}

fn example_heldout() -> HeldoutLoss {
    HeldoutLoss { rounds: 2, loss: Some(1.5), sources: [("books".into(), 1.25)].into() }
}

const CONTRIBUTION: OwnContribution = OwnContribution {
    updates: 3,
    tokens: 9000,
    others_tokens: 18_000,
    replayed_tokens: 4500,
    computed_seconds: 4.5,
    waited_seconds: 1.5,
};

fn example_checks() -> ChecksStatus {
    let volunteer = VolunteerEntry {
        id: PeerId::from_index(9),
        name: "<script>erin".into(),
        tokens: Some(7000),
        passed_checks: 2,
        failed_checks: 0,
        is_barred: false,
        paid: Amount(600_000),
        owed: Amount(100_000),
    };
    ChecksStatus {
        counts: CheckCounts { passed: 2, failed: 1, void: 0 },
        owed: volunteer.owed,
        balance: Amount(500_000),
        record: vec![volunteer],
        ..ChecksStatus::default()
    }
}

/// Two stages and a spare machine.
fn example_pool() -> PoolStatus {
    let machine = |(name, layers): (&str, _)| PoolMachine {
        name: name.into(),
        memory_bytes: 96 << 20,
        layers,
        round_trip_ms: 12.4,
    };
    PoolStatus {
        machines: [("desk", 0..5), ("<script>lap\ntop", 5..6), ("attic", 0..0)].map(machine).into(),
        parameters: 1_000_000,
        largest_parameters: Some(1_500_000),
        next: Some(NextSize { parameters: 2_250_000, missing_bytes: Some(80 << 20) }),
    }
}

fn example_round(round: u64) -> RoundStatus {
    let id = PeerId::from_index;
    RoundStatus {
        round,
        time: 1_000_000 + round,
        seconds: 2.0,
        is_timed: true,
        was_training: true,
        lr: 0.001,
        loss: Some(3.0 - round as f64),
        tokens: 9000,
        own: Some(OwnWork {
            tokens: 3000,
            model_size: 0,
            batches_per_step: 2,
            loss: Some(2.5),
            epsilon: None,
            batch_seconds: Some(0.25),
            computed_seconds: 1.5,
            waited_seconds: 0.5,
        }),
        counted: vec![id(1), id(2)],
        down_weighted: Vec::new(),
        refused: vec![(id(3), "it is <b>far</b>".into())],
        skipped: None,
        outer_state: Some(Hash([round as u8; 32])),
        grown_to: None,
    }
}

fn member(index: u64, name: &str, route: Option<&str>) -> MemberStatus {
    MemberStatus {
        id: PeerId::from_index(index),
        name: name.into(),
        seat: Seat(index as u32),
        standing: Standing::Active,
        votes: 1,
        shares: 2,
        is_volunteer: false,
        place: None,
        is_private: false,
        audit_rate: 0.5,
        funds: FundsStatus { deposit: Amount(index * 5_000_000), ..FundsStatus::default() },
        is_training: index != 4,
        is_unaudited: index == 3,
        last_update: Some(if route.is_some() || index == 1 { 2 } else { 0 }),
        epsilon: (index == 2).then_some(0.75),
        route: route.map(str::to_owned),
        is_silent: false,
        is_incompatible: false,
        withholds_vote: false,
        lacks_update: false,
        round_trip: route.map(|_| 0.01),
        reached_us: route.map(|_| 1_000_000),
        version: route.map(|_| "1.2.3".into()),
        received_bytes: 1 << index,
        sent_bytes: 3 << index,
        last_error: route.is_none().then(|| "the peer is silent".into()),
    }
}
