//! A genesis file may leave keys out, and its hash covers only what it says. So the meaning of an
//! absent key is frozen: a release with other presets or defaults would connect to a federation,
//! and then train another model under other rules.

use neuroshard::config::{ScenarioFile, load_genesis};
use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_protocol::Ledger;
use neuroshard_train::model::PRESETS;

/// For each preset: the federation's hash, the job hash of a member, and the first ledger's root.
const GOLDEN: &str = include_str!("../golden/presets.txt");

fn identities(preset: &str) -> String {
    let mut text = format!(
        "model.preset = '{preset}'
        federation = {{ name = 'frozen', max_growths = 1 }}
        optim.schedule = 'wsd'"
    );
    for index in 1..=4 {
        let key = PeerId::from_index(index);
        text += &format!("\n[[members]]\nname = 'm{index}'\nkey = '{key}'");
        text += &format!("\naddresses = ['127.0.0.1:{index}']");
    }
    let genesis = load_genesis(&ScenarioFile::from_text("genesis", &text), &[]).unwrap();
    let job = genesis.member_plan(0).unwrap().hash;
    let ledger = Ledger::new(&genesis.rules(Hash([0; 32]), &[1, 2]));
    format!("{preset} {} {job} {}", genesis.hash(), ledger.root())
}

#[test]
fn presets_and_absent_keys_keep_their_meaning() {
    let written = Vec::from_iter(PRESETS.iter().map(|preset| identities(preset.name)));
    assert_eq!(written.join("\n"), GOLDEN.trim_end());
}
