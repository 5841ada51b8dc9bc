//! Decides what is read from the records of each input: plain text, or chats.

use std::collections::BTreeSet;
use std::fmt;

use neuroshard_base::naming::named;
use rayon::prelude::*;
use serde::{Deserialize, Serialize};

use super::chat_record::{self, CHAT_FIELDS};
use super::{DEFAULT_FIELD, FileKind, Input, Missing};
use crate::{DataError, Options};

/// The fields of JSON records, or the columns of a table, that are read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Columns {
    /// This one has plain text. It may be nested, as in `meta.body`.
    Text(String),
    /// Each record is a chat in a standard layout, such as `messages` or Alpaca's.
    Chats,
    /// Each record is a chat of the question in the first, and the answer in the second.
    QuestionAndAnswer(String, String),
}

impl Columns {
    /// What `--field` means: chats for `messages` and its synonyms, and otherwise plain text.
    pub fn from_field(name: &str) -> Self {
        if CHAT_FIELDS.contains(&name) { Self::Chats } else { Self::Text(name.into()) }
    }

    /// Whether each record is a chat.
    pub fn are_chats(&self) -> bool {
        !matches!(self, Self::Text(_))
    }

    /// Whether the top-level field `name` may have an effect.
    pub(super) fn include(&self, name: &str) -> bool {
        match self {
            Self::Text(field) => name == field || field.split('.').next() == Some(name),
            Self::Chats => chat_record::is_chat_field(name),
            Self::QuestionAndAnswer(question, answer) => {
                name == question || name == answer || chat_record::accompanies_pair(name)
            }
        }
    }

    /// The same, if the standard fields may have any case.
    pub(super) fn include_in_any_case(&self, name: &str) -> bool {
        self.include(name) || self.are_chats() && self.include(&fold(name))
    }

    /// The columns `named`, or else those of chats or of a text, as they are spelled among `names`.
    pub(super) fn find(names: &BTreeSet<String>, named: Option<&Self>) -> Option<Self> {
        let find = |name: &str| spelling(names, name).cloned();
        match named {
            None => Self::find_chats(names).or_else(|| find(DEFAULT_FIELD).map(Self::Text)),
            Some(Self::Text(field)) => find(field).map(Self::Text),
            Some(Self::Chats) => {
                chat_record::is_chat(|name| find(name).is_some()).then_some(Self::Chats)
            }
            Some(Self::QuestionAndAnswer(question, answer)) => {
                Some(Self::QuestionAndAnswer(find(question)?, find(answer)?))
            }
        }
    }

    /// The first of its fields that is not among `names`.
    pub(super) fn first_missing(&self, names: &BTreeSet<String>) -> Option<&str> {
        let fields = match self {
            Self::Text(field) => vec![&field[..]],
            Self::Chats => vec![CHAT_FIELDS[0]],
            Self::QuestionAndAnswer(question, answer) => vec![&question[..], answer],
        };
        fields.into_iter().find(|field| spelling(names, field).is_none())
    }

    /// As [`Self::detect_chats`], in any case.
    fn find_chats(names: &BTreeSet<String>) -> Option<Self> {
        Self::find(names, Some(&Self::Chats)).or_else(|| Self::detect_chats(names))
    }

    /// The layout of chats whose records have the fields `names`, if it is a known one.
    pub(super) fn detect_chats(names: &BTreeSet<String>) -> Option<Self> {
        if chat_record::is_chat(|name| names.contains(name)) {
            return Some(Self::Chats);
        }
        let find = |known: &[&str]| {
            known.iter().find_map(|known| names.iter().find(|it| it.eq_ignore_ascii_case(known)))
        };
        Some(Self::QuestionAndAnswer(find(&QUESTIONS)?.clone(), find(&ANSWERS)?.clone()))
    }
}

/// The one of `names` that is `name`, or else that differs from it only in case and outer spaces.
pub(super) fn spelling<'a>(names: &'a BTreeSet<String>, name: &str) -> Option<&'a String> {
    names.get(name).or_else(|| names.iter().find(|it| is_same_name(it, name)))
}

pub(super) fn is_same_name(a: &str, b: &str) -> bool {
    let letters = |name| str::trim(name).chars().flat_map(char::to_lowercase);
    letters(a).eq(letters(b))
}

/// A name as the standard fields are spelled.
pub(super) fn fold(name: &str) -> String {
    name.trim().to_lowercase()
}

