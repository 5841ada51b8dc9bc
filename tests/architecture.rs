//! The rules of ARCHITECTURE.md that can be checked automatically.

#[path = "architecture/documents.rs"]
mod documents;
#[path = "architecture/flags.rs"]
mod flags;
#[path = "architecture/imports.rs"]
mod imports;
#[path = "architecture/style.rs"]
mod style;

use std::fs;
use std::path::{Path, PathBuf};

use neuroshard_kernels::ops::attention::{KEY_TILE, QUERY_TILE};
use neuroshard_kernels::ops::digest::SUBTREE_BYTES;
use neuroshard_kernels::ops::matmul::GRID_GROUP;
use neuroshard_kernels::ops::rmsnorm::{GROUP_PARTIALS, GROUP_ROWS};

/// Where `unsafe` may stand.
const UNSAFE: &[&str] = &[
    "crates/data/src/storage/shard.rs",
    "crates/kernels/src/backend/",
    "crates/mpi/src/linked.rs",
    "crates/collective/src/",
];

/// Where code may depend on `target_arch` or on cargo features.
const CFG: &[&str] = &[
    "crates/kernels/src/backend/",
    "crates/collective/src/",
    // The boundaries of the feature `mpi`.
    "crates/mpi/src/lib.rs",
    "crates/run/src/job/ranks.rs",
    // The boundaries of the feature `federation`.
    "crates/audit/src/lib.rs",
    "crates/base/src/crypto/mod.rs",
    "crates/run/src/config/mod.rs",
    "crates/run/src/job/mod.rs",
    "crates/run/src/job/model/mod.rs",
    "crates/run/src/lib.rs",
    "crates/serve/src/lib.rs",
    "crates/view/src/lib.rs",
    "src/cli/mod.rs",
    "src/cli/serve.rs",
    "src/cli/train.rs",
    "src/config.rs",
    "src/job/mod.rs",
    "src/lib.rs",
];

/// Words that only these places may contain, and why.
const ONLY_IN: &[(&str, &[&str], &str)] = &[
    (
        "with_secret",
        &[
            "crates/base/src/crypto/keys.rs",
            "crates/base/src/crypto/vrf.rs",
            "crates/node/src/p2p/endpoint.rs",
        ],
        "only the transport and the VRF need the secret",
    ),
    ("iroh::", &["crates/node/src/p2p/"], "the rest of the node does not depend on the transport"),
];

/// Files that may exceed [`MAX_LINES`], and why.
const LONG_FILES: &[(&str, &str)] = &[];
const MAX_LINES: usize = 500;
const MAX_TEST_LINES: usize = 800;

