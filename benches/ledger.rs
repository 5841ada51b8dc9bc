//! Transfer replay throughput, which bounds `verify`.

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group};
use neuroshard_base::crypto::{Hash, SigningKey};
use neuroshard_diloco::genesis::{Genesis, GenesisMember};
use neuroshard_protocol::{
    ATOMS_PER_NEURO, Amount, Block, Ledger, Payload, Recipient, Transaction,
};

const ACCOUNTS: usize = 200;

/// A ledger in which every key has a balance.
fn funded(keys: &[SigningKey]) -> Ledger {
    let founder = GenesisMember { key: keys[0].public_key(), ..GenesisMember::default() };
    let balance = Amount(1000 * ATOMS_PER_NEURO);
    let balances = keys.iter().map(|key| (key.public_key(), balance)).collect();
    let genesis = Genesis { members: vec![founder], balances, ..Genesis::default() };
    Ledger::new(&genesis.rules(Hash([0; 32]), &[100]))
}

/// Each account pays the next.
fn payments(ledger: &Ledger, keys: &[SigningKey]) -> Block {
    let pay = |(index, key): (usize, &SigningKey)| {
        let to = Recipient::Account(keys[(index + 1) % keys.len()].public_key());
        let payload = Payload::Transfer { to, amount: Amount(1), height: ledger.next_height() };
        Transaction::new(key, ledger.rules().federation, payload)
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
    let ledger = funded(&keys);
    let block = payments(&ledger, &keys);
    let mut group = criterion.benchmark_group("ledger");
    group.throughput(Throughput::Elements(ACCOUNTS as u64));
    group.bench_function(BenchmarkId::new("transfers", ACCOUNTS), |bencher| {
        // A new thread has no cached signatures.
        let apply = || ledger.apply(&block).unwrap();
        bencher.iter(|| std::thread::scope(|scope| scope.spawn(apply).join().unwrap()));
    });
    group.finish();
}

criterion_group!(benches, replay);

pub fn main() {
    benches();
    Criterion::default().configure_from_args().final_summary();
}
