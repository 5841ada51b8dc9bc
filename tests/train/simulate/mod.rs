//! Simulations: a thousand toys that use every part of the protocol, and small real runs.

mod draw;
mod examples;
mod faults;
mod growth;
mod toys;
mod training;

use neuroshard::config::{ScenarioFile, load_scenario};
use neuroshard::simulate::{Record, Scenario, SimulationOutcome, ToyObjective, run};
use neuroshard::train::StopSignal;

/// The scenario of a text, with settings that override it.
pub fn read(text: &str, sets: &[&str]) -> Scenario {
    let sets: Vec<_> = sets.iter().map(ToString::to_string).collect();
    load_scenario(&ScenarioFile::from_text("scenario", text), &sets)
        .unwrap_or_else(|error| panic!("{error}"))
}

/// Simulates a toy. Returns the outcome and the records.
pub fn toy(scenario: &Scenario) -> (SimulationOutcome, Vec<Record>) {
    let mut records = Vec::new();
    let each = &mut |record: &Record| {
        records.push(record.clone());
        Ok(())
    };
    let outcome = run(scenario, &ToyObjective::new(scenario), &StopSignal::new(), each);
    (outcome.unwrap_or_else(|error| panic!("{error}\n{}", scenario.to_toml())), records)
}

/// The bytes that a simulation writes.
pub fn bytes(records: &[Record]) -> String {
    records.iter().map(|record| serde_json::to_string(record).unwrap() + "\n").collect()
}
