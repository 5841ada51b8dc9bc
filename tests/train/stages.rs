//! An even split of layers into pipeline stages, for tests that do not place by memory.

use std::ops::Range;

/// Divides `layers` layers into `stages` contiguous ranges, as evenly as possible. The longer
/// ranges come last, because the first stage has the most micro-batches in flight.
///
/// # Panics
/// If `stages` is 0 (a caller bug).
pub fn even_stages(layers: usize, stages: usize) -> Vec<Range<usize>> {
    assert!(stages > 0, "the number of stages is 0");
    let start = |stage: usize| layers * stage / stages;
    (0..stages).map(|stage| start(stage)..start(stage + 1)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stages_cover_all_layers_evenly() {
        for layers in 1..20 {
            for stages in 1..=layers {
                let all = even_stages(layers, stages);
                assert_eq!((all[0].start, all[stages - 1].end), (0, layers));
                assert!(
                    all.windows(2).all(|w| w[0].end == w[1].start && w[0].len() <= w[1].len() + 1)
                );
                assert!(
                    all.iter()
                        .all(|s| (layers / stages..=layers.div_ceil(stages)).contains(&s.len()))
                );
            }
        }
    }
}
