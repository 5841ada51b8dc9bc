//! The snapshot file of the outer state.

use std::fs;

use neuroshard::backend::{Config, select};
use neuroshard::crypto::Hash;
use neuroshard::diloco::OuterState;
use neuroshard::genesis::{Genesis, GenesisMember};
use neuroshard::history::{OuterModel, OuterSetup};
use neuroshard::model;

#[test]
fn a_snapshot_loads_only_if_it_is_intact() {
    let mut genesis = Genesis { members: vec![GenesisMember::default()], ..Genesis::default() };
    let dims = genesis.model.dims().unwrap();
    genesis.model = model::Config::of_dims(&model::Dims { layers: 2, vocab: 64, ..dims });
    genesis.outer.fragments = 2;
    let (plan, kernels) = (genesis.plan(Hash([1; 32])).unwrap(), select(&Config::cpu()).unwrap());
    let setup = OuterSetup::new(&genesis, &plan, kernels).unwrap();
    let [first, second] = setup.format().elements(0)[..] else { panic!("two fragments") };
    // Before exchange 3, the first fragment has had two rounds and the second one.
    let first = OuterState::from_parts(2, vec![-0.0; first], vec![0.5; first]);
    let second = OuterState::from_parts(1, vec![f32::MIN_POSITIVE; second], Vec::new());
    let model = OuterModel::from_parts(&setup, 3, 0, vec![first, second]);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("snapshot");
    let blob = model.write_snapshot(&path).unwrap();
    let bytes = fs::read(&path).unwrap();
    assert_eq!((blob.hash.0, blob.size_bytes), (blake3::hash(&bytes).into(), bytes.len() as u64));
    assert!(blob.size_bytes <= setup.format().max_snapshot_bytes(0));
    let loaded = OuterModel::load_snapshot(&setup, &path).unwrap();
    assert_eq!(
        (loaded.next(), loaded.outer(0), loaded.outer(1)),
        (3, model.outer(0), model.outer(1))
    );
    let is_refused = |bytes: &[u8]| {
        fs::write(&path, bytes).unwrap();
        OuterModel::load_snapshot(&setup, &path).is_err()
    };
    // Format, federation, size, state hash, momentum flag, first and last value.
    for at in [0, 4, 47, 48, 80, 81, bytes.len() - 1] {
        let mut changed = bytes.clone();
        changed[at] ^= 1;
        assert!(is_refused(&changed) && is_refused(&bytes[..at]), "byte {at}");
    }
    assert!(is_refused(&[&bytes[..], &[0]].concat()));
}
