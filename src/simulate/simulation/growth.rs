//! Model growth: all clusters continue with a larger model.

use std::sync::Arc;

use super::Simulation;
use super::attackers::attacker_groups;
use crate::diloco::fragments;
use crate::simulate::Error;
use crate::simulate::objective::Objective;

impl<O: Objective> Simulation<'_, O> {
    /// Grows the model of all clusters, including absent ones. Rules and attackers are reset: their
    /// state is about the smaller model.
    pub(super) fn grow(&mut self) -> Result<(), Error> {
        let Some(growth) = self.objective.growth() else { return Ok(()) };
        for peer in &mut self.peers {
            if let Some(cluster) = peer.cluster.take() {
                peer.cluster = Some(self.objective.grow(cluster)?);
            }
        }
        // There is only one.
        self.fragments = fragments(growth.to(), 1);
        self.outers = self.outers.iter().map(|outer| Arc::new(outer.grow(&growth))).collect();
        self.attackers = attacker_groups(self.scenario, &self.fragments)?;
        self.previous = vec![None];
        Ok(())
    }
}
