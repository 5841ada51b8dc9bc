//! A genesis file may leave keys out, and its hash covers only what it says. So a change to a
//! preset or to the meaning of an absent key is a format change: two programs could connect to one
//! federation, and then train different models.

use neuroshard::config::{GenesisFile, load_genesis};
use neuroshard_base::crypto::{Domain, Hash, PeerId};
use neuroshard_base::diagnostic::Diagnose;
use neuroshard_diloco::dispute::FraudProof;
use neuroshard_kernels::backend;
use neuroshard_model::PRESETS;
use neuroshard_protocol::Ledger;

/// For each preset: the federation's hash, the job hash of a member, and the first ledger's root.
const GOLDEN: &str = include_str!("../golden/presets.txt");

/// The same from a build that wrote `data.synthetic_seed`, whose models grow differently.
const EARLY: &str = include_str!("../golden/presets-early.txt");

fn identities(preset: &str, more: &str) -> String {
    let mut text = format!(
        "model.preset = '{preset}'
        {more}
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
    let written =
        String::from_iter(PRESETS.iter().map(|preset| identities(preset.name, "") + "\n"));
    if written != GOLDEN {
        let path = concat!(env!("CARGO_TARGET_TMPDIR"), "/presets.txt");
        std::fs::write(path, written).unwrap();
        panic!("the hashes have changed: diff tests/golden/presets.txt {path}");
    }
}

#[test]
fn files_of_early_builds_keep_their_meaning() {
    for line in EARLY.lines() {
        let (preset, _) = line.split_once(' ').unwrap();
        assert_eq!(identities(preset, "data.synthetic_seed = 1"), line);
    }
}

#[test]
fn a_file_with_a_version_is_loaded_with_the_hash_of_its_bytes() {
    let text = format!("[[members]]\nkey = '{}'\n", PeerId::from_index(1));
    let load = |text: &str, sets: &[String]| load_genesis(&GenesisFile::from_text("g", text), sets);
    let mut genesis = load(&text, &[]).unwrap();
    genesis.use_newest_version();
    let text = genesis.to_toml();
    assert_eq!(load(&text, &[]).unwrap().hash(), genesis.hash());
    assert_ne!(load(&text, &["outer.lr=0.5".into()]).unwrap().hash(), genesis.hash());
    let typo = load(&text.replace("votes", "voets"), &[]).unwrap_err();
    assert!(typo.to_string().contains("did you mean members.votes?"), "{typo}");
    let newer = load(&text.replace("version = 3", "version = 4\nrule = 1"), &[]).unwrap_err();
    assert!(newer.diagnose().is_from_other_release(), "{newer}");
}

#[test]
fn a_proof_of_an_unknown_version_gets_no_verdict() {
    let mut newer = include_bytes!("../golden/fraud.proof").to_vec();
    newer["neuroshard fraud proof ".len()] += 1;
    for bytes in [newer, proof_with_genesis(|text| format!("version = 4\n{text}"))] {
        let error = FraudProof::from_bytes(&bytes).unwrap_err();
        assert!(!error.is_verdict() && error.diagnose().is_from_other_release(), "{error}");
    }
}

#[test]
fn a_true_proof_of_an_early_build_holds() {
    let bytes = include_bytes!("../golden/fraud-early.proof");
    let proof = FraudProof::from_bytes(bytes).unwrap();
    let kernels = backend::select(&backend::Config { threads: 1, ..backend::Config::cpu() });
    proof.verify(kernels.unwrap()).unwrap();
    assert_eq!(proof.to_bytes(), bytes);
    assert!(proof.genesis.require_stored_text().unwrap_err().is_from_other_release());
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
