//! Rewards, transfers and slashing. L25 to L29

use neuroshard::crypto::PeerId;
use neuroshard::protocol::{
    Amount, AuditFinding, Economy, Ledger, LedgerEvent, Payload, Transaction,
};

use crate::federation::{Federation, hash, paying_rules};

const ALL: [usize; 4] = [0, 1, 2, 3];

/// A federation in which everybody has earned so much that a part of it is free.
fn rich() -> Federation {
    let mut f = Federation::new(&paying_rules(4));
    while ALL.iter().any(|&member| f.balance(member) < 5000) {
        f.exchange(&ALL);
    }
    f
}

fn transfer(f: &Federation, from: usize, to: PeerId, amount: u64) -> Transaction {
    let height = f.ledger.height() + 1;
    f.sign(from, Payload::Transfer { to, amount: Amount(amount), height })
}

fn refusal(f: &Federation, transaction: &Transaction) -> String {
    f.ledger.check(transaction).unwrap_err().to_string()
}

fn stake(f: &Federation, member: usize) -> u64 {
    f.ledger.members()[&f.id(member)].stake
}

/// L27, L28
#[test]
fn work_is_paid_when_it_cannot_be_disputed_any_more_and_buys_stake_first() {
    let mut f = Federation::new(&paying_rules(4));
    f.exchange(&ALL);
    f.exchange(&ALL);
    let (supply, member) = (f.ledger.supply(), &f.ledger.members()[&f.id(0)]);
    assert_eq!((supply.escrowed, supply.liquid, member.stake), (2 * 4 * 1000, 0, 1_000_000));
    // With audits of 20%, a stake must be ten rounds of pay.
    f.exchange(&ALL);
    assert_eq!((stake(&f, 0), f.balance(0)), (1_001_100, 0));
    while f.ledger.first_pending() < 30 {
        f.exchange(&ALL);
    }
    assert_eq!(stake(&f, 0), 1_010_000);
    // A vote pays a ten-thousandth of the stake, which has grown in the first nine payments.
    assert_eq!(f.balance(0) + 10_000, 28 * 1000 + 9 * 100 + 19 * 101);
}

/// L27: nobody gains by a rival's absence.
#[test]
fn who_is_away_earns_nothing_and_the_others_not_more() {
    let (mut together, mut without) =
        (Federation::new(&paying_rules(4)), Federation::new(&paying_rules(4)));
    for _ in 0..8 {
        together.exchange(&ALL);
        without.exchange(&[0, 1, 2]);
    }
    assert_eq!(stake(&together, 0), stake(&without, 0));
    assert!(stake(&without, 3) == 1_000_000 && without.balance(3) == 0);
    let minted = |f: &Federation| f.ledger.supply().minted - 4_000_000;
    assert_eq!(minted(&together) * 3, minted(&without) * 4);
}

/// L26
#[test]
fn transfers_that_cannot_be_are_refused_and_cost_nothing() {
    let mut f = rich();
    let (before, stranger) = (f.ledger.supply(), f.id(8));
    let height = f.ledger.height() + 1;
    let good = transfer(&f, 0, stranger, 1000);
    let signed = |amount, height| {
        f.sign(0, Payload::Transfer { to: stranger, amount: Amount(amount), height })
    };
    let mut forged = good.clone();
    forged.payload = Payload::Transfer { to: f.id(1), amount: Amount(1000), height };
    for (what, transaction) in [
        ("too early", signed(1000, height + 1)),
        ("the account has 0.", signed(u64::MAX, height)),
        ("too small", signed(1, height)),
        ("same account", transfer(&f, 0, f.id(0), 5)),
        ("too small: at least 0.000000001", transfer(&f, 0, f.id(1), 0)),
        ("not a public key", transfer(&f, 0, PeerId([0; 32]), 5000)),
        ("not a public key", transfer(&f, 0, PeerId([2; 32]), 5000)),
        ("the account has 0 NEURO", transfer(&f, 9, f.id(0), 5)),
        ("signature is invalid", forged),
    ] {
        assert!(refusal(&f, &transaction).contains(what), "{}", refusal(&f, &transaction));
    }
    assert_eq!(f.ledger.supply(), before);
    let balance = f.balance(0);
    f.block(vec![good.clone()]);
    assert_eq!((f.balance(0), f.balance(8)), (balance - 1002, 1000));
    assert_eq!(f.ledger.supply().burnt, before.burnt + 2);
    assert!(refusal(&f, &good).contains("too late"));
}

