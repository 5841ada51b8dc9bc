//! Loads scenario files for `neuroshard simulate`: the config tables of the inner loop, plus those
//! of the outer loop and the clusters.

use std::collections::BTreeSet;

use neuroshard_base::bounded_toml;
use neuroshard_base::validation::ValidationErrors;
use neuroshard_data as data;
use neuroshard_diloco::simulate::Scenario;
use neuroshard_diloco::{aggregate, codec, diloco, simulate};
use neuroshard_train::{model, optim, parallel, train};
use serde::de::DeserializeOwned;

use super::document::Document;
use super::sections::{Section, list_section, section, validate};
use super::{Error, read};

/// The tables of a scenario file.
pub(super) const SCENARIO_SECTIONS: &[Section] = &[
    section::<simulate::ScenarioInfo>("scenario"),
    section::<model::Config>("model"),
    section::<data::Config>("data"),
    section::<train::Numerics>("numerics"),
    section::<parallel::Config>("parallel"),
    section::<train::Config>("train"),
    section::<optim::Config>("optim"),
    section::<diloco::Config>("outer"),
    section::<codec::Config>("codec"),
    section::<aggregate::Config>("aggregate"),
    section::<simulate::ProtocolConfig>("protocol"),
    list_section::<simulate::ClusterGroup>("clusters"),
];

/// A scenario or genesis file, read once and loaded with any number of different overrides.
#[derive(Clone, Debug)]
pub struct ScenarioFile {
    pub(super) name: String,
    pub(super) text: String,
    defaults: Vec<String>,
}

impl ScenarioFile {
    /// The file at `path`.
    pub fn read(path: &std::path::Path) -> Result<Self, Error> {
        Ok(Self::from_text(&path.display().to_string(), &read(path)?))
    }

    /// The text of a file called `name`.
    pub fn from_text(name: &str, text: &str) -> Self {
        Self { name: name.to_owned(), text: text.to_owned(), defaults: Vec::new() }
    }

    /// Whether it has a table that only genesis files have.
    pub fn is_genesis(&self) -> bool {
        let table: toml::Table = bounded_toml::from_str(&self.text).unwrap_or_default();
        table.contains_key("federation") || table.contains_key("members")
    }

    /// The same file with more text at its end.
    pub fn with_appended(mut self, text: &str) -> Self {
        self.text.push('\n');
        self.text.push_str(text);
        self
    }

    /// Adds a command's built-in defaults, as TOML, below the file and all earlier defaults.
    pub fn with_defaults(mut self, text: &str) -> Self {
        self.defaults.push(text.to_owned());
        self
    }

    /// The settings in this file overlaid by `overrides`, or all diagnostics at once: those about
    /// single values, and those that `check` finds. Before validation, `fit` may change the keys
    /// that are not set.
    pub(super) fn load<T: DeserializeOwned>(
        &self,
        overrides: &[String],
        sections: &[Section],
        fit: impl Fn(&mut T, &BTreeSet<String>),
        check: impl Fn(&T) -> Result<(), ValidationErrors>,
    ) -> Result<T, Error> {
        let mut document = Document::with_overrides(&self.name, &self.text, overrides)?;
        for text in &self.defaults {
            document.fill_from(Document::parse("the built-in defaults", text)?, |_| true);
        }
        let mut diagnostics = Vec::new();
        let table = validate(&document, sections, &mut diagnostics);
        let mut settings = T::deserialize(toml::Value::Table(table))
            .map_err(|e| Error::invalid_file(&self.name, e.message().to_owned()))?;
        fit(&mut settings, &document.keys());
        let errors = check(&settings).err().unwrap_or_default();
        diagnostics.extend(errors.iter().map(|e| document.diagnostic(&e.key, e.reason.clone())));
        if diagnostics.is_empty() { Ok(settings) } else { Err(Error::Invalid(diagnostics)) }
    }
}

/// The scenario of a file overlaid by `overrides` (`section.key=value`, `clusters.0.key=value`), or
/// all diagnostics about it at once.
pub fn load_scenario(file: &ScenarioFile, overrides: &[String]) -> Result<Scenario, Error> {
    file.load(overrides, SCENARIO_SECTIONS, |_, _| {}, Scenario::validate)
}

#[cfg(test)]
mod tests {
    use super::super::sections::assert_fields_of;
    use super::*;

    fn of(text: &str, overrides: &[&str]) -> Result<Scenario, Error> {
        let overrides: Vec<_> = overrides.iter().map(ToString::to_string).collect();
        load_scenario(&ScenarioFile::from_text("s.toml", text), &overrides)
    }

    #[test]
    fn sections_match_the_scenario_file() {
        assert_fields_of::<Scenario>(SCENARIO_SECTIONS);
    }

    #[test]
    fn lists_of_tables_are_read_and_set() {
        let text =
            "[[clusters]]\ncount = 3\n[[clusters]]\ncount = 1\nattack = { kind = \"zero\" }\n";
        let overrides =
            ["clusters.1.count=2", "clusters.0.batches=7", "clusters.1.attack.kind=copy"];
        let scenario = of(text, &overrides).expect("valid");
        let counts: Vec<_> = scenario.clusters.iter().map(|g| g.count).collect();
        assert_eq!(counts, [3, 2]);
        assert_eq!(scenario.clusters[0].batches, 7);
        let kind = scenario.clusters[1].attack.as_ref().map(|attack| attack.kind.name());
        assert_eq!(kind, Some("copy"));
    }

    #[test]
    fn shards_is_the_only_parallel_key_accepted() {
        let text = "[[clusters]]\n[parallel]\nshards = 2\n";
        assert_eq!(of(text, &[]).expect("valid").parallel.shards, 2);
        for set in ["parallel.stages=2", "parallel.zero=3", "parallel.bind=false"] {
            let error = of(text, &[set]).expect_err("ranks have no place here").to_string();
            assert!(error.contains("only set `shards`"), "{set}: {error}");
        }
        let error = of(text, &["parallel.shards=3"]).expect_err("no divisor").to_string();
        assert!(error.contains("parallel.shards: 3 shards do not divide the batch"), "{error}");
    }

    #[test]
    fn every_error_names_its_location() {
        let text = "[[clusters]]\ncuont = 3\n[aggregate]\nrule = \"meen\"\n[flavour]\nx = 1\n\
                    [[model]]\nlayers = 1\n";
        let overrides = ["clusters.4.count=2", "outer.inner_steps=0", "protocol.span_steps=0"];
        let error = of(text, &overrides).expect_err("several settings are invalid").to_string();
        for words in [
            "s.toml:2: clusters.0.cuont: unknown key; did you mean clusters.count?",
            "s.toml:4: aggregate.rule: unknown variant `meen`",
            "did you mean `mean`?",
            "s.toml:6: flavour.x: unknown section",
            "model.0.layers: this section is a single table; write [model]",
            "clusters.4: there are only 1",
            "outer.inner_steps: 0",
            "--set: protocol.span_steps",
        ] {
            assert!(error.contains(words), "no `{words}` in\n{error}");
        }
    }
}
