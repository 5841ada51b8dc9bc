//! The queue of requests that wait for a place in the batch.

use std::collections::VecDeque;

use super::prefix_cache::CacheScope;

/// A round-robin queue: clients take turns, and each one's items keep their order.
pub(super) struct TurnQueue<T> {
    /// The clients that have items. It is the turn of the first.
    clients: VecDeque<(CacheScope, VecDeque<T>)>,
}

impl<T> TurnQueue<T> {
    pub fn new() -> Self {
        Self { clients: VecDeque::new() }
    }

    pub fn push(&mut self, client: CacheScope, item: T) {
        match self.clients.iter_mut().find(|(known, _)| *known == client) {
            Some((_, items)) => items.push_back(item),
            None => self.clients.push_back((client, VecDeque::from([item]))),
        }
    }

    /// Removes the next item if it `fits`. Otherwise it keeps its turn, so that small items cannot
    /// starve a large one.
    pub fn pop_if(&mut self, fits: impl FnOnce(&T) -> bool) -> Option<T> {
        let (_, items) = self.clients.front_mut()?;
        let item = items.pop_front_if(|item| fits(item))?;
        if items.is_empty() {
            self.clients.pop_front();
        } else {
            self.clients.rotate_left(1);
        }
        Some(item)
    }

    pub fn retain(&mut self, keep: impl Fn(&T) -> bool) {
        self.clients.retain_mut(|(_, items)| {
            items.retain(&keep);
            !items.is_empty()
        });
    }

    pub fn is_empty(&self) -> bool {
        self.clients.is_empty()
    }
}
