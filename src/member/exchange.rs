//! The exchange of a real trainer: its updates go into a spool, and its node does the rest.
//!
//! Only rank 0 uses the spool. All ranks call the same methods in the same order, and get the same
//! results.

use std::sync::Arc;

use super::WorkCounter;
use crate::codec::UpdateId;
use crate::collective::Communicator;
use crate::collective::run_on_rank_zero;
use crate::crypto::Domain;
use crate::crypto::Hash;
use crate::diloco;
use crate::diloco::Cluster;
use crate::diloco::Exchange;
use crate::diloco::RoundResult;
use crate::spool::Error;
use crate::spool::ExchangeResult;
use crate::spool::Spool;
use crate::spool::UpdateFate;
use crate::train::check_equal;

/// After more missed rounds, a trainer begins anew from the agreed weights. The ledger forgets its last update later.
const MOST_MISSED: u64 = 4;

/// A trainer's side of a spool.
#[derive(Clone, Debug)]
pub struct SpoolExchange {
    spool: Spool,
    world: Arc<dyn Communicator>,
    /// Weights of each fragment, for each size that the model can have.
    sizes: Vec<Vec<usize>>,
    /// The size that the trainer has.
    size: usize,
    work: WorkCounter,
}

impl SpoolExchange {
    /// For the ranks `world` of a trainer whose model has grown `size` times. For each size that it can have, `sizes` has
    /// the number of weights of each fragment.
    pub fn new(
        spool: Spool,
        world: Arc<dyn Communicator>,
        (sizes, size): (Vec<Vec<usize>>, usize),
        work: WorkCounter,
    ) -> Self {
        Self { spool, world, sizes, size, work }
    }

    /// Whether the model has become larger than that of the trainer. Collective.
    pub(super) fn has_grown(&self) -> Result<bool, diloco::Error> {
        let found = run_on_rank_zero(self.world.as_ref(), || {
            let size = self.spool.newest_size().map_err(diloco::Error::exchange)?;
            Ok::<_, diloco::Error>(vec![u64::from(size > self.size)])
        })?;
        Ok(found == [1])
    }

    /// What an exchange came to, if the node still has it.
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

    /// Takes over what the members have agreed on while the trainer was away. What it has computed for
    /// rounds that are over is lost, but its optimizer remembers. Collective.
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

    /// Whether a saved cluster has published this member's last update, or goes on from there. If not, nobody could
    /// audit its next update. `has_work`: the work since the last update is known. For models with one fragment.
    /// Collective.
    pub fn is_continued_by(
        &self,
        cluster: &Cluster,
        has_work: bool,
    ) -> Result<bool, diloco::Error> {
        let round = cluster.outer(0).round();
        let decide = || {
            let published = self.spool.updates()?.last().copied();
            let ended = self.spool.newest(0, 1)?;
            let size =
                self.sizes.iter().position(|size| size[0] == cluster.outer(0).weights().len());
            Ok::<_, Error>(match cluster.update(0) {
                // What it has not published before the model has grown, it cannot publish any more.
                Some(_) if size != Some(self.size) => published == Some(round),
                // It may have ended before it could publish the update.
                Some(_) => published == Some(round) || (published < Some(round) && has_work),
                None => has_work && published < Some(round) && ended < Some(round),
            })
        };
        let decided = run_on_rank_zero(self.world.as_ref(), || {
            decide().map(|usable: bool| vec![u64::from(usable)]).map_err(diloco::Error::exchange)
        })?;
        Ok(decided == [1])
    }

    /// Whether the exchange is over, and the node does not know whether this member's update counted: the member was
    /// away for long, or the node has the weights from others.
    /// Collective.
    pub(super) fn has_forgotten(&self, exchange: u64) -> Result<bool, diloco::Error> {
        let found = run_on_rank_zero(self.world.as_ref(), || {
            let results = self.spool.results().map_err(diloco::Error::exchange)?;
            let newest = results.last().copied().unwrap_or(0);
            if newest > exchange.saturating_add(MOST_MISSED) {
                return Ok(vec![1]);
            }
            let is_over = newest >= exchange && !results.is_empty();
            let fate = match is_over {
                true => self.spool.fate(exchange).map_err(diloco::Error::exchange)?,
                false => Some(UpdateFate::NotCounted),
            };
            let is_forgotten = fate.is_none_or(|fate| fate == UpdateFate::Unknown);
            Ok::<_, diloco::Error>(vec![u64::from(is_forgotten)])
        })?;
        Ok(found == [1])
    }

    /// What an exchange came to, if the node still has it. Collective.
    pub(super) fn result(&self, exchange: u64) -> Result<Option<ExchangeResult>, diloco::Error> {
        self.share(|| self.read(exchange))
    }

    /// What an exchange came to. If the member was away or late, the others have gone on: then the
    /// outer state is that after the newest exchange, from where the trainer must go on.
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

    /// Calls `read` on rank 0, and gives its result to all ranks.
    fn share(
        &self,
        read: impl FnOnce() -> Result<Option<ExchangeResult>, Error>,
    ) -> Result<Option<ExchangeResult>, diloco::Error> {
        let (world, mut result, mut file) = (self.world.as_ref(), None, Vec::new());
        let size_bytes = run_on_rank_zero(world, || {
            result = read().map_err(diloco::Error::exchange)?;
            if let Some(result) = result.as_ref().filter(|_| world.size() > 1) {
                file = result.to_file();
            }
            Ok::<_, diloco::Error>(vec![file.len() as u64])
        })?;
        let size_bytes = size_bytes.first().copied().unwrap_or(0);
        if size_bytes > 0 {
            file.resize(size_bytes as usize, 0);
            world.broadcast(0, &mut file)?;
        }
        Ok(result.or_else(|| ExchangeResult::from_file(&file)))
    }

    fn exchange(&self, about: &UpdateId) -> u64 {
        about.round * self.fragments() as u64 + u64::from(about.fragment)
    }
}

impl Exchange for SpoolExchange {
    fn publish(&mut self, about: &UpdateId, bytes: &Arc<[u8]>) -> Result<(), diloco::Error> {
        // Every rank has computed the whole update. A rank with bad memory is noticed here.
        let hash = Hash::digest(Domain::Update, bytes);
        check_equal(self.world.as_ref(), "another update", hash.as_bytes())?;
        let (exchange, work) = (self.exchange(about), self.work.take());
        run_on_rank_zero(self.world.as_ref(), || {
            self.spool.write_update(exchange, &work, bytes).map_err(diloco::Error::exchange)
        })
    }

    fn collect(&mut self, about: &UpdateId) -> Result<Option<RoundResult>, diloco::Error> {
        let (exchange, fragment) = (self.exchange(about), about.fragment as usize);
        let result = self.share(|| self.result_since(exchange, fragment))?;
        Ok(result.map(|ExchangeResult { outer, moved, fate }| {
            let is_counted = fate == UpdateFate::Counted;
            RoundResult::OuterState { outer, moved, is_counted }
        }))
    }
}
