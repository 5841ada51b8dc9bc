//! The event loop of an exchange: trainers compute, crash and publish until the ledger closes it.

use super::peer::TrainerEvent;
use super::{Simulation, chain, timing};
use crate::protocol::{ClosedExchange, ExchangePlan, UpdateScale};
use crate::simulate::Error;
use crate::simulate::network::{Broadcast, Delivery, ExchangeRng, Nanos, from_ms, to_s};
use crate::simulate::objective::Objective;
use crate::simulate::results::{PeerRecord, PeerStatus};

impl<O: Objective> Simulation<'_, O> {
    /// Runs the open exchange until it closes. There is no closed exchange if it never will.
    pub(super) fn collect(
        &mut self,
        plan: &ExchangePlan,
    ) -> Result<(Option<ClosedExchange>, Delivery), Error> {
        let rng = ExchangeRng { seed: self.scenario.scenario.seed, exchange: plan.exchange };
        self.start_trainers(plan, rng);
        self.run_attacks(plan)?;
        let mut broadcast = Broadcast::new(self.net, self.now, rng);
        let closed = loop {
            self.chain.commit(self.now);
            if let Some(closed) = self.chain.ledger().closed(plan.exchange) {
                break Some(closed.clone());
            }
            let events = self.peers.iter().filter_map(|peer| Some(peer.next?.0));
            let Some(arrivals) = broadcast.advance(events.chain(self.chain.wake_at()).min()) else {
                break None;
            };
            self.now = broadcast.now();
            if self.now == Nanos::MAX {
                break None;
            }
            for arrival in arrivals {
                if self.peers[arrival.author].record.fate != PeerStatus::Rejected {
                    self.chain.hold(arrival);
                }
            }
            for number in 0..self.peers.len() {
                self.step_trainer(number, plan, rng, &mut broadcast)?;
            }
        };
        let is_counted =
            |number| closed.as_ref().is_some_and(|it| it.update_from(&chain::id(number)).is_some());
        let delivery = broadcast.finish(is_counted);
        let settle = from_ms(self.scenario.network.settle_ms);
        for (number, peer) in self.peers.iter_mut().enumerate() {
            peer.merge_at = peer.merge_at.max(delivery.complete[number].saturating_add(settle));
            if let Some(update) = closed.as_ref().and_then(|it| it.update_from(&chain::id(number)))
            {
                peer.record.fate = PeerStatus::Counted;
                peer.record.scale = (update.scale < UpdateScale::FULL).then_some(update.scale.0);
            } else if peer.record.fate == PeerStatus::Straggler && !peer.is_running {
                peer.record.fate = PeerStatus::Down;
            }
        }
        Ok((closed, delivery))
    }

    /// Schedules every trainer's work in a new exchange. A straggler abandons its earlier steps.
    fn start_trainers(&mut self, plan: &ExchangePlan, rng: ExchangeRng) {
        let scenario = self.scenario;
        // A larger model needs more time for a token.
        let work = scenario.flops_per_token(plan.first_step) / scenario.flops_per_token(0);
        let tokens = scenario.tokens_per_step() as f64 * work;
        for (number, peer) in self.peers.iter_mut().enumerate() {
            let seat = self.chain.member(number).seat;
            peer.span = peer.span.filter(|_| self.chain.ledger().running_span(seat).is_some());
            (peer.update, peer.record) = (None, PeerRecord::new(number, PeerStatus::Straggler));
            let step = timing::step_time(peer.config, tokens, number, rng);
            peer.compute = step.saturating_mul(plan.steps);
            if !peer.config.is_present(plan.exchange) {
                (peer.is_running, peer.next, peer.cluster, peer.span) = (false, None, None, None);
            } else if !matches!(peer.next, Some((_, TrainerEvent::Restart))) {
                // Within a span, the first steps do not wait for the previous outer step.
                let ahead = peer.span.map_or(0, |_| self.settings.overlap_steps);
                let start = peer.merge_at.saturating_sub(step.saturating_mul(ahead));
                peer.start(start.max(peer.ready_at), rng);
            }
            self.chain.announce(number, peer.is_running);
        }
    }

    /// Handles the event of a trainer, if it is due.
    fn step_trainer(
        &mut self,
        number: usize,
        plan: &ExchangePlan,
        rng: ExchangeRng,
        broadcast: &mut Broadcast<'_>,
    ) -> Result<(), Error> {
        let (now, peer) = (self.now, &mut self.peers[number]);
        let Some((_, event)) = peer.next.take_if(|(at, _)| *at <= now) else { return Ok(()) };
        match event {
            TrainerEvent::Crash => peer.crash(now),
            TrainerEvent::Restart => peer.start(now.max(peer.merge_at), rng),
            TrainerEvent::Ready => {
                self.compute_update(number, plan)?;
                let samples = self.sample(number, plan);
                let peer = &mut self.peers[number];
                (peer.ready_at, peer.record.ready_s) = (now, Some(to_s(now)));
                peer.is_running = peer.record.fate != PeerStatus::Diverged;
                if let Some(update) = &peer.update {
                    let bytes = update.len() as u64;
                    peer.record.bytes = Some(bytes);
                    let span_start = peer.span.unwrap_or(plan.exchange);
                    self.chain.publish(number, plan, span_start, bytes, samples);
                    broadcast.publish(number, bytes);
                }
            }
        }
        self.chain.announce(number, self.peers[number].is_running);
        Ok(())
    }
}
