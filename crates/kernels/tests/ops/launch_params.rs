//! No combination of launch parameters changes a bit.

use neuroshard_kernels::backend::tuning::{LAUNCH_PARAMS, Launches};
use neuroshard_kernels::cases::attention::{decode_case, documents_case};
use neuroshard_kernels::cases::matmul::{backward_input_case, backward_weight_case, forward_case};
use neuroshard_kernels::ops::Profile;
use neuroshard_kernels::ops::attention::Extents;
use neuroshard_kernels::ops::matmul::{self, AccumulatorInit};
use neuroshard_kernels::ops::packing::{MatrixSpec, MatrixUsage};
use neuroshard_kernels::tensor::{View, ViewMut};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

use crate::matmul_packed::pack_slice;
use crate::*;

fn any_launches() -> impl Strategy<Value = Launches> {
    let values = Vec::from_iter(LAUNCH_PARAMS.iter().map(|param| select(param.values)));
    values.prop_map(|values| {
        let params = LAUNCH_PARAMS.iter().zip(values);
        params.fold(Launches::default(), |all, (param, value)| all.with_value(param.key, value))
    })
}

/// A CPU with any parameters and threads, and one with the defaults and one thread.
fn any_cpus() -> impl Strategy<Value = [Cpu; 2]> {
    (any_launches(), select(&[1, 2, 3, 9][..])).prop_map(|(launches, threads)| {
        let tuned = Cpu::new(SimdLevel::best(), threads).unwrap().with_launches(launches);
        [tuned, Cpu::serial(SimdLevel::best(), 1)]
    })
}

/// N, I, O. One is larger than any block, and the others have several groups, strips or panels.
fn any_shape() -> impl Strategy<Value = [usize; 3]> {
    (1..3300usize, 1..600usize, 1..300usize)
        .prop_map(|(a, b, c)| [a, b, c])
        .prop_flat_map(|shape| Just(shape.to_vec()).prop_shuffle())
        .prop_map(|shape| [shape[0], shape[1], shape[2]])
}

fn any_precision() -> impl Strategy<Value = Profile> {
    select(&[Profile::Grid, Profile::Grid, Profile::F32][..])
}

fn assert_same_bits(cpus: &[Cpu; 2], case: &neuroshard_kernels::cases::Case) {
    let [tuned, plain] = cpus.each_ref().map(|cpu| {
        let mut prepared = case.prepare(cpu).unwrap();
        prepared.run(cpu).unwrap();
        prepared.hash(cpu).unwrap()
    });
    assert_eq!(tuned, plain, "{case:?}");
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 48,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn matmuls_keep_their_bits(cpus in any_cpus(), shape in any_shape(), it in any_precision()) {
        assert_same_bits(&cpus, &forward_case(shape, it));
        assert_same_bits(&cpus, &backward_input_case(shape, it));
        assert_same_bits(&cpus, &backward_weight_case(shape, it, AccumulatorInit::Existing));
    }

    /// Muon's, of which only a triangle is computed.
    #[test]
    fn symmetric_matmuls_keep_their_bits(cpus in any_cpus(), n in 1..900usize, i in 1..400usize) {
        let x = narrow(&paint(n * i, 1009));
        let [tuned, plain] = cpus.map(|cpu| {
            let mut sums = bf16_nans(n * n);
            let out = ViewMut::from_slice(&mut sums, &[n, n]);
            let inp = View::from_slice(&x, &[n, i]);
            let args = matmul::Forward { out, inp, weight: inp, precision: Profile::Grid };
            matmul::forward(&cpu, args).unwrap();
            bits_of(&sums)
        });
        assert!(tuned == plain);
    }

    #[test]
    fn packed_matmuls_keep_their_bits(
        cpus in any_cpus(),
        (n, i, o) in (1..140usize, 1..600usize, 1..3300usize),
        usage in select(&[MatrixUsage::Matmul, MatrixUsage::Tied][..]),
    ) {
        let inp = narrow(&paint(n * i, 1009));
        let weight = narrow(&paint(o * i, 997));
        let [tuned, plain] = cpus.map(|cpu| {
            let weight = &pack_slice(&cpu, &weight, MatrixSpec { shape: [o, i], usage });
            let mut sums = narrow(&paint(n * o, 101));
            let out = ViewMut::from_slice(&mut sums, &[n, o]);
            let args = matmul::ForwardPacked { out, inp: View::from_slice(&inp, &[n, i]), weight };
            matmul::forward_packed_from(&cpu, args, AccumulatorInit::Existing).unwrap();
            bits_of(&sums)
        });
        assert!(tuned == plain);
    }

    #[test]
    fn attention_keeps_its_bits(
        cpus in any_cpus(),
        (short, long, kv_heads) in (1..100usize, 100..600usize, 1..4usize),
        precision in any_precision(),
    ) {
        let seq_len = short + long;
        let e = Extents { sequences: 1, seq_len, heads: 2 * kv_heads, kv_heads, head_dim: 16 };
        assert_same_bits(&cpus, &documents_case(e, precision, &[short, long]));
        let steps = [[0..short, 0..long], [short..short + 1, long..long + 1]];
        assert_same_bits(&cpus, &decode_case(e, precision, &steps));
    }
}
