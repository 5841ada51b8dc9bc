//! Private members. L40

use std::collections::{BTreeMap, BTreeSet};

use neuroshard::crypto::PeerId;
use neuroshard::protocol::{AuditFinding, Conviction, LedgerEvent, Offence, Payload, Transaction};

use crate::federation::{Federation, key, paying_rules, rules};

const ALL: [usize; 4] = [0, 1, 2, 3];

/// Members 2 and 3 are private, and member 0 may audit member 3.
fn federation() -> Federation {
    let mut rules = rules(4);
    rules.audit_percent = 100;
    rules.private_members = private_members();
    Federation::new(&rules)
}

fn private_members() -> BTreeMap<PeerId, BTreeSet<PeerId>> {
    let [clinic, _, alone, hospital] = ALL.map(|member| key(member).public_key());
    [(alone, [].into()), (hospital, [clinic].into())].into()
}

fn refusal(f: &Federation, transaction: &Transaction) -> String {
    f.ledger.check(transaction).unwrap_err().to_string()
}

#[test]
fn only_its_auditors_audit_a_private_member_and_decide_alone() {
    let mut f = federation();
    f.exchange(&ALL);
    for (auditor, member) in [(1, 3), (2, 3), (3, 3), (0, 2)] {
        for finding in [AuditFinding::Equal, AuditFinding::Update] {
            let words = refusal(&f, &f.audited(auditor, 0, member, finding));
            assert!(words.contains("only the auditors"), "{auditor} {member}: {words}");
        }
    }
    f.block(vec![f.audited(0, 0, 3, AuditFinding::Equal), f.audited(3, 0, 1, AuditFinding::Equal)]);
    f.exchange(&ALL);
    let events = f.block(vec![f.audited(0, 1, 3, AuditFinding::Update)]);
    let [LedgerEvent::Convicted(Conviction { member, offence, .. })] = events[..] else {
        panic!("{events:?}");
    };
    assert_eq!((member, offence), (f.id(3), Offence::Update));
    assert_eq!(f.ledger.validators().len(), 3);
}

#[test]
fn only_its_auditors_draw_lots_about_a_private_member() {
    let mut f = federation();
    f.exchange(&ALL);
    f.exchange(&ALL);
    let draws = |auditor: usize, member| {
        let (receipt, _) = f.ledger.exchanges()[&1].update_from(&f.id(member)).unwrap();
        let secret = |exchange| f.lots(auditor).secret(exchange);
        f.ledger.drawn_secret(&f.id(auditor), 1, receipt, secret).is_some()
    };
    // All updates are audited, and there is one auditor.
    assert_eq!(ALL.map(|auditor| draws(auditor, 3)), [true, false, false, false]);
    assert_eq!(ALL.map(|auditor| draws(auditor, 2)), [false; 4]);
}

#[test]
fn keys_that_the_genesis_file_names_stay() {
    let f = federation();
    let replaced = |member: usize| {
        let payload = Payload::ReplaceKey { member: f.id(member), key: f.id(9), height: 1 };
        f.sign(member, payload)
    };
    for member in [0, 2, 3] {
        assert!(refusal(&f, &replaced(member)).contains("its key must stay"));
    }
    assert!(f.ledger.check(&replaced(1)).is_ok());
}

#[test]
fn whose_work_nobody_may_audit_earns_nothing() {
    let mut rules = paying_rules(4);
    rules.private_members = private_members();
    let mut f = Federation::new(&rules);
    f.exchange(&ALL);
    assert_eq!(f.ledger.supply().escrowed, 3 * 1000);
}

#[test]
fn two_auditors_must_agree_before_a_private_member_is_excluded() {
    let mut rules = rules(4);
    rules.audit_percent = 100;
    rules.private_members =
        [(key(3).public_key(), [0, 1].map(|m| key(m).public_key()).into())].into();
    let mut f = Federation::new(&rules);
    f.exchange(&ALL);
    assert_eq!(f.block(vec![f.audited(0, 0, 3, AuditFinding::Update)]), []);
    let events = f.block(vec![f.audited(1, 0, 3, AuditFinding::Update)]);
    assert!(matches!(events[..], [LedgerEvent::Convicted(found)] if found.member == f.id(3)));
}
