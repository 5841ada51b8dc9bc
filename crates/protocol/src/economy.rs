//! NEURO: its unit, and the constants of a federation's economy.

use std::fmt;
use std::str::FromStr;

use borsh::{BorshDeserialize, BorshSerialize};
use schemars::JsonSchema;
use serde::de::Visitor;
use serde::{Deserialize, Deserializer, Serialize, de};
use thiserror::Error;

/// One NEURO. Every amount is a whole number of atoms.
pub const ATOMS_PER_NEURO: u64 = 1000;
/// The largest `dataset_percent`.
pub const MAX_DATASET_PERCENT: u8 = 50;
/// The maximum supply, in atoms.
pub const MAX_SUPPLY: u64 = 1 << 63;

/// An amount of NEURO, in atoms. Text form: NEURO as a decimal number, such as `1.25`.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
)]
#[serde(into = "String")]
pub struct Amount(pub u64);

impl Amount {
    /// Whether it is no NEURO at all.
    pub fn is_zero(&self) -> bool {
        self.0 == 0
    }
}

/// A text that is not a valid amount.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "{text:?} is not an amount of NEURO; expected a decimal such as 0.25, with at most 3 decimal \
     places"
)]
pub struct AmountParseError {
    text: String,
}

/// What a federation pays, and for what. Members with more than two thirds of the votes can change
/// it.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
    JsonSchema,
)]
#[serde(deny_unknown_fields, default)]
pub struct Economy {
    /// Reward in NEURO for a round with one batch per inner step. More batches earn more.
    #[schemars(with = "String")]
    pub round_pay: Amount,
    /// Reward in NEURO per round for confirming snapshots of the outer state. The validators share
    /// it by their votes.
    #[schemars(with = "String")]
    pub uptime_pay: Amount,
    /// What the contributors of the datasets earn together, as a percentage of the training reward
    /// for the same tokens. At most 50.
    pub dataset_percent: u8,
    /// The transfer fee in NEURO, which is burnt.
    #[schemars(with = "String")]
    pub transfer_fee: Amount,
}

impl Default for Economy {
    fn default() -> Self {
        Self {
            // Volunteers share a capped weight. Thirty of them beside one member still earn a
            // whole NEURO for each update.
            round_pay: Amount(100 * ATOMS_PER_NEURO),
            uptime_pay: Amount(10 * ATOMS_PER_NEURO),
            dataset_percent: 10,
            transfer_fee: Amount(10 * ATOMS_PER_NEURO),
        }
    }
}

impl Economy {
    /// Its keys and values, as in a genesis file.
    pub fn values(&self) -> [(&'static str, String); 4] {
        [
            ("round_pay", self.round_pay.to_string()),
            ("uptime_pay", self.uptime_pay.to_string()),
            ("dataset_percent", self.dataset_percent.to_string()),
            ("transfer_fee", self.transfer_fee.to_string()),
        ]
    }
}

/// `amount · part / whole`, rounded down.
pub(crate) fn share(amount: u64, part: u64, whole: u64) -> u64 {
    let share = u128::from(amount) * u128::from(part) / u128::from(whole.max(1));
    u64::try_from(share).unwrap_or(u64::MAX)
}

impl fmt::Display for Amount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let whole = self.0 / ATOMS_PER_NEURO;
        let rest = self.0 % ATOMS_PER_NEURO;
        match rest {
            0 => f.pad(&whole.to_string()),
            _ => f.pad(format!("{whole}.{rest:0DIGITS$}").trim_end_matches('0')),
        }
    }
}

impl FromStr for Amount {
    type Err = AmountParseError;

    fn from_str(text: &str) -> Result<Self, AmountParseError> {
        let parse = || {
            let (whole, rest) = text.split_once('.').unwrap_or((text, "0"));
            let is_number = |digits: &str| {
                !digits.is_empty() && digits.bytes().all(|digit| digit.is_ascii_digit())
            };
            if !is_number(whole) || !is_number(rest) || rest.len() > DIGITS {
                return None;
            }
            let atoms: u64 = format!("{rest:0<DIGITS$}").parse().ok()?;
            whole.parse::<u64>().ok()?.checked_mul(ATOMS_PER_NEURO)?.checked_add(atoms).map(Self)
        };
        parse().ok_or_else(|| AmountParseError { text: text.to_owned() })
    }
}

const DIGITS: usize = ATOMS_PER_NEURO.ilog10() as usize;

/// Accepts a string or a number.
impl<'de> Deserialize<'de> for Amount {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct AmountVisitor;

        impl Visitor<'_> for AmountVisitor {
            type Value = Amount;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an amount of NEURO, such as \"0.25\"")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Amount, E> {
                text.parse().map_err(E::custom)
            }

            fn visit_i64<E: de::Error>(self, number: i64) -> Result<Amount, E> {
                self.visit_str(&number.to_string())
            }

            fn visit_u64<E: de::Error>(self, number: u64) -> Result<Amount, E> {
                self.visit_str(&number.to_string())
            }

            fn visit_f64<E: de::Error>(self, number: f64) -> Result<Amount, E> {
                // The shortest decimal that round-trips, which is what the user wrote.
                self.visit_str(&number.to_string())
            }
        }

        deserializer.deserialize_any(AmountVisitor)
    }
}

impl From<Amount> for String {
    fn from(amount: Amount) -> Self {
        amount.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_pay_is_whole_and_a_large_run_stays_far_below_the_maximum_supply() {
        let round_pay = Economy::default().round_pay.0;
        assert!(round_pay / 100 >= ATOMS_PER_NEURO);
        // Pay follows the rounds, not the size of the model: 15T tokens in tiny rounds of 30 steps
        // of 2048 tokens, with a model that has grown a thousandfold.
        let updates = 15_000_000_000_000 / (30 * 2048);
        let training = share(updates * round_pay, 1000, 1);
        // Audits, datasets and uptime add less than twice as much.
        assert!(3 * training < MAX_SUPPLY / 100);
    }

    #[test]
    fn amounts_format_and_parse_exactly() {
        for (text, atoms) in [
            ("0", 0),
            ("0.001", 1),
            ("1", ATOMS_PER_NEURO),
            ("1.25", ATOMS_PER_NEURO / 4 * 5),
            ("18446744073709551.615", u64::MAX),
        ] {
            assert_eq!(text.parse(), Ok(Amount(atoms)), "{text}");
            assert_eq!(Amount(atoms).to_string(), text);
        }
        assert_eq!("007.10".parse(), Ok(Amount(7100)));
        for wrong in [
            "",
            ".",
            "1.",
            ".5",
            "-1",
            "+1",
            "1e3",
            "1,5",
            " 1",
            "0.0001",
            "18446744073709551.616",
            "١",
        ] {
            let error = wrong.parse::<Amount>().unwrap_err().to_string();
            assert!(error.contains("not an amount"), "{wrong}: {error}");
        }
    }
}
