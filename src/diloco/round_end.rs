//! How a cluster ends a round other than with its own outer step.

use std::sync::Arc;

use super::{Cluster, Error, InnerTrainer, OuterState, OuterStepStats, RoundRecord, UnsentWork};
use crate::codec::{Residual, Update};

impl<I: InnerTrainer> Cluster<I> {
    /// Returns a fragment's update in flight to the residual, because the round continues without
    /// it. Call this before the round is applied.
    pub fn take_back(&mut self, fragment: usize) -> Result<(), Error> {
        let about = self.update_id(fragment);
        let (round, part) = (about.round, &mut self.parts[fragment]);
        let Some(sent) = part.in_flight.take() else {
            return Err(Error::OutOfOrder { fragment, round, what: "no update is in flight" });
        };
        let (codec, layout) = (self.codec.as_ref(), &part.fragment.layout);
        let taken = Update::parse(&sent.bytes, codec, layout, &about)
            .and_then(|update| part.residual.take_back(&update, layout));
        taken.map_err(|source| Error::Update { round, fragment, source })
    }

    /// Drops a fragment's update in flight and its residual, because the round has ended without
    /// it. The cluster relearns the same from the agreed weights, so keeping them would count it
    /// twice.
    pub fn drop_update(&mut self, fragment: usize) -> Result<(), Error> {
        let (round, part) = (self.parts[fragment].outer.round, &mut self.parts[fragment]);
        match part.in_flight.take() {
            None => Err(Error::OutOfOrder { fragment, round, what: "no update is in flight" }),
            Some(_) => {
                part.residual = Residual::new(part.fragment.layout.elements());
                Ok(())
            }
        }
    }

    /// Ends a fragment's round without an aggregate: the outer weights stay, the local ones follow
    /// them, and this cluster's update is dropped ([`Self::drop_update`]).
    pub fn skip_outer_step(&mut self, fragment: usize) -> Result<RoundRecord, Error> {
        self.drop_update(fragment)?;
        Arc::make_mut(&mut self.parts[fragment].outer).skip_outer_step();
        self.update_local_weights(fragment, OuterStepStats::NONE)
    }

    /// Ends the round of the update in flight with an outer state computed elsewhere, possibly for
    /// a later round. `is_counted` is whether that state includes the update.
    pub fn take_over(
        &mut self,
        fragment: usize,
        outer: Arc<OuterState>,
        moved: OuterStepStats,
        is_counted: bool,
    ) -> Result<RoundRecord, Error> {
        if !is_counted {
            self.drop_update(fragment)?;
        }
        let record = self.adopt(fragment, outer, moved)?;
        self.skip_to_round(fragment);
        Ok(record)
    }

    /// Skips the inner steps of past rounds, after adopting the outer state of a later one.
    pub fn skip_to_round(&mut self, fragment: usize) {
        let round = self.parts[fragment].outer.round;
        let begins =
            round.checked_sub(1).map_or(0, |last| self.schedule.update_due(last, fragment));
        self.trainer.skip(begins.saturating_sub(self.steps_done()));
    }

    /// Leaves the round of a fragment without an update: what was computed enters the next update,
    /// or is dropped. To be called before the round is adopted.
    pub fn contribute_nothing(&mut self, fragment: usize, work: UnsentWork) -> Result<(), Error> {
        let round = self.parts[fragment].outer.round;
        if self.parts[fragment].in_flight.is_some() {
            let what = "the update was written already";
            return Err(Error::OutOfOrder { fragment, round, what });
        }
        if work == UnsentWork::Kept {
            let delta = self.pseudo_gradient(fragment)?;
            let decay = self.settings.residual_decay as f32;
            let kept = self.parts[fragment].residual.accumulate(decay, &delta);
            kept.map_err(|source| Error::Update { round, fragment, source })?;
        }
        Ok(())
    }
}