/// L4: an emptied account starts over, but old transfers stay invalid.
#[test]
fn an_old_transfer_cannot_be_replayed_on_a_refilled_account() {
    let mut f = rich();
    f.block(vec![transfer(&f, 0, f.id(8), 1000)]);
    let old = transfer(&f, 8, f.id(1), 998);
    f.block(vec![old.clone()]);
    assert_eq!(f.ledger.account(&f.id(8)), None);
    f.block(vec![transfer(&f, 0, f.id(8), 1000)]);
    assert!(refusal(&f, &old).contains("too late"));
}

/// L28
#[test]
fn only_the_owner_moves_a_stake_and_only_what_was_paid_for() {
    let mut f = rich();
    let member = f.id(0);
    let height = f.ledger.height() + 1;
    let say = |f: &Federation, signer, payload| f.sign(signer, payload);
    let amount = Amount(1500);
    f.block(vec![say(&f, 0, Payload::SetOwner { member, owner: f.id(9), height })]);
    let height = height + 1;
    let theft = say(&f, 0, Payload::Unstake { member, amount, height });
    assert!(refusal(&f, &theft).contains("another key owns"));
    let all = say(&f, 9, Payload::Unstake { member, amount: Amount(10_001), height });
    assert!(refusal(&f, &all).contains("only 0.00001 NEURO"), "{}", refusal(&f, &all));
    f.block(vec![say(&f, 9, Payload::Unstake { member, amount, height })]);
    assert_eq!((stake(&f, 0), f.balance(9)), (1_008_500, 0));
    // It backs the member's statements so far. New earnings replace it first.
    (0..3).for_each(|_| f.exchange(&[1, 2, 3]));
    let earned = 2 * 1000 + 100 + 101;
    assert_eq!((stake(&f, 0), f.balance(9)), (1_010_000, earned - 1500));
    f.exchange(&[1, 2, 3]);
    assert_eq!(f.balance(9), earned);
    let height = f.ledger.height() + 1;
    f.block(vec![say(&f, 9, Payload::Stake { member, amount, height })]);
    assert_eq!(stake(&f, 0), 1_011_500);
    let other = say(&f, 9, Payload::Stake { member: f.id(1), amount, height: height + 1 });
    assert!(refusal(&f, &other).contains("another key owns"));
}

/// L14, L25: a granted stake cannot be withdrawn.
#[test]
fn who_leaves_takes_along_what_it_has_earned_and_nothing_else() {
    let mut f = rich();
    let (before, height) = (f.balance(3), f.ledger.height() + 1);
    f.block(vec![f.sign(3, Payload::Leave { height })]);
    (0..4).for_each(|_| f.exchange(&[0, 1, 2]));
    assert!(!f.ledger.members().contains_key(&f.id(3)));
    assert_eq!(f.balance(3) - before, 10_000 + 2 * 1000 + 2 * 101);
    assert_eq!(f.ledger.supply().burnt, 1_000_000);
}

/// L29
#[test]
fn fraud_is_slashed_and_its_finders_are_rewarded() {
    let mut f = rich();
    let exchange = f.ledger.first_open();
    f.exchange(&ALL);
    let (lost, before) = (10_000 + 2 * 1000, [0, 1, 2].map(|m| f.balance(m)));
    let burnt = f.ledger.supply().burnt;
    f.block([0, 1, 2].map(|m| f.audited(m, exchange, 3, AuditFinding::Update)).to_vec());
    assert!(!f.ledger.members().contains_key(&f.id(3)));
    let found = [0, 1, 2].map(|m| f.balance(m) - before[m]);
    assert_eq!(found, [lost / 10 / 3; 3]);
    assert_eq!(f.ledger.supply().burnt - burnt, 1_000_000 + lost - found.iter().sum::<u64>());
}

/// L23: it cannot lose what it would earn later, so it loses as much of its stake.
#[test]
fn who_leaves_and_hides_its_state_pays_for_it() {
    let mut f = rich();
    let exchange = f.ledger.first_open();
    f.exchange(&ALL);
    let height = f.ledger.height() + 1;
    f.block(vec![f.sign(3, Payload::Leave { height })]);
    f.block([0, 1, 2].map(|m| f.audited(m, exchange, 3, AuditFinding::NoState)).to_vec());
    assert_eq!(stake(&f, 3), 1_000_000, "ten rounds of pay");
}

