//! The reference of scenario files and genesis files.

use std::collections::BTreeMap;

use neuroshard_diloco::simulate::attack;

use super::{contents, describe};
use crate::config::genesis::GENESIS_SECTIONS;
use crate::config::scenario::SCENARIO_SECTIONS;
use crate::config::sections::{RUN_SECTIONS, Section, section};

/// Tables inside `[[clusters]]`, by their key.
pub(super) const CLUSTER_SECTIONS: &[Section] = &[section::<attack::Config>("attack")];

pub(super) fn describe_files(text: &mut String) {
    let is_shared = |s: &&Section| RUN_SECTIONS.iter().any(|run| run.name() == s.name());
    let shared: Vec<_> = SCENARIO_SECTIONS.iter().filter(is_shared).map(Section::heading).collect();
    let own = || SCENARIO_SECTIONS.iter().filter(|s| !is_shared(s));
    let shared: Vec<_> = shared.iter().map(|s| format!("`{s}`")).collect();
    let lead = SCENARIO_FILES.replace("SHARED", &shared.join(" "));
    text.push_str(&format!("\n## Scenario files\n\n{lead}\n{}\n", contents(own())));
    for section in own() {
        describe(text, &section.heading(), section, |_| None);
    }
    for section in CLUSTER_SECTIONS {
        let heading = format!("clusters.{}", section.name());
        describe(text, &heading, section, |_| None);
    }
    attacks(text);
    let own_names = ["federation", "economy", "members", "balances"];
    let is_own = |s: &&Section| own_names.contains(&s.name());
    let shared = GENESIS_SECTIONS.iter().filter(|s| !is_own(s));
    let shared: Vec<_> = shared.map(|s| format!("`{}`", s.heading())).collect();
    let lead = GENESIS_FILES.replace("SHARED", &shared.join(" "));
    let own = || GENESIS_SECTIONS.iter().filter(is_own);
    text.push_str(&format!("\n## Genesis files\n\n{lead}\n{}\n", contents(own())));
    for section in own() {
        match section.name() {
            "balances" => text.push_str(BALANCES),
            _ => describe(text, &section.heading(), section, |_| None),
        }
    }
}

/// Writes the table of the keys that each attack reads.
fn attacks(text: &mut String) {
    text.push_str("\nKeys that each attack uses, in addition to `kind`:\n\n");
    let mut readers: BTreeMap<&[&str], Vec<&str>> = BTreeMap::new();
    for kind in attack::AttackKind::ALL {
        readers.entry(kind.reads()).or_default().push(kind.name());
    }
    let coded = |names: &[&str]| {
        names.iter().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ")
    };
    for (keys, kinds) in readers {
        let keys = if keys.is_empty() { "none".to_owned() } else { coded(keys) };
        text.push_str(&format!("* {}: {keys}\n", coded(&kinds)));
    }
}

const SCENARIO_FILES: &str = "\
A scenario has the tables SHARED
of a config file, which describe the inner loop of each cluster, and the tables below.
`train.steps` counts the inner steps of each cluster if all updates count, and must be a multiple of
`outer.inner_steps`. `train.batch_sequences` is the batch size of one cluster. A simulated cluster
is a single rank, so `[parallel]` accepts only `shards`. See docs/how-to/simulate-a-federation.md.
";

/// The text that precedes the tables of genesis files.
const GENESIS_FILES: &str = "\
A genesis file has the tables SHARED
of config and scenario files, which describe the job that all members train, and the tables below.
`neuroshard genesis new` creates one.
";

const BALANCES: &str = "
### `[balances]`

The initial accounts: each key is a public key of 64 hexadecimal digits, and its value an amount of
NEURO, such as `\"0.25\"`. `genesis new --continue` writes the balances and deposits of
the old federation here. By default there are none.
";
