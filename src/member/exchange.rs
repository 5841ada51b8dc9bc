//! The [`Exchange`] of a member's trainer: updates go into the spool, and the node does the rest.
//!
//! Only rank 0 uses the spool. All ranks call the same methods in the same order, and get the same
//! results.

use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::WorkCounter;
use crate::codec::UpdateId;
use crate::collective::{Communicator, Wire, run_on_rank_zero};
use crate::crypto::{Domain, Hash};
use crate::diloco;
use crate::diloco::{Cluster, Exchange, RoundResult};
use crate::spool::{Error, ExchangeResult, Spool, UpdateFate};
use crate::train::check_equal;

/// A trainer that has missed more rounds than this restarts from the agreed weights. The ledger
/// remembers its last update for longer.
const MOST_MISSED: u64 = 4;

/// Runs `read` on rank 0 and returns its result on every rank. Collective.
pub(crate) fn from_rank_zero<T, E>(
    world: &dyn Communicator,
    read: impl FnOnce() -> Result<T, E>,
) -> Result<T, diloco::Error>
where
    T: Serialize + DeserializeOwned,
    E: std::error::Error + Send + Sync + 'static,
{
    Ok(run_on_rank_zero(world, || read().map(Json).map_err(diloco::Error::exchange))?.0)
}

/// A small value that travels between ranks as JSON.
struct Json<T>(T);

impl<T: Serialize + DeserializeOwned> Wire for Json<T> {
    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(&self.0).unwrap_or_default()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok().map(Self)
    }
}

/// The trainer's side of a spool.
#[derive(Clone, Debug)]
pub(super) struct SpoolExchange {
    pub spool: Spool,
    pub world: Arc<dyn Communicator>,
    /// The number of weights in each fragment, for every size that the model can have.
    pub sizes: Vec<Vec<usize>>,
    /// How often the trainer's model has grown.
    pub size: usize,
    pub work: WorkCounter,
}

impl SpoolExchange {
    /// Accesses the spool on rank 0 and returns the result on every rank. Collective.
    pub fn query<T: Serialize + DeserializeOwned>(
        &self,
        read: impl FnOnce(&Spool) -> Result<T, Error>,
    ) -> Result<T, diloco::Error> {
        from_rank_zero(self.world.as_ref(), || read(&self.spool))
    }

    /// Whether the federation's model has outgrown the trainer's. Collective.
    pub fn has_grown(&self) -> Result<bool, diloco::Error> {
        Ok(self.query(Spool::newest_size)? > self.size)
    }

    /// The result of an exchange, if the node still has it.
    fn read(&self, exchange: u64) -> Result<Option<ExchangeResult>, Error> {
        let elements = self.sizes.get(self.spool.size_after(exchange)?);
        let fragment = (exchange % self.fragments() as u64) as usize;
        match elements {
            Some(elements) => self.spool.read_result(exchange, elements[fragment]),
            None => Ok(None),
        }
    }

    fn fragments(&self) -> usize {
        self.sizes[0].len()
    }

    /// Adopts what the members agreed on while the trainer was away. Its steps in rounds that have
    /// ended are lost, but its optimizer state is kept. Collective.
    pub fn catch_up(&self, cluster: &mut Cluster) -> Result<(), diloco::Error> {
        for fragment in 0..cluster.fragments() {
            // An update in flight waits for its own result.
            if cluster.update(fragment).is_some() {
                continue;
            }
            let newest = self.share(|| match self.spool.newest(fragment, self.fragments())? {
                Some(exchange) if self.spool.size_after(exchange)? == self.size => {
                    self.read(exchange)
                }
                _ => Ok(None),
            })?;
            let round = cluster.outer(fragment).round();
            if let Some(newest) = newest.filter(|newest| newest.outer.round() > round) {
                cluster.adopt(fragment, newest.outer, newest.moved)?;
                cluster.skip_to_round(fragment);
            }
        }
        Ok(())
    }

