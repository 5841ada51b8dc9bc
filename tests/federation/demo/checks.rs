//! A host's checks, payments and public site, with real volunteers.

use std::fs;

use neuroshard_base::crypto::PeerId;
use neuroshard_node::{ChecksStatus, NodePhase, NodeStatus, read_ledger};
use neuroshard_page::{RoundCell, Sample, SampleLog};
use neuroshard_protocol::Amount;
use neuroshard_view::dashboard::FederationRecord;

use super::{Federation, Process, ok, program};

impl Federation {
    /// Opens three places, and returns the join address with the code of this name.
    fn address_with_places(&self, name: &str) -> String {
        let printed =
            ok(&["federation", "invite", &self.dir(0), "--volunteer", name, "--places=3", "--yes"]);
        printed.split_whitespace().last().unwrap().trim_matches('\'').to_owned()
    }

    /// Starts a volunteer in the directory `index`, with this join address.
    fn add_volunteer(&self, index: usize, address: &str, flags: &[&str]) -> Process {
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
    federation.start_node_with(0, &[&federation.publish_flag()]);
    federation.start_node(1);
    federation.start_trainer(0);
    federation.start_trainer(1);
    federation.wait_for_rounds(0, 2);
    let [public, mallory, erin] =
        ["public", "mallory", "erin"].map(|it| federation.address_with_places(it));
    // Each lot has the updates of one key at a time, so nothing depends on luck.
    let _public = federation.add_volunteer(2, &public, &[]);
    let cheater = federation.add_volunteer(3, &mallory, &["--cheat=false_step"]);
    federation.wait_for_checks("the cheater is caught", |checks| {
        checks.record.iter().any(|it| it.name == "mallory" && it.is_barred)
    });
    drop(cheater);
    let _personal = federation.add_volunteer(4, &erin, &[]);
    federation.wait_for_checks("both kinds are paid", |checks| {
        let paid = checks.record.iter().filter(|it| it.paid > Amount(0) && !it.is_barred);
        paid.count() == 2
    });

    let page = federation.wait_for_page("the public page", |page| page.contains("by volunteers"));
    assert!(page.contains(&format!("neuroshard join {public}")), "{page}");

    // The open check outlasts the trainer, the ledger's history and the node.
    federation.wait_for_checks("a check", |checks| checks.needs_trainer);
    federation.trainers[0] = None;
    let stopped_at = federation.next(0);
    federation.wait("the ledger forgets these rounds", |this| {
        read_ledger(&this.path(0)).unwrap().history_start() > stopped_at + 4
    });
    federation.nodes[0] = None;
    let personal_codes = [&mallory, &erin].map(String::as_str);
    federation.check_site(Some(&public), &personal_codes);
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
    assert!(record.status.judgment(&Default::default(), 0).trust.detail.contains("no fraud proof"));

    let totals = ledger.volunteer_totals();
    assert!(0 < totals.public_updates && totals.public_updates < totals.updates);
    let text = ok(&["status", &federation.dir(0)]);
    assert!(text.contains("no check protects the model") && text.contains("mallory"), "{text}");
    ok(&["export", &federation.dir(0), &federation.dir(5)]);
    let note = fs::read_to_string(federation.path(5).join("README.md")).unwrap();
    for words in
        [format!("{} updates", totals.updates), format!("{} of these", totals.public_updates)]
    {
        assert!(note.contains(&words), "{note}");
    }
    check_final_site(&mut federation, &personal_codes);
}

/// Checks the site of a finished run, whose `export` is in the directory 5.
fn check_final_site(federation: &mut Federation, personal_codes: &[&str]) {
    let host = federation.path(0);
    let samples = SampleLog::read(&host);
    assert_eq!(samples[0].label, "At the start");
    // The restart has remembered --publish.
    let download = federation.check_final_weights(&federation.path(5));
    ok(&["chat", download.to_str().unwrap(), "the", "--tokens=2"]);
    assert!(fs::read_dir(federation.site().join("weights")).unwrap().count() <= 2);

    // A volunteer that has joined late does not claim to have seen the start.
    let late = SampleLog::read(&federation.path(4));
    assert!(late[0].label.starts_with("After "), "{late:?}");

    // The names of members cannot hold markup, but samples and descriptions can.
    let hostile = "</pre><script>alert(1)</script>";
    federation.trainers[0] = None;
    SampleLog::record(&host, Sample { label: hostile.into(), text: hostile.into() }).unwrap();
    let settings = fs::read_to_string(host.join("publish.toml")).unwrap();
    let described = settings.replace("purpose = \"\"", &format!("purpose = 'Poems {hostile}'"));
    fs::write(host.join("publish.toml"), described).unwrap();
    federation.stop_host();
    let page = fs::read_to_string(federation.site().join("index.html")).unwrap();
    for words in ["Poems &lt;/pre", "not stated", "erin", "mallory (dismissed)"] {
        assert!(page.contains(words), "no {words} in {page}");
    }
    assert!(!page.contains("<script>alert"), "{page}");
    federation.check_site(None, personal_codes);
}
