//! Runs from older versions: unless their arithmetic has changed, their job hashes are unchanged,
//! and they resume and pass their audits.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::process::neuroshard;

/// A run that was stopped after step 4 of 8: see tests/golden/README.md.
const RUN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/run-version-1");
/// The hash of its state at the end, had it not been stopped.
const END: &str = "c07edf860206a2ea77284f62d4165ff87416f4fab01d13d23535eb7912415d44";

/// The text of the run.
fn data() -> String {
    format!("data.dir={RUN}/data")
}

/// Job hashes as that version printed them, with these settings overriding those of the run. Those
/// in `tc` are from version 2 of the arithmetic.
const JOBS: [(&[&str], &str); 5] = [
    (&[], "b4fa9b03010f32b6598f6cd8baf3e2e9ca7127bbcce8f7051591a122e33d1a43"),
    (
        &["numerics.profile=f32", "parallel.shards=1", "train.micro_batch_sequences=0"],
        "6ea440aa9ab5c707953e6c4df4c736b94eee3514b6533989a290d5bf5e3ce37d",
    ),
    (
        &[
            "numerics.profile=bf16",
            "parallel.shards=1",
            "train.guard_deviations=6.0",
            "optim.schedule=wsd",
        ],
        "50062637492d7aa102b9267821bf5926f21f28264113cbf387cb2e4a7eb954bc",
    ),
    (
        &["numerics.profile=bf16", "parallel.shards=0"],
        "ac3954c60b6acded51d808dd28015a3556fd116460bd23891733308070586e85",
    ),
    (
        &[
            "numerics.tensor_core=ampere",
            "parallel.shards=0",
            "train.micro_batch_sequences=0",
            "model.tied=false",
        ],
        "88503aba68e395bf23356afdfefbd56e34e30d9076ee8e3ede0a084434affd45",
    ),
];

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

/// Version 2 of the arithmetic changed the tiniest sums of its tensor core. This run has none.
#[test]
fn a_run_in_an_older_arithmetic_is_readable_and_continues_only_as_a_new_run() {
    let temp = tempfile::tempdir().unwrap();
    let run = temp.path().join("run");
    let again = temp.path().join("again");
    copy(Path::new(RUN), &run);
    let data = data();
    let dir = format!("run.dir={}", run.display());
    let resume = ["train", "--resume", "--set", &dir, "--set", &data, "--set", "optim.clip=2.0"];
    let words = ["arithmetic was 1, is 2", "optim.clip was 1.0, is 2.0;", "as a new run"];
    neuroshard(&resume).refused(1, &words);
    neuroshard(&["checkpoint", "verify", run.to_str().unwrap()]).ok();
    let config = format!("{RUN}/config.toml");
    let dir = format!("run.dir={}", again.display());
    let sets = ["--set", &dir, "--set", &data, "--set", "train.stop_after=0"];
    let ran = neuroshard(&[&["train", "--config", &config], &sets[..]].concat()).ok();
    assert!(ran.stdout.contains(&format!("state hash      {END}")), "{}", ran.stdout);
}

/// Version 1 stores the zeros of Muon's second moments, and version 2 only lists them.
#[test]
fn muon_runs_of_both_versions_continue_and_pass_their_audit() {
    let end = "state hash      a6db1c6460bea59fb2674e882846f2ef731cadd0843948f7a16d724c5b68ed31";
    for version in ["muon-version-1", "muon-version-2"] {
        let temp = tempfile::tempdir().unwrap();
        copy(&Path::new(RUN).with_file_name(version), temp.path());
        let run = temp.path().to_str().unwrap();
        let ran = neuroshard(&["train", run, "--resume", "--set", "train.stop_after=0"]).ok();
        assert!(ran.stdout.contains(end), "{version}: {}", ran.stdout);
        neuroshard(&["audit", run, "--all"]).ok();
        neuroshard(&["checkpoint", "verify", run]).ok();
        let shown = neuroshard(&["checkpoint", "show", run]).ok().stdout;
        assert!(shown.contains("version 2,"), "{shown}");
    }
}

/// It has an imported checkpoint, frozen weights, an adapter, and packed chats with their masks.
#[test]
fn a_lora_run_of_release_1_0_continues_and_passes_its_audit() {
    let end = "state hash      1cbb7d6e6b293c151447fb42c1782563f95196393f885bc8da47429005a67944";
    let temp = tempfile::tempdir().unwrap();
    copy(&Path::new(RUN).with_file_name("lora-version-3"), temp.path());
    let run = temp.path().to_str().unwrap();
    neuroshard(&["data", "verify", &format!("{run}/data")]).ok();
    neuroshard(&["checkpoint", "verify", &format!("{run}/imported")]).ok();
    let data = format!("--set=data.dir={run}/data");
    let ran = neuroshard(&["train", run, "--resume", "--set=train.stop_after=0", &data]).ok();
    assert!(ran.stdout.contains(end), "{}", ran.stdout);
    neuroshard(&["audit", run, "--all"]).ok();
}

