//! An unbounded sequence of model sizes, each of which can be grown from the previous one.

use super::config::Dims;
use super::growth::Growth;

impl Dims {
    /// The next larger model. Layers grow first, since depth gains most (Du et al. 2024,
    /// arXiv:2405.15319), then feed-forward units and heads, then width. A step at most roughly
    /// doubles the block weights.
    ///
    /// The sequence passes through models with one head per `head_dim` of width, and a
    /// feed-forward width of 8/3 of the width. As in published models, they have one layer per 64
    /// of width up to 1,024, and one more per 128 beyond that. Other shapes converge to it.
    pub fn next_larger(&self) -> Self {
        let group = self.heads / self.kv_heads;
        let unit = group * self.head_dim;
        // A third more, in whole groups of heads.
        let width = (self.width / unit + (self.width / unit / 3).max(1)) * unit;
        let layers = (width / 64).min(8 + width / 128).max(MIN_LAYERS);
        let heads = width / self.head_dim;
        let ffn = (8 * width / 3).next_multiple_of(FFN_MULTIPLE);
        if self.layers < layers {
            return Self { layers: layers.min(2 * self.layers), ..*self };
        }
        if self.ffn < ffn || self.heads < heads {
            let ffn = ffn.max(self.ffn);
            let heads = heads.max(self.heads);
            return Self { ffn, heads, kv_heads: heads / group, ..*self };
        }
        Self { width, norm_eps: Growth::norm_eps(self, width), ..*self }
    }

    /// The sizes that follow this one, as far as anybody could train them.
    pub fn larger_sizes(&self) -> impl Iterator<Item = Self> + use<> {
        let sizes = std::iter::successors(Some(*self), |dims| Some(dims.next_larger()));
        sizes.take_while(|dims| dims.parameters() <= MAX_PARAMETERS).skip(1)
    }
}

const MAX_PARAMETERS: u64 = 500_000_000_000;
/// Fewer layers learn little, however wide they are.
const MIN_LAYERS: usize = 4;
/// Matmuls are fastest with whole tiles.
const FFN_MULTIPLE: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;

    #[test]
    fn sizes_range_from_a_million_weights_past_all_presets() {
        let config = |preset: &str| Config { preset: Some(preset.into()), ..Config::default() };
        for preset in ["nano", "125m"] {
            let mut dims = Dims { vocab: 256, ..config(preset).dims().unwrap() };
            let mut steps = 0;
            while dims.parameters() < 200_000_000_000 {
                let next = dims.next_larger();
                Growth::new(dims, next, 0).unwrap();
                let factor = next.parameters() as f64 / dims.parameters() as f64;
                assert!((1.05..2.2).contains(&factor), "{dims:?} to {next:?}: {factor}");
                dims = next;
                steps += 1;
            }
            assert!(steps < 60, "{steps} steps from {preset}");
        }
    }

    /// The bounds are those of GPT-2, OPT, Llama 2 and 3, and Gemma.
    #[test]
    fn sizes_from_125m_have_the_proportions_of_published_models() {
        let first = Config { preset: Some("125m".into()), ..Config::default() }.dims().unwrap();
        for dims in first.larger_sizes() {
            let width = dims.width as f64;
            let least_aspect = if dims.parameters() < 7_000_000_000 { 48.0 } else { 80.0 };
            assert!((least_aspect..=128.0).contains(&(width / dims.layers as f64)), "{dims:?}");
            assert!((2.66..3.6).contains(&(dims.ffn as f64 / width)), "{dims:?}");
            assert!((1.0..1.34).contains(&(dims.heads_width() as f64 / width)), "{dims:?}");
            assert_eq!((dims.head_dim, dims.heads), (64, 3 * dims.kv_heads));
        }
    }
}