impl fmt::Display for Columns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(field) => write!(f, "the text in {field:?}"),
            Self::Chats => f.write_str("chats"),
            Self::QuestionAndAnswer(question, answer) => {
                write!(f, "chats, with the question in {question:?} and the answer in {answer:?}")
            }
        }
    }
}

/// Sets the columns of all `inputs`, of which all or none must be chats. Returns a warning if a
/// chat template was given for plain text.
pub(crate) fn choose_columns(
    inputs: &mut [Input],
    options: &Options,
    has_template: bool,
) -> Result<Option<String>, DataError> {
    let chosen: Vec<_> = inputs.par_iter().map(|it| it.choose(options, has_template)).collect();
    for (input, chosen) in inputs.iter_mut().zip(chosen) {
        input.columns = chosen?;
    }
    let wants_chats = options.text.columns.as_ref().is_some_and(Columns::are_chats);
    let first_with = |chats| inputs.iter().find(|input| input.has_chats() == chats);
    let (input, reason) = match (first_with(true), first_with(false)) {
        (_, Some(other)) if wants_chats => {
            (other, "only JSON, Parquet and CSV files can have chats".to_owned())
        }
        (Some(first), Some(other)) => {
            let reason = format!(
                "has chats, but {} does not; prepare them separately, and combine the datasets \
                 with data.mixture",
                other.path.display()
            );
            (first, reason)
        }
        (None, _) if options.chat_template.is_some() && options.text.columns.is_none() => {
            let warn = |input: &Input| {
                format!(
                    "{} has no chats for {template}, and is read as plain text; name them \
                     with {columns}, or confirm with {field} {DEFAULT_FIELD}",
                    input.name,
                    template = named("chat_template"),
                    columns = named("Columns::QuestionAndAnswer"),
                    field = named("Columns::Text")
                )
            };
            return Ok(inputs.iter().find(|input| input.columns.is_some()).map(warn));
        }
        _ => return Ok(None),
    };
    Err(DataError::Input { path: input.path.clone(), reason })
}

impl Input {
    /// Its columns. It refuses to guess where a model for chats would learn without a loss mask.
    fn choose(&self, options: &Options, has_template: bool) -> Result<Option<Columns>, DataError> {
        if matches!(self.kind, FileKind::Txt | FileKind::Bin(_)) {
            return Ok(None);
        }
        let fail = |reason| Err(DataError::Input { path: self.path.clone(), reason });
        let names = self.field_names(options.text.columns.as_ref())?;
        if let Some(named) = &options.text.columns {
            // A damaged file has no names, and is reported when it is read.
            if let (Columns::QuestionAndAnswer(..), Some(name)) =
                (named, named.first_missing(&names))
                && !names.is_empty()
            {
                let known = names.into_iter().collect();
                return fail(Missing { what: "column", name: name.into(), known }.to_string());
            }
            return Ok(Columns::find(&names, Some(named)).or(Some(named.clone())));
        }
        let chats = Columns::find_chats(&names);
        let Some(text) = spelling(&names, DEFAULT_FIELD) else {
            return Ok(chats.or(Some(Columns::Text(DEFAULT_FIELD.into()))));
        };
        let has_answer = ANSWERS.iter().any(|name| spelling(&names, name).is_some());
        let pair = match chats {
            // Alpaca's `text` repeats its other fields.
            Some(Columns::Chats) => return Ok(chats),
            // The text may be the passage that the question is about.
            Some(Columns::QuestionAndAnswer(question, answer)) if has_template => {
                format!("{question},{answer}")
            }
            _ if has_template && has_answer => "QUESTION,ANSWER".into(),
            _ => return Ok(Some(Columns::Text(text.clone()))),
        };
        fail(format!(
            "has both {text:?} and answers; read chats with {columns} {pair}, or plain text \
             without a loss mask with {field} {text}",
            columns = named("Columns::QuestionAndAnswer"),
            field = named("Columns::Text")
        ))
    }
}

/// Common names of a question's column, in any case. The first that a file has counts.
const QUESTIONS: [&str; 10] = [
    "instruction",
    "prompt",
    "question",
    "query",
    "problem",
    "user",
    "human",
    "input",
    "inputs",
    "context",
];
/// The same for its answer. Beside a `solution`, an `answer` is only the final result.
const ANSWERS: [&str; 8] =
    ["completion", "output", "response", "solution", "answer", "assistant", "target", "targets"];
