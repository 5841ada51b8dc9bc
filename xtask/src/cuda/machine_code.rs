//! `check-kernels [DIR]`: inspects the compiled kernels without running them.
//!
//! It fails if the compiler reports spills or lost performance, if a kernel lacks the instructions
//! that make it fast or cannot overlap them, or if the PTX lets a driver choose a rounding. `DIR`
//! holds fatbins and compiler reports; the default is the output of `build.rs`.

use std::fs;
use std::path::PathBuf;

use super::TOOLKIT;
use crate::process::{Run, cmd, read_file};
use crate::test::build::Build;
use crate::{Result, workspace};

/// An instruction that every kernel of a family must contain.
struct Required {
    family: &'static str,
    is_member: fn(&str) -> bool,
    /// `None` for all architectures.
    architecture: Option<&'static str>,
    /// Prefixes of the mnemonic, any of which will do.
    mnemonics: &'static [&'static str],
}

/// HMMA is `mma.sync`, HGMMA `wgmma`, LDGSTS `cp.async`, LDSM `ldmatrix` and UTMALDG a TMA load.
/// A load through a pointer that comes from a table is LD instead of LDG.
const REQUIRED: &[Required] = &[
    required("vectorized loads", has_vector_loads, None, &["LDG.E.128", "LD.E.128"]),
    required("vectorized stores", has_vector_stores, None, &["STG.E.128"]),
    required("tensor-core matmul", is_tc_matmul, None, &["HMMA"]),
    required("tensor-core matmul", is_tc_matmul, Some("sm_80"), &["LDSM"]),
    required("aligned tensor-core matmul", is_aligned_tc_matmul, Some("sm_80"), &["LDGSTS"]),
    required("tensor-core attention", is_tc_attention, None, &["HMMA"]),
    required("tensor-core attention", is_tc_attention, Some("sm_80"), &["LDGSTS"]),
    required("tensor-core attention", is_tc_attention, Some("sm_80"), &["LDSM"]),
    required("rounding", is_rounding, None, &["LDGSTS"]),
    required("rounding", is_rounding, None, &["STG.E.128"]),
    required("wgmma", is_wgmma, Some(HOPPER), &["HGMMA"]),
    required("wgmma", is_wgmma, Some(HOPPER), &["UTMALDG"]),
    required("wgmma", is_wgmma, Some(HOPPER), &["USETMAXREG"]),
];

const fn required(
    family: &'static str,
    is_member: fn(&str) -> bool,
    architecture: Option<&'static str>,
    mnemonics: &'static [&'static str],
) -> Required {
    Required { family, is_member, architecture, mnemonics }
}

/// Instructions that only overlap if several follow each other without a separator.
struct Overlap {
    what: &'static str,
    is_member: fn(&str) -> bool,
    /// Text that identifies such an instruction.
    marker: &'static str,
    /// Prefix of the mnemonic that ends a run.
    separator: &'static str,
    min_mean_run: usize,
}

const OVERLAPS: &[Overlap] = &[
    Overlap {
        what: "exponentials between two branches",
        is_member: |name| is_tc_attention(name) || (is_attention(name) && is_wgmma(name)),
        // A coefficient of the polynomial for exp2.
        marker: "0.0559064",
        separator: "BRA",
        min_mean_run: 16,
    },
    Overlap {
        what: "loads of pairs between two stores",
        is_member: |name| name.starts_with("matmul_backward_weight") && !name.contains("_grid"),
        marker: "LDG.E.64",
        separator: "STG",
        min_mean_run: 8,
    },
];

/// The only architecture for which the wgmma kernels are not empty.
const HOPPER: &str = "sm_90a";
pub(super) const ARCHITECTURES: [&str; 2] = ["sm_80", HOPPER];

/// Whether the kernel, or each kernel of the file, has no body for this architecture.
pub(super) fn is_empty(name: &str, architecture: &str) -> bool {
    is_wgmma(name) && architecture != HOPPER
}