/// A whole federation with a growth, a volunteer and a dispute. Its audit checks every block and
/// certificate, and repeats every inner step, encoding and outer step bit for bit.
#[test]
fn an_archive_of_release_1_0_keeps_its_verdicts() {
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/archive");
    let [chain, genesis] = ["chain", "genesis.toml"].map(|name| format!("{archive}/{name}"));
    let verified = neuroshard(&["ledger", "verify", &chain, "--genesis", &genesis]).ok().stdout;
    for fact in [
        "8e0eab989d56b89661ff66e57e45a3b6cfc77536cfac9eaad770a09ab000ea1a",
        "david for round 0: it miscomputed the gradient of attention",
    ] {
        assert!(verified.contains(fact), "{verified}");
    }

    let audit = neuroshard(&["audit", "federation", archive, "--all", "--json"]).refused(1, &[]);
    let audit: serde_json::Value = serde_json::from_str(&audit.stdout).unwrap();
    assert_eq!(audit["chain"]["confirmed"], 25);
    let spans = audit["spans"].as_array().unwrap();
    assert_eq!(spans.len(), 43);
    for span in spans {
        match span["member"] == "david" {
            true => assert!(span["replay"]["different"].is_object(), "{span}"),
            false => assert_eq!(span["replay"], "equal", "{span}"),
        }
    }
}

#[test]
fn an_archives_host_can_neither_rename_a_cheater_unnoticed_nor_block_the_audit() {
    let temp = tempfile::tempdir().unwrap();
    copy(&Path::new(RUN).with_file_name("archive"), temp.path());
    let archive = temp.path().to_str().unwrap();
    let genesis = temp.path().join("genesis.toml");
    let text = fs::read_to_string(&genesis).unwrap();
    fs::write(&genesis, text.replace("david", "doris")).unwrap();
    let list = ["audit", "federation", archive, "--list"];
    let listed = neuroshard(&list).ok().stdout;
    assert!(listed.contains("doris ca48be6f; only the keys are verified"), "{listed}");

    let record = temp.path().join("rounds/000000000004");
    fs::remove_file(&record).unwrap();
    assert!(Command::new("mkfifo").arg(&record).status().unwrap().success());
    neuroshard(&list).refused(2, &["000000000004 is not a regular file"]);
}

/// Its noise and its batches are derived from its secret.
#[test]
fn a_private_run_of_release_1_0_continues() {
    let end = "state hash      7f06882ae36d0e39af2be5e3382611f86f36a816e146b9157d24f9c879719b4d";
    let temp = tempfile::tempdir().unwrap();
    copy(&Path::new(RUN).with_file_name("private-run"), temp.path());
    let run = temp.path().to_str().unwrap();
    let ran = neuroshard(&["train", run, "--resume", "--set=train.stop_after=0"]).ok();
    assert!(ran.stdout.contains(end), "{}", ran.stdout);
}

#[test]
fn job_hashes_are_stable() {
    let temp = tempfile::tempdir().unwrap();
    let config = format!("{RUN}/config.toml");
    let data = data();
    for (i, (sets, hash)) in JOBS.into_iter().enumerate() {
        let dir = format!("run.dir={}", temp.path().join(i.to_string()).display());
        let sets = sets.iter().copied().chain(["train.stop_after=1", &dir, &data]);
        let sets = sets.flat_map(|set| ["--set", set]);
        let args: Vec<&str> = ["train", "--config", &config].into_iter().chain(sets).collect();
        let ran = neuroshard(&args).ok();
        assert!(ran.stdout.contains(&format!("plan      {hash}\n")), "{args:?}:\n{}", ran.stdout);
    }
}

/// The hash is that of version 3 of the arithmetic. Sequences are whole groups.
#[test]
fn the_default_profile_keeps_its_bits_with_any_micro_batch() {
    let end = "state hash      a48dc473a038569e3cf31a811cee65bfc01b47407b7fff17618a4ec6b10b696c";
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
        let ran = neuroshard(&["train", &run, "--config", &file, "--set", &micro_batch]).ok();
        assert!(ran.stdout.contains(end), "{}", ran.stdout);
    }
}
