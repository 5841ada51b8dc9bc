//! The program's own directories and secrets never become training data.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use neuroshard::job::DatasetManifest;

use crate::lora::run;
use crate::transcript::Transcript;

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden");

fn with_book() -> tempfile::TempDir {
    let temp = tempfile::tempdir().unwrap();
    let text: String = (0..3000).map(|i| format!("whale {} ", i * i % 97)).collect();
    fs::write(temp.path().join("book.txt"), text).unwrap();
    temp
}

fn copy_golden(from: &str, to: &Path) {
    let mut copy = Command::new("cp");
    assert!(copy.arg("-r").arg(Path::new(GOLDEN).join(from)).arg(to).status().unwrap().success());
}

#[test]
fn secrets_and_results_are_skipped_and_change_no_hash() {
    let _transcript = Transcript::start();
    let temp = with_book();
    let dir = temp.path();
    run(dir, "prepare . --out clean").ok();
    let secrets = [
        ("formats/node/invitation", "invitation.txt"),
        ("formats/pool/invitation", "machines.txt"),
        ("formats/volunteer/address", "address.txt"),
        ("formats/serve/customer-key", "customer.txt"),
        ("private-run/privacy-secret", "privacy-secret"),
    ];
    let results = ["lora-run", "hf-folder", "archive"].map(|name| (name, name));
    for (from, to) in secrets.into_iter().chain(results) {
        copy_golden(from, &dir.join(to));
    }
    let key = neuroshard_base::crypto::SigningKey::create;
    fs::create_dir(dir.join("member")).unwrap();
    key(&dir.join("member/key")).unwrap();
    fs::write(dir.join("member/network.toml"), "port = 1").unwrap();
    key(&dir.join("backup.txt")).unwrap();
    assert!(Command::new("gzip").arg("-k").arg(dir.join("backup.txt")).status().unwrap().success());
    symlink("member/key", dir.join("link.txt")).unwrap();
    let invitation = fs::read_to_string(dir.join("invitation.txt")).unwrap();
    fs::write(dir.join("notes.txt"), format!("Run `neuroshard join {invitation}`")).unwrap();

    let ran = run(dir, "prepare . --out again").shown();
    let hash = |name: &str| DatasetManifest::load(&dir.join(name)).unwrap().dataset_hash();
    assert_eq!(hash("again"), hash("clean"), "{}", ran.stderr);
    let others = ["backup.txt", "backup.txt.gz", "link.txt", "notes.txt"];
    for name in secrets.map(|(_, name)| name).into_iter().chain(others) {
        run(dir, &format!("prepare book.txt {name} --out x")).refused(1);
    }
    run(dir, "train member/key").refused(1);
    run(dir, "prepare lora-run --out x").refused(1);
}

#[test]
fn a_run_on_the_working_directory_resumes_and_is_not_data_for_others() {
    let _transcript = Transcript::start();
    let temp = with_book();
    let dir = temp.path();
    let train = "train . --steps 2 --batch 1 --set train.eval_sequences=1";
    fs::write(dir.join("nohup.out"), "step 1").unwrap();
    let first = format!("{train} --out runs/a --resume-or-start --set train.stop_after=");
    run(dir, &format!("{first}1"));
    fs::write(dir.join("nohup.out"), "step 2").unwrap();
    run(dir, "status runs/a --out report.html").ok();
    let resumed = run(dir, &format!("{first}2")).ok();
    assert!(resumed.stdout.contains("book.txt.\n"), "{}", resumed.stdout);
    run(dir, &format!("{train} --out runs/b")).ok();
    let hash = |name: &str| crate::process::state_hash(&dir.join(name));
    assert_eq!(hash("runs/a"), hash("runs/b"));
    run(dir, "eval runs/a .").shown();
}

#[test]
fn a_founder_does_not_publish_its_key() {
    let temp = with_book();
    let dir = temp.path();
    let ran = run(dir, "federation create . --no-start").ok();
    let printed = ran.stdout + &ran.stderr;
    assert!(printed.contains("secret key"), "{printed}");
    let bundles = fs::read_dir(dir.join("member/spool/history/bundles")).unwrap();
    let manifest = bundles.flatten().find_map(|it| DatasetManifest::load(&it.path()).ok());
    let inputs = &manifest.unwrap().recipe.inputs;
    let book_bytes = fs::metadata(dir.join("book.txt")).unwrap().len();
    assert_eq!((inputs.files, inputs.bytes), (1, book_bytes));
}
