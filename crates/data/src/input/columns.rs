//! Decides what is read from the records of each input: plain text, or chats.

use std::collections::BTreeSet;
use std::fmt;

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

    pub(crate) fn are_chats(&self) -> bool {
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

/// Sets the columns of all `inputs`, of which all or none must be chats. Returns a warning if some
/// are read as plain text against the likely intent.
pub(crate) fn choose_columns(
    inputs: &mut [Input],
    options: &Options,
    has_template: bool,
) -> Result<Option<String>, DataError> {
    let Some(first) = inputs.first() else { return Ok(None) };
    // Records that can only be chats get a template, or fail for the lack of one.
    let has_template =
        has_template || first.choose(options, false)?.0.is_some_and(|it| it.are_chats());
    let chosen: Vec<_> = inputs.par_iter().map(|it| it.choose(options, has_template)).collect();
    let mut first_warning = None;
    for (input, chosen) in inputs.iter_mut().zip(chosen) {
        let (columns, warning) = chosen?;
        input.columns = columns;
        first_warning = first_warning.or(warning);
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
        _ => return Ok(first_warning),
    };
    Err(DataError::Input { path: input.path.clone(), reason })
}

impl Input {
    /// Its columns, and perhaps a warning about them.
    fn choose(
        &self,
        options: &Options,
        has_template: bool,
    ) -> Result<(Option<Columns>, Option<String>), DataError> {
        if matches!(self.kind, FileKind::Txt | FileKind::Bin(_)) {
            return Ok((None, None));
        }
        if let Some(named) = &options.text.columns {
            self.check_has_pair(named)?;
            return Ok((Some(named.clone()), None));
        }
        let names = self.field_names()?;
        let text = Some(Columns::Text(DEFAULT_FIELD.into()));
        let is_answer = |name: &String| ANSWERS.contains(&&*name.to_lowercase());
        let why = match Columns::detect_chats(&names) {
            Some(chats) if !names.contains(DEFAULT_FIELD) => return Ok((Some(chats), None)),
            Some(Columns::Chats) if has_template => return Ok((Some(Columns::Chats), None)),
            Some(Columns::Chats) => {
                "there is no chat template for its chats; add `prepare --chat-template chatml`"
                    .to_owned()
            }
            // The text may be the passage that the question is about.
            Some(Columns::QuestionAndAnswer(question, answer)) if has_template => format!(
                "its chats would lack that column; read them with --chat-columns \
                 {question},{answer}"
            ),
            _ if has_template && names.contains(DEFAULT_FIELD) && names.iter().any(is_answer) => {
                "its answers are in no known layout; name them with --chat-columns QUESTION,ANSWER"
                    .to_owned()
            }
            _ if options.chat_template.is_some() => {
                "it has no chats for --chat-template; name them with --chat-columns".to_owned()
            }
            _ => return Ok((text, None)),
        };
        let warning = format!(
            "{}: {DEFAULT_FIELD:?} is read as plain text without a loss mask, since {why}, or \
             confirm with --field {DEFAULT_FIELD}",
            self.name
        );
        Ok((text, Some(warning)))
    }

    /// Finds a typo in the names of a question and its answer, before any record is read.
    fn check_has_pair(&self, columns: &Columns) -> Result<(), DataError> {
        let Columns::QuestionAndAnswer(question, answer) = columns else { return Ok(()) };
        let names = self.field_names()?;
        // A damaged file has no names, and is reported when it is read.
        match [question, answer].into_iter().find(|name| !names.contains(*name)) {
            Some(name) if !names.is_empty() => {
                let known = names.into_iter().collect();
                let reason = Missing { what: "column", name: name.clone(), known }.to_string();
                Err(DataError::Input { path: self.path.clone(), reason })
            }
            _ => Ok(()),
        }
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
