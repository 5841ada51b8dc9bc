//! Four universities follow docs/federate/join-a-federation.md, each behind a firewall. Two of them
//! have no open port and no connection to each other. Then links are cut, nodes are frozen and
//! killed, and a disk fills up. Rounds must continue, and all members must have the same weights.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, UNIX_EPOCH};
use std::{env, io, thread};

use rustix::process::Signal;

use super::Role::{Node, Trainer};
use super::{
    GENESIS, Lab, Probe, Site, approve_invitee, copy, create_genesis, node_script, probe, succeed,
    switch,
};
use crate::demo::SMALL;

const BERN: Site = Site { name: "bern", host: "n1" };
/// Has a small disk.
const JENA: Site = Site { name: "jena", host: "n2" };
const BASEL: Site = Site { name: "basel", host: "n3" };
const GRAZ: Site = Site { name: "graz", host: "n4" };
const SPARE: Site = Site { name: "spare", host: "n5" };
const ALL: &[Site] = &[BERN, JENA, BASEL, GRAZ];

const START_TRAINER: &[&str] = &["federation", "start", "member", "--only=trainer"];
const HISTORY_DIRS: [&str; 3] = ["history/snapshots", "history/updates", "history/rounds"];
/// The exit code of a trainer that was interrupted and can resume.
const INTERRUPTED: Option<i32> = Some(85);

#[test]
#[ignore = "needs the network lab: scripts/lab/federation.sh"]
fn survive_failures() {
    let lab = &Lab::new(&[BERN, JENA, BASEL, GRAZ, SPARE]);
    succeed(Command::new("mount").args(["-t", "tmpfs", "-o", "size=64m", "tmpfs", JENA.name]));
    // The script has already warned if faketime is missing.
    let skewed_clock = env::var_os("FAKETIME_IS_HERE").is_some_and(|value| !value.is_empty());
    let mut invitation = String::new();

    lab.step("firewalls admit only responses, and one port", firewalls);
    lab.step("two universities train from scratch to the same weights", || genesis(lab));
    lab.step("a trainer on another machine, whose file system lags", || lagging_spool(lab));
    lab.step("two more join with invitations, both without an open port", || {
        invitation = join_basel(lab);
        join_graz(lab, skewed_clock);
    });
    if skewed_clock {
        lab.step("a node whose clock is a day off takes part", || yesterday(lab));
    }
    lab.step("a link cut in one direction", || cut_link(lab, "oneway"));
    lab.step("a link cut in both directions", || cut_link(lab, "cut"));
    lab.step("a node is frozen; of the others, two have no connection", || frozen(lab));
    lab.step("a node counts again after kill -9", || killed(lab, &invitation));
    lab.step("a node replaces its damaged updates and snapshots", || damaged(lab, &invitation));
    lab.step("without half of the votes nothing is decided", || partition(lab));
    lab.step("a second node with the same key is rejected", || duplicate_key(lab));
    lab.step("a full disk pauses one node until there is room", || full_disk(lab));
}

impl Lab {
    /// The first round that none of these sites has completed.
    fn next_round(&self, sites: &[Site]) -> u64 {
        sites.iter().filter_map(|site| site.status()).map(|s| s.next_round).max().unwrap()
    }

    /// Waits until there is a round, `since` or later, that all these sites have completed.
    #[track_caller]
    fn wait_for_common_round(&self, seconds: u64, sites: &[Site], since: u64) {
        self.wait(seconds, &format!("{sites:?} complete round {since} or a later one"), || {
            let rounds = |site: &Site| -> Vec<u64> {
                let done = site.status().into_iter().flat_map(|status| status.rounds);
                let done = done.filter(|done| done.outer_state.is_some());
                done.map(|done| done.round).filter(|round| *round >= since).collect()
            };
            let all: Vec<_> = sites.iter().map(rounds).collect();
            all[0].iter().any(|round| all.iter().all(|rounds| rounds.contains(round)))
        });
        self.check_agreement();
    }

