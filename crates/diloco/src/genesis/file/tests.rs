use neuroshard_base::crypto::PeerId;
use neuroshard_base::diagnostic::Diagnose;
use neuroshard_model::optim::{InnerOptimizer, NewtonSchulz};

use super::*;
use crate::genesis::GenesisMember;
use crate::genesis::tests::genesis;

/// All settings of release 0.9.0, as its early builds write them.
const EVERY_SETTING: &str = include_str!("every_setting.toml");

fn founded() -> String {
    let mut genesis = genesis();
    genesis.use_newest_version();
    genesis.to_toml()
}

fn hash_of(text: &str) -> Hash {
    Genesis::parse(text).unwrap().hash()
}

fn relabel(genesis: &mut Genesis) {
    genesis.federation.name = "renamed".into();
    genesis.data.dir = Some("a \"path\"\n[[members]]\n".into());
    genesis.members[0].name = "x".into();
    genesis.members[1].addresses = vec!["[::1]:1".into(), "b.org:2".into()];
}

#[test]
fn a_file_without_a_version_keeps_its_layout_and_its_hash() {
    let later = EVERY_SETTING.replace("synthetic_seed = 3\n", "");
    let hashes = [EVERY_SETTING, &later].map(|text| {
        assert_eq!(Genesis::parse(text).unwrap().to_toml(), text);
        hash_of(text).to_string()
    });
    assert_eq!(
        hashes,
        [
            "8aacc4b3a735db334d2198c2704093a17d8bb41e893b997f0d9649cf85bc7950",
            "89bb115a362ef2e5c1f3c84aca55b366ec53d451e0c4025405c7b6c912b00dac"
        ]
    );
}

#[test]
fn a_later_setting_changes_such_a_file_only_where_it_is_used() {
    let write = |text: &str| unversioned::write_tables(text.parse().unwrap());
    let old = "[train]\nsteps = 1\nseq_len = 2\n";
    assert_eq!(write("train = { accumulation_steps = 1, seq_len = 2, steps = 1 }"), old);
    let used = write("new.b = { d = 1, c = 2 }\ntrain = { a = 3, seq_len = 2, steps = 1 }");
    assert_eq!(used, format!("{old}a = 3\n\n[new]\nb = {{ c = 2, d = 1 }}\n"));
}

#[test]
fn labels_can_be_rewritten_in_every_version() {
    let early_text = "[data]\ndir = 'text'\nsynthetic_seed = 1\n[[members]]\n[[members]]";
    let edited = founded().replace("[outer]\n", "[outer] # As agreed.\n").replace('\n', "\r\n");
    for text in [EVERY_SETTING, early_text, &genesis().to_toml(), &founded(), &edited] {
        let mut genesis = Genesis::parse(text).unwrap();
        relabel(&mut genesis);
        assert_eq!(Genesis::parse(&genesis.to_toml()).unwrap(), genesis);
        assert_eq!(genesis.hash(), hash_of(text));
        genesis.data.dir = None;
        assert_eq!(hash_of(&genesis.to_toml()), hash_of(text));
        genesis.members[1].votes += 1;
        assert_ne!(genesis.hash(), hash_of(text));
        assert_eq!(hash_of(&genesis.to_toml()), genesis.hash());
    }
}

#[test]
fn a_new_identity_is_the_hash_of_the_stored_bytes() {
    // Not how this program would write it.
    let text = founded().replace("seed = 1\n", "").replace("lr = 1.0", "lr=1");
    let is_label = |line: &&str| line.starts_with("name =") || line.starts_with("addresses =");
    let hashed = String::from_iter(text.split_inclusive('\n').filter(|line| !is_label(line)));
    assert!(hashed.contains("version = 3\narithmetic = 4\n") && hashed.contains("width = 192\n"));
    assert_eq!(hash_of(&text), Hash::digest(Domain::Genesis, hashed.as_bytes()));
    assert_eq!(Genesis::parse(&text).unwrap().to_toml(), text);

    let address = "addresses = [\"127.0.0.1:4920\"]\n";
    let moved = text.replace(address, "").replacen(
        "shares = 1\n",
        "shares = 1\n  addresses = [\n \"a.org:1\", # New.\n]\n",
        1,
    );
    assert_eq!(hash_of(&moved), hash_of(&text));
    assert_eq!(Genesis::parse(&moved).unwrap().members[0].addresses, ["a.org:1"]);
}