fn starts_with_any(text: &str, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| text.starts_with(prefix))
}

fn is_float(name: &str) -> bool {
    name.ends_with("_f32") || name.ends_with("_bf16")
}

fn has_vector_stores(name: &str) -> bool {
    is_float(name)
        && starts_with_any(name, &["rmsnorm_forward", "rmsnorm_backward_input", "swiglu", "rope"])
}

fn has_vector_loads(name: &str) -> bool {
    let others = ["elementwise_add", "rmsnorm_backward_groups"];
    has_vector_stores(name) || (is_float(name) && starts_with_any(name, &others))
}

fn is_aligned_tc_matmul(name: &str) -> bool {
    name.starts_with("matmul_") && (name.ends_with("_tc") || name.ends_with("_grid"))
}

fn is_tc_matmul(name: &str) -> bool {
    is_aligned_tc_matmul(name.strip_suffix("_any").unwrap_or(name))
}

fn is_attention(name: &str) -> bool {
    starts_with_any(name, &["attention_forward", "attention_decode", "attention_backward"])
}

fn is_tc_attention(name: &str) -> bool {
    is_attention(name) && !is_wgmma(name) && (name.contains("_tc_") || name.contains("_grid_"))
}

fn is_rounding(name: &str) -> bool {
    name.starts_with("round_")
}

fn is_wgmma(name: &str) -> bool {
    name.split('_').any(|word| word == "wgmma")
}

/// The machine code of one kernel for one architecture.
struct Kernel {
    name: String,
    architecture: String,
    /// Mnemonics with their operands, without predicates.
    instructions: Vec<String>,
}

pub fn run(arguments: &[String]) -> Result {
    let tools = workspace::root().join(TOOLKIT).join("bin");
    if !tools.join("cuobjdump").is_file() {
        println!("SKIPPED no-cuda-compiler: no disassembler; run scripts/setup-cuda.sh");
        return Ok(());
    }
    let dir = match arguments {
        [] => build_output()?,
        [dir] => PathBuf::from(dir),
        _ => return Err("usage: cargo xtask check-kernels [DIR]".into()),
    };
    let mut problems = Vec::new();
    let mut kernels = Vec::new();
    for stem in source_stems()? {
        let fatbin = dir.join(&stem).with_extension("fatbin");
        let report = read_file(fatbin.with_extension("report"))?;
        let mut found = check_report(&report);
        found.extend(check_ptx(&cmd!(tools.join("cuobjdump"), "--dump-ptx", &fatbin).read()?));
        problems.extend(found.iter().map(|problem| format!("{stem}.cu: {problem}")));
        for architecture in ARCHITECTURES {
            let listing = cmd!("scripts/cuda/disassemble.sh", &fatbin, architecture).read()?;
            kernels.extend(parse_sass(&listing, architecture));
        }
    }
    problems.extend(REQUIRED.iter().flat_map(|rule| rule.check(&kernels)));
    problems.extend(OVERLAPS.iter().flat_map(|rule| rule.check(&kernels)));
    if !problems.is_empty() {
        return Err(problems.join("\n").into());
    }
    println!("{} kernels (by architecture): no spills, instructions as expected", kernels.len());
    Ok(())
}

/// Builds the program, and returns the directory in which `build.rs` put the embedded kernels.
fn build_output() -> Result<PathBuf> {
    for out_dir in Build::load_or_run(&["--package", "neuroshard-kernels"])?.out_dirs() {
        let dir = out_dir.join("kernels");
        if read_file(dir.join("embedded.rs")).is_ok_and(|code| code.contains("include_bytes")) {
            return Ok(dir);
        }
    }
    Err("the program has no CUDA kernels; run scripts/setup-cuda.sh and build again".into())
}