    /// Waits until these sites have completed two more rounds together.
    #[track_caller]
    fn wait_for_progress(&self, sites: &[Site]) {
        self.wait_for_common_round(20, sites, self.next_round(sites) + 1);
    }

    /// Waits until Bern counts an update of the site in a round that has not begun yet.
    #[track_caller]
    fn wait_for_new_update(&self, site: Site) {
        let member = self.status(site).member;
        let since = self.next_round(ALL) + 2;
        self.wait(20, &format!("{} counts", site.name), || BERN.has_counted(member, since));
    }

    /// Waits until `site` reports that it has no connection to `other`.
    #[track_caller]
    fn wait_until_disconnected(&self, site: Site, other: Site) {
        let id = self.status(other).member;
        self.wait(10, &format!("{} misses {}", site.name, other.name), || {
            let mut members = site.status().into_iter().flat_map(|status| status.members);
            members.any(|member| member.id == id && member.route.is_none())
        });
    }

    /// Starts the trainer as soon as the node is a member.
    #[track_caller]
    fn begin_training(&self, site: Site) {
        self.status(site);
        self.start(site, Trainer, START_TRAINER);
        self.wait_for_new_update(site);
    }
}

/// Undoes all cuts but one: two nodes without an open port could punch through these firewalls.
fn heal() {
    switch(&["heal"]);
    switch(&["cut", BASEL.host, GRAZ.host]);
}

fn firewalls() {
    for site in [BERN, JENA] {
        switch(&["firewall", site.host, "4919"]);
    }
    for site in [BASEL, GRAZ] {
        switch(&["firewall", site.host]);
    }
    heal();
    assert_eq!(probe(BERN.host, "10.77.0.5"), Probe::Refused);
    assert_eq!(probe(SPARE.host, "10.77.0.1"), Probe::Dropped);
}

/// "Two universities, step by step".
fn genesis(lab: &Lab) {
    // Those who join start from a snapshot.
    let short_history =
        ["federation.snapshot_rounds=4", "federation.span_steps=8", "federation.draw_window_s=2"];
    create_genesis(&[BERN, JENA], &[SMALL, &short_history].concat(), &[]);
    let shown = JENA.neuroshard(&["status", GENESIS]);
    for site in [BERN, JENA] {
        lab.start_node(site, GENESIS, "");
        lab.start(site, Trainer, START_TRAINER);
    }
    lab.wait_for_common_round(30, &[BERN, JENA], 2);
    assert!(shown.contains(&lab.status(BERN).federation.to_string()), "{shown}");
}

/// Jena's trainer moves to another machine, and back.
fn lagging_spool(lab: &Lab) {
    assert_eq!(lab.stop(JENA, Trainer, Signal::TERM).code(), INTERRUPTED);
    for dir in HISTORY_DIRS {
        fs::create_dir_all(SPARE.path("member/spool").join(dir)).unwrap();
    }
    copy(&JENA.path("member/genesis.toml"), &SPARE.path("member"));
    let (keep_syncing, stop) = mpsc::channel();
    let syncing = thread::spawn(move || sync_spools(&stop));
    lab.start(SPARE, Trainer, START_TRAINER);

    let jena = lab.status(JENA).member;
    let since = lab.next_round(&[BERN]) + 1;
    lab.wait(20, "the trainer learns that its update counted", || {
        let is_counted = |line: &str| {
            let round = line.split_once("trainer: round ").and_then(|(_, it)| it.split(':').next());
            round.and_then(|round| round.parse::<u64>().ok()).is_some_and(|round| round >= since)
                && !line.contains("did not count")
        };
        SPARE.log(Trainer).lines().any(is_counted) && BERN.has_counted(jena, since)
    });
    lab.stop(SPARE, Trainer, Signal::TERM);
    drop(keep_syncing);
    syncing.join().unwrap();
    lab.start(JENA, Trainer, START_TRAINER);
    lab.wait_for_new_update(JENA);
}

