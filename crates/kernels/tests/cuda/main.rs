//! Compares the kernels of `kernels/*/*.cu` with the CPU kernels, bit for bit, or with f64 where
//! only GPUs have the kernel. They run in the emulator, and on a GPU if there is one.
//!
//! `scripts/cuda/build-emulator.sh` builds the emulator. The variable NEUROSHARD_EMULATOR can name
//! another one, which must then exist. With NEUROSHARD_KERNELS, they test the kernels of that
//! folder: docs/internals/write-a-kernel.md.

mod attention;
mod blas;
mod case;
mod ceiling;
mod devices;
mod elementwise;
mod emulator;
mod golden_sums;
mod grid;
mod matmul;
mod quantize;
mod reference;
mod rows;
mod tensors;
mod warp_groups;
mod waves;

use devices::each_device;
