//! The network interface of the outer loop.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use super::{Error, OuterState, OuterStepStats};
use crate::codec::UpdateId;
use crate::crypto::PeerId;

/// A cluster's update as received.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Received {
    /// The sender.
    pub peer: PeerId,
    /// Its weight, in any unit: only proportions matter.
    pub weight: u64,
    /// The update.
    pub bytes: Arc<[u8]>,
}

/// Carries updates between clusters. It is trusted with one thing only: for a given round and
/// fragment, it delivers *the same* updates to every cluster.
pub trait Exchange {
    /// Publishes this cluster's update. Publishing the same again changes nothing.
    fn publish(&mut self, about: &UpdateId, bytes: &Arc<[u8]>) -> Result<(), Error>;

    /// The result of a fragment's round, or `None` until that is decided.
    fn collect(&mut self, about: &UpdateId) -> Result<Option<RoundResult>, Error>;
}

impl<E: Exchange + ?Sized> Exchange for Box<E> {
    fn publish(&mut self, id: &UpdateId, bytes: &Arc<[u8]>) -> Result<(), Error> {
        (**self).publish(id, bytes)
    }

    fn collect(&mut self, id: &UpdateId) -> Result<Option<RoundResult>, Error> {
        (**self).collect(id)
    }
}

/// The result of an exchange.
#[derive(Clone, Debug, PartialEq)]
pub enum RoundResult {
    /// The updates that count, in any order, one per cluster. The cluster aggregates them itself.
    Updates(Vec<Received>),
    /// The outer step was taken elsewhere.
    OuterState {
        /// The fragment's outer state after this round, or a later one if the cluster was away.
        outer: Arc<OuterState>,
        /// What the outer step did.
        moved: OuterStepStats,
        /// Whether the update of this cluster counted in this round.
        is_counted: bool,
    },
}

/// An exchange between the clusters of one process. A round ends when all of them have published.
#[derive(Clone, Debug)]
pub struct InMemoryExchange {
    peer: PeerId,
    members: Arc<BTreeSet<PeerId>>,
    table: Arc<Mutex<Table>>,
}

type Table = BTreeMap<(u64, u32), BTreeMap<PeerId, Arc<[u8]>>>;

impl InMemoryExchange {
    /// One for each of `members`, in their order.
    pub fn group(members: &[PeerId]) -> Vec<Self> {
        let (all, table) = (Arc::new(members.iter().copied().collect()), Arc::default());
        let member = |&peer: &PeerId| {
            let (members, table) = (Arc::clone(&all), Arc::clone(&table));
            Self { peer, members, table }
        };
        members.iter().map(member).collect()
    }
}

impl Exchange for InMemoryExchange {
    fn publish(&mut self, about: &UpdateId, bytes: &Arc<[u8]>) -> Result<(), Error> {
        let mut table = self.table.lock().unwrap_or_else(PoisonError::into_inner);
        let round = table.entry((about.round, about.fragment)).or_default();
        round.entry(self.peer).or_insert_with(|| bytes.clone());
        Ok(())
    }

    fn collect(&mut self, about: &UpdateId) -> Result<Option<RoundResult>, Error> {
        let mut table = self.table.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(round) = table.get(&(about.round, about.fragment)) else { return Ok(None) };
        if !self.members.iter().all(|member| round.contains_key(member)) {
            return Ok(None);
        }
        let received = |(&peer, bytes): (&PeerId, &Arc<[u8]>)| Received {
            peer,
            weight: 1,
            bytes: bytes.clone(),
        };
        let received = round.iter().map(received).collect();
        // A cluster that has published this round has applied the previous one.
        if let Some(before) = about.round.checked_sub(1) {
            table.remove(&(before, about.fragment));
        }
        Ok(Some(RoundResult::Updates(received)))
    }
}