/// Emulates a shared file system on which node and trainer see each other's files up to three
/// seconds late. A file may vanish at any moment, so errors only postpone it.
fn sync_spools(stop: &Receiver<()>) {
    let node = JENA.path("member/spool");
    let trainer = SPARE.path("member/spool");
    let list = |spool: &Path, dir: &str| {
        let entries = fs::read_dir(spool.join(dir)).into_iter().flatten().flatten();
        let names = entries.map(|entry| entry.file_name().into_string().unwrap());
        let names = names.filter(|name| !name.starts_with('.'));
        let mut files: Vec<_> = names.map(|name| format!("{dir}/{name}")).collect();
        files.sort();
        files
    };
    let carry = |from: &Path, to: &Path, file: &str| {
        let unfinished = to.join(format!("{file}.new"));
        fs::copy(from.join(file), &unfinished).and_then(|_| fs::rename(&unfinished, to.join(file)))
    };
    for seconds in [1, 3, 2].into_iter().cycle() {
        if stop.recv_timeout(Duration::from_secs(seconds)) != Err(RecvTimeoutError::Timeout) {
            return;
        }
        // The orders arrive before the history to which they refer.
        for file in ["member", "training.json"] {
            _ = carry(&node, &trainer, file);
        }
        for file in HISTORY_DIRS.iter().flat_map(|dir| list(&node, dir)) {
            if !trainer.join(&file).exists() {
                _ = carry(&node, &trainer, &file);
            }
        }
        for file in ["update", "heartbeat.json"] {
            _ = carry(&trainer, &node, file);
        }
    }
}

fn join_script(site: Site, invitation: &str) -> String {
    node_script(&format!("{invitation} --name {}", site.name), "")
}

/// "Join a federation that runs". Returns the invitation.
fn join_basel(lab: &Lab) -> String {
    let invitation = BERN.invite(1);
    lab.start_command(BASEL, Node, &["sh", "-c", &join_script(BASEL, &invitation)]);
    approve_invitee(lab, JENA);
    lab.begin_training(BASEL);
    invitation
}

/// Two of three votes are not more than two thirds, so the fourth member needs everybody's.
fn join_graz(lab: &Lab, skewed_clock: bool) {
    let skew = ["env", "DONT_FAKE_MONOTONIC=1", "faketime", "-f", "-1d"];
    let skew = if skewed_clock { &skew[..] } else { &[] };
    lab.start_command(
        GRAZ,
        Node,
        &[skew, &["sh", "-c", &join_script(GRAZ, &BERN.invite(1))]].concat(),
    );
    for voter in [JENA, BASEL] {
        approve_invitee(lab, voter);
    }
    lab.begin_training(GRAZ);
    lab.wait_for_progress(ALL);
    lab.wait_until_disconnected(GRAZ, BASEL);
}

fn yesterday(lab: &Lab) {
    let behind = UNIX_EPOCH.elapsed().unwrap().as_secs().saturating_sub(lab.status(GRAZ).time);
    assert!((80_000..90_000).contains(&behind), "the clock of Graz is {behind} s behind");
    lab.wait_for_new_update(GRAZ);
}

/// All continue while the link between Bern and Jena is cut, and after it is healed.
fn cut_link(lab: &Lab, how: &str) {
    switch(&[how, BERN.host, JENA.host]);
    lab.wait_until_disconnected(BERN, JENA);
    lab.wait_for_progress(ALL);
    heal();
    lab.wait_for_new_update(JENA);
    lab.wait_for_progress(ALL);
}

fn frozen(lab: &Lab) {
    lab.signal(JENA, Node, Signal::STOP);
    lab.wait_until_disconnected(BERN, JENA);
    lab.wait_for_progress(&[BERN, BASEL, GRAZ]);
    lab.signal(JENA, Node, Signal::CONT);
    lab.wait_for_new_update(JENA);
    lab.wait_for_progress(ALL);
}

