//! The three layouts of items, and the prompts that lm-evaluation-harness makes of them.

use serde_json::Value;

use super::{ChoiceItem, python_literal};
use crate::input::Cells;

/// The columns of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    HellaSwag,
    Arc,
    Piqa,
}

/// Why a record is no item.
#[derive(Debug, thiserror::Error)]
pub(super) enum ItemError {
    #[error("{0:?} is missing or empty")]
    Missing(&'static str),
    #[error("{0:?} is not {1}")]
    Type(&'static str, &'static str),
    #[error("it has fewer than two choices")]
    FewChoices,
    #[error(
        "no right answer in {0:?}; test splits are often published without, so take the \
         validation split, or add the answers"
    )]
    NoLabel(&'static str),
    #[error("{0:?} is {1}, but the choices are {2}")]
    UnknownLabel(&'static str, String, String),
}

impl Layout {
    /// Every layout has one of these columns.
    pub const KEYS: [&str; 4] = ["endings", "sol1", "answerkey", "choices"];
    /// All columns that are read, in lower case.
    pub const COLUMNS: [&str; 14] = [
        "activity_label",
        "ctx",
        "ctx_a",
        "ctx_b",
        "endings",
        "label",
        "question",
        "choices",
        "choices.text",
        "choices.label",
        "answerkey",
        "goal",
        "sol1",
        "sol2",
    ];

    /// The layout with these columns. That of the labels may be missing, so that the error says so.
    pub fn detect(names: &[String]) -> Option<Self> {
        let has = |name: &str| names.iter().any(|it| it == name);
        if has("endings") && (has("ctx_a") || has("ctx")) {
            Some(Self::HellaSwag)
        } else if has("goal") && has("sol1") {
            Some(Self::Piqa)
        } else {
            (has("question") && (has("choices") || has("answerkey"))).then_some(Self::Arc)
        }
    }

    pub fn parse(self, cells: &Cells) -> Result<ChoiceItem, ItemError> {
        let cell = |name: &str| cells.get(name).unwrap_or(&Value::Null);
        match self {
            Self::HellaSwag => {
                let endings = texts(cell("endings"), "endings")?;
                let choices = endings.iter().map(|it| remove_markup(it)).collect();
                numbered(remove_markup(&hellaswag_context(cells)?), choices, cell("label"))
            }
            Self::Piqa => {
                let choice = |name| text(cell(name)).ok_or(ItemError::Missing(name));
                let choices = vec![choice("sol1")?, choice("sol2")?];
                numbered(ask(cell("goal"), "goal")?, choices, cell("label"))
            }
            // The files of ARC's authors have the choices within the question.
            Self::Arc => match cell("question") {
                own @ Value::Object(_) => arc_item(&own["stem"], &own["choices"], cells),
                question => arc_item(question, cell("choices"), cells),
            },
        }
    }
}

fn ask(question: &Value, name: &'static str) -> Result<String, ItemError> {
    Ok(format!("Question: {}\nAnswer:", filled(question).ok_or(ItemError::Missing(name))?))
}

fn hellaswag_context(cells: &Cells) -> Result<String, ItemError> {
    let cell = |name: &str| cells.get(name).and_then(text);
    let context = match cell("ctx_a") {
        Some(first) => format!("{first} {}", capitalize(&cell("ctx_b").unwrap_or_default())),
        None => cell("ctx").unwrap_or_default(),
    };
    if context.trim().is_empty() {
        return Err(ItemError::Missing("ctx_a"));
    }
    Ok(cell("activity_label").map(|activity| activity + ": ").unwrap_or_default() + &context)
}

fn arc_item(question: &Value, choices: &Value, cells: &Cells) -> Result<ChoiceItem, ItemError> {
    let context = ask(question, "question")?;
    let choices = nested(choices);
    let part = |key: &str, name: &'static str| match &choices {
        Value::Array(each) if each.iter().all(Value::is_object) => {
            texts(&each.iter().map(|it| it[key].clone()).collect(), name)
        }
        Value::Object(_) => texts(&choices[key], name),
        Value::Null => texts(cells.get(name).unwrap_or(&Value::Null), name),
        _ => Err(ItemError::Type("choices", "an object with the lists \"text\" and \"label\"")),
    };
    let labels = part("label", "choices.label")?;
    let choices = part("text", "choices.text")?;
    if labels.len() != choices.len() {
        return Err(ItemError::Type("choices.label", "as long as \"choices.text\""));
    }
    let key = cells.get("answerkey").and_then(filled).ok_or(ItemError::NoLabel("answerKey"))?;
    match labels.iter().position(|label| label.trim() == key.trim()) {
        Some(label) => Ok(ChoiceItem { context, choices, label }),
        None => {
            Err(ItemError::UnknownLabel("answerKey", format!("{key:?}"), format!("{labels:?}")))
        }
    }
}

