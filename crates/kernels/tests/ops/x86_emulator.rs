//! Emulates AMX and VNNI, so that their kernels are tested on older x86-64 Linux machines.
//!
//! There, these instructions raise SIGILL. The handler executes one on the thread's
//! registers and memory, and resumes after it. Encodings and semantics follow Intel's Software
//! Developer's Manual, volume 2. Any other illegal instruction still kills the process.

#![allow(unsafe_code, reason = "a signal handler reads and changes the state of a thread")]

use std::arch::x86_64::__cpuid_count;
use std::cell::{Cell, RefCell};
use std::ffi::{c_int, c_void};
use std::sync::{Once, OnceLock};

use neuroshard_kernels::backend::cpu::SimdLevel;

/// This CPU's best level, with emulated AMX. `None` if it has AMX, or lacks the emulator's AVX2.
pub fn amx() -> Option<SimdLevel> {
    if SimdLevel::detect_amx().is_ok() || SimdLevel::by_name("avx2").is_err() {
        return None;
    }
    install();
    // SAFETY: the handler executes the instructions.
    Some(unsafe { SimdLevel::best().assume_amx() }.unwrap())
}

/// The levels `avx2` and `avx512` with emulated VNNI, if this CPU has them without it.
pub fn vnni() -> Vec<SimdLevel> {
    let place = |component: usize| {
        let leaf = __cpuid_count(0xd, component as u32);
        if component == 1 { XMM_COMPONENT } else { [leaf.ebx as usize, leaf.eax as usize] }
    };
    COMPONENTS.get_or_init(|| std::array::from_fn(place));
    install();
    let native = [
        ("avx2", is_x86_feature_detected!("avxvnni")),
        ("avx512", is_x86_feature_detected!("avx512vnni")),
    ];
    let missing = native.into_iter().filter(|(_, has_vnni)| !has_vnni);
    let levels = missing.filter_map(|(name, _)| SimdLevel::by_name(name).ok());
    // SAFETY: the handler executes the instruction.
    levels.map(|level| unsafe { level.assume_vnni() }).collect()
}

fn install() {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        // SAFETY: an action without a mask is valid when it is zero, and the handler has the type
        // that SA_SIGINFO asks for.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            action.sa_sigaction = on_illegal_instruction as *const () as usize;
            action.sa_flags = libc::SA_SIGINFO;
            assert_eq!(libc::sigaction(libc::SIGILL, &raw const action, std::ptr::null_mut()), 0);
        }
    });
}

/// The multiplications that were emulated on this thread.
pub fn products() -> usize {
    PRODUCTS.get()
}

/// 16 rows of 64 bytes.
type Tile = [[u32; 16]; 16];

thread_local! {
    static PRODUCTS: Cell<usize> = const { Cell::new(0) };
    /// The tiles of this thread, if they are configured.
    static TILES: RefCell<Option<[Tile; 8]>> = const { RefCell::new(None) };
}

extern "C" fn on_illegal_instruction(_: c_int, _: *mut libc::siginfo_t, context: *mut c_void) {
    // SAFETY: Linux passes the state of the thread, which stays valid until this function returns.
    let state = unsafe { &mut (*context.cast::<libc::ucontext_t>()).uc_mcontext };
    let vectors = VectorRegisters(state.fpregs.cast());
    let registers = &mut state.gregs;
    let at = registers[libc::REG_RIP as usize] as *const u8;
    // SAFETY: the longest of these instructions has 10 bytes. More code follows each.
    let code = unsafe { std::slice::from_raw_parts(at, 10) };
    let length = TILES.with_borrow_mut(|tiles| execute(code, registers, tiles));
    match length.or_else(|| execute_vnni(code, &vectors)) {
        Some(length) => registers[libc::REG_RIP as usize] += length as i64,
        // SAFETY: restores the default, with which the instruction ends the process.
        None => unsafe {
            libc::signal(libc::SIGILL, libc::SIG_DFL);
        },
    }
}

