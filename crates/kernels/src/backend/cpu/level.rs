//! Run-time detection of the SIMD level. No other file queries CPU features.

use std::fmt;

use super::CpuError;
#[cfg(target_arch = "x86_64")]
use super::grid::amx;

/// Proof that this machine supports an instruction set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SimdLevel(pub(super) Isa, Extensions);

/// Further instructions and methods, which only the matmuls of the `grid` profile use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Extensions {
    /// VNNI at the width of the level: AVX-VNNI or AVX-512 VNNI.
    vnni: bool,
    amx: bool,
    /// Arm's BF16 extension.
    bfmmla: bool,
    /// Winograd's inner product, for panels of integers.
    winograd: bool,
}

impl Extensions {
    const NONE: Self = Self { vnni: false, amx: false, bfmmla: false, winograd: false };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Isa {
    Portable,
    #[cfg(target_arch = "x86_64")]
    Avx2,
    #[cfg(target_arch = "x86_64")]
    Avx512,
    #[cfg(target_arch = "aarch64")]
    Neon,
}

impl SimdLevel {
    /// Plain Rust: the canonical level, present everywhere.
    pub const PORTABLE: Self = Self(Isa::Portable, Extensions::NONE);

    /// Every level this machine has, worst first.
    pub fn available() -> Vec<Self> {
        #[allow(unused_mut, reason = "other architectures have the portable level only")]
        let mut levels = vec![Self::PORTABLE];
        #[cfg(target_arch = "x86_64")]
        {
            use std::is_x86_feature_detected as has;
            if has!("avx2") && has!("fma") {
                let extensions = Extensions { vnni: has!("avxvnni"), ..Extensions::NONE };
                levels.push(Self(Isa::Avx2, extensions));
                if has!("avx512f") && has!("avx512bw") && has!("avx512dq") && has!("avx512vl") {
                    let extensions = Extensions { vnni: has!("avx512vnni"), ..Extensions::NONE };
                    levels.push(Self(Isa::Avx512, extensions));
                    if amx::detect().is_ok() {
                        levels.push(Self(Isa::Avx512, Extensions { amx: true, ..extensions }));
                    }
                }
            }
        }
        #[cfg(target_arch = "aarch64")]
        {
            // Rust's targets for 64-bit Arm require NEON.
            levels.push(Self(Isa::Neon, Extensions::NONE));
            if std::arch::is_aarch64_feature_detected!("bf16") {
                levels.push(Self(Isa::Neon, Extensions { bfmmla: true, ..Extensions::NONE }));
            }
        }
        levels
    }

    /// The fastest of [`Self::available`].
    pub fn best() -> Self {
        Self::available().pop().unwrap_or(Self::PORTABLE)
    }

    /// Whether matmuls of the `grid` profile can use AMX. The error names what is missing.
    pub fn detect_amx() -> Result<(), &'static str> {
        #[cfg(target_arch = "x86_64")]
        return if std::is_x86_feature_detected!("avx512f") { amx::detect() } else { Err(NO_AMX) };
        #[cfg(not(target_arch = "x86_64"))]
        Err(NO_AMX)
    }

    /// This level, with AMX. Fails if the tiles do not sum exactly.
    ///
    /// # Safety
    /// AMX instructions must be executable. A test may trap and emulate them, to cover their users
    /// on any CPU.
    #[cfg(target_arch = "x86_64")]
    pub unsafe fn assume_amx(self) -> Result<Self, &'static str> {
        let level = Self(self.0, Extensions { amx: true, ..self.1 });
        amx::check_sums(level).map(|()| level)
    }

    /// This level, which is `avx2` or `avx512`, with VNNI.
    ///
    /// # Safety
    /// `vpdpwssd` must be executable at the width of this level, if only by trapping it.
    #[cfg(target_arch = "x86_64")]
    pub unsafe fn assume_vnni(self) -> Self {
        Self(self.0, Extensions { vnni: true, ..self.1 })
    }

    /// This level with the inner product that the launch parameter `matmul_algorithm` names.
    pub(super) fn with_algorithm(self, algorithm: usize) -> Self {
        let winograd = if algorithm == 0 { self.has_idle_adders() } else { algorithm == 2 };
        Self(self.0, Extensions { winograd, ..self.1 })
    }

    /// AMD's cores add in four vector pipes and multiply in two, so VNNI leaves half of them idle.
    /// Without VNNI, the plain kernel's own additions fill them. Intel has two pipes for AVX-512.
    fn has_idle_adders(self) -> bool {
        #[cfg(target_arch = "x86_64")]
        if self.0 == Isa::Avx512 && self.has_vnni() {
            // The start of "AuthenticAMD".
            return std::arch::x86_64::__cpuid(0).ebx.to_le_bytes() == *b"Auth";
        }
        false
    }

    /// Whether the kernels for panels of integers use Winograd's inner product.
    #[inline]
    pub(super) fn uses_winograd(self) -> bool {
        self.1.winograd
    }

    /// Number of lanes of its vectors.
    pub(super) fn lanes(self) -> usize {
        /// # Safety
        /// Always safe: it only returns a constant.
        unsafe fn of_vector<V: super::lanes::Lanes>() -> usize {
            V::LEN
        }
        self::at_level!(self, of_vector() -> usize)
    }

    /// Whether matmuls of the `grid` profile use AMX.
    #[inline]
    pub(super) fn has_amx(self) -> bool {
        self.1.amx
    }

    /// Whether matmuls of the `grid` profile use Arm's `bfmmla`.
    #[inline]
    pub(super) fn has_bfmmla(self) -> bool {
        cfg!(target_arch = "aarch64") && self.1.bfmmla
    }

    /// Whether packed operands of the `grid` profile hold bf16 values, instead of steps and
    /// integers.
    #[inline]
    pub(super) fn has_bf16_panels(self) -> bool {
        self.has_amx() || self.has_bfmmla()
    }

    /// Whether matmuls of the `grid` profile use VNNI.
    #[cfg(target_arch = "x86_64")]
    pub(super) fn has_vnni(self) -> bool {
        self.1.vnni
    }

    /// The level called `name` in a config file; `auto` is the fastest one.
    pub fn by_name(name: &str) -> Result<Self, CpuError> {
        if name == "auto" {
            return Ok(Self::best());
        }
        let level = Self::available().into_iter().find(|level| level.name() == name);
        level.ok_or_else(|| match (name, Self::detect_amx()) {
            (AMX, Err(why)) => CpuError::NoAmx(why),
            _ if NAMES.contains(&name) => CpuError::UnsupportedLevel(name.into()),
            _ => CpuError::UnknownLevel(name.into()),
        })
    }

    /// The names of [`Self::available`], as a list.
    pub fn available_names() -> String {
        Self::available().iter().map(|level| level.name()).collect::<Vec<_>>().join(", ")
    }

    /// Its name in a config file.
    pub fn name(self) -> &'static str {
        if self.has_amx() {
            return AMX;
        }
        if self.has_bfmmla() {
            return BFMMLA;
        }
        match self.0 {
            Isa::Portable => NAMES[0],
            #[cfg(target_arch = "x86_64")]
            Isa::Avx2 => NAMES[1],
            #[cfg(target_arch = "x86_64")]
            Isa::Avx512 => NAMES[2],
            #[cfg(target_arch = "aarch64")]
            Isa::Neon => NAMES[3],
        }
    }
}

