//! `neuroshard bench`: its output and its errors.

use std::fs;

use crate::process::neuroshard;
use crate::transcript::Transcript;

#[test]
fn kernel_benchmarks_print_a_table_and_json_lines() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str| dir.path().join(name).display().to_string();
    let json = file("rows.jsonl");
    let mut args = vec!["bench", "--quick", "--op", "swiglu,matmul"];
    args.extend(["--shape", "7x40,5x6x7", "--json", &json]);
    let ran = neuroshard(&args).ok();
    assert!(ran.stdout.contains("2.5 times that backward"), "{}", ran.stdout);
    let text = fs::read_to_string(json).unwrap();
    let rows: Vec<serde_json::Value> =
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    // Two passes of swiglu and three layouts of the matmul, in both profiles.
    assert_eq!(rows.len(), (2 + 3) * 2, "{text}");
    for row in &rows {
        for key in ["ms_p20", "ms_p50", "ms_p80", "bytes", "gb_per_s", "ceiling", "pct"] {
            assert!(row[key].as_f64().unwrap() > 0.0, "{key} in {row}");
        }
        assert_eq!(row["kind"], "kernel");
        assert_eq!(row["version"], env!("CARGO_PKG_VERSION"));
        assert!(row["device"].as_str().unwrap().starts_with("cpu"), "{row}");
    }
}

#[test]
fn invalid_arguments_are_rejected_with_the_valid_choices() {
    let _transcript = Transcript::start();
    let refused = |args: &[&str]| neuroshard(&[&["bench", "--quick"], args].concat()).refused(1);
    refused(&["--op", "matmull"]);
    refused(&["--shape", "8by8"]);
    refused(&["--shape", "0x8"]);
    refused(&["--set", "numerics.profile=f8"]);
    refused(&["--set", "numerics.profile=bf16"]);
    refused(&["--model", "125"]);
    refused(&["--json", "/nowhere/at/all"]);
    refused(&["--set", "device.tuning=some.toml"]);
}

#[test]
fn a_cpu_has_nothing_to_sweep_and_levels_agree() {
    let args = ["bench", "--quick", "--sweep", "unused.toml", "--op", "norm", "--shape", "100"];
    let ran = neuroshard(&args).ok();
    assert!(ran.stdout.contains("nothing to tune"), "{}", ran.stdout);
    let ran = neuroshard(&["bench", "--check", "3", "--op", "rope,cross_entropy"]).ok();
    assert!(ran.stdout.contains(" 0 of them wrong"), "{}", ran.stdout);
}

#[test]
fn settings_choose_the_profile_and_the_size_of_a_call() {
    let line = "bench --quick --op swiglu --json --set numerics.profile=grid \
                --set train.seq_len=7 --set train.batch_sequences=3";
    let printed = neuroshard(&Vec::from_iter(line.split_whitespace())).ok().stdout;
    assert_eq!(printed.lines().count(), 2, "{printed}");
    for line in printed.lines() {
        let row: serde_json::Value = serde_json::from_str(line).unwrap();
        assert!(row["dtype"] == "grid" && row["shape"].as_str().unwrap().contains("21"), "{row}");
    }
    let checked = neuroshard(&["bench", "--check", "--op", "norm", "--json"]).ok().stdout;
    let first: serde_json::Value = serde_json::from_str(checked.lines().next().unwrap()).unwrap();
    assert_eq!(first["verdict"], "equal");
}
