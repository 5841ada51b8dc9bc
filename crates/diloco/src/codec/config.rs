//! The `[codec]` table.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::dense::Dense;
use super::e3m0::E3m0;
use super::int8::Int8;
use super::sign::Sign;
use super::top_k::TopK;
use super::{CHUNK, Codec};
use crate::validation::ValidationErrors;

/// `[codec]`: how updates are compressed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// The codec.
    pub kind: CodecKind,
    /// Number of elements that `top_k` keeps per chunk of 4,096; 1 to 4096.
    pub k: usize,
}

impl Default for Config {
    fn default() -> Self {
        Self { kind: CodecKind::default(), k: 64 }
    }
}

/// The codecs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum CodecKind {
    /// Dense, rounded to 24 bits relative to the chunk's largest magnitude: 32 bits per element.
    F32,
    /// Dense, with 8 significant bits: 16 bits per element.
    Bf16,
    /// Dense, quantized to 8-bit integers: 8 bits per element.
    Int8,
    /// Dense, quantized to zero or one of seven signed powers of two: 4 bits per element.
    E3m0,
    /// Signs only: 1 bit per element.
    #[default]
    Sign,
    /// Top-k sparsification per 4,096 elements, with 2-bit values: under 0.15 bits per element for
    /// `k` = 64.
    TopK,
}

impl CodecKind {
    /// The codec's number in the header of an update.
    pub(super) fn number(self) -> u8 {
        match self {
            Self::F32 => 0,
            Self::Bf16 => 1,
            Self::Int8 => 2,
            Self::E3m0 => 3,
            Self::Sign => 4,
            Self::TopK => 5,
        }
    }
}

impl Config {
    /// Creates the codec. Invalid parameters are an error.
    pub fn codec(&self) -> Result<Box<dyn Codec>, ValidationErrors> {
        if !(1..=CHUNK).contains(&self.k) {
            let why =
                format!("{} of every {CHUNK} elements; it must be between 1 and {CHUNK}", self.k);
            return Err(ValidationErrors::single("codec.k", why));
        }
        Ok(match self.kind {
            CodecKind::F32 => Box::new(Dense::<4>),
            CodecKind::Bf16 => Box::new(Dense::<2>),
            CodecKind::Int8 => Box::new(Int8),
            CodecKind::E3m0 => Box::new(E3m0),
            CodecKind::Sign => Box::new(Sign),
            CodecKind::TopK => Box::new(TopK::new(self.k as u16)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_gives_its_codec_or_says_what_is_wrong() {
        let codec = |text: &str| toml::from_str::<Config>(text).expect("a table").codec();
        for (kind, number) in
            [("f32", 0), ("bf16", 1), ("int8", 2), ("e3m0", 3), ("sign", 4), ("top_k", 5)]
        {
            let codec = codec(&format!("kind = \"{kind}\"")).expect("a codec");
            assert_eq!(codec.spec()[0], number);
            assert!(codec.spec().len() <= 32);
        }
        assert_eq!(codec("").expect("the default").spec(), [4]);
        assert_eq!(codec("kind = 'top_k'").expect("the default k").spec(), [5, 64, 0]);
        assert_eq!(codec("kind = 'top_k'\nk = 4096").expect("all").spec(), [5, 0, 16]);
        for k in [0, 4097] {
            let error = codec(&format!("k = {k}")).expect_err("beyond the bounds").to_string();
            assert!(
                error.starts_with("codec.k: ") && error.contains("between 1 and 4096"),
                "{error}"
            );
        }
        assert!(toml::from_str::<Config>("kind = \"top-k\"").is_err());
        assert!(toml::from_str::<Config>("kinds = \"f32\"").is_err());
    }
}
