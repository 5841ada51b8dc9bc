//! The pages of a running member, its volunteer and its public site, in headless Chromium
//! (scripts/checks/browser.py).

use std::fs;
use std::process::Command;

use neuroshard_diloco::spool::{NextSize, PoolMachine, PoolStatus, Spool};
use neuroshard_node::{NodeStatus, SPOOL};

use super::Federation;
use crate::program::ok;

#[test]
#[ignore = "needs Chromium: scripts/checks/pages.sh"]
fn shows_a_running_node_and_notices_when_it_dies() {
    // A single member is a valid federation.
    let mut federation = Federation::with(11, 1, &["train.seq_len=32", "outer.inner_steps=20"]);
    // Once this node is dead, the node of another test would take over the default port.
    federation.start_node_with(0, &[&federation.publish_flag(), "--dashboard=127.0.0.1:0"]);
    federation.start_trainer(0);
    federation.wait("four rounds", |this| this.next(0) >= 4);
    let spool = Spool::open(&federation.path(0).join(SPOOL)).unwrap();
    spool.write_pool_status(Some(&pool_status())).unwrap();
    federation.wait("the pool's status", |this| this.shows(0, |status| status.pool.is_some()));
    let address = NodeStatus::read(&federation.path(0)).unwrap().page.unwrap();
    let url = format!("http://{address}/");
    let work = federation.temp.path().to_str().unwrap().to_owned();

    let saved = format!("{work}/saved-member.html");
    ok(&["status", &federation.dir(0), "--out", &saved]);
    let html = fs::read_to_string(&saved).unwrap();
    assert_has(&html, &["<bdi>m0</bdi><i>(you)</i>", "0 of 1 validator may be offline"]);
    assert_has(&html, &["&lt;b&gt;laptop", "layers 4 to 5", "another machine with 80.0 MiB"]);
    let picture = format!("{work}/member.svg");
    ok(&["status", &federation.dir(0), "--out", &picture]);
    assert_has(&fs::read_to_string(&picture).unwrap(), &["Round 2: used", "class=\"curve"]);

    let volunteer = federation.start_volunteer(1, &federation.join_address("public"), &[]);
    federation.wait_for_update(1);
    let log = federation.volunteer_log(1);
    let volunteer_address = log.split_once("http://").unwrap().1.lines().next().unwrap();
    let public = format!("{work}/public.html");
    let html = federation.wait_for_page("the join command", |it| it.contains("neuroshard join"));
    fs::write(&public, html).unwrap();
    // The trainers would only slow the browser down.
    federation.trainers[0] = None;
    let shots = std::env::var("NEUROSHARD_SHOTS").unwrap_or(work);
    let volunteer_url = format!("http://{volunteer_address}/#volunteer");
    browser(&["show", &shots, &volunteer_url, &format!("{url}#member"), &saved, &public]);
    drop(volunteer);

    let node = federation.nodes[0].take().unwrap();
    let warning = browser(&["outage", &url, &node.0.id().to_string()]);
    let restart = format!("federation start {}", federation.dir(0));
    assert_has(&warning, &["The node is not responding", &restart]);
}

/// Two stages and a spare machine.
fn pool_status() -> PoolStatus {
    let machine = |(name, layers): (&str, _)| PoolMachine {
        name: name.into(),
        memory_bytes: 96 << 20,
        layers,
        round_trip_ms: 12.0,
    };
    PoolStatus {
        machines: [("desk", 0..4), ("<b>laptop", 4..6), ("attic", 0..0)].map(machine).into(),
        parameters: 1_000_000,
        largest_parameters: Some(1_500_000),
        next: Some(NextSize { parameters: 2_250_000, missing_bytes: Some(80 << 20) }),
    }
}

/// Runs scripts/checks/browser.py. Returns what it prints.
#[track_caller]
fn browser(words: &[&str]) -> String {
    let mut python = Command::new("python3");
    python.arg("scripts/checks/browser.py").args(words);
    let output = python.current_dir(env!("CARGO_MANIFEST_DIR")).output().unwrap();
    assert!(output.status.success(), "{words:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
fn assert_has(dom: &str, snippets: &[&str]) {
    for snippet in snippets {
        assert!(dom.contains(snippet), "no `{snippet}` in {dom}");
    }
}