fn sources(dir: &str, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut dirs = vec![PathBuf::from(dir)];
    while let Some(dir) = dirs.pop() {
        let Ok(entries) = fs::read_dir(&dir) else { continue };
        for entry in entries {
            let path = entry.unwrap().path();
            if path.is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|e| e == extension) {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

/// The Rust files in `dir` of the root package and of every crate.
fn in_all_crates(dir: &str) -> Vec<PathBuf> {
    let mut found = sources(dir, "rs");
    for (name, _) in imports::CRATES {
        found.extend(sources(&format!("crates/{name}/{dir}"), "rs"));
    }
    found
}

/// The top-level module of a file within its crate, or `None` for lib.rs and main.rs.
fn module_of(path: &Path) -> Option<String> {
    let first = path.iter().skip_while(|part| *part != "src").nth(1)?.to_str()?;
    let name = first.strip_suffix(".rs").unwrap_or(first);
    (!["lib", "main"].contains(&name)).then(|| name.to_owned())
}

fn inside(path: &Path, places: &[&str]) -> bool {
    places.iter().any(|p| path.to_str().unwrap().starts_with(p))
}

#[test]
fn unsafe_and_cfg_stay_where_they_belong() {
    let mut wrong = Vec::new();
    for path in in_all_crates("src") {
        for (i, line) in read(&path).lines().enumerate() {
            let code = line.split("//").next().unwrap();
            let has = |what: &str| code.contains(what);
            let unsafe_code = ["unsafe {", "unsafe fn", "unsafe impl"].iter().any(|w| has(w));
            if unsafe_code && !inside(&path, UNSAFE) {
                wrong.push(format!("{}:{}: unsafe", path.display(), i + 1));
            }
            let cfg = has("feature = \"federation") || has("feature = \"mpi") || has("target_arch");
            if cfg && !inside(&path, CFG) {
                wrong.push(format!("{}:{}: cfg", path.display(), i + 1));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn every_operation_has_its_mirrors() {
    let mut missing = Vec::new();
    for contract in sources("crates/kernels/src/ops", "rs") {
        let name = contract.file_stem().unwrap().to_str().unwrap().to_owned();
        // These are no operations: they describe the operands of `matmul` and `embedding`.
        if ["mod", "operand", "packing", "profile"].contains(&name.as_str()) {
            continue;
        }
        for places in [
            vec![
                format!("crates/kernels/src/backend/cpu/{name}.rs"),
                format!("crates/kernels/src/backend/cpu/{name}/mod.rs"),
            ],
            vec![
                format!("crates/kernels/tests/ops/{name}.rs"),
                format!("crates/kernels/tests/ops/{name}/mod.rs"),
            ],
            vec![format!("crates/kernels/src/cases/{name}.rs")],
        ] {
            if !places.iter().any(|p| Path::new(p).exists()) {
                missing.push(format!("{} lacks {}", contract.display(), places.join(" or ")));
            }
        }
    }
    assert!(missing.is_empty(), "{}", missing.join("\n"));
}

#[test]
fn files_stay_short() {
    let code = [in_all_crates("src"), sources("kernels", "cu"), sources("kernels", "cuh")];
    let tests = [in_all_crates("tests"), in_all_crates("benches")];
    let mut wrong = Vec::new();
    for (paths, max) in [(code.concat(), MAX_LINES), (tests.concat(), MAX_TEST_LINES)] {
        for path in paths {
            let lines = read(&path).lines().count();
            let is_listed = LONG_FILES.iter().any(|(file, _)| Path::new(file) == path);
            if lines > max && !is_listed {
                wrong.push(format!("{} has {lines} lines; at most {max}", path.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn protocol_numbers_and_global_state_stay_out() {
    for path in in_all_crates("src") {
        let text = read(&path);
        for word in ["static mut", "lazy_static!", "thread_rng", "rand::random"] {
            assert!(!text.contains(word), "{}: `{word}`", path.display());
        }
    }
}

/// All other code asks a profile questions, which a new one has to answer.
#[test]
fn only_backends_tell_profiles_apart() {
    let allowed = ["crates/kernels/src/backend/", "crates/kernels/src/ops/profile.rs"];
    let variant = r"(\w+::)*Profile::[A-Z][a-z0-9]+\b";
    let comparison = format!(r"[=!]= (Some\()?{variant}|{variant}[\w, )]*( =>| \| | [=!]= )");
    let comparison = regex::Regex::new(&format!(r"{comparison}|matches!\(.*{variant}")).unwrap();
    for line in ["a != ops::Profile::F32", "(Profile::Grid, _) => 1", "matches!(a, Profile::Bf16)"]
    {
        assert!(comparison.is_match(line), "{line}");
    }
    for path in in_all_crates("src").iter().filter(|path| !inside(path, &allowed)) {
        let text = read(path);
        let found = comparison.find(text.split("mod tests {").next().unwrap());
        assert_eq!(found, None, "{}", path.display());
    }
}

#[test]
fn a_nodes_tools_stay_in_the_node() {
    for path in in_all_crates("src") {
        let text = read(&path);
        for (word, places, why) in ONLY_IN {
            let is_allowed = inside(&path, places) || !text.contains(word);
            assert!(is_allowed, "{}: `{word}`: {why}", path.display());
        }
    }
}

/// `Path::exists` takes an outage for a missing file, and `std::fs` does not wait for its end.
#[test]
fn long_running_code_retries_file_errors() {
    let places = [
        "crates/data/src/storage/",
        "crates/diloco/src/dispute/",
        "crates/diloco/src/history/",
        "crates/diloco/src/member/",
        "crates/diloco/src/spool/",
        "crates/http/src/",
        "crates/node/src/",
        "crates/pool/src/network/",
        "crates/serve/src/",
        "crates/formats/src/checkpoint/",
        "crates/train/src/",
        "crates/view/src/dashboard/",
    ];
    let calls = [
        ".exists()",
        "fs::read(",
        "fs::read_to_string(",
        "fs::read_dir(",
        "fs::write(",
        "fs::create_dir_all(",
    ];
    let excuses = ["files::retry(", "files::optional(", "\"/proc/", "\"/usr/"];
    let of_this_machine = ["crates/train/src/bench/", "crates/train/src/parallel/available.rs"];
    let mut paths = in_all_crates("src");
    paths.retain(|it| inside(it, &places) && !inside(it, &of_this_machine));
    let mut wrong = Vec::new();
    for path in paths.iter().filter(|it| !it.ends_with("tests.rs")) {
        for (line, number) in read(path).lines().take_while(|it| *it != "mod tests {").zip(1..) {
            let has_any = |words: &[&str]| words.iter().any(|word| line.contains(word));
            if has_any(&calls) && !has_any(&excuses) {
                wrong.push(format!("{}:{number}", path.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "use `neuroshard_base::files`:\n{}", wrong.join("\n"));
}

/// Kernels cannot import the constants of the arithmetic contract: they have copies.
#[test]
fn kernels_have_the_constants_of_the_contract() {
    let chunks = SUBTREE_BYTES / 1024;
    for (file, copy) in [
        (
            "kernels/layers/rmsnorm.cu",
            format!("GROUP = {GROUP_ROWS}, PARTIALS = {GROUP_PARTIALS};"),
        ),
        (
            "kernels/attention/attention_tc.cuh",
            format!("KEYS = {KEY_TILE}, QUERIES = {QUERY_TILE};"),
        ),
        ("kernels/common/grid.cuh", format!("GROUP = {GRID_GROUP};")),
        ("kernels/checks/digest.cu", format!("CHUNKS = {chunks},")),
    ] {
        let text = read(Path::new(file));
        assert!(text.contains(&copy), "{file} lacks `{copy}`");
    }
}

/// Errors name sections of docs/reference/troubleshooting.md.
#[test]
fn doc_sections_cited_by_errors_exist() {
    const PAGE: &str = "docs/reference/troubleshooting.md";
    let page = read(Path::new(PAGE));
    let headings = page.lines().filter_map(|line| line.strip_prefix("## "));
    let anchors: Vec<_> = headings.map(|text| text.to_lowercase().replace(' ', "-")).collect();
    let mut named = 0;
    for path in in_all_crates("src") {
        for rest in read(&path).split(&format!("{PAGE}#")).skip(1) {
            let anchor: String =
                rest.chars().take_while(|c| c.is_ascii_alphanumeric() || *c == '-').collect();
            assert!(anchors.contains(&anchor), "{}: {PAGE} has no #{anchor}", path.display());
            named += 1;
        }
    }
    assert!(named > 3, "no error names {PAGE}");
}

/// The threat model names a test or a file for each claim.
#[test]
fn tests_cited_by_security_claims_exist() {
    let page = read(Path::new("docs/internals/threat-model.md"));
    let code: String = ["src", "tests"]
        .iter()
        .flat_map(|dir| in_all_crates(dir))
        .map(|path| read(&path))
        .collect();
    let mut tests = 0;
    for name in page.split('`').skip(1).step_by(2) {
        if name.ends_with(".rs") || name.ends_with(".sh") {
            assert!(Path::new(name).exists(), "threat model: there is no {name}");
        } else if name.matches('_').count() > 2 {
            assert!(code.contains(&format!("fn {name}(")), "threat model: no test {name}");
            tests += 1;
        }
    }
    assert!(tests > 10, "the threat model names {tests} tests");
}
