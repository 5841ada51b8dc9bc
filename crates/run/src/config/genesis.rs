//! Loads genesis files: the settings that a federation agrees on before it starts.

use std::collections::BTreeMap;

use neuroshard_base::crypto::PeerId;
use neuroshard_data as data;
use neuroshard_diloco::genesis::{Encoding, Genesis};
use neuroshard_diloco::{aggregate, codec, genesis, outer};
use neuroshard_model::optim;
use neuroshard_protocol::{Amount, Economy};
use neuroshard_train::{self as train, parallel};
use toml::Table;

use super::genesis_file::{GenesisFile, encoding_of};
use super::sections::{MODEL, Section, list_section, map_section, section, validate};
use super::{Error, Layer, size};

/// The tables of a genesis file.
pub(super) const GENESIS_SECTIONS: &[Section] = &[
    section::<genesis::FederationConfig>("federation"),
    MODEL,
    section::<data::Config>("data"),
    section::<train::Numerics>("numerics"),
    section::<parallel::Config>("parallel"),
    section::<train::Config>("train"),
    section::<optim::Config>("optim"),
    section::<train::PrivacyConfig>("privacy"),
    section::<outer::Config>("outer"),
    section::<codec::Config>("codec"),
    section::<aggregate::Config>("aggregate"),
    section::<Economy>("economy"),
    list_section::<genesis::GenesisMember>("members"),
    list_section::<genesis::GenesisCorpus>("corpora"),
    map_section::<BTreeMap<PeerId, Amount>>("balances"),
];

/// Loads and validates a genesis file with `overrides` (`section.key=value`).
pub fn load_genesis(file: &GenesisFile, overrides: &[String]) -> Result<Genesis, Error> {
    let settings = file.settings(overrides)?;
    let (encoding, damage) = encoding_of(&settings)?;
    // Its identity is its text, which must not depend on what a size stands for.
    if settings.file.has("version") && settings.file.has(size::KEY) {
        let why = "is only for a new federation; a genesis file has the sizes that it stands for";
        return Err(Error::Invalid(vec![settings.file.locate(size::KEY, why.into())]));
    }
    let read = |table| Ok(Genesis { encoding, ..Genesis::from_table(table)? });
    // A mistake names its line, and may well be the cause of the damage.
    let genesis = validated(&settings.merged().with_size_expanded(), read)?;
    damage.map_or(Ok(genesis), Err)
}

/// The settings in `layer`, or all mistakes at once. `read` gets the tables of the keys that are
/// set, and decides the others.
pub(super) fn validated(
    layer: &Layer,
    read: impl FnOnce(Table) -> Result<Genesis, toml::de::Error>,
) -> Result<Genesis, Error> {
    let mut mistakes = Vec::new();
    let table = validate(layer, GENESIS_SECTIONS, &mut mistakes);
    mistakes.retain(|it| it.line.is_none() || !Encoding::KEYS.contains(&it.key.as_str()));
    let genesis =
        read(table).map_err(|e| Error::invalid_file(layer.place(), e.message().into()))?;
    let errors = genesis.validate().err().unwrap_or_default();
    mistakes.extend(errors.iter().map(|e| layer.locate(&e.key, e.reason.clone())));
    if mistakes.is_empty() { Ok(genesis) } else { Err(Error::Invalid(mistakes)) }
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
    fn a_federation_computes_only_in_grid() {
        let text = format!("[[members]]\nkey = '{}'\n", PeerId::from_index(1));
        let file = GenesisFile::from_text("g.toml", &text);
        assert_eq!(
            load_genesis(&file, &[]).unwrap().numerics.profile,
            neuroshard_kernels::ops::Profile::Grid
        );
        for profile in ["bf16", "f32"] {
            let error = load_genesis(&file, &[format!("numerics.profile={profile}")]).unwrap_err();
            assert!(error.to_string().contains("a federation computes in \"grid\""), "{error}");
        }
    }

    #[test]
    fn lists_of_tables_are_read_and_set() {
        let [first, second] = [1, 2].map(PeerId::from_index);
        let text = format!("[[members]]\nkey = '{first}'\n[[members]]\nkey = '{second}'\n");
        let overrides = ["members.1.name=second", "members.0.shares=7"].map(str::to_owned);
        let genesis = load_genesis(&GenesisFile::from_text("g.toml", &text), &overrides).unwrap();
        assert_eq!((genesis.members[0].shares, &genesis.members[1].name[..]), (7, "second"));
    }

    #[test]
    fn every_error_names_its_location() {
        let text = "[[members]]\nvoets = 3\n[aggregate]\nrule = \"meen\"\n[flavour]\nx = 1\n\
                    [[model]]\nlayers = 1\n";
        let overrides = ["members.4.votes=2", "federation.span_steps=0"].map(str::to_owned);
        let error = load_genesis(&GenesisFile::from_text("g.toml", text), &overrides).unwrap_err();
        let error = error.to_string();
        for words in [
            "g.toml:2: members.0.voets: unknown key; did you mean members.votes?",
            "g.toml:4: aggregate.rule: unknown variant `meen`",
            "did you mean `mean`?",
            "g.toml:6: flavour.x: unknown section",
            "model.0.layers: this section is a single table; write [model]",
            "members.4: there are only 1",
            "overrides: federation.span_steps",
        ] {
            assert!(error.contains(words), "no `{words}` in\n{error}");
        }
    }

    #[test]
    fn balances_map_public_keys_to_amounts() {
        let key = PeerId::from_index(1);
        let load = |balance: &str| {
            let text = format!("[balances]\n{balance}\n[[members]]\nkey = '{key}'\n");
            load_genesis(&GenesisFile::from_text("g.toml", &text), &[])
        };
        let balances = load(&format!("{key} = '0.25'")).unwrap().balances;
        assert_eq!(balances, [(key, Amount(250))].into());
        assert!(load("anna = 1").unwrap_err().to_string().contains("g.toml:2: balances.anna"));
        let error = load(&format!("{key} = -1")).unwrap_err().to_string();
        assert!(error.contains("not an amount"), "{error}");
    }
}
