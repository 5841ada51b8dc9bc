//! Members that join without an invitation, and newer rules. L34 to L37

use neuroshard::protocol::{
    AuditFinding, LedgerEvent, MemberStanding, Payload, RULES_VERSION, Rules, RulesUpgrade,
    Transaction, UPGRADE_NOTICE,
};

use crate::federation::{Federation, paying_rules};
use crate::ledger::check_supply;

const MEMBERS: [usize; 4] = [0, 1, 2, 3];
const STRANGER: usize = 4;

fn open_rules() -> Rules {
    let mut rules = paying_rules(4);
    rules.is_open = true;
    rules
}

fn join(f: &Federation, stranger: usize) -> Transaction {
    f.sign(stranger, Payload::Join { height: f.ledger.height() + 1 })
}

fn refusal(f: &Federation, transaction: &Transaction) -> String {
    f.ledger.check(transaction).unwrap_err().to_string()
}

fn standing(f: &Federation, member: usize) -> Option<MemberStanding> {
    f.ledger.members().get(&f.id(member)).map(|member| member.standing)
}

/// An open federation, in which a stranger has just joined.
fn with_newcomer() -> Federation {
    let mut f = Federation::new(&open_rules());
    f.exchange(&MEMBERS);
    f.block(vec![join(&f, STRANGER)]);
    f
}

/// An exchange in which newcomers publish too, and their sampled auditors report `finding`. Returns
/// the number of auditors per newcomer.
fn round(f: &mut Federation, newcomers: &[usize], finding: AuditFinding) -> Vec<usize> {
    let exchange = f.ledger.first_open();
    let votes = |f: &Federation, m: usize| standing(f, m) == Some(MemberStanding::Validator);
    let members: Vec<usize> = (0..f.keys.len()).filter(|m| votes(f, *m)).collect();
    let everybody = members.iter().chain(newcomers);
    f.block(everybody.map(|&m| f.receipt(m, exchange, m as u64)).collect());
    let last = exchange.saturating_sub(1);
    let mut drawn = Vec::new();
    for newcomer in newcomers {
        let receipt = *f.ledger.exchanges()[&exchange].update_from(&f.id(*newcomer)).unwrap().0;
        let audit = |member: &usize| {
            let secret = Some(f.lots(*member).secret(last));
            f.sign(*member, Payload::Audited { exchange, receipt, finding, secret })
        };
        let audits = members.iter().map(audit);
        let audits: Vec<_> = audits.filter(|audit| f.ledger.check(audit).is_ok()).collect();
        drawn.push(audits.len());
        f.block(audits);
    }
    f.block(members.iter().map(|&m| f.held(m, exchange)).collect());
    let counted = &f.ledger.exchanges()[&exchange].counted;
    assert!(newcomers.iter().all(|m| counted.iter().all(|c| c.member != f.id(*m))));
    f.block(members.iter().map(|&m| f.state(m, exchange, exchange + 1)).collect());
    check_supply(&f.ledger);
    drawn
}

/// L34, L35
#[test]
fn a_stranger_earns_its_stake_with_audited_work() {
    let mut f = with_newcomer();
    // To ask for more data than a newcomer gets does not help.
    f.requested_batches[STRANGER] = 16;
    assert_eq!(standing(&f, STRANGER), Some(MemberStanding::Newcomer { earned: 0 }));
    assert_eq!(f.ledger.validators().len(), 4);
    // With audits of 20%, the first stake is ten rounds of pay.
    assert_eq!(f.ledger.first_stake(), 10_000);
    let (mut rounds, mut proved) = (0, 0);
    while standing(&f, STRANGER) != Some(MemberStanding::Validator) {
        proved += usize::from(round(&mut f, &[STRANGER], AuditFinding::Equal)[0] > 0);
        rounds += 1;
        assert!(rounds < 40, "it never gets its stake");
    }
    assert!(rounds > 10 && proved >= 10, "{proved} of {rounds} were audited");
    let share = f.ledger.data_share(f.ledger.first_open(), &f.id(STRANGER)).unwrap();
    let member = &f.ledger.members()[&f.id(STRANGER)];
    assert_eq!(share.batches, 1);
    assert_eq!((member.stake, member.granted), (10_000, 0));
    assert_eq!(f.ledger.validators().len(), 5);
    // From now on it counts as everybody.
    let all = [0, 1, 2, 3, STRANGER];
    f.exchange(&all);
    f.exchange(&all);
    let last = f.ledger.first_pending() - 1;
    assert_eq!(f.ledger.exchanges()[&last].counted.len(), 5);
}

