//! Readers of a federation's chain and history, and of disputes.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use neuroshard::job::{ChainError, verify_chain};
use neuroshard_base::crypto::{Hash, SigningKey};
use neuroshard_diloco::dispute::{FraudProof, TraceProgram, Turn};
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::{History, OuterSetup, ReplayInputs};
use neuroshard_node::node::ChainFile;
use neuroshard_protocol::{
    Action, Block, CertifiedLedger, Ledger, Move, Payload, Rules, Transaction,
};

use super::{CPU, GOLDEN, Outcome, dir_of, read_genesis};

pub static GENESIS: LazyLock<Genesis> = LazyLock::new(|| golden_genesis("node"));
pub static FEDERATION: LazyLock<Hash> = LazyLock::new(|| GENESIS.hash());
pub static SETUP: LazyLock<OuterSetup> = LazyLock::new(|| outer_setup(&GENESIS));
static RULES: LazyLock<Rules> = LazyLock::new(|| {
    GENESIS.rules(SETUP.format().initial_state(), &SETUP.format().max_update_bytes())
});
pub static PROOF: LazyLock<FraudProof> = LazyLock::new(|| {
    FraudProof::from_bytes(&fs::read("tests/golden/fraud.proof").unwrap()).unwrap()
});

fn golden_genesis(dir: &str) -> Genesis {
    read_genesis(&Path::new(GOLDEN).join(dir).join("genesis.toml")).unwrap()
}

fn outer_setup(genesis: &Genesis) -> OuterSetup {
    OuterSetup::new(genesis, &genesis.member_plan(0).unwrap()).unwrap()
}

pub fn chain(path: &Path) -> Outcome {
    let mut chain = ChainFile::open(path)?;
    verify_chain(&mut chain, &GENESIS, |_, _, _| Ok::<_, ChainError>(()))?;
    while chain.next_proof(1 << 20)?.is_some() {}
    Ok(())
}

/// The ledger of the golden chain before its fourth round closes, with the block that does so.
pub fn example_ledger() -> Vec<u8> {
    let mut chain = ChainFile::open(&Path::new(GOLDEN).join("node/chain")).unwrap();
    let mut ledger = chain.base.clone();
    loop {
        let (block, certificate) = chain.next_block().unwrap().unwrap();
        let next = ledger.apply(&block).unwrap().0;
        if next.open_round() == 4 {
            return borsh::to_vec(&(ledger, block, certificate)).unwrap();
        }
        ledger = next;
    }
}

/// A ledger from state sync or at the start of a chain file. An attacker can compute its root.
pub fn ledger(path: &Path) -> Outcome {
    let (ledger, block, certificate): (Ledger, Block, _) = borsh::from_slice(&fs::read(path)?)?;
    let block = Block { ledger: ledger.root(), ..block };
    _ = ledger.apply(&block);
    let offered = CertifiedLedger { snapshot: ledger.to_snapshot(), block, certificate };
    Ok(offered.verify(&RULES, &RULES.first_epoch.members.validators()).map(drop)?)
}

pub fn snapshot(path: &Path) -> Outcome {
    Ok(History::new(dir_of(dir_of(path))).load(&SETUP, 2..2).map(drop)?)
}

/// An attacker can compute the hash at the end too.
pub fn round(path: &Path) -> Outcome {
    let mut bytes = fs::read(path)?;
    let (body, hash) = bytes.split_last_chunk_mut().ok_or("no hash")?;
    *hash = blake3::hash(body.get(4..).ok_or("no tag")?).into();
    fs::write(path, bytes)?;
    Ok(History::new(dir_of(dir_of(path))).load(&SETUP, 2..3).map(drop)?)
}

pub fn initial_weights(path: &Path) -> Outcome {
    static SETUP: LazyLock<OuterSetup> =
        LazyLock::new(|| outer_setup(&golden_genesis("pretrained")));
    let inputs = ReplayInputs { first: 0, snapshot: path, rounds: &[], locate: &|_| "".into() };
    Ok(SETUP.stream(inputs, None).map(drop)?)
}

/// The moves of a dispute, as a party and a judge read them. An attacker can sign them.
pub fn transcript(path: &Path) -> Outcome {
    let mut proof = PROOF.clone();
    let FraudProof { genesis, transcript, .. } = &mut proof;
    *transcript = borsh::from_slice(&fs::read(path)?)?;
    Turn::new(&TraceProgram::new(genesis, transcript)?, transcript)?.need();
    let answer = transcript.answers.pop().ok_or("no answer")?;
    let action = Action::Answer(answer.clone());
    let payload = Payload::Move(Move { dispute: transcript.id, after: transcript.hash(), action });
    let signed = Transaction::new(&SigningKey::from_secret(&[7; 32]), genesis.hash(), payload);
    transcript.answers.push(answer);
    transcript.signature = Some(signed.signature);
    Ok(proof.verify(CPU.clone()).map(drop)?)
}
