//! A volunteer's trainer, whose history has coded outer steps instead of updates.

use std::fs;

use neuroshard::job::federation::NodeDir;
use neuroshard_diloco::history::{OuterSource, RoundFiles};
use neuroshard_diloco::outer::RankPlace;
use neuroshard_protocol::BlobRef;
use neuroshard_run::job::{AgreedModel, MemberWeights};

use crate::member_trainer::{GROWING, Member, OVERLAP};

#[test]
fn a_trainer_that_follows_steps_computes_the_same_updates_as_one_that_aggregates() {
    let mut host = Member::new(&[OVERLAP, &[GROWING, "parallel.shards=2"]].concat());
    host.is_step_coded = true;
    let trainer = host.start_ranks(1, &[]);
    host.round(3);
    host.grow();
    host.round(3);
    drop(trainer);
    host.assert_correct(&[]);

    let mut volunteer = host.twin();
    volunteer.is_step_coded = true;
    volunteer.spool.history().set_source(OuterSource::Steps).unwrap();
    let _trainer = volunteer.start_processes(2, &[]);
    let locate = &|blob: BlobRef| host.spool.history().update_path(blob.hash);
    let [state, step] = &["state", "step"].map(|name| host.temp.path().join(name));
    for round in 0..host.model.next() {
        let closed = &host.spool.history().require_closed(round).unwrap();
        let own = volunteer.update().receipt;
        if let Some(counted) = closed.updates.first().map(|it| &it.receipt) {
            assert_eq!((own.outer_state, &own.result), (counted.outer_state, &counted.result));
        }
        let files = RoundFiles { state, closed, locate, step, next_state: state };
        host.setup.apply_round(files).unwrap();
        let history = volunteer.spool.history();
        history.add_round_with_step(closed, Some(step)).unwrap();
        let mut slot = Some(volunteer.model.clone());
        history
            .catch_up(&host.setup, &mut slot, RankPlace::SINGLE, 0..round + 1, &|| true)
            .unwrap();
        volunteer.model = slot.unwrap();
        volunteer.order(|_| ());
    }
    assert_eq!(volunteer.model.hash(), host.model.hash());

    // No receipt names the state after the last round yet.
    let run = volunteer.temp.path().join("run");
    // Without a node, nothing tells whether they are clean.
    assert!(NodeDir::new(volunteer.dir()).write_model(&run).is_err());
    let model = AgreedModel::open(&volunteer.dir(), MemberWeights::Unchecked).unwrap();
    model.write_run(&run).unwrap();
    assert_eq!(model.rounds(), 6);
    assert!(fs::read_dir(run).unwrap().count() > 0);
}
