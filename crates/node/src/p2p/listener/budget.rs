//! A budget for handshakes: their rate and their open connections, per source and in total.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::Source;

/// A token bucket's parameters, and a cap.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limit {
    /// Handshakes that may start at once.
    pub burst: u32,
    /// The time in which one more may start.
    pub interval: Duration,
    /// Connections that may exist at once: pending, established or closing.
    pub open: usize,
}

impl Limit {
    /// Whether another handshake fits into a bucket that is full again at `full_at`.
    fn allows(&self, full_at: Instant, now: Instant) -> bool {
        full_at.max(now) + self.interval <= now + self.interval * self.burst
    }
}

/// Each token bucket is represented by the time at which it is full again.
#[derive(Debug)]
pub(super) struct Budget {
    per_source: Limit,
    total: Limit,
    total_full_at: Instant,
    /// Only buckets that are not full, so the total rate bounds their number.
    full_at: BTreeMap<Source, Instant>,
    open: Vec<(Source, Weak<()>)>,
}

impl Budget {
    pub(super) fn new(per_source: Limit, total: Limit, now: Instant) -> Self {
        Self { per_source, total, total_full_at: now, full_at: BTreeMap::new(), open: Vec::new() }
    }

    /// Whether `source` may start a handshake.
    pub(super) fn has_room(&mut self, source: Source, now: Instant) -> bool {
        let full_at = self.full_at.get(&source).copied().unwrap_or(now);
        self.total.allows(self.total_full_at, now)
            && self.per_source.allows(full_at, now)
            && self.may_open(source)
    }

    /// Whether `source` may have another connection.
    pub(super) fn may_open(&mut self, source: Source) -> bool {
        self.open.retain(|(_, connection)| connection.strong_count() > 0);
        let own = self.open.iter().filter(|(other, _)| *other == source).count();
        self.open.len() < self.total.open && own < self.per_source.open
    }

    /// Charges a handshake. Its connection counts as open until all clones of the result are gone.
    pub(super) fn charge(&mut self, source: Source, now: Instant) -> Arc<()> {
        self.full_at.retain(|_, full_at| *full_at > now);
        *self.full_at.entry(source).or_insert(now) += self.per_source.interval;
        self.total_full_at = self.total_full_at.max(now) + self.total.interval;
        let connection = Arc::new(());
        self.count(source, &connection);
        connection
    }

    /// Counts a connection as open.
    pub(super) fn count(&mut self, source: Source, connection: &Arc<()>) {
        self.open.push((source, Arc::downgrade(connection)));
    }

    /// Refunds a handshake, except for one part in `parts`.
    pub(super) fn refund(&mut self, source: Source, parts: u32) {
        let refund = |full_at: &mut Instant, limit: Limit| {
            let earlier = full_at.checked_sub(limit.interval - limit.interval / parts);
            *full_at = earlier.unwrap_or(*full_at);
        };
        refund(&mut self.total_full_at, self.total);
        if let Some(full_at) = self.full_at.get_mut(&source) {
            refund(full_at, self.per_source);
        }
    }

    /// Stops counting a connection as open.
    pub(super) fn release(&mut self, connection: &Arc<()>) {
        self.open.retain(|(_, other)| other.as_ptr() != Arc::as_ptr(connection));
    }
}
