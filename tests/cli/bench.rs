//! `neuroshard bench`: its output and its errors.

use std::collections::BTreeSet;
use std::process::Command;
use std::{fs, thread};

use serde_json::{Value, json};

use crate::process::{PROGRAM, Ran, neuroshard};
use crate::transcript::Transcript;

/// A step that takes milliseconds.
const SMALL: &str = "--batch 2 --seq-len 8 --set model.layers=1 --set model.vocab=300";

fn bench(line: &str) -> Ran {
    neuroshard(&Vec::from_iter(format!("bench {line}").split_whitespace()))
}

#[test]
fn a_step_is_broken_down_and_compared_with_an_earlier_one() {
    let dir = tempfile::tempdir().unwrap();
    let json = dir.path().join("before.json").display().to_string();
    let table = bench(&format!("--quick {SMALL} --json {json}")).ok().stdout;
    assert!(table.contains("of roofline") && table.contains("whole step"), "{table}");
    let mut report: Value = serde_json::from_str(&fs::read_to_string(&json).unwrap()).unwrap();
    assert_eq!(report["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(report["step"]["tokens"], 16);
    let table = bench(&format!("--quick {SMALL} --against {json}")).ok().stdout;
    assert!(table.contains("time / earlier") && !table.contains("SLOWER"), "{table}");

    // A failed comparison keeps the earlier result.
    for other in ["--decode", "--set model.vocab=301"] {
        let line = format!("--quick {SMALL} {other} --against {json} --json {json}");
        let error = bench(&line).exited(2).stderr;
        assert!(error.contains("of other work"), "{error}");
    }
    report["is_busy"] = true.into();
    fs::write(&json, report.to_string()).unwrap();
    let warning = bench(&format!("--quick {SMALL} --against {json}")).exited(2).stderr;
    assert!(warning.contains("busy"), "{warning}");
}

#[test]
fn two_saved_results_are_compared_without_measuring() {
    let dir = tempfile::tempdir().unwrap();
    let save = |name: &str, report: &Value| {
        let path = dir.path().join(name);
        fs::write(&path, report.to_string()).unwrap();
        path.display().to_string()
    };
    // As the first release with this format wrote it.
    let old = json!({
        "device": "cpu avx512, 1 thread", "commit": null, "version": "0.9.0",
        "workload": "single calls with cold caches", "is_quick": false, "is_busy": false,
        "step": null,
        "rows": [{
            "op": "rmsnorm", "pass": "backward", "shape": "16x8", "dtype": "grid", "calls": 1,
            "flops": 0, "bytes": 1952, "seconds": { "value": 0.001, "error": 0.01 },
            "memory_s": 0.0005, "compute_s": 0.0,
        }],
    });
    let mut new = old.clone();
    new["format_version"] = 2.into();
    new["processor"] = "Zen".into();
    new["rows"][0]["seconds"]["value"] = 0.002.into();
    let [earlier, later] = [save("old.json", &old), save("new.json", &new)];
    let table = bench(&format!("--compare {earlier} {later}")).exited(1).stdout;
    assert!(table.contains("2.00 +-0.03 SLOWER"), "{table}");
    assert!(bench(&format!("--compare {later} {earlier}")).ok().stdout.contains("faster"));

    for (pointer, value, message) in [
        ("/device", "cuda:0 H100", "different machines: cpu avx512, 1 thread (Zen) earlier"),
        ("/processor", "Xeon", "and cpu avx512, 1 thread (Xeon) later"),
        ("/workload", "decoding", "other work (single calls with cold caches) than the later"),
        ("/rows/0/shape", "32x8", "none of these operations and shapes"),
        ("/rows", "none", "other.json is not a result"),
    ] {
        let mut other = new.clone();
        *other.pointer_mut(pointer).unwrap() = value.into();
        let ran = bench(&format!("--compare {later} {}", save("other.json", &other))).exited(2);
        assert!(ran.stderr.contains(message), "{}", ran.stderr);
    }
    bench(&format!("--compare {earlier}")).exited(2);
    bench(&format!("--compare {earlier} {later} --batch 2")).exited(2);
}

/// Runs a job of two processes, which meet as they would under `srun` without MPI.
fn bench_in_processes(line: &str) -> [Ran; 2] {
    let dir = tempfile::tempdir().unwrap();
    let rendezvous = format!("file://{}/rendezvous", dir.path().display());
    let run = |rank: usize| {
        let mut command = Command::new(PROGRAM);
        command.arg("bench").args(line.split_whitespace()).current_dir(dir.path());
        command.env("NEUROSHARD_RENDEZVOUS", &rendezvous).env("NEUROSHARD_RANKS", "2");
        Ran::run(command.env("NEUROSHARD_RANK", rank.to_string()))
    };
    thread::scope(|scope| {
        [0, 1].map(|rank| scope.spawn(move || run(rank))).map(|rank| rank.join().unwrap())
    })
}

#[test]
fn threads_and_processes_time_the_same_collectives() {
    let dir = tempfile::tempdir().unwrap();
    let json = dir.path().join("threads.json").display().to_string();
    let job = format!(
        "--quick {SMALL} --set optim.kind=muon --set device.threads=1 \
         --set parallel.oversubscribe=true"
    );
    let table = bench(&format!("{job} --ranks 2 --json {json}")).ok().stdout;
    for part in ["reduce_scatter host", "all_gather host", "all_to_all host", "algbw", "busbw"] {
        assert!(table.contains(part), "{part}: {table}");
    }
    let table = bench(&format!("--compare {json} {json}")).ok().stdout;
    assert!(table.contains("2 ranks with ZeRO 1") && table.contains("time / earlier"), "{table}");
    let error = bench(&format!("{job} --against {json}")).exited(2).stderr;
    assert!(error.contains("of other work"), "{error}");

    let calls = |text: &str| {
        let report: Value = serde_json::from_str(text).unwrap();
        let call = |row: &Value| format!("{} {} {}", row["op"], row["shape"], row["calls"]);
        BTreeSet::from_iter(report["rows"].as_array().unwrap().iter().map(call))
    };
    let [first, second] = bench_in_processes(&format!("{job} --json")).map(Ran::ok);
    assert_eq!(calls(&first.stdout), calls(&fs::read_to_string(&json).unwrap()));
    assert_eq!(second.stdout, "");

    // Only rank 0 reads the file. Its failure ends both, and does not look like a verdict.
    let ranks = bench_in_processes(&format!("{job} --against missing.json"));
    let [first, second] = ranks.map(|ran| ran.exited(2).stderr);
    assert!(first.contains("missing.json") && second.is_empty(), "{first}{second}");
    let error = bench("--op allreduce").exited(2).stderr;
    assert!(error.contains("--ranks 2"), "{error}");
}

#[test]
fn single_calls_have_the_given_shapes_or_those_of_a_micro_batch() {
    let rows = |line: &str| {
        let report: Value = serde_json::from_str(&bench(line).ok().stdout).unwrap();
        report["rows"].as_array().unwrap().clone()
    };
    // Two passes of swiglu and three layouts of the matmul, in both profiles.
    assert_eq!(rows("--quick --op swiglu,matmul --shape 7x40,5x6x7 --json").len(), (2 + 3) * 2);
    let line = "--quick --op swiglu --json --set numerics.profile=grid --seq-len 7 --batch 3 \
                --set train.micro_batch_sequences=3 --set parallel.shards=1";
    let rows = rows(line);
    assert_eq!(rows.len(), 2);
    assert!(rows.iter().all(|row| row["dtype"] == "grid" && row["shape"] == "21x512"), "{rows:?}");
}

#[test]
fn invalid_arguments_are_rejected_with_the_valid_choices() {
    let _transcript = Transcript::start();
    let refused = |args: &[&str]| neuroshard(&[&["bench", "--quick"], args].concat()).refused(2);
    refused(&["--op", "matmull"]);
    refused(&["--shape", "8by8"]);
    refused(&["--shape", "0x8"]);
    refused(&["--set", "numerics.profile=f8"]);
    refused(&["--set", "numerics.profile=bf16"]);
    refused(&["--sweep", "--op", "rope"]);
    refused(&["--against", "/dev/null"]);
    refused(&["--json", "/nowhere/at/all"]);
    refused(&["--set", "device.tuning=some.toml"]);
    refused(&["--set", "device.tuning=/dev/zero"]);
    refused(&["--sweep", "/nowhere/at/all"]);
    refused(&["--op", "adamw", "--shape", "1000000000000000"]);
    refused(&["--decode", "--batch", "100000000"]);
}

#[test]
fn a_sweep_writes_a_file_that_only_its_device_accepts() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("tuning.toml").display().to_string();
    let swept = bench(&format!("--quick {SMALL} --sweep {file} --set device.threads=2")).ok();
    assert!(swept.stdout.contains("matmul_block_rows") && !swept.stdout.contains("decode_"));

    // A second sweep starts from the first one's file.
    let edited = fs::read_to_string(&file).unwrap().replace("matmul_tasks = 1", "matmul_tasks = 4");
    fs::write(&file, &edited).unwrap();
    let tuned = format!("--quick {SMALL} --decode --set device.tuning={file}");
    let swept = bench(&format!("{tuned} --sweep {file} --set device.threads=2")).ok();
    assert!(swept.stdout.contains("decode_block_rows"), "{}", swept.stdout);
    assert!(edited.contains("tasks = 4") && fs::read_to_string(&file).unwrap() == edited);
    let error = bench(&format!("{tuned} --set device.threads=1")).exited(2).stderr;
    assert!(error.contains("it was measured on cpu"), "{error}");
}

#[test]
fn levels_agree() {
    let ran = bench("--check 3 --op rope,cross_entropy").ok();
    assert!(ran.stdout.contains(" 0 of them wrong"), "{}", ran.stdout);
    let ran = bench("--check 1 --op matmul,attention --set numerics.profile=grid").ok();
    for pass in ["forward_packed", "linear", "decode", "documents"] {
        assert!(ran.stdout.contains(pass), "{pass}: {}", ran.stdout);
    }
    let checked = bench("--check --op norm --json").ok().stdout;
    assert!(checked.contains(r#""verdict":"equal""#), "{checked}");
}