/// Executes `vpdpwssd` on three registers and returns its length. `None` for anything else.
fn execute_vnni(code: &[u8], vectors: &VectorRegisters) -> Option<usize> {
    let DotProduct { registers: [sums, a, b], lanes, length } = DotProduct::decode(code)?;
    for lane in 0..lanes {
        // SAFETY: the lanes are within the saved state, which only this handler uses.
        unsafe {
            let a = *vectors.lane(a, lane)?;
            let b = *vectors.lane(b, lane)?;
            let sum = vectors.lane(sums, lane)?;
            let even = i32::from(a as i16) * i32::from(b as i16);
            *sum = (*sum).wrapping_add(even).wrapping_add((a >> 16) * (b >> 16));
        }
    }
    PRODUCTS.set(PRODUCTS.get() + 2 * lanes);
    Some(length)
}

/// `vpdpwssd` on registers.
struct DotProduct {
    /// The sums, and both factors.
    registers: [usize; 3],
    lanes: usize,
    /// In bytes.
    length: usize,
}

impl DotProduct {
    /// Both encodings have the map 0F38, W = 0, and the prefix 66.
    fn decode(code: &[u8]) -> Option<Self> {
        match *code {
            // VEX, with 256 bits.
            [0xc4, p0, p1, 0x52, modrm @ 0xc0..=0xff, ..] if p0 & 0x1f == 2 && p1 & 0x87 == 5 => {
                let sums = modrm >> 3 & 7 | !p0 >> 4 & 8;
                let a = !p1 >> 3 & 15;
                let b = modrm & 7 | !p0 >> 2 & 8;
                Some(Self { registers: [sums, a, b].map(usize::from), lanes: 8, length: 5 })
            }
            // EVEX, with 512 bits and no mask.
            [0x62, p0, p1, p2, 0x52, modrm @ 0xc0..=0xff, ..]
                if p0 & 0x0f == 2 && p1 & 0x87 == 5 && p2 & 0xf7 == 0x40 =>
            {
                let sums = modrm >> 3 & 7 | !p0 >> 4 & 8 | !p0 & 16;
                let a = !p1 >> 3 & 15 | !p2 << 1 & 16;
                let b = modrm & 7 | !p0 >> 2 & 24;
                Some(Self { registers: [sums, a, b].map(usize::from), lanes: 16, length: 6 })
            }
            _ => None,
        }
    }
}

/// The XSAVE area of a signal's frame, from which Linux restores the registers (volume 1, 13.4).
struct VectorRegisters(*mut u8);

/// The offset and the size in bytes of each of its components.
static COMPONENTS: OnceLock<[[usize; 2]; 8]> = OnceLock::new();

impl VectorRegisters {
    fn lane(&self, register: usize, lane: usize) -> Option<*mut i32> {
        let (component, index) = match (register, lane) {
            (16.., _) => (7, (register - 16) * 16 + lane),
            (_, 8..) => (6, register * 8 + lane - 8),
            (_, 4..) => (2, register * 4 + lane - 4),
            _ => (1, register * 4 + lane),
        };
        let [offset, size] = COMPONENTS.get()?[component];
        // SAFETY: the area has its header, and the components of the level's registers.
        unsafe {
            // A component that is not in use is zero, and its memory is unspecified.
            let in_use = self.0.add(XSAVE_HEADER);
            if *in_use & 1 << component == 0 {
                self.0.add(offset).write_bytes(0, size);
                *in_use |= 1 << component;
            }
            Some(self.0.add(offset).cast::<i32>().add(index))
        }
    }
}

