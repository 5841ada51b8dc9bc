//! Attacks by a member of a real federation: it trains normally, but publishes forged updates.

use std::fs;
use std::io::Read;
use std::path::Path;

use neuroshard_protocol::UpdateScale;

use super::{AttackKind, CheaterOutput, CheaterView, Config, KnownUpdate};
use crate::codec;
use crate::codec::{Codec, Layout, Update, UpdateId};
use crate::outer::Received;

/// The bytes that a cheater publishes in place of `own`, the update `id`; `None` for nothing at
/// all. `number` is its index, which seeds its noise. `others` are the updates of this round that
/// it has seen, and `weights` the outer weights. It fails only if `own` is invalid.
pub fn forge_update(
    kind: AttackKind,
    number: usize,
    codec: &dyn Codec,
    layout: &Layout,
    id: &UpdateId,
    own: &[u8],
    others: &[Received],
    weights: &[f32],
) -> Result<Option<Vec<u8>>, codec::Error> {
    let decode = |bytes: &[u8], id: &UpdateId| Update::parse(bytes, codec, layout, id)?.to_dense();
    let encode = |values: &[f32]| codec::encode(codec, layout, id, &mut values.to_vec());
    let valid = |other: &Received| decode(&other.bytes, &id.with_author(other.peer)).ok();
    let others: Vec<Vec<f32>> = others.iter().filter_map(valid).collect();
    let honest = others.iter().enumerate();
    let honest = honest.map(|(cluster, update)| KnownUpdate { cluster, update });
    let sent = Config::from_kind(kind).attack().round(&CheaterView {
        round: id.round,
        seed: 0,
        layout,
        weights,
        honest: &honest.collect::<Vec<_>>(),
        colluders: &[KnownUpdate { cluster: number, update: &decode(own, id)? }],
        encode: &|values| encode(values).unwrap_or_default(),
    });
    Ok(match sent.into_iter().next() {
        Some(CheaterOutput::Dense(values)) => Some(encode(&values)?),
        Some(CheaterOutput::Bytes(bytes)) => Some(bytes),
        Some(CheaterOutput::Own) => Some(own.to_vec()),
        Some(CheaterOutput::Nothing) | None => None,
    })
}

/// The other members' updates for the round of `id` among the files in `dir`, where a
/// node keeps what it has fetched. Files that cannot be read are skipped: they may vanish any time.
pub fn updates_in(dir: &Path, codec: &dyn Codec, layout: &Layout, id: &UpdateId) -> Vec<Received> {
    let read = |path: &Path| {
        let mut file = fs::File::open(path).ok()?;
        let mut bytes = Vec::new();
        file.by_ref().take(codec::MAX_HEADER_BYTES as u64).read_to_end(&mut bytes).ok()?;
        let peer = codec::author_of(&bytes, codec, layout, id).filter(|peer| *peer != id.author)?;
        file.read_to_end(&mut bytes).ok()?;
        Update::parse(&bytes, codec, layout, &id.with_author(peer)).ok()?;
        Some(Received {
            peer,
            weight: 1,
            scale: UpdateScale::FULL,
            is_exempt: false,
            bytes: bytes.into(),
        })
    };
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut updates: Vec<Received> = entries.filter_map(|entry| read(&entry.path())).collect();
    updates.sort();
    updates
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use neuroshard_base::crypto::{Hash, PeerId};

    use super::*;
    use crate::codec::CodecKind;

    #[test]
    fn every_attack_forges_and_a_copy_gets_the_cheaters_name() {
        let codec = codec::Config { kind: CodecKind::F32 };
        let codec: Arc<dyn Codec> = codec.codec().into();
        let layout = Layout::new([("a", 3), ("b", 2)]);
        let id = |round, author| UpdateId {
            job: Hash([1; 32]),
            round,
            author: PeerId::from_index(author),
        };
        let encode = |id: UpdateId, mut values: [f32; 5]| -> Arc<[u8]> {
            codec::encode(codec.as_ref(), &layout, &id, &mut values).unwrap().into()
        };
        let mine = [1.0, -2.0, 0.5, 3.0, 4.0];
        let theirs = [2.0, 1.0, -1.0, 3.0, 0.5];
        let own = encode(id(4, 0), mine);
        let dir = tempfile::tempdir().unwrap();
        let files = [own.clone(), encode(id(3, 1), mine), encode(id(4, 1), theirs), [7].into()];
        for (name, bytes) in files.iter().enumerate() {
            fs::write(dir.path().join(name.to_string()), bytes).unwrap();
        }
        let others = updates_in(dir.path(), codec.as_ref(), &layout, &id(4, 0));
        assert_eq!(others.iter().map(|other| &other.bytes).collect::<Vec<_>>(), [&files[2]]);
        for kind in AttackKind::ALL {
            let sent =
                forge_update(kind, 0, codec.as_ref(), &layout, &id(4, 0), &own, &others, &[1.0; 5]);
            let sent: Arc<[u8]> = sent.unwrap().unwrap().into();
            assert_ne!(sent, own, "{kind:?}");
            assert_eq!(sent == encode(id(4, 0), mine.map(|x| -x)), kind == AttackKind::SignFlip);
            assert_eq!(sent == encode(id(4, 0), theirs), kind == AttackKind::Copy, "{kind:?}");
        }
    }
}
