//! Reads the fields of a JSON object, and the sampling settings among them.

use std::ops::RangeInclusive;

use neuroshard_model::Sampling;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// The fields of a JSON object, which are removed as they are read. A null counts as absent.
pub struct JsonFields {
    pub unread: Map<String, Value>,
    /// The names that were asked for.
    pub supported: Vec<&'static str>,
}

/// Why the fields cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum FieldError {
    /// The text is no JSON object, for this reason.
    #[error("{0}")]
    NoObject(String),
    /// The field with this name is not what the second says.
    #[error("`{0}`: {1}")]
    Invalid(&'static str, String),
}

impl JsonFields {
    /// Parses the JSON object in `body`.
    pub fn parse(body: &[u8]) -> Result<Self, FieldError> {
        match serde_json::from_slice(body) {
            Ok(Value::Object(mut unread)) => {
                unread.retain(|_, value| !value.is_null());
                Ok(Self { unread, supported: Vec::new() })
            }
            Ok(_) => Err(FieldError::NoObject("expected a JSON object".into())),
            Err(error) => Err(FieldError::NoObject(format!("not JSON: {error}"))),
        }
    }

    /// Removes and parses a field.
    pub fn take<T: DeserializeOwned>(
        &mut self,
        name: &'static str,
        wanted: &str,
    ) -> Result<Option<T>, FieldError> {
        self.supported.push(name);
        let value = self.unread.remove(name).map(serde_json::from_value).transpose();
        value.map_err(|_| FieldError::Invalid(name, wanted.to_owned()))
    }

    /// Removes a boolean.
    pub fn flag(&mut self, name: &'static str) -> Result<Option<bool>, FieldError> {
        self.take(name, "expected true or false")
    }

    /// Removes an integer in `range`, which may be written as `40.0`.
    pub fn integer(
        &mut self,
        name: &'static str,
        range: RangeInclusive<i64>,
    ) -> Result<Option<i64>, FieldError> {
        let wanted = match range.clone().into_inner() {
            (min, i64::MAX) => format!("expected an integer of at least {min}"),
            (min, max) => format!("expected an integer from {min} to {max}"),
        };
        match self.take::<f64>(name, &wanted)? {
            Some(x) if x.fract() != 0.0 || !range.contains(&(x as i64)) => {
                Err(FieldError::Invalid(name, wanted))
            }
            x => Ok(x.map(|x| x as i64)),
        }
    }

    /// Of the names that servers have for one setting, the first that is given.
    pub fn choose_alias(&self, names: &[&'static str]) -> &'static str {
        names.iter().find(|&&name| self.unread.contains_key(name)).unwrap_or(&names[0])
    }

    /// The sampling settings. Those that are missing are taken from `defaults`.
    pub fn sampling(&mut self, defaults: Sampling) -> Result<Sampling, FieldError> {
        let mut sampling = defaults;
        let do_sample = self.flag("do_sample")?;
        if do_sample == Some(true) && defaults.temperature == 0.0 {
            sampling.temperature = 1.0;
        }
        let repetition = self.choose_alias(&["repetition_penalty", "repeat_penalty", "rep_pen"]);
        for (name, setting) in [
            ("temperature", &mut sampling.temperature),
            ("top_p", &mut sampling.top_p),
            ("min_p", &mut sampling.min_p),
            (repetition, &mut sampling.repetition_penalty),
            ("frequency_penalty", &mut sampling.frequency_penalty),
            ("presence_penalty", &mut sampling.presence_penalty),
        ] {
            *setting = self.take(name, "expected a number")?.unwrap_or(*setting);
        }
        if let Some(top_k) = self.integer("top_k", -1..=i64::MAX)? {
            sampling.top_k = top_k.max(0) as usize;
        }
        if do_sample == Some(false) {
            sampling.temperature = 0.0;
        }
        // Some clients mean "no penalty" by 0, which as a divisor has no other meaning.
        if sampling.repetition_penalty == 0.0 {
            sampling.repetition_penalty = 1.0;
        }
        let name =
            self.choose_alias(&["repeat_last_n", "repetition_penalty_range", "rep_pen_range"]);
        // To llama.cpp, 0 means no tokens; to the others, all.
        let all = if name == "repeat_last_n" { -1 } else { 0 };
        let window = self.integer(name, -1..=i64::MAX)?.filter(|&window| window > all);
        sampling.penalty_window = window.filter(|_| sampling.has_penalty()).map(|n| n as usize);
        let Some((name, range)) = sampling.find_invalid() else { return Ok(sampling) };
        let why = format!("expected a number from {} to {}", range.start(), range.end());
        Err(FieldError::Invalid(name, why))
    }
}
