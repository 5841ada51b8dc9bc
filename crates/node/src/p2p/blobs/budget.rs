//! Bounds the bytes that volunteers download from this node.
//!
//! Keys are free, so a budget belongs to the place and outlasts its holders. It allows the newest
//! outer step, which delays a round for as long as it is missing, and a token bucket for all else.

use std::collections::BTreeMap;
use std::time::Duration;

use neuroshard_base::crypto::{Hash, PeerId};
use tokio::time::Instant;

use super::priority::Priority;

/// What volunteers may download.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlaceLimits {
    /// The volunteers, each with a number that identifies its place.
    pub places: BTreeMap<PeerId, u64>,
    /// What a place may take at full speed, in bytes. Beyond that it gets 16 Mbit/s.
    pub burst_bytes: u64,
    /// The hash and the size of the newest step, if this node serves one.
    pub newest_step: Option<(Hash, u64)>,
}

#[derive(Debug, Default)]
pub(in crate::p2p) struct Budgets {
    limits: PlaceLimits,
    used: BTreeMap<u64, Usage>,
}

#[derive(Debug)]
struct Usage {
    /// The bytes of the newest step.
    step_bytes: u64,
    /// The time by which the rate will have paid for all other bytes.
    paid_at: Instant,
}

impl Budgets {
    /// Replaces the limits. A former volunteer keeps its place's budget while it `is_connected`.
    pub(in crate::p2p) fn set(
        &mut self,
        mut limits: PlaceLimits,
        is_connected: impl Fn(PeerId) -> bool,
    ) {
        let now = Instant::now();
        if limits.newest_step != self.limits.newest_step {
            // What a place has left of one step pays for older ones, so that it can catch up.
            let allowed = self.limits.newest_step.map_or(0, |(_, bytes)| STEP_COPIES * bytes);
            for usage in self.used.values_mut() {
                let left = allowed.saturating_sub(std::mem::take(&mut usage.step_bytes));
                usage.paid_at = usage.paid_at.checked_sub(transfer_time(left)).unwrap_or(now);
            }
        }
        for (&key, &place) in self.limits.places.iter().filter(|(key, _)| is_connected(**key)) {
            limits.places.entry(key).or_insert(place);
        }
        self.used.retain(|_, usage| usage.step_bytes > 0 || usage.paid_at > now);
        self.limits = limits;
    }

    /// The priority of a guest's request for a blob. `None` if its place has to wait.
    pub(super) fn priority(&self, now: Instant, guest: PeerId, blob: Hash) -> Option<Priority> {
        let Some(place) = self.limits.places.get(&guest) else { return Some(Priority::Applicant) };
        let usage = self.used.get(place);
        if self.is_step_due(blob, usage) {
            return Some(Priority::Volunteer);
        }
        let limit = now + transfer_time(self.limits.burst_bytes);
        usage.is_none_or(|usage| usage.paid_at <= limit).then_some(Priority::Applicant)
    }

    /// Charges a guest's place for a range of a blob.
    pub(super) fn charge(&mut self, now: Instant, guest: PeerId, blob: Hash, bytes: u64) {
        let Some(&place) = self.limits.places.get(&guest) else { return };
        let is_step = self.is_step_due(blob, self.used.get(&place));
        let usage = self.used.entry(place).or_insert(Usage { step_bytes: 0, paid_at: now });
        match is_step {
            true => usage.step_bytes += bytes,
            false => usage.paid_at = usage.paid_at.max(now) + transfer_time(bytes),
        }
    }

    fn is_step_due(&self, blob: Hash, usage: Option<&Usage>) -> bool {
        let sent = usage.map_or(0, |usage| usage.step_bytes);
        self.limits
            .newest_step
            .is_some_and(|(hash, bytes)| hash == blob && sent < STEP_COPIES * bytes)
    }
}

fn transfer_time(bytes: u64) -> Duration {
    Duration::from_micros(bytes / BYTES_PER_MICROSECOND)
}

/// A place gets the newest step twice, because ranges can be lost and holders can change.
const STEP_COPIES: u64 = 2;
/// Twice the rate for which a host waits for a new volunteer, so that one whose predecessor has
/// used up the burst still joins in time.
const BYTES_PER_MICROSECOND: u64 = 2;

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;
    const STEP: Hash = Hash([1; 32]);
    const SNAPSHOT: Hash = Hash([2; 32]);

    fn seat(budgets: &mut Budgets, key: u8, step: Hash) -> PeerId {
        let key = PeerId([key; 32]);
        let places = [(key, 7)].into();
        let newest_step = Some((step, 3 * MB));
        budgets.set(PlaceLimits { places, burst_bytes: 10 * MB, newest_step }, |_| true);
        key
    }

    /// The priority of each megabyte that a guest gets before it has to wait.
    fn drain(budgets: &mut Budgets, now: Instant, guest: PeerId, blob: Hash) -> Vec<Priority> {
        let take = || {
            let priority = budgets.priority(now, guest, blob)?;
            budgets.charge(now, guest, blob, MB);
            Some(priority)
        };
        std::iter::from_fn(take).take(100).collect()
    }

    #[test]
    fn a_new_key_inherits_the_budget_of_its_place_and_still_gets_the_newest_step() {
        let budgets = &mut Budgets::default();
        let now = Instant::now() + Duration::from_secs(3600);
        let first = seat(budgets, 1, STEP);
        assert_eq!(drain(budgets, now, first, SNAPSHOT), [Priority::Applicant; 11]);

        let second = seat(budgets, 2, STEP);
        assert_eq!(drain(budgets, now, first, SNAPSHOT), []);
        assert_eq!(drain(budgets, now, second, SNAPSHOT), []);
        assert_eq!(drain(budgets, now, second, STEP), [Priority::Volunteer; 6]);
        assert_eq!(drain(budgets, now + Duration::from_secs(2), second, SNAPSHOT).len(), 4);

        let next_step = Hash([3; 32]);
        seat(budgets, 2, next_step);
        assert_eq!(drain(budgets, now, second, next_step), [Priority::Volunteer; 6]);

        // A volunteer that lags behind gets an older step in place of the newest.
        seat(budgets, 2, Hash([4; 32]));
        seat(budgets, 2, Hash([5; 32]));
        assert_eq!(drain(budgets, now + Duration::from_secs(2), second, Hash([4; 32])).len(), 6);
    }
}
