//! The scenarios in the documentation.

use std::fs;
use std::path::PathBuf;

use neuroshard::config::{ScenarioFile, load_scenario};
use neuroshard::simulate::{Ending, ObjectiveKind};

use crate::simulate::toy;

fn all() -> Vec<PathBuf> {
    let entries = fs::read_dir("docs/scenarios").unwrap();
    let mut all: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    all.retain(|path| path.extension().is_some_and(|e| e == "toml"));
    all.sort();
    all
}

#[test]
fn every_example_is_a_scenario_and_toys_run() {
    assert!(all().len() >= 4);
    for path in all() {
        let setting = ScenarioFile::read(&path).unwrap();
        let scenario = load_scenario(&setting, &[]);
        let scenario = scenario.unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        let stem = path.file_stem().unwrap().to_str().unwrap();
        assert_eq!(scenario.scenario.name, stem, "a directory is named as its scenario");
        // The written scenario can be read again.
        let text = scenario.to_toml();
        let again =
            neuroshard::config::load_scenario(&ScenarioFile::from_text("written", &text), &[])
                .unwrap();
        assert_eq!(again, scenario);
        assert_eq!(again.hash(), scenario.hash());
        if scenario.scenario.objective == ObjectiveKind::Toy {
            assert_eq!(toy(&scenario).0.ending, Ending::Finished, "{}", path.display());
        }
    }
}

#[test]
fn every_example_in_a_guide_is_part_of_a_scenario() {
    let mut seen = 0;
    for guide in ["docs/SIMULATE.md", "docs/ATTACKERS.md"] {
        let text = fs::read_to_string(guide).unwrap();
        for example in text.split("```toml\n").skip(1).map(|rest| rest.split("```").next().unwrap())
        {
            // Some examples have only attackers, and the reader adds honest clusters.
            let text = format!("{example}\n[[clusters]]\ncount = 8\n");
            let read = load_scenario(
                &ScenarioFile::from_text(guide, &text),
                &["train.steps=100".to_owned()],
            );
            read.unwrap_or_else(|e| panic!("{e}\n{example}"));
            seen += 1;
        }
    }
    assert!(seen >= 2);
}