/// Returns the names of the `.cu` files, without their folders and extensions, sorted.
fn source_stems() -> Result<Vec<String>> {
    let files = kernel_files()?;
    let names = files.iter().filter_map(|file| file.file_name()?.to_str()?.strip_suffix(".cu"));
    let mut stems = Vec::from_iter(names.map(str::to_owned));
    stems.sort();
    Ok(stems)
}

/// Returns the files in the folders of `kernels/`, relative to that.
pub(super) fn kernel_files() -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for folder in fs::read_dir("kernels")? {
        let folder = folder?;
        for file in fs::read_dir(folder.path())? {
            files.push(PathBuf::from(folder.file_name()).join(file?.file_name()));
        }
    }
    Ok(files)
}

/// Prints each kernel's resources, and returns the compiler's notes that indicate slow code.
fn check_report(report: &str) -> Vec<String> {
    let mut problems = Vec::new();
    let mut kernel = String::new();
    for line in report.lines() {
        if is_performance_note(line) {
            problems.push(line.to_owned());
        }
        if let Some((_, name)) = line.split_once("Compiling entry function ") {
            kernel = name.replace('\'', "");
        }
        let spilled = number_before(line, " bytes spill stores").unwrap_or(0)
            + number_before(line, " bytes spill loads").unwrap_or(0);
        if spilled > 0 {
            problems.push(format!("{kernel} spills {spilled} bytes"));
        }
        if let Some(registers) = number_before(line, " registers") {
            let shared = number_before(line, " bytes smem").unwrap_or(0);
            println!("{kernel:<56} {registers:4} registers {shared:7} bytes shared");
        }
    }
    problems
}

pub(super) fn is_performance_note(line: &str) -> bool {
    line.contains("Potential Performance Loss") || line.contains("(C75")
}

fn number_before(line: &str, unit: &str) -> Option<u64> {
    let (before, _) = line.split_once(unit)?;
    before.rsplit(' ').next()?.parse().ok()
}

/// The driver compiles the PTX for newer GPUs, and may contract a sum or product that has no
/// rounding mode.
fn check_ptx(ptx: &str) -> Option<String> {
    const WITHOUT_MODE: [&str; 4] = ["add.f32", "sub.f32", "mul.f32", "mad.f32"];
    const INEXACT: [&str; 3] = [".approx.", ".full.", ".ftz."];
    if !ptx.lines().any(|line| line.starts_with(".version")) {
        return Some("the fatbin has no PTX".into());
    }
    let is_unspecified = |word: &&str| {
        WITHOUT_MODE.iter().any(|name| word.contains(name))
            || INEXACT.iter().any(|modifier| word.contains(modifier))
    };
    let instruction = ptx.split_whitespace().find(is_unspecified)?;
    Some(format!("the PTX leaves the rounding of {instruction} to the driver"))
}

/// Parses the output of `scripts/cuda/disassemble.sh`.
fn parse_sass(listing: &str, architecture: &str) -> Vec<Kernel> {
    let mut kernels = Vec::new();
    for line in listing.lines().map(str::trim) {
        if let Some(name) = line.strip_prefix("kernel ") {
            kernels.push(Kernel {
                name: name.to_owned(),
                architecture: architecture.to_owned(),
                instructions: Vec::new(),
            });
        } else if let Some(instruction) = parse_instruction(line)
            && let Some(kernel) = kernels.last_mut()
        {
            kernel.instructions.push(instruction.to_owned());
        }
    }
    kernels
}

/// `0x94d 0xfea 0050 @P0 EXIT` is `EXIT`.
fn parse_instruction(line: &str) -> Option<&str> {
    let instruction = line.splitn(4, ' ').nth(3)?;
    if instruction.starts_with('@') {
        let (_predicate, rest) = instruction.split_once(' ')?;
        return Some(rest.trim());
    }
    Some(instruction)
}

