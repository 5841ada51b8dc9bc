//! What a member earns, and what its owner does with it.

use std::fs;

use neuroshard_node::{NodeStatus, read_ledger};
use neuroshard_protocol::Seat;

use super::{Federation, ok, refused};

/// With the highest audit rate, the reserve is complete after two spans of ten rounds.
const PAYS_SOON: &[&str] = &["federation.audit_percent=100", "federation.span_steps=20"];

#[test]
fn rewards_are_spent_proved_and_counted_to_the_atom() {
    let mut federation = Federation::with(7, 1, PAYS_SOON);
    federation.start_node_with(0, &["--archive"]);
    federation.start_trainer(0);
    federation.wait("a balance", |this| {
        NodeStatus::read(&this.path(0)).is_some_and(|status| status.funds.balance.0 > 3_000_000)
    });
    let dir = federation.dir(0);
    let temp = federation.temp.path().display().to_string();
    let safe = format!("{temp}/safe");
    let file = |name: &str| format!("{temp}/{name}");
    let key = ok(&["key", &safe]);
    let key = key.trim();
    let ledger = |what: &str, args: &[&str]| ok(&[&["ledger", what, &dir][..], args].concat());
    let refused = |what: &str, args: &[&str], words: &str| {
        refused(&[&["ledger", what, &dir][..], args].concat(), words);
    };

    refused("transfer", &[key, "1000"], "add --new");
    refused("transfer", &["nobody", "1000"], "nor a public key");
    refused("transfer", &["m0", "1000"], "the payer's own account");
    refused("transfer", &[key, "--new", "1000000000"], "this costs 1000000010");
    assert!(ledger("transfer", &[key, "--new", "1000"]).contains("done, in block"));
    let shown: serde_json::Value = serde_json::from_str(&ledger("show", &["--json"])).unwrap();
    let accounts = shown["accounts"].as_array().unwrap();
    let balance = |key: &str| &accounts.iter().find(|it| it["key"] == key).unwrap()["balance"];
    assert_eq!(balance(key), "1000");
    assert_eq!(&shown["balance"], balance(&federation.keys[0].to_string()));

    let shown = ledger("show", &[]);
    let row = shown.lines().find(|line| line.starts_with("m0 ")).unwrap();
    let row = Vec::from_iter(row.split_whitespace());
    // It is the only member, so nobody can audit it.
    assert_eq!([&row[..4], &row[5..]].concat(), ["m0", "0", "1", "1", "2000", "0.0%", "active"]);
    assert!(shown.contains("span of"), "{shown}");

    // A payment to a member, also by its key, counts for its seat.
    let member = federation.keys[0].to_string();
    let safe_key = format!("{safe}/key");
    ledger("transfer", &["--key", &safe, &member, "200"]);
    ledger("transfer", &["--key", &safe_key, &format!("account:{member}"), "100"]);
    let payments = read_ledger(&federation.path(0)).unwrap().accounts().payments_to(Seat(0));
    assert_eq!(payments, [(key.parse().unwrap(), 200_000)].into());

    // The key that owns the member is not on the machine of the node.
    let unknown = ok(&["key", &file("unknown")]);
    refused("owner", &[unknown.trim()], "add --new");
    ledger("owner", &[key]);
    refused("owner", &["m0"], "another key owns");
    let shown = ledger("show", &[]);
    let at = shown.lines().find_map(|line| line.strip_prefix("to sign elsewhere: --at ")).unwrap();
    let signed = file("signed");
    let sign = ["ledger", "owner", &safe, "--at", at, "--sign", &signed, &member];
    super::refused(&sign, "needs the member as seat:N");
    ok(&[&sign[..], &["seat:0"]].concat());
    ledger("submit", &[&signed]);
    refused("submit", &[&signed], "another key owns");
    let sign_transfer = |name: &str, to: &str| {
        let sign = [&safe, "--at", at, "--sign", &file(name), to, "100"];
        ok(&[&["ledger", "transfer"][..], &sign].concat());
        file(name)
    };
    refused("submit", &[&sign_transfer("typo", unknown.trim())], "add --new");
    refused("submit", &[&sign_transfer("by-key", &member)], "transfer to seat:0");
    let payment = sign_transfer("payment", "seat:0");
    ledger("submit", &[&payment]);
    refused("submit", &[&payment], "no longer valid");

    // Anyone can check the whole chain.
    let chain = file("chain");
    let genesis = federation.genesis();
    ledger("export", &[&chain]);
    let verified = ok(&["verify", &chain, "--trust", &genesis]);
    assert!(
        verified.contains("blocks 1 to") && verified.contains("all accounted for"),
        "{verified}"
    );
    let whole = fs::read(&chain).unwrap();
    let damage = |bytes: &[u8], words: &str| {
        fs::write(&chain, bytes).unwrap();
        super::refused(&["verify", &chain], words);
        super::refused(&["ledger", "history", &chain], words);
    };
    damage(&whole[..whole.len() / 2], "it is truncated");
    let mut changed = whole.clone();
    changed[whole.len() - 60] ^= 1;
    damage(&changed, "");

    // A stopped node can be queried, but submits nothing.
    federation.stop_all();
    let history = ledger("history", &["m0"]);
    for words in
        ["training in round 9", "confirming the weights", "out of its deposit", "to seat 0"]
    {
        assert!(history.contains(words), "no `{words}` in {history}");
    }
    refused("transfer", &[key, "1000"], "is not running");
}
