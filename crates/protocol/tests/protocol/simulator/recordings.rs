//! Whole chains, recorded from simulated federations under attack. A program that fails here
//! has changed the ledger's rules: see tests/golden/README.md.
//!
//! The replay does not use the simulator, so its seeds may come to mean other runs.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::Hash;
use neuroshard_protocol::{Block, Ledger, LedgerEvent, Rules};

use super::scenario::Scenario;
use super::world::{World, kind};

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/golden/chains");
/// Short runs that together cover [`EXPECTED`].
const SEEDS: [u64; 7] = [6, 37, 59, 76, 79, 117, 242];
/// Every event, with every offence and every reason for pay.
const EXPECTED: &str = "ReceiptAdded RoundClosed Finished OuterStateDiffers SpanDrawn SpanAttested \
    SpanChallenged DisputeMoved ProofPublished FraudProved ProofRejected DrawExpired SpanSettled \
    Backed Amended MemberJoined KeyReplaced Reinstated MemberRemoved MemberLeft ModelGrown \
    RolledBack Released HostPaid FalseTraining FalseUpdate DoubleVote FalseChallenge Conceded \
    TimedOut Training Uptime Dataset Audit Reward";
/// Each ledger also examines the transactions of this many blocks before and after it.
const NEIGHBORS: usize = 8;

#[derive(BorshSerialize, BorshDeserialize)]
struct Recording {
    rules: Rules,
    /// Each commits to the root of the ledger before it.
    blocks: Vec<Block>,
    /// For each block, which of its neighbors' transactions were acceptable instead. Valid blocks
    /// alone would not notice a rule that has become more lenient.
    acceptable: Vec<Vec<bool>>,
    last_root: Hash,
}

impl Recording {
    /// Applies the blocks, and adds the names of their events to `seen`.
    fn replay(rules: Rules, blocks: Vec<Block>, seen: &mut BTreeSet<String>) -> Self {
        let mut ledger = Ledger::new(&rules);
        let mut acceptable = Vec::new();
        for (index, block) in blocks.iter().enumerate() {
            let neighbors = blocks.iter().take(index + NEIGHBORS + 1);
            let neighbors = neighbors.skip(index.saturating_sub(NEIGHBORS));
            let transactions = neighbors.flat_map(|block| &block.transactions);
            acceptable.push(transactions.map(|it| ledger.check_content(it).is_ok()).collect());
            let (next, events) = ledger.apply(block).unwrap_or_else(|refusal| panic!("{refusal}"));
            seen.extend(events.iter().map(name));
            ledger = next;
        }
        Self { rules, blocks, acceptable, last_root: ledger.root() }
    }

    fn simulate(seed: u64) -> Self {
        let world = World::run(Scenario::random(seed));
        let blocks = (1..=world.ledger.height()).map(|height| world.chain.block(height).clone());
        Self::replay(world.scenario.rules(), blocks.collect(), &mut BTreeSet::new())
    }
}

fn name(event: &LedgerEvent) -> String {
    match event {
        LedgerEvent::Convicted(conviction) => kind(&conviction.offence),
        LedgerEvent::Paid { reason, .. } => kind(reason),
        _ => kind(event),
    }
}

#[test]
fn recorded_chains_keep_their_meaning() {
    let path = |dir: &str, seed: u64| Path::new(dir).join(format!("seed-{seed}"));
    let unrecorded = Vec::from_iter(SEEDS.into_iter().filter(|seed| !path(GOLDEN, *seed).exists()));
    let new_dir = env!("CARGO_TARGET_TMPDIR");
    for &seed in &unrecorded {
        fs::write(path(new_dir, seed), borsh::to_vec(&Recording::simulate(seed)).unwrap()).unwrap();
    }
    assert!(
        unrecorded.is_empty(),
        "seeds {unrecorded:?} are missing; see {new_dir} for new recordings"
    );

    let mut seen = BTreeSet::new();
    for seed in SEEDS {
        let bytes = fs::read(path(GOLDEN, seed)).unwrap();
        let old: Recording = borsh::from_slice(&bytes).unwrap();
        let new = Recording::replay(old.rules, old.blocks, &mut seen);
        for (height, (old, new)) in (1..).zip(old.acceptable.iter().zip(&new.acceptable)) {
            assert_eq!(old, new, "seed {seed}: other transactions are valid at height {height}");
        }
        assert_eq!(old.last_root, new.last_root, "seed {seed}");
    }
    let missing = Vec::from_iter(EXPECTED.split(' ').filter(|name| !seen.contains(*name)));
    assert!(missing.is_empty(), "no recorded chain has {missing:?}");
}
