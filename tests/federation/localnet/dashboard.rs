//! The dashboard of a running node in a real, headless Chromium (scripts/browser.sh).

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::{fs, thread};

use neuroshard::node::{NodeStatus, SPOOL};
use neuroshard::spool::{NextSize, PoolMachine, PoolStatus, Spool};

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
#[ignore = "needs Chromium: scripts/test-node-page.sh"]
fn shows_a_running_node_and_notices_when_it_dies() {
    // A member alone is a federation too.
    let mut federation = Federation::with(11, 1, &["train.seq_len=32", "outer.inner_steps=20"]);
    federation.start_all();
    federation.wait("four rounds", |this| this.next(0) >= 4);
    let spool = Spool::open(&federation.path(0).join(SPOOL)).unwrap();
    spool.write_pool_status(Some(&pool_status())).unwrap();
    federation.wait("the pool's status", |this| this.shows(0, |status| status.pool.is_some()));
    let address = NodeStatus::read(&federation.path(0)).unwrap().page.unwrap();
    let (work, origin) = (federation.temp.path().to_owned(), format!("http://{address}"));

    for view in [
        View { name: "desk-light", width: "1300", scheme: "1" },
        View { name: "phone-dark", width: "390", scheme: "0" },
    ] {
        let dom = visit(&work, address, view);
        let faults = browser(&work, &["judge", view.name, view.width, view.scheme, "2", &origin]);
        assert_eq!(faults.trim(), "", "{}", view.name);
        // Without its script, the page has a generic title.
        assert_has(
            &dom,
            &["node of <b>m0</b>", "<title>federation: m0", r#"role="alert" hidden="""#],
        );
        assert_has(&dom, &["&lt;b&gt;laptop", "layers 4 to 5", "another machine with 80.0 MiB"]);
    }

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (relay_address, node) = (listener.local_addr().unwrap(), federation.nodes[0].take());
    thread::spawn(move || relay(&listener, address, node));
    let dom = visit(&work, relay_address, View { name: "dead", width: "390", scheme: "1" });
    let restart = format!("node --dir {}", federation.dir(0));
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

/// Calls a function of scripts/browser.sh. Returns what it prints.
#[track_caller]
fn browser(work: &Path, words: &[&str]) -> String {
    let mut bash = Command::new("bash");
    bash.args(["-c", r#". scripts/browser.sh && "$@""#, "browser"]).args(words).env("work", work);
    let output = bash.current_dir(env!("CARGO_MANIFEST_DIR")).output().unwrap();
    assert!(output.status.success(), "{words:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the DOM after the page's script has run for ten seconds.
fn visit(work: &Path, address: SocketAddr, view: View) -> String {
    browser(work, &["look", &format!("http://{address}/"), view.name, view.width, view.scheme]);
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
        // The browser may have lost interest.
        _ = io::copy(&mut upstream, &mut browser);
        if request[..length].starts_with(b"GET /now") {
            node = None;
        }
    }
}
