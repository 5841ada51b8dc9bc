//! Bits of outer steps, computed once by another program that rounds every operation by itself
//! (docs/internals/arithmetic.md, section 17).

use neuroshard_diloco::outer::{Config, OuterState, Settings};

const WEIGHTS: [f32; 6] = [1.0, -0.7, 0.33, 1e-3, 123.456, -5e3];
const AGGREGATES: [[f32; 6]; 3] = [
    [0.1, -0.2, 0.3, 1e-8, 7.0, -1e4],
    [0.3, 0.1, -0.7, 2e-6, -3.3, 450.0],
    [-0.9, 0.6, 0.01, -5e-7, 0.77, 8e3],
];

/// The momentum, and the weights after three steps.
const ROWS: [(f64, [u32; 6]); 2] = [
    (0.9, [0x3fb18ec9, 0xbf9a6613, 0x3f6c230e, 0x3a82a8a2, 0x42dfae8b, 0x45ecdacd]),
    (0.0, [0x3faccccd, 0xbf866666, 0x3f1a5e35, 0x3a82eef7, 0x42f0a76c, 0xc574b000]),
];

#[test]
fn outer_steps_match_their_golden_hashes() {
    for (momentum, weights) in ROWS {
        let config = Config { lr: 0.7, momentum: Some(momentum), ..Config::default() };
        let settings = Settings::new(&config).unwrap();
        let mut outer = OuterState::new(&settings, WEIGHTS.to_vec());
        for aggregate in AGGREGATES {
            outer.step(settings.rates(0, 3, [1]), 2, &aggregate[2..]);
            outer.step(settings.rates(0, 3, [1]), 0, &aggregate[..2]);
        }
        let got: Vec<u32> = outer.weights.iter().map(|w| w.to_bits()).collect();
        assert_eq!(got, weights, "momentum {momentum}");
    }
}
