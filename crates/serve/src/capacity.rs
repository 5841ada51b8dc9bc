//! Admission control: how many completions may be running or queued, and whose.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Counts the completions of each client. Clones share the counts.
#[derive(Clone, Debug)]
pub struct Capacity {
    limit: usize,
    /// Only the clients that have some.
    held: Arc<Mutex<BTreeMap<u64, usize>>>,
}

/// Admission for one completion, until it is dropped.
#[derive(Debug)]
pub struct Permit {
    capacity: Capacity,
    client: u64,
}

impl Capacity {
    pub fn new(limit: usize) -> Self {
        Self { limit, held: Arc::default() }
    }

    /// Admits `count` completions if all clients together stay within the limit, or `client` within
    /// an equal share of it. So those who came first cannot lock it out, and since the shares
    /// shrink with each further client, the total stays below `limit · (1 + ln limit)`.
    pub fn admit(&self, client: u64, count: usize) -> Option<Vec<Permit>> {
        let mut held = self.held();
        let own = held.get(&client).copied().unwrap_or(0);
        let share = self.limit / (held.len() + usize::from(own == 0));
        if held.values().sum::<usize>() + count > self.limit && own + count > share {
            return None;
        }
        let permit = |_| {
            *held.entry(client).or_default() += 1;
            Permit { capacity: self.clone(), client }
        };
        Some((0..count).map(permit).collect())
    }

    fn held(&self) -> MutexGuard<'_, BTreeMap<u64, usize>> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut held = self.capacity.held();
        if let Some(count @ 2..) = held.remove(&self.client) {
            held.insert(self.client, count - 1);
        }
    }
}