/// Executes an instruction and returns its length. `None` unless it is valid AMX.
fn execute(code: &[u8], registers: &[i64; 23], tiles: &mut Option<[Tile; 8]>) -> Option<usize> {
    // Three bytes of a VEX prefix with the map 0F38, and W = L = 0.
    let &[0xc4, map, prefix, opcode, modrm, ..] = code else { return None };
    if map & 0x1f != 2 || prefix & 0x84 != 0 {
        return None;
    }
    let kind = prefix & 3;
    let third = usize::from(!prefix >> 3 & 15);
    let mode = modrm >> 6;
    let reg = usize::from(modrm >> 3 & 7);
    let rm = usize::from(modrm & 7);
    let length = if mode == 3 { 5 } else { 4 + Address::length(&code[4..]) };
    if (opcode, kind, mode) == (0x49, NONE, 3) && modrm == 0xc0 {
        *tiles = None; // tilerelease
        return Some(length);
    }
    if (opcode, kind) == (0x49, NONE) && reg == 0 {
        // ldtilecfg
        let address = Address::decode(map, &code[4..], registers);
        // SAFETY: the operand of the instruction.
        let config = unsafe { address.row(0).cast::<[u8; 64]>().read_unaligned() };
        let full = (0..8).all(|i| config[16 + 2 * i] == 64 && config[48 + i] == 16);
        // Other sizes would need more here. Users have full tiles only.
        *tiles = (config[0] == 1 && full).then_some([[[0; 16]; 16]; 8]);
        return tiles.is_some().then_some(length);
    }
    let tiles = tiles.as_mut()?;
    match (opcode, kind) {
        (0x49, F2) if mode == 3 => tiles[reg] = [[0; 16]; 16], // tilezero
        (0x4b, F2 | OPERAND_SIZE) => {
            // tileloadd, tileloaddt1
            let address = Address::decode(map, &code[4..], registers);
            for (i, row) in tiles[reg].iter_mut().enumerate() {
                // SAFETY: the operand of the instruction.
                *row = unsafe { address.row(i).read_unaligned() };
            }
        }
        (0x4b, F3) => {
            // tilestored
            let address = Address::decode(map, &code[4..], registers);
            for (i, row) in tiles[reg].iter().enumerate() {
                // SAFETY: the operand of the instruction.
                unsafe { address.row(i).write_unaligned(*row) };
            }
        }
        (0x5c, F3) if mode == 3 && reg != rm && reg != third && rm != third => {
            // tdpbf16ps
            let a = tiles[rm];
            let b = tiles[third];
            // SAFETY: `amx` has checked that the CPU has these features.
            unsafe { multiply(&mut tiles[reg], &a, &b) };
            PRODUCTS.set(PRODUCTS.get() + 16 * 16 * 32);
        }
        _ => return None,
    }
    Some(length)
}

/// A memory operand: rows at `start`, `stride` bytes apart.
struct Address {
    start: i64,
    stride: i64,
}

impl Address {
    /// Bytes from the ModR/M byte on.
    fn length(code: &[u8]) -> usize {
        let displacement = [0, 1, 4][usize::from(code[0] >> 6)];
        1 + usize::from(code[0] & 7 == 4) + displacement
    }

    /// Base, index and displacement. The index times its scale is the stride.
    fn decode(map: u8, code: &[u8], registers: &[i64; 23]) -> Self {
        let has_sib = code[0] & 7 == 4;
        let value = |number: u8, extension: u8| {
            registers[REGISTERS[usize::from(number | extension << 3)] as usize]
        };
        let extend_index = !map >> 6 & 1;
        let extend_base = !map >> 5 & 1;
        let base = if has_sib { code[1] } else { code[0] } & 7;
        let at = 1 + usize::from(has_sib);
        let displacement = match code[0] >> 6 {
            0 => 0,
            1 => i64::from(code[at] as i8),
            _ => i64::from(i32::from_le_bytes(code[at..at + 4].try_into().unwrap())),
        };
        let stride = match has_sib && code[1] >> 3 & 7 | extend_index << 3 != 4 {
            true => value(code[1] >> 3 & 7, extend_index) << (code[1] >> 6),
            false => 0,
        };
        Self { start: value(base, extend_base) + displacement, stride }
    }

