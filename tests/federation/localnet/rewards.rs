//! What a member earns, and what its owner does with it.

use std::fs;

use neuroshard_node::node::NodeStatus;

use super::{Federation, ok, refused};

/// With the highest audit rate, the deposit is complete after two spans of ten rounds.
const PAYS_SOON: &[&str] = &["federation.audit_percent=100", "federation.span_steps=20"];

#[test]
fn rewards_are_spent_proved_and_counted_to_the_atom() {
    let mut federation = Federation::with(7, 1, PAYS_SOON);
    federation.start_node_with(0, &["--archive"]);
    federation.start_trainer(0);
    federation.wait("free money", |this| {
        NodeStatus::read(&this.path(0)).is_some_and(|status| status.funds.balance.0 > 3_000_000)
    });
    let dir = federation.dir(0);
    let temp = federation.temp.path().display().to_string();
    let safe = format!("{temp}/safe");
    let file = |name: &str| format!("{temp}/{name}");
    let key = ok(&["node", "key", "--dir", &safe]);
    let key = key.trim();
    let ledger =
        |what: &str, args: &[&str]| ok(&[&["ledger", what, "--dir", &dir][..], args].concat());
    let refused = |what: &str, args: &[&str], words: &str| {
        refused(&[&["ledger", what, "--dir", &dir][..], args].concat(), words);
    };

    refused("transfer", &["--to", key, "0.001"], "add --new");
    refused("transfer", &["--to", "nobody", "0.001"], "nor a public key");
    refused("transfer", &["--to", key, "--new", "1000"], "this costs 1000.00001");
    assert!(ledger("transfer", &["--to", key, "--new", "0.001"]).contains("done, in block"));
    assert_eq!(ledger("balance", &[key]), "0.001\n");

    // The only member agrees with itself on rules that this program does not know.
    let propose =
        |block| ["node", "propose", "--dir", &dir, "--rules-version=2", "--from-block", block];
    super::refused(&propose("5"), "an upgrade needs time");
    ok(&propose("1000000"));
    let shown = ledger("show", &[]);
    assert!(shown.contains("version 2 from block 1000000 on; this program does not"), "{shown}");
    assert!(shown.contains("deposit") && shown.contains("span of"), "{shown}");
    let log = fs::read_to_string(federation.path(0).join("node.log")).unwrap();
    assert!(log.contains("UPGRADE REQUIRED"), "{log}");

    // The key that owns the member is not on the machine of the node.
    let unknown = ok(&["node", "key", "--dir", &file("unknown")]);
    refused("owner", &[unknown.trim()], "add --new");
    ledger("owner", &[key]);
    refused("unstake", &["0.001"], "another key owns");
    let shown = ledger("show", &[]);
    let at = shown.lines().find_map(|line| line.strip_prefix("to sign elsewhere: --at ")).unwrap();
    let signed = file("signed");
    let member = federation.keys[0].to_string();
    let sign = ["--dir", &safe, "--at", at, "--sign", &signed, "--member", &member];
    ok(&[&["ledger", "unstake"][..], &sign, &["0.001"]].concat());
    ledger("submit", &[&signed]);
    refused("submit", &[&signed], "no longer valid");
    let sign =
        ["--dir", &safe, "--at", at, "--sign", &file("typo"), "--to", unknown.trim(), "0.0001"];
    ok(&[&["ledger", "transfer"][..], &sign].concat());
    refused("submit", &[&file("typo")], "add --new");

    // Anyone can check the whole chain.
    let chain = file("chain");
    let genesis = federation.genesis();
    ledger("export", &["--out", &chain]);
    let verified = ok(&["ledger", "verify", &chain, "--genesis", &genesis]);
    assert!(
        verified.contains("blocks 1 to") && verified.contains("all accounted for"),
        "{verified}"
    );
    let whole = fs::read(&chain).unwrap();
    let damage = |bytes: &[u8], words: &str| {
        fs::write(&chain, bytes).unwrap();
        super::refused(&["ledger", "verify", &chain], words);
        super::refused(&["ledger", "history", "--chain", &chain], words);
    };
    damage(&whole[..whole.len() / 2], "it is truncated");
    let mut changed = whole.clone();
    changed[whole.len() - 60] ^= 1;
    damage(&changed, "");

    // A stopped node can be queried, but submits nothing.
    federation.stop_all();
    let history = ledger("history", &["--of", "m0"]);
    for words in ["training in rounds 0 to 9", "confirming the weights", "transfer"] {
        assert!(history.contains(words), "no `{words}` in {history}");
    }
    refused("transfer", &["--to", key, "0.001"], "is not running");
}
