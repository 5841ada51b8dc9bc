//! A Byzantine member of a real federation: it trains normally, but publishes forged updates.

use std::sync::Arc;

use super::{Attack, AttackKind, AttackerOutput, AttackerView, Config, KnownUpdate};
use crate::codec::{Codec, Codes, Layout, Update, UpdateId};
use crate::diloco::{Exchange, RoundResult};
use crate::{codec, diloco};

/// An exchange that replaces its cluster's updates with forged ones. The cluster does not notice,
/// and continues as if its own update had been included or rejected.
pub struct AttackingExchange<E> {
    inner: E,
    codec: Arc<dyn Codec>,
    /// The attacker's index, which seeds its noise.
    number: usize,
    /// One attack, with its own state, per fragment.
    fragments: Vec<(Layout, Box<dyn Attack>)>,
}

impl<E> AttackingExchange<E> {
    /// Attacks through `inner`, with an attack that [is possible
    /// alone](AttackKind::is_possible_alone).
    pub fn new(
        inner: E,
        kind: AttackKind,
        number: usize,
        codec: Arc<dyn Codec>,
        layouts: Vec<Layout>,
    ) -> Result<Self, super::Error> {
        let config = Config::from_kind(kind);
        let fragments = layouts.into_iter().map(|layout| Ok((layout, config.attack()?)));
        let fragments = fragments.collect::<Result<_, super::Error>>()?;
        Ok(Self { inner, codec, number, fragments })
    }

    /// The bytes to publish in place of the cluster's own. `None` for nothing at all.
    fn replace(
        &mut self,
        about: &UpdateId,
        own: &Arc<[u8]>,
    ) -> Result<Option<Arc<[u8]>>, codec::Error> {
        let (layout, attack) = &mut self.fragments[about.fragment as usize];
        let (layout, codec) = (&*layout, self.codec.as_ref());
        let (update, mut codes) = (Update::parse(own, codec, layout, about)?, Codes::default());
        let mut values = vec![0.0; layout.elements()];
        for (index, block) in layout.blocks().iter().enumerate() {
            update.block(index, &mut codes)?;
            codes.write_to(&mut values[block.clone()]);
        }
        let encode = |values: &[f32], round| {
            let about = UpdateId { round, ..*about };
            codec::encode(codec, layout, &about, &mut values.to_vec())
        };
        let sent = attack.round(&AttackerView {
            round: about.round,
            fragment: about.fragment,
            seed: 0,
            layout,
            weights: &values,
            honest: &[],
            colluders: &[KnownUpdate { cluster: self.number, update: &values }],
            previous: None,
            aggregate: &|_| None,
            encode: &|values, round| encode(values, round).unwrap_or_default(),
        });
        Ok(match sent.into_iter().next() {
            Some(AttackerOutput::Dense(values)) => Some(encode(&values, about.round)?.into()),
            Some(AttackerOutput::Bytes(bytes)) => Some(bytes.into()),
            Some(AttackerOutput::Own) => Some(own.clone()),
            Some(AttackerOutput::Nothing) | None => None,
        })
    }
}

impl<E: Exchange> Exchange for AttackingExchange<E> {
    fn publish(&mut self, about: &UpdateId, bytes: &Arc<[u8]>) -> Result<(), diloco::Error> {
        match self.replace(about, bytes).map_err(diloco::Error::exchange)? {
            Some(bytes) => self.inner.publish(about, &bytes),
            None => Ok(()),
        }
    }

    fn collect(&mut self, about: &UpdateId) -> Result<Option<RoundResult>, diloco::Error> {
        self.inner.collect(about)
    }
}
