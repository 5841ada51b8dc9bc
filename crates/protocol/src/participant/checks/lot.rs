//! Weighted reservoir sampling of one update (Chao 1982, Biometrika 69).
//!
//! An update with the pay w joins a lot with the pay W, and replaces the held one with a chance of
//! w / (W + w). So for each update, the lot's pay times its chance of being held stays w. That is
//! true whatever joins later and whenever the lot closes, even if an attacker knows what is held.

use std::collections::BTreeMap;

use neuroshard_base::crypto::{Domain, Hash};
use serde::{Deserialize, Serialize};

use crate::transaction::encode;
use crate::{AcceptedUpdate, Amount, BlobRef, CodeKind, Ledger, SpanId};

/// Some counted updates, of which one is held.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Lot {
    pub updates: u64,
    /// What the host has received for them.
    pub pay: Amount,
    pub held: HeldUpdate,
}

/// The update that a check replays, with the earlier ones of its span.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HeldUpdate {
    pub span: SpanId,
    /// The round after the one that has counted it.
    pub end: u64,
    /// The snapshot from which to reach the span; 0: the initial state.
    pub snapshot: u64,
}

impl Lot {
    /// Adds an update that `round` has counted to the lot for its `kind`.
    pub fn add(
        lots: &mut BTreeMap<CodeKind, Self>,
        kind: CodeKind,
        seed: &Hash,
        round: u64,
        update: &AcceptedUpdate,
    ) {
        let span = SpanId { first: update.receipt.span_start, author: update.member };
        let new = HeldUpdate { span, end: round.saturating_add(1), snapshot: 0 };
        let lot = lots.entry(kind).or_insert(Self { updates: 0, pay: Amount(0), held: new });
        lot.updates += 1;
        lot.pay.0 = lot.pay.0.saturating_add(update.pay.0);
        // A federation without pay still wants its cheaters dismissed.
        let (part, whole) =
            if lot.pay.0 > 0 { (update.pay.0, lot.pay.0) } else { (1, lot.updates) };
        // A restart repeats this number, so a crash gives nobody a second chance.
        let random = Hash::digest(Domain::Ledger, &encode(&(seed, round, update.seat)));
        let random = u128::from_le_bytes(random.0.first_chunk().copied().unwrap_or_default());
        if random % u128::from(whole) < u128::from(part) {
            lot.held = new;
        }
    }
}

impl HeldUpdate {
    /// Moves on to the newest of the node's snapshots before the span. That one may still have been
    /// on its way when the update counted. Returns whether there was a newer one.
    pub fn find_snapshot(&mut self, ledger: &Ledger, stored: &BTreeMap<u64, BlobRef>) -> bool {
        let is_right = |(round, blob): &(&u64, &BlobRef)| {
            ledger.rounds().agreed_snapshot(**round).is_none_or(|agreed| agreed.blob == **blob)
        };
        let newest = stored.range(..=self.span.first).rev().find(is_right).map_or(0, |(n, _)| *n);
        let is_newer = newest > self.snapshot;
        self.snapshot = self.snapshot.max(newest);
        is_newer
    }
}
