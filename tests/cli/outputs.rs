//! The paths that a user names: what is replaced, and what is left behind.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Command;

use neuroshard_base::files::{StagedDir, list_names};
use rustix::process::Signal;

use crate::process::PROGRAM;
use crate::program::Process;
use crate::stored_files::{TINY, run, with_book};

#[test]
fn an_output_replaces_only_a_file_of_its_own_kind() {
    let temp = with_book(2000);
    let dir = temp.path();
    run(dir, "prepare book.txt --out data --vocab-size 264").ok();
    run(dir, &format!("train data --out run --steps 2 {TINY}")).ok();
    run(dir, "key .").ok();
    let key = fs::read(dir.join("key")).unwrap();
    let bench = "bench --config run/config.toml --quick";
    let commands = [
        ("a.html", "status run --out a.html", true),
        ("a.svg", "status run --out a.svg", true),
        ("a.json", &format!("{bench} --json a.json"), true),
        ("b.json", "bench --check 1 --op rope --json b.json", true),
        ("a.toml", &format!("{bench} --sweep a.toml"), true),
        ("proof", "prove data 0 proof --seq-len 8", false),
        ("hf", "export run hf", false),
        ("a.gguf", "export run a.gguf", false),
        ("b.gguf.README.md", "export run b.gguf", false),
        ("c.gguf.provenance.json", "export run c.gguf", false),
        ("other", "prepare book.txt --out other --vocab-size 264", false),
    ];
    for (name, line, replaces) in commands {
        fs::write(dir.join(name), &key).unwrap();
        let ran = run(dir, line);
        assert!(ran.code != Some(0) && ran.stderr.contains(name), "{ran:?}");
        assert_eq!(ran.stdout, "", "{line} has worked before it refused");
        assert_eq!(fs::read(dir.join(name)).unwrap(), key, "{line}");
        fs::remove_file(dir.join(name)).unwrap();
        run(dir, line).ok();
        assert_eq!(run(dir, line).code == Some(0), replaces, "{line}");
    }
    fs::remove_file(dir.join("a.gguf")).unwrap();
    run(dir, "export run a.gguf").ok();
    assert_eq!(hidden_names(dir), [""; 0]);
}

#[test]
fn an_output_has_one_draft_which_no_signal_leaves_behind() {
    let temp = with_book(2000);
    let dir = temp.path();
    run(dir, "train book.txt --out run --size 4m --steps 1 --seq-len 8 --batch 1").ok();
    let out = dir.join("out");
    let other_writer = StagedDir::create(&out.join("hf")).unwrap();
    let refused = run(dir, "export run out/hf").exited(1);
    assert!(refused.stderr.contains("is writing it"), "{refused:?}");
    drop(other_writer);
    for (name, draft) in [("hf", ".hf.partial/model.safetensors"), ("a.gguf", ".a.gguf.partial")] {
        for signal in [Signal::TERM, Signal::KILL] {
            // A fast export can end before its signal.
            let is_stopped = (0..20).any(|_| {
                _ = fs::remove_dir_all(&out);
                stop_export(dir, name, &out.join(draft), signal) && !out.join(name).exists()
            });
            assert!(is_stopped);
            assert_eq!(hidden_names(&out).is_empty(), signal != Signal::KILL, "{name}");
        }
        run(dir, &format!("export run out/{name}")).ok();
        assert_eq!(hidden_names(&out), [""; 0]);
    }
}

/// Sends `signal` to an export once its `draft` exists. Returns whether that has ended it.
fn stop_export(dir: &Path, name: &str, draft: &Path, signal: Signal) -> bool {
    let mut command = Command::new(PROGRAM);
    command.current_dir(dir).args(["export", "run", &format!("out/{name}")]);
    let mut export = Process::start(&dir.join("log"), command);
    while export.0.try_wait().unwrap().is_none() {
        if draft.exists() {
            export.signal(signal);
            break;
        }
        std::thread::sleep(std::time::Duration::from_micros(200));
    }
    export.0.wait().unwrap().signal() == Some(signal.as_raw())
}

fn hidden_names(dir: &Path) -> Vec<String> {
    list_names(dir).unwrap().into_iter().filter(|name| name.starts_with('.')).collect()
}