/// L18
#[test]
fn a_balance_is_proved_with_a_short_path() {
    let mut f = rich();
    f.block(vec![transfer(&f, 0, f.id(8), 1000)]);
    let root = f.ledger.root();
    for member in [0, 8, 9] {
        let proof = f.ledger.prove_account(&f.id(member));
        assert_eq!(proof.balance(root, &f.id(member)), Some(f.balance(member)));
        assert_eq!(proof.balance(hash(1), &f.id(member)), None);
        assert!(borsh::to_vec(&proof).unwrap().len() < 700);
    }
    assert_eq!(f.ledger.prove_account(&f.id(0)).balance(root, &f.id(8)), None);
    let empty = Ledger::new(&paying_rules(4));
    assert_eq!(empty.prove_account(&f.id(0)).balance(empty.root(), &f.id(0)), Some(0));
}

/// L30
#[test]
fn two_thirds_of_the_stake_change_what_is_paid() {
    let mut f = Federation::new(&paying_rules(4));
    let economy = Economy { round_pay: Amount(10), ..*f.ledger.economy() };
    let other = Economy { round_pay: Amount(11), ..economy };
    let propose = |f: &Federation, member, economy| {
        let height = f.ledger.height() + 1;
        f.sign(member, Payload::Propose { economy, height })
    };
    let wrong = Economy { reward_percent: 51, ..economy };
    assert!(refusal(&f, &propose(&f, 0, wrong)).contains("51; at most"));
    f.block(vec![propose(&f, 0, economy), propose(&f, 1, economy), propose(&f, 2, other)]);
    assert_eq!(f.ledger.economy().round_pay, Amount(1000));
    let events = f.block(vec![propose(&f, 2, economy)]);
    assert_eq!(events, [LedgerEvent::EconomyChanged(economy)]);
    assert_eq!(f.ledger.economy(), &economy);
    assert!(refusal(&f, &propose(&f, 3, economy)).contains("already stated this"));
}

/// L21, L31
#[test]
fn an_audit_by_lot_is_paid_as_the_training_that_it_has_cost() {
    let mut rules = paying_rules(4);
    rules.audit_percent = 100;
    let mut f = Federation::new(&rules);
    f.exchange(&ALL);
    let exchange = f.ledger.first_open();
    f.block(ALL.map(|m| f.receipt(m, exchange, m as u64)).to_vec());
    let say = |f: &Federation, member: usize, secret| {
        let receipt = *f.ledger.exchanges()[&exchange].update_from(&f.id(3)).unwrap().0;
        let finding = AuditFinding::Equal;
        f.sign(member, Payload::Audited { exchange, receipt, finding, secret })
    };
    // The last receipt before this exchange committed to it. On average one of three auditors
    // samples the update.
    let secret = |f: &Federation, member: usize| f.lots(member).secret(exchange - 1);
    let drawn =
        |f: &Federation, m: &usize| f.ledger.check(&say(f, *m, Some(secret(f, *m)))).is_ok();
    let (drawn, others): (Vec<_>, Vec<_>) = (0..3).partition(|m| drawn(&f, m));
    assert!(!drawn.is_empty() && !others.is_empty(), "choose another number for the updates");
    for wrong in [secret(&f, others[0]), f.lots(others[0]).secret(exchange), hash(1)] {
        assert!(refusal(&f, &say(&f, others[0], Some(wrong))).contains("did not sample"));
    }
    let statements = (0..3).map(|m| say(&f, m, drawn.contains(&m).then(|| secret(&f, m))));
    f.block(statements.collect());
    f.block(ALL.map(|m| f.held(m, exchange)).to_vec());
    f.block(ALL.map(|m| f.state(m, exchange, exchange + 1)).to_vec());
    (0..3).for_each(|_| f.exchange(&ALL));
    let earned = |m: usize| stake(&f, m) + f.balance(m);
    assert_eq!(earned(drawn[0]) - earned(others[0]), 1000);
    assert_eq!(earned(others[0]), earned(3));
}

