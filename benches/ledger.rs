//! Transfer replay throughput, which bounds `ledger verify`.

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group};
use neuroshard::crypto::{Hash, SigningKey};
use neuroshard::protocol::{
    ATOMS_PER_NEURO, Amount, AuditSampler, Block, Economy, GrowthRules, Ledger, Member, Payload,
    Quorum, Receipt, Rules, Transaction, UpdateBlob,
};

const ACCOUNTS: usize = 200;
const FEDERATION: Hash = Hash([7; 32]);

fn rules(keys: &[SigningKey]) -> Rules {
    let member = |key: &SigningKey| Member { id: key.public_key(), stake: ATOMS_PER_NEURO };
    Rules {
        federation: FEDERATION,
        members: keys.iter().map(member).collect(),
        private_members: Default::default(),
        outer_state: Hash([0; 32]),
        open_exchanges: 1,
        fragments: 1,
        max_batches: 1,
        grace_blocks: 0,
        settle_blocks: 10,
        max_update_bytes: 100,
        growth: GrowthRules::default(),
        invited_stake: None,
        is_open: false,
        max_members: ACCOUNTS as u32,
        kept_exchanges: 0,
        away_exchanges: 0,
        min_stake_percent: 0,
        audit_percent: 100,
        quorum: Quorum::TwoThirds,
        round_tokens: 1,
        economy: Economy { transfer_fee: Amount(1), ..Economy::default() },
    }
}

/// A ledger in which every member has a balance.
fn rich(keys: &[SigningKey]) -> Ledger {
    let mut ledger = Ledger::new(&rules(keys));
    while ledger.accounts().filter(|(_, account)| account.balance > 1).count() < keys.len() {
        let exchange = ledger.first_open();
        let receipt = |key: &SigningKey| {
            let member = &ledger.members()[&key.public_key()];
            Payload::Receipt(Receipt {
                exchange,
                previous: member.last_receipt.map(|(_, receipt)| receipt),
                update: UpdateBlob { hash: Hash([1; 32]), size_bytes: 10 },
                steps: 1,
                tokens: 1,
                loss_micronats: 1,
                epsilon_millionths: None,
                requested_batches: 1,
                largest_size: 0,
                states: Vec::new(),
                state: Some(Hash([1; 32])),
                is_fresh: true,
                audit_secret: AuditSampler::commitment(&Hash([1; 32])),
            })
        };
        let receipts = keys.iter().map(receipt).collect::<Vec<_>>();
        ledger = say(ledger, keys, |index| receipts[index].clone());
        let updates = ledger.exchanges()[&exchange].updates.keys().copied().collect::<Vec<_>>();
        ledger = say(ledger, keys, |_| {
            let (receipts, received) = (updates.clone(), Vec::new());
            Payload::Held { exchange, receipts, received }
        });
        ledger = say(ledger, keys, |_| Payload::OuterState { exchange, hash: Hash([2; 32]) });
    }
    ledger
}

fn say(ledger: Ledger, keys: &[SigningKey], payload: impl Fn(usize) -> Payload) -> Ledger {
    let sign = |(index, key)| Transaction::new(key, FEDERATION, payload(index));
    let pool: Vec<_> = keys.iter().enumerate().map(sign).collect();
    ledger.apply(&ledger.next_block(&pool)).unwrap().0
}

/// Each member pays the next.
fn payments(ledger: &Ledger, keys: &[SigningKey]) -> Block {
    let pay = |(index, key): (usize, &SigningKey)| {
        let to = keys[(index + 1) % keys.len()].public_key();
        let payload = Payload::Transfer { to, amount: Amount(1), height: ledger.height() + 1 };
        Transaction::new(key, FEDERATION, payload)
    };
    let pool: Vec<_> = keys.iter().enumerate().map(pay).collect();
    let block = ledger.next_block(&pool);
    assert_eq!(block.transactions.len(), keys.len());
    block
}

fn replay(criterion: &mut Criterion) {
    let key = |index: usize| {
        let mut secret = [1; 32];
        secret[..8].copy_from_slice(&(index as u64).to_le_bytes());
        SigningKey::from_secret(&secret)
    };
    let keys: Vec<_> = (0..ACCOUNTS).map(key).collect();
    let ledger = rich(&keys);
    let block = payments(&ledger, &keys);
    let mut group = criterion.benchmark_group("ledger");
    group.throughput(Throughput::Elements(ACCOUNTS as u64));
    group.bench_function(BenchmarkId::new("transfers", ACCOUNTS), |bencher| {
        bencher.iter(|| ledger.apply(&block).unwrap());
    });
    group.finish();
}

criterion_group!(benches, replay);

pub fn main() {
    benches();
    Criterion::default().configure_from_args().final_summary();
}