    /// Whether a saved cluster published this member's last update or continues from it; otherwise
    /// nobody could audit its next update. `has_work` says whether the work since that update is
    /// known. For models with one fragment. Collective.
    pub fn is_continued_by(
        &self,
        cluster: &Cluster,
        has_work: bool,
    ) -> Result<bool, diloco::Error> {
        let round = cluster.outer(0).round();
        self.query(|spool| {
            let published = spool.updates()?.last().copied();
            let ended = spool.newest(0, 1)?;
            let size =
                self.sizes.iter().position(|size| size[0] == cluster.outer(0).weights().len());
            Ok(match cluster.update(0) {
                // An update that was not published before the model grew is obsolete.
                Some(_) if size != Some(self.size) => published == Some(round),
                // It may have ended before it could publish the update.
                Some(_) => published == Some(round) || (published < Some(round) && has_work),
                None => has_work && published < Some(round) && ended < Some(round),
            })
        })
    }

    /// Whether the exchange is over and the node does not know if this member's update counted,
    /// because the member was away for long or the node fetched the weights from others.
    /// Collective.
    pub fn has_forgotten(&self, exchange: u64) -> Result<bool, diloco::Error> {
        self.query(|spool| match spool.results()?.last() {
            Some(&newest) if newest > exchange.saturating_add(MOST_MISSED) => Ok(true),
            Some(&newest) if newest >= exchange => {
                Ok(spool.fate(exchange)?.is_none_or(|fate| fate == UpdateFate::Unknown))
            }
            _ => Ok(false),
        })
    }

    /// [`Self::read`] on all ranks. Collective.
    pub fn result(&self, exchange: u64) -> Result<Option<ExchangeResult>, diloco::Error> {
        self.share(|| self.read(exchange))
    }

    /// The result of an exchange. If the member was away or a straggler, the outer state is that of
    /// the latest exchange, from which the trainer must continue.
    fn result_since(
        &self,
        exchange: u64,
        fragment: usize,
    ) -> Result<Option<ExchangeResult>, Error> {
        let Some(newest) =
            self.spool.newest(fragment, self.fragments())?.filter(|newest| *newest >= exchange)
        else {
            return Ok(None);
        };
        // The trainer has to grow first.
        if self.spool.size_after(newest)? != self.size {
            return Ok(None);
        }
        let Some(mut result) = self.read(newest)? else { return Ok(None) };
        if newest > exchange {
            // The node removes old results.
            result.fate = self.spool.fate(exchange)?.unwrap_or(UpdateFate::Unknown);
        }
        Ok(Some(result))
    }

    /// Calls `read` on rank 0 and broadcasts its result.
    fn share(
        &self,
        read: impl FnOnce() -> Result<Option<ExchangeResult>, Error>,
    ) -> Result<Option<ExchangeResult>, diloco::Error> {
        let (world, mut result, mut file) = (self.world.as_ref(), None, Vec::new());
        let size_bytes = self.query(|_| {
            result = read()?;
            if let Some(result) = result.as_ref().filter(|_| world.size() > 1) {
                file = result.to_file();
            }
            Ok(file.len())
        })?;
        if size_bytes > 0 {
            file.resize(size_bytes, 0);
            world.broadcast(0, &mut file)?;
        }
        Ok(result.or_else(|| ExchangeResult::from_file(&file)))
    }

    fn exchange(&self, id: &UpdateId) -> u64 {
        id.round * self.fragments() as u64 + u64::from(id.fragment)
    }
}

impl Exchange for SpoolExchange {
    fn publish(&mut self, id: &UpdateId, bytes: &Arc<[u8]>) -> Result<(), diloco::Error> {
        // Every rank has computed the whole update, so this detects a rank with faulty memory.
        let hash = Hash::digest(Domain::Update, bytes);
        check_equal(self.world.as_ref(), "another update", hash.as_bytes())?;
        let (exchange, work) = (self.exchange(id), self.work.take());
        self.query(|spool| spool.write_update(exchange, &work, bytes))
    }

    fn collect(&mut self, id: &UpdateId) -> Result<Option<RoundResult>, diloco::Error> {
        let (exchange, fragment) = (self.exchange(id), id.fragment as usize);
        let result = self.share(|| self.result_since(exchange, fragment))?;
        Ok(result.map(|ExchangeResult { outer, moved, fate }| {
            let is_counted = fate == UpdateFate::Counted;
            RoundResult::OuterState { outer, moved, is_counted }
        }))
    }
}