fn killed(lab: &Lab, invitation: &str) {
    lab.stop(BASEL, Node, Signal::KILL);
    lab.wait_for_progress(&[BERN, JENA, GRAZ]);
    lab.start_command(BASEL, Node, &["sh", "-c", &join_script(BASEL, invitation)]);
    lab.wait_for_new_update(BASEL);
    lab.wait_for_progress(ALL);
}

fn damaged(lab: &Lab, invitation: &str) {
    lab.stop(BASEL, Trainer, Signal::KILL);
    lab.stop(BASEL, Node, Signal::KILL);
    for path in fs::read_dir(BASEL.path("member/blobs")).unwrap().map(|it| it.unwrap().path()) {
        let mut bytes = fs::read(&path).unwrap();
        // The dataset's shards are hard links to blobs, and a trainer stops at a damaged shard.
        if bytes.starts_with(b"NSTOKENS") {
            continue;
        }
        if let (None, Some(last)) = (path.extension(), bytes.last_mut()) {
            *last ^= 1;
            fs::write(&path, bytes).unwrap();
        }
    }
    lab.start_command(BASEL, Node, &["sh", "-c", &join_script(BASEL, invitation)]);
    lab.wait_for_progress(ALL);
    assert!(BASEL.log(Node).contains("fetching it again"));
    lab.begin_training(BASEL);
}

/// Two of the four members are on each side of a cut.
fn partition(lab: &Lab) {
    for one in [BERN, JENA] {
        for other in [BASEL, GRAZ] {
            switch(&["cut", one.host, other.host]);
        }
    }
    lab.wait_until_disconnected(BERN, BASEL);
    lab.wait_until_disconnected(GRAZ, JENA);
    let heights = || ALL.iter().map(|site| lab.status(*site).height).collect::<Vec<_>>();
    let before = heights();
    thread::sleep(Duration::from_secs(3));
    assert_eq!(heights(), before, "half of the votes decided a block");
    heal();
    lab.wait_for_progress(ALL);
}

/// Bern's key on another host: alone, and with the whole directory. That node must reach members
/// with more than a third of the votes to learn that the key is in use, so Basel opens its port.
fn duplicate_key(lab: &Lab) {
    switch(&["firewall", BASEL.host, "4919"]);
    for copied in ["member/key", "member/."] {
        fs::remove_dir_all(SPARE.path("member")).unwrap();
        fs::create_dir(SPARE.path("member")).unwrap();
        // As a crash would leave it. Both processes rename files in it.
        let signal_both = |signal| {
            lab.signal(BERN, Node, signal);
            lab.signal(BERN, Trainer, signal);
        };
        signal_both(Signal::STOP);
        copy(&BERN.path(copied), &SPARE.path("member"));
        signal_both(Signal::CONT);
        copy(&BERN.path(GENESIS), &SPARE.path(GENESIS));
        lab.start_node(SPARE, GENESIS, "");
        assert_eq!(lab.wait_for_exit(40, SPARE, Node).code(), Some(1), "{copied}");
        let log = SPARE.log(Node);
        assert!(
            log.lines().last().unwrap().contains("each node needs its own key"),
            "{copied}: {log}"
        );
    }
    switch(&["firewall", BASEL.host]);
    lab.wait_for_progress(ALL);
}

fn full_disk(lab: &Lab) {
    let filler = JENA.path("filler");
    let error = io::copy(&mut io::repeat(0), &mut File::create(&filler).unwrap()).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    lab.wait_for(10, "the node warns", || JENA.log(Node).contains("No space left").then_some(()));
    lab.wait_for_progress(&[BERN, BASEL, GRAZ]);
    fs::remove_file(&filler).unwrap();
    lab.wait_for_new_update(JENA);
    lab.wait_for_progress(ALL);
}