/// L35: two newcomers of one owner earn what both have worked, and no more.
#[test]
fn nobody_gains_by_being_several_newcomers() {
    let mut rules = Rules { is_open: true, max_members: 12, ..paying_rules(9) };
    rules.away_exchanges = 8;
    let mut f = Federation::new(&rules);
    f.exchange(&(0..9).collect::<Vec<_>>());
    let both = [9, 10];
    both.iter().for_each(|stranger| _ = f.block(vec![join(&f, *stranger)]));
    assert!(refusal(&f, &join(&f, 11)).contains("all 2 places"));
    // The exchanges that were open when they came pay nothing.
    (0..2).for_each(|_| _ = round(&mut f, &both, AuditFinding::Equal));
    let mut proved = [0, 0];
    for _ in 0..8 {
        let drawn = round(&mut f, &both, AuditFinding::Equal);
        (0..2).for_each(|m| proved[m] += u64::from(drawn[m] > 0));
    }
    // Two exchanges later, the ledger has paid for all of them.
    (0..2).for_each(|_| f.exchange(&(0..9).collect::<Vec<_>>()));
    let earned = both.map(|m| f.ledger.member_funds(&f.id(m)).unwrap().escrowed);
    assert_eq!(earned, proved.map(|proved| proved * 1000));
}

/// L34
#[test]
fn newcomers_decide_nothing_and_a_join_is_valid_once() {
    let closed = Federation::new(&paying_rules(4));
    assert!(refusal(&closed, &join(&closed, STRANGER)).contains("requires an invitation"));
    let mut f = Federation::new(&open_rules());
    f.exchange(&MEMBERS);
    assert!(refusal(&f, &join(&f, 0)).contains("is a member already"));
    let height = f.ledger.height() + 1;
    assert!(refusal(&f, &f.sign(STRANGER, Payload::Join { height: height + 1 })).contains("early"));
    // There is one place for eight members, and the first in the block gets it.
    let (first, second) = (join(&f, STRANGER), join(&f, 5));
    assert_eq!(f.ledger.next_block([&first, &second]).transactions.len(), 1);
    f.block(vec![first.clone()]);
    assert!(refusal(&f, &join(&f, 5)).contains("all 1 places"));
    let height = f.ledger.height() + 1;
    let economy = open_rules().economy;
    for payload in [
        Payload::Invite { member: f.id(6), height },
        Payload::Present { height },
        Payload::Propose { economy, height },
    ] {
        assert!(refusal(&f, &f.sign(STRANGER, payload)).contains("first stake"));
    }
    let exchange = f.ledger.first_open();
    f.block([0, STRANGER].map(|m| f.receipt(m, exchange, m as u64)).to_vec());
    let accusation = f.audited(STRANGER, exchange, 0, AuditFinding::Update);
    assert!(refusal(&f, &accusation).contains("first stake"));
    // It leaves. Replaying its old statements cannot bring it back.
    f.block(vec![f.sign(STRANGER, Payload::Leave { height: f.ledger.height() + 1 })]);
    assert_eq!(standing(&f, STRANGER), None);
    assert!(refusal(&f, &first).contains("too late"));
    assert_eq!(f.ledger.check(&join(&f, 5)), Ok(()));
}

