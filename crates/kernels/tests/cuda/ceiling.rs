//! The kernels that measure peak FLOP/s. They store their sum only if it is -1.

use neuroshard_kernels::backend::cuda::device::{Arg, Launch};

use crate::each_device;

#[test]
fn ceiling_kernels_store_only_a_sum_of_minus_one() {
    let cases: [(&str, &[Arg], f32); 3] = [
        // Each of the eight chains ends at 0 * x - 1/8.
        ("ceiling_fma", &[Arg::F32(0.0), Arg::F32(-0.125)], -1.0),
        ("ceiling_fma", &[Arg::F32(0.5), Arg::F32(1.0)], 0.0),
        ("ceiling_mma", &[Arg::U32(0x3e80_3e80)], 0.0),
    ];
    each_device(|cuda, name| {
        let device = cuda.device();
        for (kernel, factors, want) in cases {
            let out = device.alloc(4).unwrap();
            device.clear(out, 4).unwrap();
            let args = &[&[Arg::Pointer(out), Arg::I32(21)], factors].concat();
            // All threads of a block would store to the same address.
            let block = [if want == 0.0 { 128 } else { 1 }, 1, 1];
            device.launch(&Launch { kernel, grid: [1; 3], block, shared_bytes: 0, args }).unwrap();
            let mut bytes = [0; 4];
            device.read(&mut bytes, out).unwrap();
            device.free(out);
            assert_eq!(f32::from_le_bytes(bytes), want, "{name}: {kernel}");
        }
    });
}