impl fmt::Display for SimdLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

const NAMES: [&str; 6] = ["portable", "avx2", "avx512", "neon", AMX, BFMMLA];
const BFMMLA: &str = "bfmmla";
const AMX: &str = "amx";
const NO_AMX: &str = "this CPU has no AMX";

/// Calls the generic kernel `$f::<V>`, compiled for `$level`, and returns its value. `$f<E: Bound>`
/// forwards the caller's type parameters as `$f::<V, E>`. `$f` is an `unsafe fn` that requires
/// `V`'s instruction set; the caller must justify any other requirement in its safety section.
macro_rules! at_level {
    (
        $level:expr,
        $f:ident $(<$($e:ident: $bound:path),*>)? ($($arg:ident: $ty:ty),* $(,)?) $(-> $ret:ty)?
    ) => {{
        #[allow(unused_imports, reason = "other architectures' lanes are not compiled")]
        use $crate::backend::cpu::{lanes, level::Isa};

        #[cfg(target_arch = "x86_64")]
        #[target_feature(enable = "avx2,fma")]
        unsafe fn avx2 $(<$($e: $bound),*>)? ($($arg: $ty),*) $(-> $ret)? {
            // SAFETY: avx2 and fma are enabled in this function; the rest is the caller's.
            unsafe { $f::<lanes::Avx2 $($(, $e)*)?>($($arg),*) }
        }

        #[cfg(target_arch = "x86_64")]
        #[target_feature(enable = "avx2,fma,avx512f,avx512bw,avx512dq,avx512vl")]
        unsafe fn avx512 $(<$($e: $bound),*>)? ($($arg: $ty),*) $(-> $ret)? {
            // SAFETY: these features are enabled in this function; the rest is the caller's.
            unsafe { $f::<lanes::Avx512 $($(, $e)*)?>($($arg),*) }
        }

        #[cfg(target_arch = "aarch64")]
        unsafe fn neon $(<$($e: $bound),*>)? ($($arg: $ty),*) $(-> $ret)? {
            // SAFETY: the target has NEON; the rest is the caller's.
            unsafe { $f::<lanes::Neon $($(, $e)*)?>($($arg),*) }
        }

        unsafe fn portable $(<$($e: $bound),*>)? ($($arg: $ty),*) $(-> $ret)? {
            // SAFETY: the caller's.
            unsafe { $f::<lanes::Portable $($(, $e)*)?>($($arg),*) }
        }

        match $level.0 {
            // SAFETY: plain Rust has no requirement on the CPU.
            Isa::Portable => unsafe { portable($($arg),*) },
            // SAFETY: a `SimdLevel` holding this value is only made after detecting the features.
            #[cfg(target_arch = "x86_64")]
            Isa::Avx2 => unsafe { avx2($($arg),*) },
            // SAFETY: a `SimdLevel` holding this value is only made after detecting the features.
            #[cfg(target_arch = "x86_64")]
            Isa::Avx512 => unsafe { avx512($($arg),*) },
            // SAFETY: every CPU of this target has NEON.
            #[cfg(target_arch = "aarch64")]
            Isa::Neon => unsafe { neon($($arg),*) },
        }
    }};
}
pub(super) use at_level;
