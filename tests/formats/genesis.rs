//! A genesis file may leave keys out, and its hash covers only what it says. So a change to a
//! preset or to the meaning of an absent key is a format change: two programs could connect to one
//! federation, and then train different models.

use neuroshard::config::{GenesisFile, load_genesis};
use neuroshard_base::crypto::{Domain, Hash, PeerId};
use neuroshard_diloco::dispute::FraudProof;
use neuroshard_protocol::Ledger;
use neuroshard_train::model::PRESETS;

/// For each preset: the federation's hash, the job hash of a member, and the first ledger's root.
const GOLDEN: &str = include_str!("../golden/presets.txt");

fn identities(preset: &str) -> String {
    let mut text = format!(
        "model.preset = '{preset}'
        federation = {{ max_growths = 1 }}
        numerics.profile = 'grid'
        optim.schedule = 'wsd'"
    );
    for index in 1..=4 {
        let key = PeerId::from_index(index);
        text += &format!("\n[[members]]\nname = 'm{index}'\nkey = '{key}'");
        text += &format!("\naddresses = ['127.0.0.1:{index}']");
    }
    let genesis = load_genesis(&GenesisFile::from_text("genesis", &text), &[]).unwrap();
    let job = genesis.member_plan(0).unwrap().hash;
    let ledger = Ledger::new(&genesis.rules(Hash([0; 32]), &[1, 2]));
    format!("{preset} {} {job} {}", genesis.hash(), ledger.root())
}

#[test]
fn presets_and_absent_keys_keep_their_meaning() {
    let written = String::from_iter(PRESETS.iter().map(|preset| identities(preset.name) + "\n"));
    if written != GOLDEN {
        let path = concat!(env!("CARGO_TARGET_TMPDIR"), "/presets.txt");
        std::fs::write(path, written).unwrap();
        panic!("the hashes have changed: diff tests/golden/presets.txt {path}");
    }
}

/// The golden fraud proof with an edited genesis, and a valid checksum.
fn proof_with_genesis(edit: impl Fn(&str) -> String) -> Vec<u8> {
    let golden = include_bytes!("../golden/fraud.proof");
    let tag_len = 1 + golden.iter().position(|&byte| byte == b'\n').unwrap();
    let (tag, mut rest) = golden[..golden.len() - 32].split_at(tag_len);
    let genesis: String = borsh::BorshDeserialize::deserialize(&mut rest).unwrap();
    let mut bytes = [tag, &borsh::to_vec(&edit(&genesis)).unwrap(), rest].concat();
    bytes.extend(Hash::digest(Domain::Dispute, &bytes).0);
    bytes
}

/// Every node parses a challenger's proof, on a thread with as little stack as this test's.
#[test]
fn hostile_genesis_in_a_fraud_proof_is_rejected() {
    assert!(FraudProof::from_bytes(&proof_with_genesis(str::to_owned)).is_ok());
    for depth in [8, 79] {
        let nested = format!("{}a={{", "a.".repeat(depth - 1)).repeat(depth) + &"}".repeat(depth);
        let text = format!("[federation.data_bundle]\n{nested}");
        assert!(FraudProof::from_bytes(&proof_with_genesis(|_| text.clone())).is_err());
        assert!(load_genesis(&GenesisFile::from_text("genesis", &text), &[]).is_err());
    }
    let with_addresses = |text: &str| text.replace("addresses = []", r#"addresses = ["a:1"]"#);
    assert!(FraudProof::from_bytes(&proof_with_genesis(with_addresses)).is_err());
}