/// L36
#[test]
fn who_does_nothing_useful_loses_its_place_and_what_it_has_earned() {
    let mut f = with_newcomer();
    while standing(&f, STRANGER) == Some(MemberStanding::Newcomer { earned: 0 }) {
        round(&mut f, &[STRANGER], AuditFinding::Equal);
    }
    let burnt = f.ledger.supply().burnt;
    // Updates that nobody could find right do not help.
    let mut rounds = 0;
    while standing(&f, STRANGER).is_some() {
        let exchange = f.ledger.first_open();
        f.block(vec![f.receipt(STRANGER, exchange, 1)]);
        f.exchange(&MEMBERS);
        rounds += 1;
    }
    assert!((3..10).contains(&rounds), "{rounds}");
    assert!(f.ledger.supply().burnt > burnt);
    check_supply(&f.ledger);
    // The next one finds the place free at once.
    assert_eq!(f.ledger.check(&join(&f, 5)), Ok(()));
}

/// L35, L36
#[test]
fn a_fraudulent_newcomer_is_slashed_and_joins_are_paused() {
    let mut f = with_newcomer();
    while !matches!(standing(&f, STRANGER), Some(MemberStanding::Newcomer { earned: 2000.. })) {
        round(&mut f, &[STRANGER], AuditFinding::Equal);
    }
    let exchange = f.ledger.first_open();
    f.block([0, 1, 2, 3, STRANGER].map(|m| f.receipt(m, exchange, m as u64)).to_vec());
    f.block([0, 1, 2].map(|m| f.audited(m, exchange, STRANGER, AuditFinding::Update)).to_vec());
    assert_eq!((standing(&f, STRANGER), f.balance(STRANGER)), (None, 0));
    check_supply(&f.ledger);
    assert!(refusal(&f, &join(&f, STRANGER)).contains("convicted of fraud and ejected"));
    // A new key could repeat the attack.
    assert!(refusal(&f, &join(&f, 5)).contains(&format!("from round {}", exchange + 10)));
    while f.ledger.first_open() < exchange + 10 {
        f.exchange(&MEMBERS);
    }
    f.block(vec![join(&f, 5)]);
}

/// L37
#[test]
fn newer_rules_hold_from_a_block_on_and_an_old_program_stops_before_it() {
    let mut f = Federation::new(&paying_rules(4));
    let say = |f: &Federation, member: usize, version: u32, block: u64| {
        let upgrade = RulesUpgrade { version, block };
        f.sign(member, Payload::Upgrade { upgrade, height: f.ledger.height() + 1 })
    };
    let block = UPGRADE_NOTICE + 3;
    let version = RULES_VERSION + 1;
    assert!(refusal(&f, &say(&f, 0, RULES_VERSION, block)).contains("already"));
    assert!(
        refusal(&f, &say(&f, 0, version, UPGRADE_NOTICE))
            .contains("earliest activation block is 1001")
    );
    let first = [(0, block), (1, block), (2, block + 1)];
    assert_eq!(f.block(first.map(|(m, block)| say(&f, m, version, block)).to_vec()), []);
    let upgrade = RulesUpgrade { version, block };
    let agreed = f.block(vec![say(&f, 3, version, block)]);
    assert_eq!(agreed, [LedgerEvent::UpgradeAgreed(upgrade)]);
    assert_eq!(f.ledger.unknown_upgrade(), Some(upgrade));
    assert!(refusal(&f, &say(&f, 3, version, block)).contains("already stated this"));
    while f.ledger.height() < block - 1 {
        assert_eq!(f.ledger.check_version(), Ok(()));
        f.block(Vec::new());
    }
    let next = f.ledger.next_block([]);
    let error = f.ledger.apply(&next).unwrap_err().to_string();
    assert!(error.contains("upgrade it"), "{error}");
    assert_eq!(f.ledger.rules_version(), RULES_VERSION);
}
