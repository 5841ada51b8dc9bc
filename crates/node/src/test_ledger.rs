//! Small ledgers for tests.

use neuroshard_base::crypto::{Hash, PeerId, SigningKey};
use neuroshard_protocol::{
    Amendment, ByzantineFraction, Charter, DEFAULT_VOLUNTEER_PERCENT, Economy, Grant, GrowthRules,
    Ledger, Members, Payload, Rules,
};

/// The key of the founder on a seat, or of an outsider.
pub(crate) fn key(index: u8) -> PeerId {
    SigningKey::from_secret(&[index; 32]).public_key()
}

/// A new ledger whose founders have these votes and shares.
pub(crate) fn founded(grants: &[(u32, u16)]) -> Ledger {
    let founders = (0..)
        .zip(grants)
        .map(|(index, &(votes, shares))| (key(index), Grant { votes, shares, ..Grant::FOUNDER }));
    let first_charter = Charter {
        number: 0,
        first_round: 0,
        members: Members::founders(founders),
        byzantine_fraction: ByzantineFraction::ZERO,
        model_size: 0,
        lr: None,
        total_batches: 100,
        inner_steps: 1,
        audit_percent: 5,
        volunteer_percent: DEFAULT_VOLUNTEER_PERCENT,
        corpora: Default::default(),
        economy: Economy::default(),
    };
    let rules = Rules {
        federation: Hash([7; 32]),
        first_charter,
        balances: Default::default(),
        volunteer_totals: Default::default(),
        keeps_credits: false,
        outer_state: Hash([2; 32]),
        batch_tokens: 1,
        data: None,
        max_rounds: None,
        span_rounds: 4,
        snapshot_rounds: 4,
        restore_points: 0,
        flags: Default::default(),
        round_ms: 1000,
        max_update_bytes: 100,
        growth: GrowthRules::default(),
        max_members: 8,
        draw_window_s: 60,
        audit_window_s: 600,
    };
    rules.check().unwrap();
    Ledger::new(&rules)
}

/// Applies a block in which the members with these key indices back an amendment.
pub(crate) fn back(ledger: &mut Ledger, backers: &[u8], amendment: &Amendment) {
    let amendment = Box::new(amendment.clone());
    let payload = Payload::Back { amendment, is_backed: true, height: ledger.next_height() };
    ledger.apply_unsigned(Hash([0; 32]), backers.iter().map(|index| (key(*index), &payload)));
}
