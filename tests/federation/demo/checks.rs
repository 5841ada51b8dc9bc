//! A host's checks and payments, with real volunteers.

use neuroshard_base::crypto::PeerId;
use neuroshard_node::node::{ChecksStatus, FederationRecord, NodePhase, NodeStatus, read_ledger};
use neuroshard_page::RoundCell;
use neuroshard_protocol::Amount;

use super::{Federation, Process, ok, program};

impl Federation {
    /// Starts a volunteer in the directory `index`, with the code of this name.
    fn add_volunteer(&self, index: usize, name: &str, flags: &[&str]) -> Process {
        let printed =
            ok(&["federation", "invite", &self.dir(0), "--volunteer", name, "--places=3", "--yes"]);
        let address = printed.split_whitespace().last().unwrap().trim_matches('\'');
        let args = ["join", address, "--dir", &self.dir(index), "--threads=1"];
        Process::start(&self.path(index).with_extension("log"), program(&[&args, flags].concat()))
    }

    #[track_caller]
    fn wait_for_checks(&self, what: &str, is_so: impl Fn(&ChecksStatus) -> bool) {
        self.wait(what, |this| this.shows(0, |status| status.checks.as_ref().is_some_and(&is_so)));
    }
}

#[test]
fn a_host_pays_correct_updates_once_and_dismisses_a_cheater_despite_restarts() {
    // The second member is a quorum without the host's trainer.
    let mut federation = Federation::with_grants(41, &[], &["", "votes = 0\nshares = 3"]);
    federation.start_all();
    federation.wait_for_rounds(0, 2);
    // Each lot has the updates of one key at a time, so nothing depends on luck.
    let _public = federation.add_volunteer(2, "public", &[]);
    let cheater = federation.add_volunteer(3, "mallory", &["--cheat=false_step"]);
    federation.wait_for_checks("the cheater is caught", |checks| {
        checks.record.iter().any(|it| it.name == "mallory" && it.is_barred)
    });
    drop(cheater);
    let _personal = federation.add_volunteer(4, "erin", &[]);
    federation.wait_for_checks("both kinds are paid", |checks| {
        let paid = checks.record.iter().filter(|it| it.paid > Amount(0) && !it.is_barred);
        paid.count() == 2
    });

    // The open check outlasts the trainer, the ledger's history and the node.
    federation.wait_for_checks("a check", |checks| checks.needs_trainer);
    federation.trainers[0] = None;
    let stopped_at = federation.next(0);
    federation.wait("the ledger forgets these rounds", |this| {
        read_ledger(&this.path(0)).unwrap().history_start() > stopped_at + 4
    });
    federation.nodes[0] = None;
    federation.start_node(0);
    federation.wait_for_rounds(0, 2);
    federation.start_trainer(0);
    federation.pass_amendment(&[0], &["--set=federation.tokens=1"]);
    federation.wait("the last lots", |this| this.shows(0, |it| it.phase == NodePhase::Finished));

    let status = NodeStatus::read(&federation.path(0)).unwrap();
    let ledger = read_ledger(&federation.path(0)).unwrap();
    let checks = status.checks.unwrap();
    assert_eq!((checks.counts.void, checks.updates_in_lots), (0, 0));
    let fee = ledger.charter().economy.transfer_fee.0;
    assert!(checks.owed.0 <= 2 * fee, "only what no transfer can pay is left: {checks:?}");
    let balance = |id: &PeerId| ledger.accounts().balance(id);
    for it in &checks.record {
        assert_eq!(it.failed_checks > 0, it.name == "mallory", "{it:?}");
        assert_eq!((it.paid.0 - balance(&it.id)) % fee, 0, "{it:?}");
    }
    let paid: u64 = checks.record.iter().map(|it| it.paid.0).sum();
    let received: u64 = checks.record.iter().map(|it| balance(&it.id)).sum();
    assert_eq!(paid, received + ledger.supply().burnt);

    // The host's page has its findings, in the rows of its three places, but no fraud.
    let record = FederationRecord::read(&federation.path(0)).unwrap();
    let rows = record.picture().rows;
    let cells = Vec::from_iter(rows[2..].iter().flat_map(|row| &row.cells));
    assert!(rows.len() <= 5 && record.frauds().is_empty(), "{rows:?}");
    assert!(cells.contains(&&RoundCell::Replayed) && cells.contains(&&RoundCell::ProvenFalse));
    assert!(record.trust().detail.contains("no fraud proof"));

    let totals = ledger.volunteer_totals();
    assert!(0 < totals.public_updates && totals.public_updates < totals.updates);
    let text = ok(&["status", &federation.dir(0)]);
    assert!(text.contains("no check protects the model") && text.contains("mallory"), "{text}");
    ok(&["export", &federation.dir(0), &federation.dir(5)]);
    let note = std::fs::read_to_string(federation.path(5).join("VOLUNTEERS.txt")).unwrap();
    for words in
        [format!("{} updates", totals.updates), format!("{} of these", totals.public_updates)]
    {
        assert!(note.contains(&words), "{note}");
    }
}
