//! The golden runs and the golden archive keep their results: see tests/golden/README.md.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use neuroshard::config::{GenesisFile, load_genesis};
use tempfile::TempDir;

use crate::process::neuroshard;
use crate::transcript::Transcript;

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden");

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let target = to.join(path.file_name().unwrap());
        match path.is_dir() {
            true => copy(&path, &target),
            false => {
                fs::copy(&path, &target).unwrap();
            }
        }
    }
}

pub fn copy_golden(name: &str) -> TempDir {
    let temp = tempfile::tempdir().unwrap();
    copy(&Path::new(GOLDEN).join(name), temp.path());
    temp
}

/// Trains `run` from step 4 to its end, where its state must have the hash `end`.
fn finish(run: &str, flags: &[&str], end: &str) {
    let resume = ["train", "--resume", run, "--set=train.stop_after=0"];
    let printed = neuroshard(&[&resume, flags].concat()).ok().stdout;
    assert!(printed.contains(end), "{printed}");
    neuroshard(&["verify", run]).ok();
}

#[test]
fn the_text_run_continues() {
    let end = "9b150a91ee12936d1cedd47778f4c96158de8b3131d0784cd9a8e6689d4f33b3";
    let temp = copy_golden("text-run");
    finish(temp.path().to_str().unwrap(), &[&format!("--set=data.dir={GOLDEN}/dataset")], end);
}

/// Its checkpoint leaves out the second moments of the matrices, which are zero.
#[test]
fn the_muon_run_continues_and_passes_its_audit() {
    let end = "184357461445f1159d478cd3f331b88ec66b8fc8da24aa10159689d01e147e14";
    let temp = copy_golden("muon-run");
    let run = temp.path().to_str().unwrap();
    finish(run, &[], end);
    neuroshard(&["audit", run]).ok();
}

/// It has converted frozen weights, an adapter, and packed chats with their masks.
#[test]
fn the_lora_run_continues_and_passes_its_audit() {
    let end = "868b462cab4505ef920d6463b681fc4a304d7802b70b7fefcd98ad792a3e1398";
    let temp = copy_golden("lora-run");
    let run = temp.path().to_str().unwrap();
    neuroshard(&["verify", &format!("{run}/data")]).ok();
    neuroshard(&["verify", run]).ok();
    finish(run, &[&format!("--set=data.dir={run}/data")], end);
    neuroshard(&["audit", run]).ok();
}

/// Its noise and its batches are derived from its secret and its job hash.
#[test]
fn the_private_run_continues() {
    let end = "8e693d937417d0d08476675fea1c8e3097b945b9029fb6567d0a17ebab834ed1";
    let temp = copy_golden("private-run");
    finish(temp.path().to_str().unwrap(), &[], end);
}

/// A whole federation with a growth, a volunteer and a dispute. Its audit checks every block and
/// certificate, and repeats every inner step, encoding and outer step bit for bit.
#[test]
fn the_archive_keeps_its_verdicts() {
    let _transcript = Transcript::start();
    let archive = &format!("{GOLDEN}/archive");
    let [chain, genesis] = ["chain", "genesis.toml"].map(|name| format!("{archive}/{name}"));
    neuroshard(&["verify", &chain, "--trust", &genesis]).shown();

    // Without a sample, no cheater is left to chance.
    let audit = neuroshard(&["audit", archive, "--json"]).exited(1);
    let audit: serde_json::Value = serde_json::from_str(&audit.stdout).unwrap();
    let rounds = fs::read_dir(format!("{archive}/rounds")).unwrap().count();
    assert_eq!(audit["chain"]["confirmed"], rounds);
    let spans = audit["spans"].as_array().unwrap();
    // The four founders and the volunteer.
    let authors = BTreeSet::from_iter(spans.iter().map(|span| span["member"].as_str()));
    assert_eq!(authors.len(), 5, "{authors:?}");
    for span in spans {
        match span["member"] == "david" {
            true => assert!(span["replay"]["different"].is_object(), "{span}"),
            false => assert_eq!(span["replay"], "equal", "{span}"),
        }
    }
}

#[test]
fn an_archives_host_can_neither_rename_a_cheater_unnoticed_nor_block_the_audit() {
    let _transcript = Transcript::start();
    let temp = copy_golden("archive");
    let archive = temp.path().to_str().unwrap();
    let genesis = temp.path().join("genesis.toml");
    let text = fs::read_to_string(&genesis).unwrap();
    fs::write(&genesis, text.replace("david", "doris")).unwrap();
    let list = ["audit", archive, "--sample=0"];
    let listed = neuroshard(&list).shown().stdout;
    let founders = load_genesis(&GenesisFile::from_text("genesis", &text), &[]).unwrap();
    let david = founders.members.iter().find(|member| member.name == "david").unwrap();
    let key = david.key.to_string();
    assert!(listed.contains(&format!("doris {key:.8}")), "{listed}");

    let record = temp.path().join("rounds/000000000004");
    fs::remove_file(&record).unwrap();
    assert!(Command::new("mkfifo").arg(&record).status().unwrap().success());
    neuroshard(&list).refused(2);
}

/// Sequences are whole groups.
#[test]
fn the_default_profile_keeps_its_bits_with_any_micro_batch() {
    let end = "9e098be3efeda8605303ae93dd40410e28447b87446090cbb5c100b4e6f93869";
    let config = "
        parallel.shards = 1
        train = { steps = 3, seq_len = 256, batch_sequences = 2, eval_sequences = 0 }
        [model]
        width = 40
        layers = 1
        heads = 2
        kv_heads = 1
        head_dim = 20
        ffn = 136
        vocab = 300";
    for sequences in [1, 2] {
        let temp = tempfile::tempdir().unwrap();
        let [run, file] = ["run", "run.toml"].map(|it| format!("{}/{it}", temp.path().display()));
        fs::write(&file, config).unwrap();
        let micro_batch = format!("train.micro_batch_sequences={sequences}");
        let data = crate::datasets::frozen(300).corpus().dir().display().to_string();
        let words = ["train", &data, "--out", &run, "--config", &file, "--set", &micro_batch];
        let ran = neuroshard(&words).ok();
        assert!(ran.stdout.contains(end), "{}", ran.stdout);
    }
}
