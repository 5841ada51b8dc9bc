//! `check-budgets [--update]`: holds the kernels' counted work to `tests/emulator/budgets.txt`.
//!
//! The counts are those of `neuroshard bench` on the stand-in driver. They depend only on
//! the machine code, so any difference is an error: more work is a regression, and less work must
//! become the new budget.

use std::fs;
use std::path::Path;

use serde_json::Value;

use super::emulator;
use crate::process::{Run, TempDir, cmd, read_file};
use crate::{Result, workspace};

const BUDGETS: &str = "tests/emulator/budgets.txt";
const HEADER: &str = "\
# Written by `cargo xtask check-budgets --update`, for the compiler of scripts/setup-cuda.sh.
# GPU, case, instructions, bank conflicts, cache lines, predicted bound in percent, busiest units
";

/// Operations and shapes: a few rows of `1b`, and of `7b` where the width matters.
const CASES: &[(&str, &str)] = &[
    ("rmsnorm", "64x1920,64x4224"),
    ("rope", "1x64x15x5x128"),
    ("swiglu", "16x5120"),
    ("cross_entropy", "4x32000"),
    ("adamw", "131072"),
    ("matmul", "1280x1280x1280"),
    ("attention", "1x2048x1x1x128"),
];

pub fn run(arguments: &[String]) -> Result {
    let is_update = match arguments {
        [] => false,
        [flag] if flag == "--update" => true,
        _ => return Err("usage: cargo xtask check-budgets [--update]".into()),
    };
    if !emulator::has_tools() {
        return Ok(());
    }
    emulator::build()?;
    let program = workspace::program()?;
    let mut counted = HEADER.to_owned();
    for gpu in ["a100", "h100"] {
        for (op, shapes) in CASES {
            counted += &count(&program, gpu, op, shapes)?;
        }
    }
    print!("{counted}");
    if is_update {
        return Ok(fs::write(BUDGETS, counted)?);
    }
    compare(&read_file(BUDGETS)?, &counted)
}

/// Returns the lines of the budget file for one operation.
fn count(program: &Path, gpu: &str, op: &str, shapes: &str) -> Result<String> {
    let dir = TempDir::new()?;
    let rows = dir.path().join("rows.jsonl");
    // The other operations have the same kernels in both profiles.
    let has_two_kernels = matches!(op, "matmul" | "attention" | "rmsnorm");
    let profile = (!has_two_kernels).then_some("--set=numerics.profile=bf16");
    cmd!(program, "bench", "--json", &rows)
        .args(["--op", op, "--shape", shapes])
        .args(profile)
        .env_remove("CUDA_VISIBLE_DEVICES")
        .env("LD_LIBRARY_PATH", emulator::absolute("standin"))
        .env("STANDIN_GPU", gpu)
        .env("STANDIN_COUNTS", dir.path().join("launches.jsonl"))
        .read()?;
    let mut lines = String::new();
    for line in read_file(rows)?.lines() {
        lines += &format_row(gpu, &serde_json::from_str(line)?)
            .ok_or_else(|| format!("not a row of counts: {line}"))?;
    }
    Ok(lines)
}

fn format_row(gpu: &str, row: &Value) -> Option<String> {
    let units = row["busiest_units"].as_array()?.iter().filter_map(Value::as_str);
    Some(format!(
        "{gpu} {:43} {:8} {:6} {:7} {:6.1} {}\n",
        row["case"].as_str()?,
        row["instructions"].as_u64()?,
        row["bank_conflicts"].as_u64()?,
        row["cache_lines"].as_u64()?,
        row["bound_pct"].as_f64()?,
        Vec::from_iter(units).join(",")
    ))
}

fn compare(budgets: &str, counted: &str) -> Result {
    if budgets == counted {
        return Ok(());
    }
    let mut message = format!("the counted work differs from {BUDGETS}:\n");
    for (label, text, other) in [("budget ", budgets, counted), ("counted", counted, budgets)] {
        for line in text.lines().filter(|line| !other.contains(line)) {
            message += &format!("{label} {line}\n");
        }
    }
    Err((message + "if that is intended, run `cargo xtask check-budgets --update`").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_cases_are_reported() {
        assert!(compare("rope 5\n", "rope 5\n").is_ok());
        let error = compare("rope 5\nadamw 7\n", "rope 6\nadamw 7\n").unwrap_err().to_string();
        assert!(error.contains("budget  rope 5\ncounted rope 6\nif"), "{error}");
    }
}