#[test]
fn a_file_of_version_2_keeps_its_text_and_gets_no_later_rule() {
    let text =
        founded().replace("version = 3", "version = 2").replace("exempt_private = true\n", "");
    let genesis = Genesis::parse(&text).unwrap();
    assert_eq!(genesis.to_toml(), text);
    assert_eq!(genesis.hash(), Hash::digest(Domain::Genesis, labels::remove(&text).as_bytes()));
    let rules = genesis.rules(Hash([0; 32]), &[0]);
    assert!(!rules.flags.exempts_private && rules.first_charter.corpora.named().is_none());
}

#[test]
fn no_setting_can_hide_on_the_line_of_a_label() {
    let text = founded();
    let (tables, _) = text.split_once("[[members]]").unwrap();
    let member = format!("members = [{{ name = 'a', votes = 9, key = '{}' }}]", PeerId([1; 32]));
    for text in [
        format!("{member}\n{tables}"),
        format!("data = {{ dir = 'a', validation = ['b'] }}\n{}", text.replace("[data]\n", "")),
        text.replace("[data]\n", ""),
        text.replace("arithmetic = 4\n", ""),
    ] {
        assert!(matches!(Genesis::parse(&text), Err(Error::Damaged(_))), "{text}");
    }
}

#[test]
fn an_unknown_version_or_arithmetic_is_no_damage() {
    for (old, new) in [("version = 3", "version = 4\nrule = 1"), ("ic = 4", "ic = 5")] {
        let error = Genesis::parse(&founded().replace(old, new)).unwrap_err();
        assert!(error.diagnose().is_from_other_release(), "{new}");
    }
}

/// `tests/formats/genesis.rs` pins the presets and the ledger's rules. Never change these values.
#[test]
fn absent_settings_keep_their_meaning() {
    let parse = |text: &str| Genesis::parse(&format!("{text}\n[[members]]")).unwrap();
    let empty = parse("");
    assert_eq!(
        empty.hash().to_string(),
        "3c9d8162a800eac58e80a89052ed4ecc86b671bbca5a27afd3cdb7f4a1bf2f85"
    );
    let optim = parse("optim.kind = 'muon'").optim;
    assert_eq!((optim.kind, optim.newton_schulz()), (InnerOptimizer::Muon, NewtonSchulz::JORDAN));
    assert_eq!([&empty.optim, &optim].map(|it| it.embedding_lr_factor()), [1.0, 2.0]);
    assert_eq!((optim.embedding_scale(), optim.muon_momentum()), (1.0, 0.95));
    assert_eq!((empty.optim.max_lr_factor(), empty.optim.first_step()), (1.0, 0));
    assert_eq!((empty.privacy.is_on(), empty.privacy.clip()), (false, 1.0));
    assert_eq!(empty.privacy.delta(4), 0.025);
    assert_eq!(empty.outer_settings().unwrap().gain(4, 100), 6.843136863014621);

    let job = |model: &str| parse(model).member_plan(0).unwrap().hash;
    let scaled = "model = { rope_factor = 4.0, rope_original_positions = 64, rope_type = ";
    let models =
        ["model.lora_rank = 2", &format!("{scaled}'yarn' }}"), &format!("{scaled}'llama3' }}")];
    assert_eq!(
        models.map(|model| format!("{:.16}", job(model).to_string())),
        ["bb249c3dfd9c2f4b", "dc43bc9f74e43c7e", "e79abfd5ade78548"]
    );

    let largest = |text: &str| {
        let genesis = parse(&format!("federation.max_growths = 16\nmodel.preset = '125m'\n{text}"));
        let last = genesis.model_sizes().unwrap().pop().unwrap();
        [last.width, last.layers, last.heads, last.ffn]
    };
    assert_eq!(
        [largest(""), largest("data.synthetic_seed = 1")],
        [[2496, 33, 39, 6656], [2496, 51, 39, 6656]]
    );
}

#[test]
fn every_setting_with_a_default_has_a_frozen_meaning() {
    let members = vec![GenesisMember::default()];
    let default = Genesis { members, corpora: vec![Default::default()], ..Genesis::default() };
    for (name, section) in Table::try_from(default).unwrap() {
        let table = section.get(0).unwrap_or(&section).as_table().unwrap();
        for key in table.keys().filter(|key| *key != "key") {
            let is_listed = ABSENT.get(&name).is_some_and(|absent| absent.get(key).is_some());
            assert!(is_listed, "add {name}.{key} to absent.toml");
        }
    }
}