/// L32
#[test]
fn who_sends_updates_gets_a_part_of_what_the_others_earn() {
    let mut rules = paying_rules(4);
    // 100 bytes, the size of an update, cost an atom.
    rules.economy.data_price = Amount((1 << 30) / 100 + 1);
    let mut f = Federation::new(&rules);
    let exchange = f.ledger.first_open();
    f.block(ALL.map(|m| f.receipt(m, exchange, m as u64)).to_vec());
    let held = |f: &Federation, member: usize, received| {
        let receipts = f.ledger.exchanges()[&exchange].updates.keys().copied().collect();
        f.sign(member, Payload::Held { exchange, receipts, received })
    };
    for wrong in [vec![(f.id(0), 301)], vec![(f.id(1), 1)], vec![(f.id(0), 1), (f.id(0), 1)]] {
        assert!(refusal(&f, &held(&f, 1, wrong)).contains("more bytes"));
    }
    // The first one sends all, but the last one does not say from whom it has them.
    let from = |f: &Federation, sender: usize| vec![(f.id(sender), 300)];
    let statements = [(0, from(&f, 1)), (1, from(&f, 0)), (2, from(&f, 0)), (3, vec![])];
    f.block(statements.map(|(member, received)| held(&f, member, received)).to_vec());
    f.block(ALL.map(|m| f.state(m, exchange, exchange + 1)).to_vec());
    let burnt = f.ledger.supply().burnt;
    f.exchange(&ALL);
    f.exchange(&ALL);
    let earned = |m: usize| stake(&f, m) - 1_000_000 - 100;
    assert_eq!(ALL.map(earned), [1000 + 3, 1000, 1000 - 3, 1000 - 3]);
    assert_eq!(f.ledger.supply().burnt - burnt, 3);
}

/// L28: somebody has stolen the key of a node, but not that of its owner.
#[test]
fn the_owner_replaces_a_stolen_key_and_nothing_is_lost() {
    let mut f = rich();
    let (member, key) = (f.id(0), f.id(7));
    let height = f.ledger.height() + 1;
    f.block(vec![f.sign(0, Payload::SetOwner { member, owner: f.id(9), height })]);
    let replace = |f: &Federation, signer, key| {
        let height = f.ledger.height() + 1;
        f.sign(signer, Payload::ReplaceKey { member, key, height })
    };
    assert!(refusal(&f, &replace(&f, 0, key)).contains("another key owns"));
    assert!(refusal(&f, &replace(&f, 9, f.id(1))).contains("is a member already"));
    let (before, supply) = (f.ledger.members()[&member].clone(), f.ledger.supply());
    f.block(vec![replace(&f, 9, key)]);
    let after = &f.ledger.members()[&key];
    assert_eq!((after.stake, after.last_receipt), (before.stake, before.last_receipt));
    assert!(refusal(&f, &f.late(0, f.ledger.first_open())).contains("not a member"));
    assert_eq!(f.ledger.supply(), supply);
    let owned = f.balance(9);
    // The new node continues, and its owner still gets what the old one has earned.
    (0..3).for_each(|_| f.exchange(&[1, 2, 3, 7]));
    assert_eq!(f.balance(9) - owned, 3 * (1000 + 101));
}

/// L16, L25: the owner of an invited key may add stake before its node's first statement.
#[test]
fn an_expired_invitation_loses_no_funds() {
    let mut f = rich();
    let newcomer = f.id(8);
    f.block(vec![transfer(&f, 0, newcomer, 4000)]);
    let invite = |f: &Federation, member| {
        f.sign(member, Payload::Invite { member: newcomer, height: f.ledger.height() + 1 })
    };
    f.block(vec![invite(&f, 0), invite(&f, 1)]);
    let height = f.ledger.height() + 1;
    let (member, amount) = (newcomer, Amount(3000));
    f.block(vec![f.sign(8, Payload::Stake { member, amount, height })]);
    (0..4).for_each(|_| f.exchange(&ALL));
    let (height, amount) = (f.ledger.height() + 1, Amount(1000));
    f.block(vec![f.sign(8, Payload::Unstake { member, amount, height })]);
    assert!(f.ledger.members().contains_key(&newcomer));
    f.exchange(&ALL);
    f.block(vec![]);
    assert!(!f.ledger.members().contains_key(&newcomer));
    assert_eq!(f.balance(8), 4000);
    let supply = f.ledger.supply();
    assert_eq!(supply.minted, supply.liquid + supply.staked + supply.escrowed + supply.burnt);
}

/// L32
#[test]
fn nobody_fills_blocks_with_names_of_senders() {
    let mut f = Federation::new(&paying_rules(4));
    f.block(vec![f.receipt(0, 0, 0)]);
    let held = |senders: u64| {
        let receipts = f.ledger.exchanges()[&0].updates.keys().copied().collect();
        let received = (0..senders).map(|i| (PeerId::from_index(i), 0)).collect();
        f.ledger.check(&f.sign(1, Payload::Held { exchange: 0, receipts, received }))
    };
    assert!(held(16).is_ok());
    assert!(held(17).unwrap_err().to_string().contains("too many senders"));
}
