//! A volunteer follows its host's coded steps, as real processes.

use std::fs;

use neuroshard_base::crypto::Hash;
use neuroshard_base::files;
use neuroshard_diloco::history::History;
use neuroshard_node::{NodeStatus, read_ledger};

use super::Federation;
use crate::program::{Process, ok, program};

const VOLUNTEER: usize = 1;

impl Federation {
    /// Waits until the host has counted an update of the volunteer in a round after the next
    /// snapshot. That update names the same outer state as the host's own.
    #[track_caller]
    fn wait_for_volunteers_update_after_a_snapshot(&self) {
        let first = (read_ledger(&self.path(0)).unwrap().open_round() + 1).next_multiple_of(8);
        self.wait("the volunteer's update counts", |this| {
            let rounds = NodeStatus::read(&this.path(0)).into_iter().flat_map(|it| it.rounds);
            let mut later = rounds.filter(|done| done.round > first);
            later.any(|done| done.counted.len() == 2)
        });
    }
}

#[test]
fn a_volunteer_follows_steps_through_a_restart_a_growth_and_rollbacks() {
    let sets = ["federation.max_growths=1", "federation.snapshot_rounds=8"];
    let mut federation = Federation::with(33, 1, &sets);
    federation.start_all();
    // These rounds have no coded steps.
    federation.wait_for_rounds(0, 2);
    let printed = ok(&["federation", "invite", &federation.dir(0), "--volunteer=public"]);
    let address = printed.split_whitespace().last().unwrap().trim_matches('\'');
    let dir = federation.dir(VOLUNTEER);
    let log = federation.path(VOLUNTEER).with_extension("log");
    let _volunteer =
        Process::start(&log, program(&["join", address, "--dir", &dir, "--threads=1"]));
    federation.wait("the volunteer counts", |this| {
        this.shows(VOLUNTEER, |status| status.contribution.updates > 0)
    });
    federation.wait_for_volunteers_update_after_a_snapshot();

    federation.nodes[0] = None;
    federation.start_node_with(0, &[&federation.publish_flag()]);
    federation.wait_for_volunteers_update_after_a_snapshot();

    federation.pass_amendment(&[0], &["--grow"]);
    federation.wait_for_volunteers_update_after_a_snapshot();

    // The newest restore point at or before the open round.
    let open = read_ledger(&federation.path(0)).unwrap().open_round();
    federation.pass_amendment(&[0], &["--rollback", &open.to_string()]);
    federation.wait_for_volunteers_update_after_a_snapshot();

    federation.pass_amendment(&[0], &["--rollback=0"]);
    federation.wait_for_volunteers_update_after_a_snapshot();

    federation.pass_amendment(&[0], &["--set=federation.tokens=1"]);
    let history = History::new(&federation.path(VOLUNTEER).join("spool/history"));
    let end = read_ledger(&federation.path(0)).unwrap().open_round();
    federation.wait("the final weights", |_| history.snapshots().unwrap() == [end]);
    let [hosts, own] = [0, VOLUNTEER].map(|index| {
        let out = federation.path(index).with_extension("model");
        ok(&["export", &federation.dir(index), out.to_str().unwrap(), "--dtype=master"]);
        fs::read(out.join("model.safetensors")).unwrap()
    });
    assert!(hosts == own, "the volunteer has other weights than its host");
    let export = federation.temp.path().join("export");
    ok(&["export", &federation.dir(0), export.to_str().unwrap()]);
    federation.check_final_weights(&export);
    let log = fs::read_to_string(log).unwrap();
    assert!(!log.contains("do not lead to the agreed weights"), "{log}");
    let updates = files::list_names(&history.dir().join("updates")).unwrap();
    assert!(updates.iter().all(|name| name.parse::<Hash>().is_err()), "{updates:?}");
}
