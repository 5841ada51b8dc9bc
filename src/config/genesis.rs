//! Loads genesis files: the settings that a federation agrees on before it starts.

use std::collections::BTreeMap;

use neuroshard_base::crypto::PeerId;
use neuroshard_data as data;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::{aggregate, codec, diloco, genesis};
use neuroshard_protocol::{Amount, Economy};
use neuroshard_train::{model, optim, parallel, train};

use super::Error;
use super::scenario::ScenarioFile;
use super::sections::{Section, list_section, map_section, section};

/// The tables of a genesis file.
pub(super) const GENESIS_SECTIONS: &[Section] = &[
    section::<genesis::FederationConfig>("federation"),
    section::<model::Config>("model"),
    section::<data::Config>("data"),
    section::<train::Numerics>("numerics"),
    section::<parallel::Config>("parallel"),
    section::<train::Config>("train"),
    section::<optim::Config>("optim"),
    section::<train::PrivacyConfig>("privacy"),
    section::<diloco::Config>("outer"),
    section::<codec::Config>("codec"),
    section::<aggregate::Config>("aggregate"),
    section::<Economy>("economy"),
    list_section::<genesis::GenesisMember>("members"),
    map_section::<BTreeMap<PeerId, Amount>>("balances"),
];

/// Loads and validates a genesis file with `overrides` (`section.key=value`).
pub fn load_genesis(file: &ScenarioFile, overrides: &[String]) -> Result<Genesis, Error> {
    file.load(overrides, GENESIS_SECTIONS, |_, _| {}, Genesis::validate)
}

#[cfg(test)]
mod tests {
    use super::super::sections::assert_fields_of;
    use super::*;

    #[test]
    fn sections_match_the_genesis_file() {
        assert_fields_of::<Genesis>(GENESIS_SECTIONS);
    }

    #[test]
    fn a_key_of_protocol_1_names_its_replacement() {
        let file = ScenarioFile::from_text("old.toml", "[aggregate]\nfaulty = 1\nseed = 1\n");
        let error = load_genesis(&file, &[]).unwrap_err().to_string();
        for words in [
            "aggregate.faulty: a key of protocol 1; use federation.byzantine_fraction",
            "aggregate.seed: a key of protocol 1; remove it",
        ] {
            assert!(error.contains(words), "no `{words}` in\n{error}");
        }
    }

    #[test]
    fn a_genesis_file_with_a_removed_key_is_refused() {
        for (key, value) in [
            ("fragments", "1"),
            ("optimizer", "'nesterov'"),
            ("residual_decay", "0.95"),
            ("restart_ramp_steps", "40"),
        ] {
            let file = ScenarioFile::from_text("old.toml", &format!("[outer]\n{key} = {value}\n"));
            let error = load_genesis(&file, &[]).unwrap_err().to_string();
            assert!(error.contains(&format!("outer.{key}: removed")), "{error}");
        }
    }

    #[test]
    fn the_keys_of_protocol_2_say_what_replaces_them() {
        let text = "federation = { admission = 'open', invited_stake = 1, allow_unaudited = true }
            economy = { vote_pay = '1', data_price = '1', reward_percent = 10 }
            members = [{ stake = 1, auditors = [], arithmetic = 'f32', replays = [] }]";
        let error = load_genesis(&ScenarioFile::from_text("old.toml", text), &[]).unwrap_err();
        let error = error.to_string();
        assert_eq!(error.matches(": removed: ").count(), 10, "{error}");
        assert!(error.contains("members.0.stake: removed: use `votes`"), "{error}");
    }

    #[test]
    fn a_federation_computes_only_in_grid() {
        let text = format!("[[members]]\nkey = '{}'\n", PeerId::from_index(1));
        let file = ScenarioFile::from_text("g.toml", &text);
        assert_eq!(load_genesis(&file, &[]).unwrap().numerics.profile, train::Profile::Grid);
        for profile in ["bf16", "f32"] {
            let error = load_genesis(&file, &[format!("numerics.profile={profile}")]).unwrap_err();
            assert!(error.to_string().contains("a federation computes in \"grid\""), "{error}");
        }
    }

    #[test]
    fn balances_map_public_keys_to_amounts() {
        let key = PeerId::from_index(1);
        let load = |balance: &str| {
            let text = format!("[balances]\n{balance}\n[[members]]\nkey = '{key}'\n");
            load_genesis(&ScenarioFile::from_text("g.toml", &text), &[])
        };
        let balances = load(&format!("{key} = '0.25'")).unwrap().balances;
        assert_eq!(balances, [(key, Amount(250_000_000))].into());
        assert!(load("anna = 1").unwrap_err().to_string().contains("g.toml:2: balances.anna"));
        let error = load(&format!("{key} = -1")).unwrap_err().to_string();
        assert!(error.contains("not an amount"), "{error}");
    }

    #[test]
    fn a_removed_codec_names_its_replacement() {
        for kind in ["bf16", "e3m0", "int8", "top_k"] {
            let text = format!("[codec]\nkind = '{kind}'\nk = 64\n");
            let file = ScenarioFile::from_text("old.toml", &text);
            let error = load_genesis(&file, &[]).unwrap_err().to_string();
            for words in ["codec.kind: removed: use \"int2\"", "codec.k: removed"] {
                assert!(error.contains(words), "no `{words}` in\n{error}");
            }
        }
    }
}
