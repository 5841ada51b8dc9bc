//! The CPU backend: one generic body per operation, compiled once per instruction set.
//!
//! Bodies are generic over `lanes::Lanes` and `#[inline(always)]`; `level::at_level!` wraps each
//! in a function per instruction set. Threads split the outputs; no sum is ever reordered.
//!
//! A `SimdLevel` can only be obtained by detection, so it proves that the CPU has the instructions.
//! Elementwise results do not depend on the vector width, and a row sum always has 128 partials
//! (256 for bf16; docs/internals/arithmetic.md). Row operations are also generic over the
//! activation type (f32 or bf16), so one body serves all profiles.

mod activation;
mod adamw;
mod attention;
mod blas;
mod caches;
mod copy_rate;
mod cross_entropy;
pub(super) mod cut;
mod digest;
mod elementwise;
mod embedding;
mod grid;
pub(crate) mod lanes;
mod level;
pub mod math;
mod matmul;
mod norm;
mod ordered_sum;
mod peak;
mod quantize;
mod rmsnorm;
mod rope;
mod scratch;
mod shared_matrix;
mod split;
mod swiglu;

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

pub use level::SimdLevel;
use neuroshard_base::limits;

use super::tuning::Launches;
use crate::ops::{DeviceType, Kernels, OpError, Profile, host_slice, host_slice_mut, operand};
use crate::tensor::{DType, Tensor, View, ViewMut};

/// The CPU kernels of one instruction-set level, with their own thread pool.
#[derive(Clone, Debug)]
pub struct Cpu {
    level: SimdLevel,
    threads: usize,
    /// None of them is left to the caches.
    launches: Launches,
    /// `None` if all tasks run on the calling thread.
    pool: Option<Arc<rayon::ThreadPool>>,
    shared_scratch: scratch::SharedScratch,
    /// The tasks that have panicked in parallel regions which have not ended yet.
    panicked_tasks: Arc<AtomicUsize>,
}

/// Why the CPU backend cannot be set up as configured.
#[derive(Debug, thiserror::Error)]
pub enum CpuError {
    /// AMX is unavailable, for this reason.
    #[error("AMX is unavailable: {0}; use `auto`")]
    NoAmx(&'static str),
    /// This CPU lacks the instruction set.
    #[error(
        "this CPU has no `{0}`; it has {all}; use one of these, or `auto`",
        all = SimdLevel::available_names()
    )]
    UnsupportedLevel(String),
    /// No instruction set has this name.
    #[error(
        "unknown level `{0}`; this CPU has {all}; use one of these, or `auto`",
        all = SimdLevel::available_names()
    )]
    UnknownLevel(String),
    /// The thread count is implausible.
    #[error("{0} threads are too many; the maximum is {MAX_THREADS}")]
    TooManyThreads(usize),
    #[error("cannot start {0} threads: {1}; {remedy}", remedy = limits::THREAD_REMEDY)]
    Spawn(usize, rayon::ThreadPoolBuildError),
}

impl Cpu {
    /// Starts `threads` threads; 0 means one per available core.
    pub fn new(level: SimdLevel, threads: usize) -> Result<Self, CpuError> {
        if threads > MAX_THREADS {
            return Err(CpuError::TooManyThreads(threads));
        }
        let threads = if threads == 0 { limits::default_threads() } else { threads };
        let pool = rayon::ThreadPoolBuilder::new()
            .num_threads(threads)
            .thread_name(|i| format!("kernel-{i}"))
            .build()
            .map_err(|e| CpuError::Spawn(threads, e))?;
        Ok(Self { pool: Some(Arc::new(pool)), ..Self::serial(level, threads) })
    }

    /// Kernels that split their work for `threads` threads, but run the tasks one after the other
    /// on the calling thread. Their results are the usual ones.
    pub fn serial(level: SimdLevel, threads: usize) -> Self {
        let launches = Launches::default();
        Self {
            level: level.with_algorithm(launches.matmul_algorithm),
            threads: threads.max(1),
            launches: caches::fit(launches),
            pool: None,
            shared_scratch: Arc::default(),
            panicked_tasks: Arc::default(),
        }
    }

    /// The same threads and scratch memory with other launch parameters.
    pub fn with_launches(&self, launches: Launches) -> Self {
        let level = self.level.with_algorithm(launches.matmul_algorithm);
        Self { level, launches: caches::fit(launches), ..self.clone() }
    }

    pub fn level(&self) -> SimdLevel {
        self.level
    }

    /// The number of threads for which work is split.
    pub fn threads(&self) -> usize {
        self.threads
    }

    /// The error for a tensor that does not fit.
    fn out_of_memory(&self, dtype: DType, shape: &[usize]) -> OpError {
        let bytes = shape.iter().product::<usize>() * dtype.size_bytes();
        OpError::Memory { bytes, device: self.describe() }
    }

    /// Runs `f` on the pool, so that rayon's iterators in it use these threads.
    fn run<R: Send>(&self, f: impl FnOnce() -> R + Send) -> R {
        match &self.pool {
            Some(pool) => pool.install(f),
            None => f(),
        }
    }
}

/// A CPU rounds its operands while it packs them.
impl operand::Kernel for Cpu {}

impl Kernels for Cpu {
    fn describe(&self) -> String {
        let threads = self.threads();
        format!("cpu {}, {threads} thread{}", self.level, if threads == 1 { "" } else { "s" })
    }

    fn device_type(&self) -> DeviceType {
        DeviceType::Cpu
    }

    fn zeros(&self, dtype: DType, shape: &[usize]) -> Result<Tensor, OpError> {
        Tensor::try_zeros(dtype, shape).ok_or_else(|| self.out_of_memory(dtype, shape))
    }

    /// Peak in-register FLOP/s, measured on all threads at once (at most one per core).
    fn peak_flops(&self, precision: Profile) -> f64 {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let rate = || peak::flops_per_s(self.level, precision);
        let Some(pool) = &self.pool else { return rate() };
        let rates = pool.broadcast(|_| rate());
        let share = cores.min(rates.len()) as f64 / rates.len() as f64;
        rates.iter().sum::<f64>() * share
    }

    fn run_in_pool(&self, work: &mut (dyn FnMut() + Send)) {
        self.run(work);
    }

    fn cache_bytes(&self) -> usize {
        caches::largest_bytes()
    }

    fn measure_copy_bandwidth(&self, out: ViewMut<'_>, inp: View<'_>) -> Result<f64, OpError> {
        let out = host_slice_mut("measure_copy_bandwidth out", out)?;
        let inp = host_slice("measure_copy_bandwidth inp", inp)?;
        Ok(copy_rate::bytes_per_s(self, out, inp))
    }
}

/// Refuses the matmuls and attention of `bf16`, whose sums only a GPU's tensor cores define.
fn expect_cpu_profile(what: &'static str, precision: Profile) -> Result<(), OpError> {
    let is_supported = precision.runs_on(DeviceType::Cpu);
    is_supported.ok_or(OpError::Unsupported { what, precision })
}

/// More threads than any host has. A larger number is a typo.
const MAX_THREADS: usize = 4096;
