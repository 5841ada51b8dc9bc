//! Encodes the updates that clusters send.

use super::{Entry, ExchangeInfo, Simulation, damage};
use crate::codec::{Codes, Update};
use crate::simulate::Error;
use crate::simulate::objective::Objective;
use crate::simulate::results::PeerStatus;

impl<O: Objective> Simulation<'_, O> {
    /// Creates the bytes of all updates. The honest ones come first, because attackers know them.
    /// Some updates are damaged on the way.
    pub(super) fn contribute(
        &mut self,
        info: &ExchangeInfo,
        entries: &mut [Entry],
    ) -> Result<(), Error> {
        for entry in entries.iter_mut().filter(|entry| entry.has_work()) {
            if self.peers[entry.peer].is_honest() {
                self.send_own_update(info, entry)?;
            }
        }
        let attacks = |entry: &Entry| entry.has_work() && !self.peers[entry.peer].is_honest();
        if entries.iter().any(attacks) {
            let honest = self.decoded(info, entries)?;
            for group in 0..self.attackers.len() {
                self.send_attacks(group, info, entries, &honest)?;
            }
        }
        for entry in entries.iter_mut() {
            let peer = &self.peers[entry.peer];
            if let Some(bytes) = &entry.bytes
                && let Some(damaged) = damage::damaged(peer.config, entry.peer, bytes, info.rng)
            {
                entry.bytes = Some(damaged.into());
            }
            if let Some(bytes) = &entry.bytes {
                entry.record.bytes = Some(bytes.len() as u64);
                entry.record.ready_s = Some(crate::simulate::network::to_s(entry.ready));
            }
        }
        Ok(())
    }

    /// The update of a cluster that sends its own work.
    pub(super) fn send_own_update(
        &mut self,
        info: &ExchangeInfo,
        entry: &mut Entry,
    ) -> Result<(), Error> {
        let Some(cluster) = &mut self.peers[entry.peer].cluster else { return Ok(()) };
        match cluster.contribute(info.fragment).map_err(Error::from) {
            Ok((_, bytes)) => {
                (entry.bytes, entry.is_own) = (Some(bytes), true);
                let said = cluster.contribution_stats(info.fragment);
                entry.record.lag1 = said.and_then(|said| said.pseudo_gradient_lag1);
                entry.record.residual_norm = said.map(|said| said.residual_norm);
                Ok(())
            }
            Err(error) if error.is_divergence() => {
                entry.record.fate = PeerStatus::Diverged;
                entry.record.why = Some(error.to_string());
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    /// The honest updates, decoded as the other clusters decode them, by cluster.
    fn decoded(
        &self,
        info: &ExchangeInfo,
        entries: &[Entry],
    ) -> Result<Vec<(usize, Vec<f32>)>, Error> {
        let layout = &self.fragments[info.fragment].layout;
        let about = self.update_id(info);
        let (mut all, mut codes) = (Vec::new(), Codes::default());
        for entry in entries.iter().filter(|entry| entry.is_own) {
            let Some(bytes) = &entry.bytes else { continue };
            let failed = |source| crate::diloco::Error::Update {
                round: info.round,
                fragment: info.fragment,
                source,
            };
            let codec = self.codec.as_ref();
            let about = about.with_author(crate::crypto::PeerId::from_index(entry.peer as u64));
            let update = Update::parse(bytes, codec, layout, &about).map_err(failed)?;
            let mut values = vec![0.0; layout.elements()];
            for (i, block) in layout.blocks().iter().enumerate() {
                update.block(i, &mut codes).map_err(failed)?;
                codes.write_to(&mut values[block.clone()]);
            }
            all.push((entry.peer, values));
        }
        Ok(all)
    }
}
