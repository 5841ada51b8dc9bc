//! Runs the inner steps of all clusters, and computes when they end in virtual time.

use std::sync::Arc;
use std::time::Instant;

use super::membership::destroy;
use super::peer::{Phase, SimulatedPeer};
use super::{Decision, Entry, ExchangeInfo, Simulation, timing};
use crate::diloco::{Cluster, InnerTrainer};
use crate::simulate::Error;
use crate::simulate::attack::Training;
use crate::simulate::network::{Nanos, from_s};
use crate::simulate::objective::Objective;
use crate::simulate::results::PeerStatus;

/// When a cluster computes: first until it can merge the aggregate, then until its update is due.
#[derive(Clone, Copy, Debug)]
struct Times {
    start: Nanos,
    pause: Nanos,
    merged: Nanos,
    end: Nanos,
    /// Inner steps before and after the merge.
    steps: [u64; 2],
}

impl<O: Objective> Simulation<'_, O> {
    /// Runs the steps of all clusters in an exchange. If the previous aggregate is still pending,
    /// each cluster applies it after its first `overlap_steps` steps.
    pub(super) fn compute(&mut self, info: &ExchangeInfo) -> Result<Vec<Entry>, Error> {
        let pending = self.pending.take();
        let mut entries = Vec::new();
        for number in 0..self.peers.len() {
            let entry = match self.peers[number].phase {
                Phase::NotJoined | Phase::Left => continue,
                Phase::Down { until } => Entry::new(number, PeerStatus::Down, until),
                Phase::Active => self.work(number, info, pending.as_ref())?,
            };
            entries.push(entry);
        }
        if let Some(decision) = pending {
            self.outers[decision.fragment] = decision.outer;
        }
        Ok(entries)
    }

    fn work(
        &mut self,
        number: usize,
        info: &ExchangeInfo,
        pending: Option<&Decision>,
    ) -> Result<Entry, Error> {
        let (scenario, tokens) = (self.scenario, self.scenario.tokens_per_step());
        // A larger model needs more time for a token.
        let work = scenario.flops_per_token(info.from) / scenario.flops_per_token(0);
        let state_bytes = self.state_bytes();
        let peer = &mut self.peers[number];
        let Some(cluster) = &mut peer.cluster else { unreachable!("an active peer has a cluster") };
        if let Some(end) = peer.busy {
            merge(cluster, pending, info.number)?;
            cluster.skip(info.to - info.from);
            return Ok(Entry::new(number, PeerStatus::Counted, end));
        }
        let step = timing::step_time(peer.config, tokens as f64 * work, number, info.rng);
        let before = pending.map_or(0, |_| self.settings.overlap_steps);
        let times =
            times(peer.free_at, peer.merge_at, step, [before, info.to - info.from - before]);
        if let Some(at) = crash(peer, &times, number, info) {
            let recover = from_s(peer.config.faults.recover_s);
            let download = self.net.links[number].down.max(1);
            let fetch = from_s((state_bytes * 8) as f64 / download as f64);
            peer.phase = Phase::Down { until: at + recover + fetch };
            let Some(cluster) = &mut peer.cluster else { unreachable!("as above") };
            destroy(cluster, peer.config.faults.loses)?;
            return Ok(Entry::new(number, PeerStatus::Crashed, at));
        }
        peer.timer.compute(times.start, times.pause);
        peer.timer.compute(times.merged, times.end);
        let training = match &peer.config.attack {
            Some(attack) => attack.training(info.round),
            None => Training::Honest,
        };
        let mut entry = Entry::new(number, PeerStatus::Counted, times.end);
        let begun = Instant::now();
        let Some(cluster) = &mut peer.cluster else { unreachable!("as above") };
        let loss = train(self.objective, cluster, times.steps, training, pending, info.number);
        self.spent.inner += begun.elapsed();
        match loss {
            Ok(loss) => {
                entry.record.loss = loss;
                self.tokens += if loss.is_some() { tokens * (info.to - info.from) } else { 0 };
            }
            Err(error) if error.is_divergence() => {
                entry.record.fate = PeerStatus::Diverged;
                entry.record.why = Some(error.to_string());
                cluster.skip(info.to.saturating_sub(cluster.steps_done()));
                let is_behind = |decision: &&Decision| {
                    cluster.outer(decision.fragment).round() < decision.outer.round()
                };
                merge(cluster, pending.filter(is_behind), info.number)?;
            }
            Err(error) => return Err(error),
        }
        Ok(entry)
    }
}

/// Runs the steps of one cluster. Returns their mean loss if the cluster trains.
fn train<O: Objective>(
    objective: &O,
    cluster: &mut Cluster<O::InnerTrainer>,
    steps: [u64; 2],
    training: Training,
    pending: Option<&Decision>,
    exchange: u64,
) -> Result<Option<f64>, Error> {
    let (mut sum, all) = (0.0, (steps[0] + steps[1]) as f64);
    for (i, steps) in steps.into_iter().enumerate() {
        if i == 1 {
            merge(cluster, pending, exchange)?;
        }
        match training {
            Training::None => cluster.skip(steps),
            _ if steps == 0 => {}
            _ => sum += objective.train(cluster, steps, training)? * steps as f64,
        }
    }
    Ok((training != Training::None).then_some(sum / all.max(1.0)))
}

/// Applies the decision of the previous exchange.
pub(super) fn merge<I: InnerTrainer>(
    cluster: &mut Cluster<I>,
    decision: Option<&Decision>,
    exchange: u64,
) -> Result<(), Error> {
    let Some(Decision { fragment, outer, moved, aggregate }) = decision else { return Ok(()) };
    let Some(aggregate) = aggregate else {
        cluster.adopt(*fragment, Arc::clone(outer), *moved)?;
        return Ok(());
    };
    cluster.apply(*fragment, aggregate)?;
    let (what, own) = ("an outer state", cluster.outer(*fragment));
    if own.hash() == outer.hash() {
        return Ok(());
    }
    // The identity of a simulated cluster is its number, so the last bytes are enough.
    let bytes = cluster.peer().0;
    let number = bytes[24..].iter().fold(0usize, |n, b| n << 8 | usize::from(*b));
    Err(Error::Differs { exchange, cluster: number, what })
}

fn times(free_at: Nanos, merge_at: Nanos, step: Nanos, steps: [u64; 2]) -> Times {
    let pause = free_at.saturating_add(steps[0].saturating_mul(step));
    let merged = pause.max(merge_at);
    let end = merged.saturating_add(steps[1].saturating_mul(step));
    Times { start: free_at, pause, merged, end, steps }
}

/// When a cluster crashes, if this happens before its steps end.
fn crash<I>(
    peer: &SimulatedPeer<'_, I>,
    times: &Times,
    number: usize,
    info: &ExchangeInfo,
) -> Option<Nanos> {
    let after = timing::crash_after(peer.config, number, info.rng)?;
    let first = times.pause - times.start;
    let at = if after < first {
        times.start + after
    } else {
        times.merged.saturating_add(after - first)
    };
    (at < times.end).then_some(at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_wait_for_the_merge_only_where_they_must() {
        let of = |merge_at| {
            let Times { pause, merged, end, .. } = times(100, merge_at, 10, [2, 5]);
            [pause, merged, end]
        };
        assert_eq!(of(90), [120, 120, 170]);
        assert_eq!(of(200), [120, 200, 250]);
    }
}
