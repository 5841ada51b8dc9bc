//! A cluster's own state suffices to replay its next update, and a hash covers all of it.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use neuroshard::crypto::Hash;
use neuroshard::diloco::{
    Cluster, NextAction, OuterState, OuterStepStats, StepAssignment, keep_own_state_only,
    own_state_files, saved_own_state_hash, verify_own_state,
};
use neuroshard::parallel::Mesh;
use neuroshard::{codec, diloco};

use crate::diloco::federation::{Job, averaging};
use crate::diloco::resume::resume;

/// Trains until the next update. The round before ends with `agreed`.
fn next_update(
    cluster: &mut Cluster,
    job: &Job,
    agreed: &(Arc<OuterState>, OuterStepStats),
    is_counted: bool,
) -> (Arc<[u8]>, Hash) {
    loop {
        match cluster.next_action(u64::MAX).unwrap() {
            NextAction::Train { steps } => {
                cluster.train(&job.loader, steps, &mut |_| ()).unwrap();
            }
            NextAction::Apply { fragment } => {
                cluster.take_over(fragment, agreed.0.clone(), agreed.1, is_counted).unwrap();
            }
            NextAction::Contribute { fragment } => {
                let (_, bytes) = cluster.contribute(fragment).unwrap();
                return (bytes, cluster.own_state_hash().unwrap());
            }
        }
    }
}

/// A cluster after its second update, the round's result, and the directory where it is saved.
/// `place` selects its data.
fn trained(
    job: &Job,
    outer: &diloco::Config,
    place: u64,
    dir: &Path,
) -> (Cluster, (Arc<OuterState>, OuterStepStats), PathBuf) {
    let mut cluster = Cluster::new(job.setup(outer, 0, 2)).unwrap();
    cluster.assign(StepAssignment::new(place, 2));
    let mut agreed = (cluster.outer(0).clone(), OuterStepStats::NONE);
    for _ in 0..2 {
        next_update(&mut cluster, job, &agreed, true);
        // Others have learnt something else.
        let aggregate = vec![1e-3; agreed.0.weights().len()];
        agreed.1 = Arc::make_mut(&mut agreed.0).step(cluster.settings(), &aggregate).unwrap();
    }
    let path = cluster.save(dir, "", &[job.aggregator()]).unwrap();
    (cluster, agreed, path)
}

/// Copies the own state to a new directory.
fn share(cluster: &Cluster, from: &Path, to: &Path) {
    for name in own_state_files(cluster.settings(), cluster.steps_done()) {
        fs::create_dir_all(to.join(&name).parent().unwrap()).unwrap();
        fs::copy(from.join(&name), to.join(&name)).unwrap();
    }
}

#[test]
fn the_next_update_follows_from_the_own_state_and_the_agreed_weights() {
    let mut job = Job::new(&[]);
    let int8 = codec::Config { kind: codec::CodecKind::Int8, ..Default::default() };
    job.codec = int8.codec().unwrap().into();
    let momentum = diloco::Config { momentum: Some(0.9), ..averaging(4) };
    for (outer, values_per_weight) in [
        (averaging(4), 3),
        (momentum, 3),
        // The local weights count too.
        (diloco::Config { blend: 0.25, ..averaging(4) }, 4),
        (diloco::Config { overlap_steps: 2, ..averaging(4) }, 4),
    ] {
        for is_counted in [true, false] {
            let temp = tempfile::tempdir().unwrap();
            let (mut cluster, agreed, path) = trained(&job, &outer, 0, &temp.path().join("own"));
            let (hash, shared) = (cluster.own_state_hash().unwrap(), temp.path().join("shared"));
            share(&cluster, &path, &shared);
            let size_bytes: u64 = own_state_files(cluster.settings(), cluster.steps_done())
                .iter()
                .filter(|name| name.extension().is_some_and(|end| end == "safetensors"))
                .map(|name| fs::metadata(shared.join(name)).unwrap().len())
                .sum();
            let weights = cluster.outer(0).weights().len() as u64;
            assert_eq!(size_bytes / 4 / weights, values_per_weight, "{outer:?}");
            for path in [&path, &shared] {
                assert_eq!(saved_own_state_hash(path).unwrap(), hash);
            }
            let mesh = Mesh::single(job.plan.parallel.shards);
            let resume = resume(&job, &outer, &mesh, 0);
            let mut other = Cluster::load_own_state(&shared, &resume, 1, hash).unwrap();
            let want = next_update(&mut cluster, &job, &agreed, is_counted);
            let found = next_update(&mut other, &job, &agreed, is_counted);
            assert!(found == want, "{outer:?} {is_counted}");
            // The removed parts are needed only to resume.
            keep_own_state_only(cluster.settings(), &path, 8).unwrap();
            Cluster::load_own_state(&path, &resume, 1, hash).unwrap();
            Cluster::load(&path, &resume).unwrap_err();
        }
    }
}

#[test]
fn an_own_state_with_another_part_is_refused() {
    let (job, outer, temp) = (Job::new(&[]), averaging(4), tempfile::tempdir().unwrap());
    let (cluster, _, path) = trained(&job, &outer, 0, &temp.path().join("own"));
    let (hash, shared) = (cluster.own_state_hash().unwrap(), temp.path().join("shared"));
    let mesh = Mesh::single(job.plan.parallel.shards);
    let resume = resume(&job, &outer, &mesh, 0);
    let load = |(round, hash)| Cluster::load_own_state(&shared, &resume, round, hash);
    let verify = || verify_own_state(cluster.settings(), &shared, hash);
    share(&cluster, &path, &shared);
    verify().unwrap();
    load((1, hash)).unwrap();
    load((0, hash)).expect_err("another round");
    load((1, cluster.state_hash().unwrap())).expect_err("another hash");

    // The same job, member and step, but other data. Each file is intact and matches its manifest.
    let (_, _, other) = trained(&job, &outer, 1, &temp.path().join("other"));
    let names = own_state_files(cluster.settings(), 8);
    let [manifest, residuals, inner, moments] = &names[..] else { panic!("{names:?}") };
    for exchanged in [&[residuals][..], &[manifest, residuals], &[moments], &[inner, moments]] {
        share(&cluster, &path, &shared);
        for name in exchanged {
            assert_ne!(fs::read(other.join(name)).unwrap(), fs::read(path.join(name)).unwrap());
            fs::copy(other.join(name), shared.join(name)).unwrap();
        }
        verify().expect_err(&format!("{exchanged:?}"));
        load((1, hash)).expect_err(&format!("{exchanged:?}"));
    }
    for name in &names {
        share(&cluster, &path, &shared);
        let mut bytes = fs::read(shared.join(name)).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(shared.join(name), bytes).unwrap();
        verify().expect_err(&format!("a bit of {name:?}"));
        load((1, hash)).expect_err(&format!("a bit of {name:?}"));
        fs::remove_file(shared.join(name)).unwrap();
        load((1, hash)).expect_err(&format!("no {name:?}"));
    }
}