    fn row(&self, i: usize) -> *mut [u32; 16] {
        (self.start + i as i64 * self.stride) as *mut [u32; 16]
    }
}

/// `sums += a b`: for each sum, one chain over the lower halves of the words and one over the upper
/// halves.
///
/// Without closures: they would not have these features, and be slow.
#[target_feature(enable = "avx2,fma")]
fn multiply(sums: &mut Tile, a: &Tile, b: &Tile) {
    for (sums, a) in sums.iter_mut().zip(a) {
        let mut chains = [[0.0f32; 16]; 2];
        for (a, b) in a.iter().zip(b) {
            let mut even = [0.0; 16];
            let mut odd = [0.0; 16];
            for i in 0..16 {
                even[i] = f32::from_bits(b[i] << 16);
                odd[i] = f32::from_bits(b[i] & 0xffff_0000);
            }
            fma(&[f32::from_bits(a << 16); 16], &even, &mut chains[0]);
            fma(&[f32::from_bits(a & 0xffff_0000); 16], &odd, &mut chains[1]);
        }
        let [even, mut both] = chains;
        fma(&even, &[1.0; 16], &mut both);
        let mut old = [0.0; 16];
        for i in 0..16 {
            old[i] = f32::from_bits(sums[i]);
        }
        fma(&old, &[1.0; 16], &mut both);
        for i in 0..16 {
            sums[i] = both[i].to_bits();
        }
    }
}

/// `c += a * b`, rounded once. Subnormal inputs and results are zeros with their signs.
///
/// Rounding assumes an unbounded exponent, so the flush threshold is half a 24-bit ulp below
/// 2^-126. In that range the product and the sum are exact in f64.
#[target_feature(enable = "avx2,fma")]
fn fma(a: &[f32; 16], b: &[f32; 16], c: &mut [f32; 16]) {
    let mut a = *a;
    let mut b = *b;
    let mut old = *c;
    let mut is_small = false;
    for i in 0..16 {
        a[i] = flushed(a[i]);
        b[i] = flushed(b[i]);
        old[i] = flushed(old[i]);
        c[i] = a[i].mul_add(b[i], old[i]);
        is_small |= c[i].abs() <= f32::MIN_POSITIVE && c[i] != 0.0;
    }
    if !is_small {
        return;
    }
    for i in 0..16 {
        if c[i] != 0.0 && c[i].abs() <= f32::MIN_POSITIVE {
            let exact = f64::from(a[i]) * f64::from(b[i]) + f64::from(old[i]);
            let limit = f64::from(f32::MIN_POSITIVE) * (1.0 - 0.5f64.powi(25));
            let size = if exact.abs() < limit { 0.0 } else { f32::MIN_POSITIVE };
            c[i] = size.copysign(c[i]);
        }
    }
}

#[inline(always)]
fn flushed(x: f32) -> f32 {
    if x.abs() < f32::MIN_POSITIVE { 0.0f32.copysign(x) } else { x }
}

/// Places in the XSAVE area, in bytes.
const XMM_COMPONENT: [usize; 2] = [160, 256];
const XSAVE_HEADER: usize = 512;

/// The prefix that is a part of VEX.
const NONE: u8 = 0;
const OPERAND_SIZE: u8 = 1;
const F3: u8 = 2;
const F2: u8 = 3;

/// The place of each register in `gregs`, in the order of the encoding.
const REGISTERS: [c_int; 16] = [
    libc::REG_RAX,
    libc::REG_RCX,
    libc::REG_RDX,
    libc::REG_RBX,
    libc::REG_RSP,
    libc::REG_RBP,
    libc::REG_RSI,
    libc::REG_RDI,
    libc::REG_R8,
    libc::REG_R9,
    libc::REG_R10,
    libc::REG_R11,
    libc::REG_R12,
    libc::REG_R13,
    libc::REG_R14,
    libc::REG_R15,
];
