//! Checks that an opening is binding.

use borsh::{BorshDeserialize, BorshSerialize};

/// Asserts that no change of one byte and no truncation of a valid `opening` verifies to other
/// values. Returns its size in bytes.
pub fn assert_binding<O: BorshSerialize + BorshDeserialize, V: PartialEq>(
    opening: &O,
    verify: impl Fn(&O) -> Option<V>,
) -> usize {
    let check = |bytes: &[u8]| verify(&borsh::from_slice(bytes).ok()?);
    let mut bytes = borsh::to_vec(opening).unwrap();
    let expected = check(&bytes).expect("the opening is valid");
    for at in 0..bytes.len() {
        assert!(check(&bytes[..at]).is_none(), "cut at {at}");
        // The first turns a digit into another one, and the second makes a length huge.
        for bit in [1, 128] {
            bytes[at] ^= bit;
            assert!(check(&bytes).is_none_or(|values| values == expected), "byte {at}");
            bytes[at] ^= bit;
        }
    }
    bytes.len()
}