/// An item whose `label` counts its choices from 0.
fn numbered(context: String, choices: Vec<String>, label: &Value) -> Result<ChoiceItem, ItemError> {
    let label = filled(label).ok_or(ItemError::NoLabel("label"))?;
    // A column with a gap becomes one of floats in pandas.
    let number = label.trim().parse::<f64>().ok();
    if number == Some(-1.0) {
        return Err(ItemError::NoLabel("label"));
    }
    match (0..choices.len()).find(|&index| number == Some(index as f64)) {
        Some(label) => Ok(ChoiceItem { context, choices, label }),
        None => {
            let known = format!("numbered 0 to {}", choices.len() - 1);
            Err(ItemError::UnknownLabel("label", format!("{label:?}"), known))
        }
    }
}

/// A string, or a number that a writer has taken it for.
fn text(cell: &Value) -> Option<String> {
    match cell {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        _ => None,
    }
}

fn filled(cell: &Value) -> Option<String> {
    text(cell).filter(|text| !text.trim().is_empty())
}

/// A list or an object, which may be spelled in a string.
fn nested(cell: &Value) -> Value {
    cell.as_str().and_then(python_literal::parse).unwrap_or_else(|| cell.clone())
}

/// The texts of at least two choices.
fn texts(cell: &Value, name: &'static str) -> Result<Vec<String>, ItemError> {
    if cell.is_null() {
        return Err(ItemError::Missing(name));
    }
    let list = nested(cell);
    let texts = list.as_array().and_then(|list| list.iter().map(text).collect::<Option<Vec<_>>>());
    let texts = texts.ok_or(ItemError::Type(name, "a list of texts"))?;
    if texts.len() < 2 { Err(ItemError::FewChoices) } else { Ok(texts) }
}

/// White space in Python.
pub(super) fn is_space(it: char) -> bool {
    it.is_whitespace() || ('\x1c'..='\x1f').contains(&it)
}

/// Python's `str.capitalize`: the first character in title case, and the rest in lower case.
fn capitalize(text: &str) -> String {
    let Some(first) = text.chars().next() else { return String::new() };
    let mut upper = first.to_uppercase();
    let mut title = String::from_iter(upper.next());
    title.extend(upper.flat_map(char::to_lowercase));
    // The case of a sigma depends on what precedes it.
    title.extend(text.to_lowercase().chars().skip(first.to_lowercase().count()));
    title
}

/// Removes the marks in brackets that HellaSwag's texts from WikiHow have. That of a title ends a
/// sentence. A mark does not span lines.
fn remove_markup(text: &str) -> String {
    let text = text.trim_matches(is_space).replace(" [title]", ". ");
    let mut plain = String::new();
    for mut line in text.split_inclusive('\n') {
        while let Some((before, mark)) = line.split_once('[')
            && let Some((_, after)) = mark.split_once(']')
        {
            plain += before;
            line = after;
        }
        plain += line;
    }
    plain.replace("  ", " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_prepared_as_in_the_harness() {
        let text = " [header] How to nap [title] Lie down. [step] [a [b] c]   [d\ne] ";
        assert_eq!(remove_markup(text), " How to nap. Lie down.  c]  [d\ne]");
        assert_eq!(["the TV", "ßA", "", "ΟΣ"].map(capitalize), ["The tv", "Ssa", "", "Ος"]);
    }
}
