//! Readers of a federation's chain and history, and of disputes.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use borsh::BorshDeserialize;
use neuroshard::job::{ChainError, verify_chain};
use neuroshard_base::crypto::{Hash, PeerId, SigningKey};
use neuroshard_diloco::codec;
use neuroshard_diloco::dispute::{FraudProof, TraceProgram, Turn};
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::{
    self, Bundle, History, InitialOpening, Locator, OuterOpening, OuterReader, OuterSetup,
    ReplayInputs, RoundFiles, WEIGHTS_FILE,
};
use neuroshard_node::ChainFile;
use neuroshard_protocol::{
    Action, BlobRef, Block, CertifiedLedger, ClosedRound, Ledger, Move, Payload, Rules, Transaction,
};

use super::{CPU, GOLDEN, Outcome, dir_of, ensure, read_genesis};

pub static GENESIS: LazyLock<Genesis> = LazyLock::new(|| golden_genesis("node"));
pub static FEDERATION: LazyLock<Hash> = LazyLock::new(|| GENESIS.hash());
pub static SETUP: LazyLock<OuterSetup> = LazyLock::new(|| outer_setup(&GENESIS));
static PRETRAINED: LazyLock<OuterSetup> =
    LazyLock::new(|| outer_setup(&golden_genesis("pretrained")));
static RULES: LazyLock<Rules> = LazyLock::new(|| {
    GENESIS.rules(SETUP.format().initial_state(), &SETUP.format().max_update_bytes())
});
pub static PROOF: LazyLock<FraudProof> = LazyLock::new(|| {
    FraudProof::from_bytes(&fs::read("tests/golden/fraud.proof").unwrap()).unwrap()
});
static HISTORY: LazyLock<History> =
    LazyLock::new(|| History::new(&Path::new(GOLDEN).join("history")));

/// The ID of a block, and its statements with their signers.
type UnsignedBlock = (Hash, Vec<(PeerId, Payload)>);

/// The examples, by path.
pub fn examples() -> [(&'static str, Vec<u8>); 3] {
    let opening = OuterReader::new(&SETUP, &HISTORY, 2, 2).unwrap().open(0, 0..4).unwrap();
    let update = HISTORY.require_closed(2).unwrap().updates[0].receipt.result.update;
    [
        ("dispute/outer-opening", borsh::to_vec(&opening).unwrap()),
        ("history/update", fs::read(HISTORY.update_path(update.hash)).unwrap()),
        ("node/statements", example_statements()),
    ]
}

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
    // Both readers compare the rules with the genesis file before they apply a block.
    if ledger.rules() == Ledger::new(&RULES).rules() {
        _ = ledger.apply(&block);
    }
    let offered = CertifiedLedger { snapshot: ledger.to_snapshot(), block, certificate };
    Ok(offered.verify(&RULES, &RULES.first_charter.members.validators()).map(drop)?)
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
    let inputs = ReplayInputs {
        first: 0,
        snapshot: path,
        rounds: &[],
        locator: Locator::Updates(&|_| "".into()),
    };
    let mut setup = PRETRAINED.clone();
    setup.weights_file = path.to_owned();
    Ok(setup.stream(inputs, None).map(drop)?)
}

/// Opens the first weights of the file in `dir`, and leaves a history there.
pub fn example_initial_opening(dir: &Path) -> Vec<u8> {
    let history = History::new(&dir.join("history"));
    let bundle = Bundle::from_files(dir, vec![WEIGHTS_FILE.into()]).unwrap();
    history.add_bundle::<history::Error>(&bundle, |file| dir.join(&file.name), |_| Ok(())).unwrap();
    borsh::to_vec(&InitialOpening::new(&PRETRAINED, &history, "blocks.0.qkv", 0..4).unwrap())
        .unwrap()
}

pub fn initial_opening(path: &Path) -> Outcome {
    let opening: InitialOpening = borsh::from_slice(&fs::read(path)?)?;
    ensure(opening.verify(&PRETRAINED, "blocks.0.qkv", 0..4).is_some())
}

/// The moves of a dispute, as a party and a judge read them.
pub fn transcript(path: &Path) -> Outcome {
    let mut proof = PROOF.clone();
    let FraudProof { genesis, transcript, .. } = &mut proof;
    *transcript = borsh::from_slice(&fs::read(path)?)?;
    Turn::new(&TraceProgram::new(genesis, transcript)?, transcript)?.need();
    sign_and_verify(proof)
}

/// An attacker can sign a proof against its own key, in a federation of its own.
pub fn sign_and_verify(mut proof: FraudProof) -> Outcome {
    let FraudProof { genesis, transcript, .. } = &mut proof;
    _ = transcript.signer(genesis.hash());
    let answer = transcript.answers.pop().ok_or("no answer")?;
    let action = Action::Answer(answer.clone());
    let payload = Payload::Move(Move { dispute: transcript.id, after: transcript.hash(), action });
    let signed = Transaction::new(&SigningKey::from_secret(&[7; 32]), genesis.hash(), payload);
    transcript.answers.push(answer);
    transcript.signature = Some(signed.signature);
    Ok(proof.verify(CPU.clone()).map(drop)?)
}

