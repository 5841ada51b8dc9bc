//! The part of a host's status about its places, its codes and its line.

use neuroshard_base::crypto::PeerId;
use serde::{Deserialize, Serialize};

use super::overview::{Fact, Severity};
use crate::PUBLIC_CODE;

/// A host's places, its codes and its line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostStatus {
    /// The places in its grant.
    pub places: u16,
    /// Those with a volunteer.
    pub taken: usize,
    /// The applicants that wait for one.
    pub applicants: usize,
    /// The valid codes, by name.
    #[serde(default)]
    pub codes: Vec<CodeStatus>,
}

/// A code and its users, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CodeStatus {
    /// `public` for the public code.
    pub name: String,
    /// The key that a personal code belongs to.
    pub key: Option<PeerId>,
    /// Its users that have places.
    pub seated: Vec<PeerId>,
    /// The positions of its users in the line, from 1.
    pub positions: Vec<usize>,
    /// Whether its key has failed a check, and waits for the host's decision.
    pub has_failed_check: bool,
}

impl HostStatus {
    #[doc(hidden)]
    pub fn facts(&self) -> Vec<Fact> {
        let Self { places, taken, applicants, codes } = self;
        let mut facts = vec![
            Fact::new("places", format!("{taken} of {places} taken by volunteers")),
            Fact::new("applicants in line", applicants),
        ];
        for code in codes {
            let fact = Fact::new(format!("code {}", code.name), code.describe());
            let severity = if code.has_failed_check { Severity::Warning } else { fact.severity };
            facts.push(fact.with_severity(severity));
            // The operator needs the whole key to name it.
            let unnamed = code.seated.iter().filter(|_| code.name == PUBLIC_CODE);
            facts.extend(unnamed.map(|key| Fact::new("public volunteer", key)));
        }
        facts
    }
}

impl CodeStatus {
    fn describe(&self) -> String {
        let name = &self.name;
        if name == PUBLIC_CODE {
            format!("{} seated, {} in line", self.seated.len(), self.positions.len())
        } else if self.has_failed_check {
            format!(
                "failed a check; `federation invite --volunteer {name}` readmits it, and \
                 `--revoke {name}` ends it"
            )
        } else if !self.seated.is_empty() {
            "seated".to_owned()
        } else if let Some(position) = self.positions.first() {
            format!("number {position} in line")
        } else if self.key.is_some() {
            "away".to_owned()
        } else {
            "not used yet".to_owned()
        }
    }
}
