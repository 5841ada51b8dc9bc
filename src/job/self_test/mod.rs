//! Compares a GPU's kernels with the CPU's, before the first use of a GPU model.
//!
//! An operation that differs or cannot be launched is tried again with its simplest kernels. A pass
//! is cached per GPU model, driver, build and launch parameters, unless it met an error, which may
//! be transient. A failure is not.
//!
//! The matmuls and attention of `bf16` depend on how the tensor cores round. They must be close to
//! the CPU's in f32, and the GPU's simplest kernels must repeat their bits.

mod cases;
mod decoding;
mod linear;

use std::path::PathBuf;
use std::{env, fmt, fs};

use neuroshard_base::crypto::{Domain, Hasher};
use neuroshard_base::files;
use neuroshard_kernels::backend::cuda::{Cuda, driver, embedded};
use neuroshard_kernels::backend::{self, Unavailable};
use neuroshard_kernels::ops::{Kernels, OpError};
use neuroshard_train::bench::equal::{BitComparison, check};
use neuroshard_train::bench::{ExactSums, OPERATIONS};

/// Names the file to which the stand-in driver appends the counted work of each launch. Its tensor
/// cores then compute nothing.
pub const COUNTS_VARIABLE: &str = "STANDIN_COUNTS";

/// The kernels of `gpu` that match the CPU's. Runs the self-test on `threads` threads unless its
/// result is cached.
pub fn verified_kernels(gpu: &Cuda, threads: usize) -> Result<Cuda, Unavailable> {
    // A cached pass would hide that the results are wrong.
    if env::var_os(COUNTS_VARIABLE).is_some() {
        let reason = format!("only `bench` can count work; unset {COUNTS_VARIABLE}");
        return Err(Unavailable { key: "device.kind", reason });
    }
    let cached = cache_path(gpu).and_then(|path| fs::read_to_string(path).ok());
    let is_known = |line: &str| OPERATIONS.iter().any(|(op, ..)| *op == line);
    let passed = cached.as_deref().and_then(|text| text.strip_suffix(PASSED));
    let fallbacks: Vec<_> = match passed.filter(|lines| lines.lines().all(is_known)) {
        Some(lines) => lines.lines().map(str::to_owned).collect(),
        None => SelfTest::run(gpu, threads)?.into_fallbacks()?,
    };
    let mut launches = gpu.launches();
    for op in &fallbacks {
        tracing::warn!(
            "the fastest {op} kernels fail the self-test on this GPU, so simpler ones are used; \
             please send us the output of `neuroshard doctor --gpu`"
        );
        launches = launches.with_simplest_kernels(op);
    }
    Ok(gpu.with_launches(launches))
}

/// The result of a self-test. It displays as a report.
#[derive(Debug)]
pub struct SelfTest {
    /// The GPU, its driver and this build.
    system: String,
    operations: Vec<OperationResult>,
    cache: Option<PathBuf>,
}

#[derive(Debug)]
struct OperationResult {
    op: &'static str,
    /// What the default kernels showed.
    findings: Vec<Finding>,
    /// Why the default kernels could not run.
    error: Option<OpError>,
    /// Whether the simplest kernels did better.
    has_fallback: bool,
    /// Of the better kernels.
    verdict: Verdict,
}

/// From best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    Matches,
    Failed,
}

/// A line of the report, and what follows from it.
type Finding = (String, Verdict);

impl OperationResult {
    fn new(op: &'static str, gpu: &Cuda, cpu: &dyn Kernels) -> Result<Self, OpError> {
        let worst = |findings: &[Finding]| {
            findings.iter().fold(Verdict::Matches, |worst, (_, it)| worst.max(*it))
        };
        let (verdict, findings, error) = match compare(op, gpu, cpu) {
            Ok(findings) => (worst(&findings), findings, None),
            Err(error @ OpError::Memory { .. }) => return Err(error),
            Err(error) => (Verdict::Failed, Vec::new(), Some(error)),
        };
        let simplest = gpu.launches().with_simplest_kernels(op);
        if verdict != Verdict::Matches && simplest != gpu.launches() {
            let second = worst(&compare(op, &gpu.with_launches(simplest), cpu)?);
            if second < verdict {
                return Ok(Self { op, findings, error, has_fallback: true, verdict: second });
            }
        }
        error.map_or(Ok(Self { op, findings, error: None, has_fallback: false, verdict }), Err)
    }
}

impl SelfTest {
    /// Tests every operation on `gpu`, and caches the result. The CPU uses `threads` threads.
    pub fn run(gpu: &Cuda, threads: usize) -> Result<Self, Unavailable> {
        let cpu = backend::select(&backend::Config { threads, ..backend::Config::cpu() })?;
        let test = |op| OperationResult::new(op, gpu, cpu.as_ref());
        let operations =
            OPERATIONS.iter().map(|(op, ..)| test(op).map_err(|error| interrupted(op, &error)));
        let operations = operations.collect::<Result<_, _>>()?;
        let result = Self { system: describe_system(gpu), operations, cache: cache_path(gpu) };
        result.save();
        Ok(result)
    }

    /// Whether every operation has kernels that match the CPU's.
    pub fn has_passed(&self) -> bool {
        self.failed_ops().is_empty()
    }

