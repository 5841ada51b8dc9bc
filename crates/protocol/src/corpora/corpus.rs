//! One corpus: its name, its owner, its weight and its visibility.

use std::fmt;
use std::ops::RangeInclusive;

use borsh::{BorshDeserialize, BorshSerialize};
use serde::{Deserialize, Serialize};

use crate::{BlobRef, DataSource, Member, RulesError, Seat};

/// A corpus that every member can read.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct PublicCorpus {
    /// It differs only from the owner's other names, so no member can take a name from another.
    pub name: String,
    /// The member that has offered it, and is paid when it is trained on.
    pub owner: Seat,
    pub weight: CorpusWeight,
    /// The index of its files.
    pub bundle: BlobRef,
    /// As its owner states it. Voters compare it with the files.
    pub size: CorpusSize,
    /// As its owner states it, if it does.
    pub license: Option<String>,
}

/// The size of a corpus.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize,
)]
pub struct CorpusSize {
    /// Its tokens, with the federation's tokenizer.
    pub tokens: u64,
    /// The bytes that they stand for. Those of a large corpus are estimated from a sample.
    pub text_bytes: u64,
}

/// How often a corpus is sampled, relative to the others, in millionths. It is stored as a number.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
)]
#[serde(try_from = "f64", into = "f64")]
pub struct CorpusWeight(pub u32);

/// Who can read a corpus.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Visibility {
    /// Every member has it, and all but the private members train on it.
    Public,
    /// Only its owner has it. The others know nothing of it but that it exists.
    Private,
}

/// What all members know of a corpus.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CorpusEntry {
    /// Two owners may use the same name. A private corpus is `private-SEAT`, and one of a
    /// federation without names is `dataset-HASH`.
    pub name: String,
    /// It may have left.
    pub owner: Seat,
    /// Relative to the other public corpora. For a private one, its owner's shares.
    pub weight: CorpusWeight,
    /// Who can read it.
    pub visibility: Visibility,
    /// The index of its files, if it is public.
    pub bundle: Option<BlobRef>,
    /// `None` if it is private, or the federation has no names.
    pub size: Option<CorpusSize>,
    /// As its owner states it, if it does. This may be any text.
    pub license: Option<String>,
}

impl PublicCorpus {
    /// The owner of a corpus that a federation has inherited from somebody who is no member of it.
    /// No member ever gets this seat.
    pub const NO_OWNER: Seat = Seat(u32::MAX);
    /// The longest name, in bytes.
    pub const MAX_NAME_BYTES: usize = 64;
    /// The longest license, in bytes.
    pub const MAX_LICENSE_BYTES: usize = 200;

    /// Checks a name. It appears in commands and on every member's terminal.
    pub fn check_name(name: &str) -> Result<(), RulesError> {
        let is_plain = (1..=Self::MAX_NAME_BYTES).contains(&name.len())
            && name.starts_with(Self::is_letter)
            && name.chars().all(|c| Self::is_letter(c) || "-_.".contains(c));
        let seat = name.strip_prefix(PRIVATE_PREFIX).and_then(|rest| rest.parse::<u32>().ok());
        if is_plain && seat.is_none() {
            return Ok(());
        }
        Err(RulesError::Invalid(
            "the name of a corpus has 1 to 64 bytes of letters, digits, `-`, `_`, `.`, begins with \
             a letter or a digit, and is not private-N",
        ))
    }

    /// Whether a name may begin with `c`. This must not depend on the version of Unicode, so beyond
    /// ASCII, all count that are visible and no general punctuation.
    pub fn is_letter(c: char) -> bool {
        let is_space_or_sign =
            matches!(c, '\0'..='\u{bf}' | '\u{1680}' | '\u{2000}'..='\u{2bff}' | '\u{3000}');
        c.is_ascii_alphanumeric() || !is_space_or_sign && !is_invisible(c)
    }

    /// Checks a license, which must not move the cursor, break the line or reorder the text.
    pub fn check_license(license: &str) -> Result<(), RulesError> {
        if (1..=Self::MAX_LICENSE_BYTES).contains(&license.len()) && !license.contains(is_invisible)
        {
            return Ok(());
        }
        Err(RulesError::Invalid("a license is one line of visible text, with 1 to 200 bytes"))
    }

    pub(super) fn check(&self) -> Result<(), RulesError> {
        Self::check_name(&self.name)?;
        self.license.as_deref().map_or(Ok(()), Self::check_license)?;
        if self.weight == CorpusWeight::ZERO || self.size.tokens == 0 {
            return Err(RulesError::Invalid("a corpus has tokens, and a weight above 0"));
        }
        Ok(())
    }
}

impl CorpusSize {
    /// The more bytes a token stands for, the better the tokenizer fits the text.
    pub fn bytes_per_token(self) -> f64 {
        self.text_bytes as f64 / self.tokens.max(1) as f64
    }
}

impl CorpusWeight {
    /// The weight that removes a corpus.
    pub const ZERO: Self = Self(0);
    /// The default.
    pub const ONE: Self = Self(1_000_000);
    /// The weights above zero.
    pub const RANGE: RangeInclusive<f64> = 1e-6..=4096.0;

    /// As a number.
    pub fn get(self) -> f64 {
        f64::from(self.0) / f64::from(Self::ONE.0)
    }
}

impl TryFrom<f64> for CorpusWeight {
    type Error = RulesError;

    fn try_from(weight: f64) -> Result<Self, RulesError> {
        if weight == 0.0 || Self::RANGE.contains(&weight) {
            return Ok(Self((weight * f64::from(Self::ONE.0)).round() as u32));
        }
        Err(RulesError::Invalid("the weight of a corpus is a number from 0.000001 to 4096"))
    }
}

impl From<CorpusWeight> for f64 {
    fn from(weight: CorpusWeight) -> Self {
        weight.get()
    }
}

impl fmt::Display for CorpusWeight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.get().fmt(f)
    }
}

impl CorpusEntry {
    pub(super) fn from_public(corpus: &PublicCorpus) -> Self {
        let PublicCorpus { name, owner, weight, bundle, size, license } = corpus.clone();
        let visibility = Visibility::Public;
        Self { name, owner, weight, visibility, bundle: Some(bundle), size: Some(size), license }
    }

    /// Weights above the range are divided by `unit`, as are all others of their mixture.
    pub(super) fn from_source(source: &DataSource, unit: u64) -> Self {
        let weight = u64::from(source.weight) * u64::from(CorpusWeight::ONE.0) / unit;
        Self {
            name: format!("dataset-{:.8}", source.bundle.hash.to_string()),
            owner: source.contributor,
            weight: CorpusWeight(weight.clamp(1, u32::MAX.into()) as u32),
            visibility: Visibility::Public,
            bundle: Some(source.bundle),
            size: None,
            license: None,
        }
    }

    pub(super) fn from_private_member(member: &Member) -> Self {
        Self {
            name: format!("{PRIVATE_PREFIX}{}", member.seat.0),
            owner: member.seat,
            weight: CorpusWeight(CorpusWeight::ONE.0.saturating_mul(member.grant.shares.into())),
            visibility: Visibility::Private,
            bundle: None,
            size: None,
            license: None,
        }
    }
}

fn is_invisible(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}')
        || matches!(c, '\u{2060}'..='\u{206f}' | '\u{feff}')
}

const PRIVATE_PREFIX: &str = "private-";