/// What a judge and a joining node derive from a genesis file.
pub fn genesis(path: &Path) -> Outcome {
    let genesis = read_genesis(path)?;
    let mut proof = PROOF.clone();
    proof.genesis = genesis.clone();
    _ = sign_and_verify(proof);
    genesis.validate()?;
    let setup = OuterSetup::new(&genesis, &genesis.member_plan(0)?)?;
    let rules = genesis.rules(setup.format().initial_state(), &setup.format().max_update_bytes());
    let ledger = Ledger::new(&rules);
    _ = (ledger.apply(&ledger.next_block([])), FraudProof::max_bytes(&genesis));
    Ok(())
}

pub fn outer_opening(path: &Path) -> Outcome {
    static STATE: LazyLock<Hash> = LazyLock::new(|| {
        let snapshot = &HISTORY.snapshot_path(2);
        let inputs = ReplayInputs {
            first: 2,
            snapshot,
            rounds: &[],
            locator: Locator::Updates(&|_| "".into()),
        };
        SETUP.stream(inputs, None).unwrap().hashes[0]
    });
    let opening: OuterOpening = borsh::from_slice(&fs::read(path)?)?;
    ensure(opening.verify(&SETUP, 2, 0, *STATE, 0, 0..4).is_some())
}

/// An update that a round has accepted, through aggregation and the outer step.
pub fn update(path: &Path) -> Outcome {
    let bytes = fs::read(path)?;
    let own = BlobRef { hash: Hash(blake3::hash(&bytes).into()), size_bytes: bytes.len() as u64 };
    let mut round = HISTORY.require_closed(2)?;
    round.updates[0].receipt.result.update = own;
    let locate =
        &|blob: BlobRef| if blob == own { path.to_owned() } else { HISTORY.update_path(blob.hash) };
    let snapshot = &HISTORY.snapshot_path(2);
    SETUP.stream(
        ReplayInputs { first: 2, snapshot, rounds: &[round], locator: Locator::Updates(locate) },
        None,
    )?;
    Ok(())
}

/// A round of the golden history, as if the federation had places.
fn coded_round() -> ClosedRound {
    let mut closed = HISTORY.require_closed(2).unwrap();
    closed.plan.is_step_coded = true;
    closed
}

pub fn write_example_step(dir: &Path) {
    let locate = &|blob: BlobRef| HISTORY.update_path(blob.hash);
    let [step, next_state] = &["step", "next-state"].map(|name| dir.join(name));
    let state = &HISTORY.snapshot_path(2);
    let closed = &coded_round();
    SETUP.apply_round(RoundFiles { state, closed, locate, step, next_state }).unwrap();
}

/// A coded outer step from a volunteer's host, which can compute the checksums too.
pub fn step(path: &Path) -> Outcome {
    let mut bytes = fs::read(path)?;
    let mut start = 48;
    for slab in SETUP.format().layout(0).slabs() {
        let end = start + codec::step::encoded_bytes(slab.range.len());
        let Some(code) = bytes.get(start..end).filter(|_| end + 4 <= bytes.len()) else { break };
        let mut checksum = flate2::Crc::new();
        checksum.update(&[&(start as u64).to_le_bytes(), code].concat());
        bytes[end..end + 4].copy_from_slice(&checksum.sum().to_le_bytes());
        start = end + 4;
    }
    fs::write(path, bytes)?;
    let rounds = &[coded_round()];
    let snapshot = &HISTORY.snapshot_path(2);
    let locate = &|_| path.to_owned();
    let inputs = ReplayInputs { first: 2, snapshot, rounds, locator: Locator::Steps(locate) };
    let followed = SETUP.stream(inputs, None);
    assert_eq!(SETUP.check_step(path, &rounds[0].plan).is_ok(), followed.is_ok());
    Ok(followed.map(drop)?)
}

/// The blocks of the golden chain, and then one with each kind of transaction.
fn example_statements() -> Vec<u8> {
    let mut chain = ChainFile::open(&Path::new(GOLDEN).join("node/chain")).unwrap();
    let mut blocks = Vec::<UnsignedBlock>::new();
    while let Some((block, _)) = chain.next_block().unwrap() {
        let statements = block.transactions.iter().map(|it| (it.member(), it.payload.clone()));
        blocks.push((block.id(), statements.collect()));
    }
    let golden = fs::read_to_string("tests/golden/protocol.txt").unwrap();
    for line in golden.lines().filter(|line| line.starts_with("transaction.")) {
        let digits = line.split_once(' ').unwrap().1;
        let byte = |at: usize| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
        let bytes = Vec::from_iter((0..digits.len()).step_by(2).map(byte));
        let transaction: Transaction = borsh::from_slice(&bytes).unwrap();
        blocks.push((Hash([0; 32]), vec![(GENESIS.members[0].key, transaction.payload)]));
    }
    blocks.iter().flat_map(|block| borsh::to_vec(block).unwrap()).collect()
}

/// Blocks without signatures, because members can sign anything. The supply must be conserved.
pub fn statements(path: &Path) -> Outcome {
    let mut bytes = &fs::read(path)?[..];
    let mut ledger = Ledger::new(&RULES);
    while !bytes.is_empty() {
        let (id, statements) = UnsignedBlock::deserialize(&mut bytes)?;
        ledger.apply_unsigned(id, statements.iter().map(|(signer, payload)| (*signer, payload)));
        let supply = ledger.supply();
        assert_eq!(supply.minted, supply.liquid + supply.deposited + supply.burnt);
    }
    Ledger::from_snapshot(&ledger.to_snapshot(), ledger.root()).unwrap();
    ensure(ledger.open_round() >= 4)
}
