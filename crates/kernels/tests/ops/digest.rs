//! BLAKE3 subtrees: merged, they must give the hash of all bytes that the crate computes.

use blake3::hazmat::{Mode, hash_derive_key_context, merge_subtrees_non_root, merge_subtrees_root};
use neuroshard_kernels::ops::digest::SUBTREE_BYTES;
use neuroshard_kernels::ops::{OpError, digest};
use neuroshard_kernels::tensor::{View, ViewMut};

use crate::{each_cpu, paint, refused};

const CONTEXT: &str = "NeuroShard 2026 test of subtrees";

#[test]
fn subtrees_make_up_the_hash() {
    let numbers = paint(3 * SUBTREE_BYTES / 4, 1009);
    let key = hash_derive_key_context(CONTEXT);
    let want = *blake3::Hasher::new_derive_key(CONTEXT)
        .update(bytemuck::cast_slice(&numbers))
        .finalize()
        .as_bytes();
    each_cpu(|cpu, name| {
        let mut values = [[0; 32]; 3];
        // In two calls, as if the tensor were divided among ranks.
        for (nth, range) in [(0, 0..1), (1, 1..3)] {
            let elements = SUBTREE_BYTES / 4;
            let part = &numbers[range.start * elements..range.end * elements];
            let args = digest::Subtrees {
                values: &mut values[range.clone()],
                inp: View::from_slice(part, &[part.len()]),
                key: &key,
                offset: (nth * SUBTREE_BYTES) as u64,
            };
            digest::subtrees(cpu, args).unwrap();
        }
        let mode = || Mode::DeriveKeyMaterial(&key);
        let left = merge_subtrees_non_root(&values[0], &values[1], mode());
        let root = merge_subtrees_root(&left, &values[2], mode());
        assert_eq!(*root.as_bytes(), want, "{name}");
    });
}

#[test]
fn invalid_subtree_ranges_are_rejected() {
    each_cpu(|cpu, _| {
        let numbers = vec![0.0f32; SUBTREE_BYTES / 4];
        let key = hash_derive_key_context(CONTEXT);
        let call = |values: usize, offset| {
            let mut values = vec![[0; 32]; values];
            let inp = View::from_slice(&numbers, &[numbers.len()]);
            digest::subtrees(cpu, digest::Subtrees { values: &mut values, inp, key: &key, offset })
        };
        let want = refused("digest::subtrees inp", &[2 * SUBTREE_BYTES], &[SUBTREE_BYTES]);
        assert_eq!(call(2, 0), want);
        assert!(matches!(call(1, 1024), Err(OpError::Extent { .. })));
    });
}

#[test]
fn checksums_add_the_squared_bit_patterns() {
    let numbers = paint(100_003, 1009);
    let rounded: Vec<_> = numbers.iter().copied().map(half::bf16::from_f32).collect();
    let of_numbers: u128 = numbers.iter().map(|x| u128::from(x.to_bits()).pow(2)).sum();
    let of_rounded: u128 = rounded.iter().map(|x| u128::from(x.to_bits()).pow(2)).sum();
    let wide = View::from_slice(&numbers, &[numbers.len()]);
    let narrow = View::from_slice(&rounded, &[numbers.len()]);
    let cases = [(wide, false, of_numbers), (wide, true, of_rounded), (narrow, false, of_rounded)];
    each_cpu(|cpu, name| {
        for (inp, as_bf16, want) in cases {
            let mut halves = [7u32, 0];
            let sum = ViewMut::from_slice(&mut halves, &[2]);
            digest::add_checksum(cpu, digest::Checksum { sum, inp, as_bf16 }).unwrap();
            assert_eq!(bytemuck::cast::<_, u64>(halves), (want + 7) as u64, "{name}");
        }
    });
}
