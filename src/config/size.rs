//! Turns a model size such as `tiny` or `30m` into settings.

use neuroshard_base::diagnostic::Diagnose;
use neuroshard_train::model::{self, Dims, PRESETS};

/// A size that is neither a preset nor a usable number of parameters.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "use a number of parameters from 1m to 500b, such as 30m, or a preset: {}",
    PRESETS.iter().map(|preset| preset.name).collect::<Vec<_>>().join(", ")
)]
pub(crate) struct InvalidSize;

impl Diagnose for InvalidSize {}

/// The overrides (`model.key=value`) for a preset, or for a number of parameters such as `30m`.
///
/// A number selects a preset that is within 10% of it, and otherwise a shape with the proportions
/// of the nearest preset. It assumes that preset's vocabulary, which a dataset may change.
pub(crate) fn parse_size(text: &str) -> Result<Vec<String>, InvalidSize> {
    if let Some(preset) = PRESETS.iter().find(|preset| preset.name.eq_ignore_ascii_case(text)) {
        return Ok(vec![format!("model.preset={}", preset.name)]);
    }
    let count = parse_count(text).filter(|count| PARAMETERS.contains(count)).ok_or(InvalidSize)?;
    let distance = |dims: &Dims| log_distance(dims.parameters() as f64, count as f64);
    let (name, preset) = PRESETS
        .iter()
        .filter_map(|preset| Some((preset.name, preset_dims(preset.name)?)))
        .min_by(|(_, a), (_, b)| distance(a).total_cmp(&distance(b)))
        .ok_or(InvalidSize)?;
    let mut overrides = vec![format!("model.preset={name}")];
    if distance(&preset) > PRESET_TOLERANCE {
        overrides.extend(shape_settings(&shape_near(count, &preset)));
    }
    Ok(overrides)
}

/// The overrides that give a model the shape of `dims`.
pub(crate) fn shape_settings(dims: &Dims) -> Vec<String> {
    let sizes = [
        ("width", dims.width),
        ("layers", dims.layers),
        ("heads", dims.heads),
        ("kv_heads", dims.kv_heads),
        ("head_dim", dims.head_dim),
        ("ffn", dims.ffn),
    ];
    sizes.map(|(key, value)| format!("model.{key}={value}")).into()
}

/// A count of 1 or more, such as `300`, `20k`, `125M`, `1.5B`, `2T` or `1e9`.
pub(crate) fn parse_count(text: &str) -> Option<u64> {
    let text = text.trim().to_ascii_lowercase();
    let scaled = SUFFIXES.iter().find_map(|(end, scale)| Some((text.strip_suffix(*end)?, *scale)));
    let (number, scale) = scaled.unwrap_or((&text, 1.0));
    let count = number.parse::<f64>().ok()? * scale;
    (1.0..u64::MAX as f64).contains(&count).then_some(count.round() as u64)
}

/// The name of the preset whose blocks have the shape of `dims`, if there is one.
pub(crate) fn preset_name(dims: &Dims) -> Option<&'static str> {
    let shape = |it: &Dims| [it.width, it.layers, it.heads, it.kv_heads, it.head_dim, it.ffn];
    let mut names = PRESETS.iter().map(|preset| preset.name);
    names.find(|name| preset_dims(name).is_some_and(|preset| shape(&preset) == shape(dims)))
}

pub(super) fn preset_dims(name: &str) -> Option<Dims> {
    model::Config { preset: Some(name.to_owned()), ..model::Config::default() }.dims().ok()
}

/// A shape with about `count` parameters, whose ratio of width to depth is close to `preset`'s.
fn shape_near(count: u64, preset: &Dims) -> Dims {
    let aspect = |dims: &Dims| dims.width as f64 / dims.layers as f64;
    let cost = |dims: &Dims| {
        COUNT_WEIGHT * log_distance(dims.parameters() as f64, count as f64)
            + log_distance(aspect(dims), aspect(preset))
    };
    let group = preset.heads / preset.kv_heads;
    let with_heads = |(heads, kv_heads): (usize, usize)| {
        let width = heads * preset.head_dim;
        let ffn = (8 * width / 3).next_multiple_of(32);
        let one = Dims { width, layers: 1, heads, kv_heads, ffn, ..*preset };
        let more = count.saturating_sub(one.parameters()) as f64 / one.block_parameters() as f64;
        Dims { layers: 1 + more.round() as usize, ..one }
    };
    let grouped = (1..=2 * preset.kv_heads).map(|kv_heads| (group * kv_heads, kv_heads));
    let shapes = grouped.chain(NARROW_HEADS).map(with_heads);
    shapes.min_by(|a, b| cost(a).total_cmp(&cost(b))).unwrap_or(*preset)
}

/// The logarithm of the ratio of the larger number to the smaller. It is the same on all machines.
fn log_distance(a: f64, b: f64) -> f64 {
    libm::log(a / b).abs()
}

const PARAMETERS: std::ops::RangeInclusive<u64> = 1_000_000..=500_000_000_000;
const PRESET_TOLERANCE: f64 = 0.1;
/// Heads and key/value heads for the smallest models, whose widths would otherwise be too coarse.
const NARROW_HEADS: [(usize, usize); 2] = [(2, 1), (4, 2)];
/// How much more the number of parameters matters than the proportions.
const COUNT_WEIGHT: f64 = 8.0;
const SUFFIXES: [(char, f64); 4] = [('k', 1e3), ('m', 1e6), ('b', 1e9), ('t', 1e12)];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::RunConfig;

    #[test]
    fn counts_have_suffixes() {
        let counts = ["300", "20k", "125M", "1.5B", "2t", "1e9"].map(parse_count);
        let expected = [300, 20_000, 125_000_000, 1_500_000_000, 2_000_000_000_000, 1_000_000_000];
        assert_eq!(counts, expected.map(Some));
        for text in ["", "m", "0", "-5k", "0.5", "nan", "inf", "1e30", "20MB"] {
            assert_eq!(parse_count(text), None, "{text}");
        }
    }

    #[test]
    fn a_count_near_a_preset_selects_it() {
        for (text, name) in [("tiny", "tiny"), ("125M", "125m"), ("4m", "nano"), ("7e9", "7b")] {
            assert_eq!(parse_size(text).unwrap(), [format!("model.preset={name}")]);
        }
        for text in ["huge", "30", "900k", "1t"] {
            assert_eq!(parse_size(text), Err(InvalidSize), "{text}");
        }
    }

    #[test]
    fn other_counts_get_a_valid_shape_nearby() {
        let mut count = 1e6;
        while count < 500e9 {
            let overrides = parse_size(&format!("{count}")).unwrap();
            let dims = RunConfig::load(None, &overrides).unwrap().model.dims().unwrap();
            let ratio = dims.parameters() as f64 / count;
            assert!((0.89..1.11).contains(&ratio), "{count}: {dims:?}");
            assert!(dims.layers >= 2 && dims.width >= 8 * dims.layers, "{count}: {dims:?}");
            assert_eq!(preset_name(&dims).is_some(), overrides.len() == 1, "{count}: {dims:?}");
            count *= 1.3;
        }
    }
}
