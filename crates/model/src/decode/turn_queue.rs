//! How clients share the places in a batch: who is admitted next, and who makes room for it.

use std::collections::VecDeque;

/// The requests that wait for a place. Each client's keep their order.
pub(super) struct TurnQueue<T> {
    /// The clients that have items. The first has waited longest for its turn.
    clients: VecDeque<(u64, VecDeque<T>)>,
}

/// A request that has a place in the batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    pub number: usize,
    pub client: u64,
    /// What is reserved for its KV cache.
    pub size_bytes: u64,
}

impl<T> TurnQueue<T> {
    pub fn new() -> Self {
        Self { clients: VecDeque::new() }
    }

    pub fn push_back(&mut self, client: u64, item: T) {
        self.items_of(client).push_back(item);
    }

    pub fn push_front(&mut self, client: u64, item: T) {
        self.items_of(client).push_front(item);
    }

    /// The oldest item of the client that has the fewest `places`. Equal clients take turns. The
    /// item stays next until it is popped, so that small ones cannot starve a large one.
    pub fn peek(&self, places: &[Place]) -> Option<&T> {
        let (_, items) = self.clients.iter().min_by_key(|(client, _)| count(places, *client))?;
        items.front()
    }

    /// Removes the oldest item of `client`, which ends its turn.
    pub fn pop(&mut self, client: u64) -> Option<T> {
        let index = self.clients.iter().position(|(known, _)| *known == client)?;
        let (_, mut items) = self.clients.remove(index)?;
        let item = items.pop_front();
        if !items.is_empty() {
            self.clients.push_back((client, items));
        }
        item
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

    fn items_of(&mut self, client: u64) -> &mut VecDeque<T> {
        let known = self.clients.iter().position(|(known, _)| *known == client);
        let index = known.unwrap_or(self.clients.len());
        if known.is_none() {
            self.clients.push_back((client, VecDeque::new()));
        }
        &mut self.clients[index].1
    }
}

/// The numbers of the requests to preempt so that `new` fits beside the other `places`, which are
/// listed oldest first. `None` if it has to wait.
///
/// The client with the most places gives up its newest, but keeps as many as that of `new` will
/// have. So it cannot take them back, and every client's oldest request runs to its end.
pub(super) fn make_room(mut places: Vec<Place>, new: Place, max_bytes: u64) -> Option<Vec<usize>> {
    let own = count(&places, new.client);
    let mut preempted = Vec::new();
    loop {
        let spare_bytes = max_bytes - places.iter().map(|it| it.size_bytes).sum::<u64>();
        if places.len() < MAX_BATCH_SIZE && new.size_bytes <= spare_bytes {
            return Some(preempted);
        }
        let held = |index: &usize| count(&places, places[*index].client);
        let newest = (0..places.len()).max_by_key(held).filter(|it| held(it) >= own + 2)?;
        preempted.push(places.remove(newest).number);
    }
}

fn count(places: &[Place], client: u64) -> usize {
    places.iter().filter(|place| place.client == client).count()
}

/// Larger batches do not make the matmuls faster.
const MAX_BATCH_SIZE: usize = 32;