impl Required {
    fn check(&self, kernels: &[Kernel]) -> Vec<String> {
        let members: Vec<&Kernel> = kernels
            .iter()
            .filter(|kernel| (self.is_member)(&kernel.name))
            .filter(|kernel| self.architecture.is_none_or(|only| only == kernel.architecture))
            .collect();
        if members.is_empty() {
            return vec![format!("no kernel belongs to the family `{}`", self.family)];
        }
        let mut problems = Vec::new();
        for Kernel { name, architecture, instructions } in members {
            if !instructions.iter().any(|text| starts_with_any(text, self.mnemonics)) {
                let wanted = self.mnemonics.join(" or ");
                problems.push(format!("{name} for {architecture} has no {wanted}"));
            }
        }
        problems
    }
}

impl Overlap {
    fn check(&self, kernels: &[Kernel]) -> Vec<String> {
        let Self { what, min_mean_run, .. } = self;
        let members: Vec<&Kernel> = kernels
            .iter()
            .filter(|kernel| (self.is_member)(&kernel.name))
            .filter(|kernel| !is_empty(&kernel.name, &kernel.architecture))
            .collect();
        if members.is_empty() {
            return vec![format!("no kernel is checked for {what}")];
        }
        let mut problems = Vec::new();
        for Kernel { name, architecture, instructions } in members {
            let run = self.mean_run(instructions);
            if run < *min_mean_run {
                problems.push(format!(
                    "{name} for {architecture} has {run} {what}; it needs {min_mean_run}"
                ));
            }
        }
        problems
    }

    /// The mean number of marked instructions in the stretches between separators that have any.
    fn mean_run(&self, instructions: &[String]) -> usize {
        let runs: Vec<usize> = instructions
            .split(|text| text.starts_with(self.separator))
            .map(|stretch| stretch.iter().filter(|text| text.contains(self.marker)).count())
            .filter(|&count| count > 0)
            .collect();
        runs.iter().sum::<usize>() / runs.len().max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SASS: &str = "kernel matmul_backward_weight_tc
        0x1 0x2 0000 LDG.E.64 R2, [R4.64]
        0x3 0x4 0010 @!P0 LDG.E.64 R6, [R8.64]
        0x5 0x6 0020 STG.E [R4.64], R2
        0x7 0x8 0030 HMMA.16816.F32 R0, R2";

    #[test]
    fn missing_instructions_are_reported() {
        let kernels = parse_sass(SASS, "sm_80");
        let check = |mnemonics| required("matmul", is_tc_matmul, None, mnemonics).check(&kernels);
        assert!(check(&["HMMA"]).is_empty());
        assert_eq!(check(&["LDSM"]), ["matmul_backward_weight_tc for sm_80 has no LDSM"]);
    }

    #[test]
    fn short_runs_are_reported() {
        let problems = OVERLAPS[1].check(&parse_sass(SASS, "sm_80"));
        assert!(problems[0].contains("has 2 loads of pairs"), "{problems:?}");
    }

    #[test]
    fn a_rule_that_matches_no_kernel_fails() {
        assert!(REQUIRED.iter().all(|rule| rule.check(&[]).len() == 1));
        assert!(OVERLAPS.iter().all(|rule| rule.check(&[]).len() == 1));
    }

    #[test]
    fn spills_are_reported() {
        let report = "ptxas info : Compiling entry function 'rope_f32' for 'sm_80'
            ptxas . 8 bytes stack frame, 4 bytes spill stores, 8 bytes spill loads";
        assert_eq!(check_report(report), ["rope_f32 for sm_80 spills 12 bytes"]);
    }

    #[test]
    fn unspecified_rounding_is_reported() {
        assert_eq!(check_ptx(".version 8.7\n add.rn.f32 %f1, %f2, %f3;"), None);
        assert!(check_ptx(".version 8.7\n add.f32 %f1, %f2, %f3;").is_some());
        assert!(check_ptx(".version 8.7\n ex2.approx.f32 %f1, %f2;").is_some());
        assert!(check_ptx("").is_some());
    }
}
