//! The dashboard of a running node in a real, headless Chromium (scripts/checks/browser.py).

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::{fs, thread};

use neuroshard_diloco::spool::{NextSize, PoolMachine, PoolStatus, Spool};
use neuroshard_node::node::{NodeStatus, SPOOL};

use super::Federation;
use crate::program::Process;

/// The width of the browser's window, and its color scheme.
#[derive(Clone, Copy)]
struct View {
    name: &'static str,
    width: &'static str,
    /// 0 is dark, 1 is light.
    scheme: &'static str,
}

#[test]
#[ignore = "needs Chromium: scripts/checks/node-page.sh"]
fn shows_a_running_node_and_notices_when_it_dies() {
    // A single member is a valid federation.
    let mut federation = Federation::with(11, 1, &["train.seq_len=32", "outer.inner_steps=20"]);
    federation.start_all();
    federation.wait("four rounds", |this| this.next(0) >= 4);
    let spool = Spool::open(&federation.path(0).join(SPOOL)).unwrap();
    spool.write_pool_status(Some(&pool_status())).unwrap();
    federation.wait("the pool's status", |this| this.shows(0, |status| status.pool.is_some()));
    let address = NodeStatus::read(&federation.path(0)).unwrap().page.unwrap();
    let work = federation.temp.path().to_owned();
    let origin = format!("http://{address}");

    for view in [
        View { name: "desk-light", width: "1300", scheme: "1" },
        View { name: "phone-dark", width: "390", scheme: "0" },
    ] {
        let dom = visit(&work, address, view);
        let faults = browser(&work, &["check", view.name, view.width, view.scheme, "2", &origin]);
        assert_eq!(faults.trim(), "", "{}", view.name);
        // Without its script, the page has a generic title.
        assert_has(
            &dom,
            &["node of <b>m0</b>", "<title>federation: m0", r#"role="alert" hidden="""#],
        );
        assert_has(&dom, &["0 of 1 validator may be offline", "1 vote, 1 share"]);
        assert_has(&dom, &["&lt;b&gt;laptop", "layers 4 to 5", "another machine with 80.0 MiB"]);
    }

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let relay_address = listener.local_addr().unwrap();
    let node = federation.nodes[0].take();
    thread::spawn(move || relay(&listener, address, node));
    let dom = visit(&work, relay_address, View { name: "dead", width: "390", scheme: "1" });
    let restart = format!("federation start {}", federation.dir(0));
    assert_has(&dom, &[r#"<p id="gone" role="alert">"#, &restart]);
    assert_has(&dom, &["The node is not responding", "<title>m0 is not responding"]);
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
fn browser(work: &Path, words: &[&str]) -> String {
    let mut python = Command::new("python3");
    python.arg("scripts/checks/browser.py").arg(work).args(words);
    let output = python.current_dir(env!("CARGO_MANIFEST_DIR")).output().unwrap();
    assert!(output.status.success(), "{words:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the DOM after the page's script has run for ten seconds.
fn visit(work: &Path, address: SocketAddr, view: View) -> String {
    browser(work, &["visit", &format!("http://{address}/"), view.name, view.width, view.scheme]);
    fs::read_to_string(work.join(format!("{}.dom", view.name))).unwrap()
}

#[track_caller]
fn assert_has(dom: &str, snippets: &[&str]) {
    for snippet in snippets {
        assert!(dom.contains(snippet), "no `{snippet}` in {dom}");
    }
}

/// Forwards the browser's requests, and kills the node once the page has had its first update.
/// From then on it closes every connection without a response.
fn relay(listener: &TcpListener, address: SocketAddr, mut node: Option<Process>) {
    let mut request = vec![0; 1 << 16];
    for mut browser in listener.incoming().flatten() {
        let length = browser.read(&mut request).unwrap_or(0);
        if node.is_none() || length == 0 {
            continue;
        }
        let mut upstream = TcpStream::connect(address).unwrap();
        upstream.write_all(&request[..length]).unwrap();
        // The browser may have closed the connection.
        _ = io::copy(&mut upstream, &mut browser);
        if request[..length].starts_with(b"GET /now") {
            node = None;
        }
    }
}
