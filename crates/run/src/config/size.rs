//! `model.size`: a size such as `tiny` or `30m`, and the settings that it stands for.

use neuroshard_base::diagnostic::Diagnose;
use neuroshard_model as model;
use neuroshard_model::{Dims, PRESETS};
use schemars::JsonSchema;
use serde::Deserialize;

use super::Layer;

pub(super) const KEY: &str = "model.size";
pub(super) const PRESET: &str = "model.preset";

/// The key of `[model]` that only a request has, so that no stored model depends on this file.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[allow(dead_code, reason = "a layer replaces it before it is read")]
pub(super) struct Size {
    /// A number of parameters, such as `"30m"`, or a preset. It stands for `preset` and those of
    /// the next six keys that are not set beside it. Default: one that suits the text and the
    /// machine.
    #[schemars(extend("replaces" = [
        "model.preset", "model.width", "model.layers", "model.heads", "model.kv_heads",
        "model.head_dim", "model.ffn"
    ]))]
    size: Option<String>,
}

/// A size that is neither a preset nor a usable number of parameters.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "use a number of parameters from 1m to 500b, such as 30m, or a preset: {}",
    PRESETS.iter().map(|preset| preset.name).collect::<Vec<_>>().join(", ")
)]
pub struct InvalidSize;

impl Diagnose for InvalidSize {}

/// The settings for a preset, or for a number of parameters such as `30m`.
///
/// A number selects a preset that is within 10% of it, and otherwise a shape with the proportions
/// of the nearest preset. It assumes that preset's vocabulary, which a dataset may change.
pub fn size_settings(text: &str) -> Result<Layer, InvalidSize> {
    let mut settings = Layer::default();
    if let Some(preset) = PRESETS.iter().find(|preset| preset.name.eq_ignore_ascii_case(text)) {
        settings.insert(PRESET, preset.name);
        return Ok(settings);
    }
    let count = parse_count(text).filter(|count| PARAMETERS.contains(count)).ok_or(InvalidSize)?;
    let distance = |dims: &Dims| log_distance(dims.parameters() as f64, count as f64);
    let (name, preset) = PRESETS
        .iter()
        .filter_map(|preset| Some((preset.name, preset_dims(preset.name)?)))
        .min_by(|(_, a), (_, b)| distance(a).total_cmp(&distance(b)))
        .ok_or(InvalidSize)?;
    settings.insert(PRESET, name);
    if distance(&preset) > PRESET_TOLERANCE {
        let shape = shape_of(&shape_near(count, &preset));
        settings.insert_table("model", &shape).map_err(|_| InvalidSize)?;
    }
    Ok(settings)
}

/// The keys that give a model the shape of `dims`.
pub(crate) fn shape_of(dims: &Dims) -> model::Config {
    let model::Config { width, layers, heads, kv_heads, head_dim, ffn, .. } =
        model::Config::of_dims(dims);
    model::Config { width, layers, heads, kv_heads, head_dim, ffn, ..model::Config::default() }
}

/// The value that `key` has in a `layer` that leaves it out, if repeating that changes nothing.
pub(super) fn implied_text(key: &str, layer: &Layer) -> Option<String> {
    (key == PRESET && !layer.has(KEY)).then(|| PRESETS[0].name.to_owned())
}

/// A count of 1 or more, such as `300`, `20k`, `125M`, `1.5B`, `2T` or `1e9`.
pub fn parse_count(text: &str) -> Option<u64> {
    let text = text.trim().to_ascii_lowercase();
    let scaled = SUFFIXES.iter().find_map(|(end, scale)| Some((text.strip_suffix(*end)?, *scale)));
    let (number, scale) = scaled.unwrap_or((&text, 1.0));
    let count = number.parse::<f64>().ok()? * scale;
    (1.0..u64::MAX as f64).contains(&count).then_some(count.round() as u64)
}

/// The name of the preset whose blocks have the shape of `dims`, if there is one.
pub fn preset_name(dims: &Dims) -> Option<&'static str> {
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
            let settings = size_settings(text).unwrap();
            assert_eq!((settings.text(PRESET).unwrap(), settings.keys().len()), (name.into(), 1));
        }
        for text in ["huge", "30", "900k", "1t"] {
            assert_eq!(size_settings(text).err(), Some(InvalidSize), "{text}");
        }
    }

    #[test]
    fn a_size_replaces_the_shape_below_it_and_yields_to_keys_beside_or_above_it() {
        let dims = |file: &str, sets: &[&str]| {
            let sets = Vec::from_iter(sets.iter().map(ToString::to_string));
            RunConfig::from_text("run.toml", file, &sets).map(|it| it.model.dims().unwrap())
        };
        let small = dims("model.size = '1m'", &[]).unwrap();
        assert_eq!(dims("model.layers = 40", &["model.size=1e6"]).unwrap(), small);
        for set in ["model.size=nano", "model.size=4m", "model.preset=nano"] {
            assert_eq!(dims("model.size = '1m'", &[set]).ok(), preset_dims("nano"), "{set}");
        }
        let deep = Dims { layers: 9, ..small };
        assert_eq!(dims("model.size = '1m'", &["model.layers=9"]).unwrap(), deep);
        assert_eq!(dims("", &["model.layers=9", "model.size=1m"]).unwrap(), deep);
        for (file, words) in [
            ("\nmodel.size = 'huge'", "run.toml:2: model.size: use a number of parameters"),
            ("model = { size = '1m', preset = 'tiny' }", "decides the same thing"),
            ("model.sise = '1m'", "did you mean model.size?"),
        ] {
            let error = dims(file, &[]).unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        }
    }

    #[test]
    fn other_counts_get_a_valid_shape_nearby() {
        let mut count = 1e6;
        while count < 500e9 {
            let keys = size_settings(&count.to_string()).unwrap().keys();
            let overrides = [format!("model.size={count}")];
            let dims = RunConfig::load(None, &overrides).unwrap().model.dims().unwrap();
            let ratio = dims.parameters() as f64 / count;
            assert!((0.89..1.11).contains(&ratio), "{count}: {dims:?}");
            assert!(dims.layers >= 2 && dims.width >= 8 * dims.layers, "{count}: {dims:?}");
            assert_eq!(preset_name(&dims).is_some(), keys.len() == 1, "{count}: {dims:?}");
            count *= 1.3;
        }
    }
}