    /// The operations without any kernels that match the CPU's.
    pub fn failed_ops(&self) -> Vec<&'static str> {
        let has_failed = |it: &&OperationResult| it.verdict == Verdict::Failed;
        self.operations.iter().filter(has_failed).map(|it| it.op).collect()
    }

    /// The operations that need their simplest kernels.
    pub fn fallbacks(&self) -> impl Iterator<Item = &'static str> {
        self.operations.iter().filter(|it| it.has_fallback).map(|it| it.op)
    }

    /// [`Self::fallbacks`], or an error if the test has failed.
    fn into_fallbacks(self) -> Result<Vec<String>, Unavailable> {
        if self.has_passed() {
            return Ok(self.fallbacks().map(str::to_owned).collect());
        }
        let saved = self.cache.as_ref().filter(|path| path.exists());
        let saved = saved.map_or_else(String::new, |path| format!(", saved in {}", path.display()));
        let reason = format!(
            "this GPU does not reproduce the CPU's results in {}. Please send us the report of \
             `neuroshard doctor --gpu`{saved}. Until it is fixed, use device.kind=cpu; with \
             device.self_test=false, results may be wrong and audits will fail",
            self.failed_ops().join(", ")
        );
        Err(Unavailable { key: "device.self_test", reason })
    }

    /// Writes the fallbacks of a pass, or the report of a failure. Without a cache, the test
    /// only runs more often.
    fn save(&self) {
        let has_error = self.operations.iter().any(|it| it.error.is_some());
        let Some(path) = self.cache.as_ref().filter(|_| !has_error) else { return };
        let lines = self.fallbacks().map(|op| format!("{op}\n"));
        let text =
            if self.has_passed() { lines.collect::<String>() + PASSED } else { self.to_string() };
        if let Some(dir) = path.parent() {
            _ = fs::create_dir_all(dir);
        }
        _ = files::replace(path, text.as_bytes());
    }
}

impl fmt::Display for SelfTest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}\n", self.system)?;
        for OperationResult { op, findings, error, has_fallback, verdict } in &self.operations {
            let summary = match verdict {
                Verdict::Failed => "FAILED",
                _ if *has_fallback => "FALLBACK: only the simplest kernels match the CPU",
                _ => "matches the CPU",
            };
            writeln!(f, "{op:<14} {summary}")?;
            for (line, _) in findings {
                writeln!(f, "  {line}")?;
            }
            if let Some(error) = &error {
                writeln!(f, "  could not run: {error}")?;
            }
        }
        let conclusion = if self.has_passed() { "can train" } else { "cannot train" };
        writeln!(f, "\nthis GPU {conclusion}")
    }
}

/// Describes each case of `op` in which `gpu` differs from `cpu`, and the check of exact sums.
fn compare(op: &str, gpu: &Cuda, cpu: &dyn Kernels) -> Result<Vec<Finding>, OpError> {
    let simplest = gpu.with_launches(gpu.launches().with_simplest_kernels(op));
    let mut found = Vec::new();
    for case in cases::cases(op) {
        let result = check(gpu, Some(cpu), &case, 1)?;
        if !matches!(result, BitComparison::Equal(_)) {
            found.push((format!("{case:?}: differs"), Verdict::Failed));
        } else if !case.is_exact() && check(&simplest, None, &case, 1)? != result {
            found.push((format!("{case:?}: does not repeat"), Verdict::Failed));
        }
    }
    if op == "matmul" {
        let sums = ExactSums::measure(gpu)?;
        found.push((
            sums.to_string(),
            if sums.has_passed() { Verdict::Matches } else { Verdict::Failed },
        ));
    }
    Ok(found)
}

/// The error for a test without a verdict.
fn interrupted(op: &str, error: &OpError) -> Unavailable {
    let remedy = match error {
        OpError::Memory { .. } => "free some memory (`nvidia-smi` lists its users) and try again",
        _ => "try again, or on another GPU; if the error stays, please send it to us",
    };
    let reason = format!("the GPU self-test could not run {op}: {error}; {remedy}");
    Unavailable { key: "device.kind", reason }
}

/// The GPU model, its driver and this build.
fn describe_system(gpu: &Cuda) -> String {
    let described = gpu.describe();
    let name = described.split_once(' ').map_or("", |(_index, name)| name);
    let (major, minor) = gpu.device().compute_capability();
    let driver = driver::detect_gpus().map_or(0, |(version, _)| version);
    format!(
        "{name}, compute capability {major}.{minor}, driver for CUDA {}.{}\n\
         neuroshard {} on {}, kernels compiled with CUDA {}",
        driver / 1000,
        driver % 1000 / 10,
        env!("CARGO_PKG_VERSION"),
        env::consts::ARCH,
        embedded::COMPILER
    )
}

/// The cache file for `gpu`, if the user has a cache directory.
fn cache_path(gpu: &Cuda) -> Option<PathBuf> {
    let variable = |name| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let dir = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")))?;
    let mut hasher = Hasher::new(Domain::Bench);
    hasher.update(format!("{} {:?}", describe_system(gpu), gpu.launches()).as_bytes());
    for (_, fatbin) in embedded::FATBINS {
        hasher.update(fatbin);
    }
    Some(dir.join(format!("neuroshard/gpu-self-test-{}.txt", hasher.finish())))
}

/// The last line of a cached pass, so that a partial file is not taken for one.
const PASSED: &str = "passed\n";
