//! The reference of genesis files.

use super::reference::{contents, describe};
use crate::config::genesis::GENESIS_SECTIONS;
use crate::config::sections::{RUN_SECTIONS, Section};

pub(super) fn describe_files(text: &mut String) {
    let is_shared = |s: &&Section| RUN_SECTIONS.iter().any(|run| run.name() == s.name());
    let shared = GENESIS_SECTIONS.iter().filter(is_shared);
    let shared: Vec<_> = shared.map(|s| format!("`{}`", s.heading())).collect();
    let lead = GENESIS_FILES.replace("SHARED", &shared.join(" "));
    let own = || GENESIS_SECTIONS.iter().filter(|s| !is_shared(s));
    text.push_str(&format!("\n## Genesis files\n\n{lead}\n{}\n", contents(own())));
    for section in own() {
        match section.name() {
            "balances" => text.push_str(BALANCES),
            _ => describe(text, &section.heading(), section, |_| None),
        }
    }
}

/// The text that precedes the tables of genesis files.
const GENESIS_FILES: &str = "\
A genesis file has the tables SHARED
of a config file, which describe the job that all members train, and the tables below.
`neuroshard federation create` creates one.
";

const BALANCES: &str = "
### `[balances]`

The initial accounts: each key is a public key of 64 hexadecimal digits, and its value an amount of
NEURO, such as `\"0.25\"`. `federation create --continue` writes the balances and deposits of
the old federation here. By default there are none.
";
