//! The items that lm-evaluation-harness makes of the records in each layout.

use serde_json::Value;

use super::form::{CONTEXTS, LABELS, LISTS};
use super::{ChoiceItem, TaskForm, python_literal};
use crate::input::Cells;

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

/// All columns that are read, in lower case.
pub(super) fn columns() -> Vec<&'static str> {
    let others = "activity_label ctx_a ctx_b choices.text choices.label answerkey goal sol1 sol2 \
                  subject sentence option1 option2 question_stem text";
    let lists = [&CONTEXTS[..], &LISTS, &LABELS, &LETTERED].concat();
    others.split(' ').chain(lists).collect()
}

impl TaskForm {
    pub(super) fn parse(self, cells: &Cells) -> Result<ChoiceItem, ItemError> {
        let cell = |name: &str| cells.get(name).unwrap_or(&Value::Null);
        let required = |name| filled(cell(name)).ok_or(ItemError::Missing(name));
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
            Self::Arc => {
                let item = arc_item(cells)?;
                Ok(ChoiceItem { context: ask(&item.context.into(), "question")?, ..item })
            }
            Self::OpenBookQa => arc_item(cells),
            Self::CommonsenseQa => with_letters("Question: ", arc_item(cells)?),
            Self::Mmlu => {
                let about = |subject: String| {
                    let subject = subject.replace('_', " ");
                    format!(
                        "The following are multiple choice questions (with answers) about \
                         {subject}.\n\n"
                    )
                };
                let preamble = filled(cell("subject")).map(about).unwrap_or_default();
                Ok(ChoiceItem { preamble, ..with_letters("", listed_item(cells)?)? })
            }
            Self::WinoGrande => {
                let sentence = required("sentence")?;
                let gap = ItemError::Type("sentence", "a text with a gap \"_\"");
                let (start, rest) = sentence.split_once('_').ok_or(gap)?;
                let choices = [required("option1")?, required("option2")?];
                let choices = choices.map(|option| format!("{start}{option}")).into();
                let label = find_number(cell("answer"), "answer", 1, 2)?;
                let ending = Some(rest.trim_matches(is_space).to_owned());
                Ok(ChoiceItem { ending, ..ChoiceItem::new(String::new(), choices, label) })
            }
            Self::Lambada => {
                let passage = required("text")?;
                let words = ItemError::Type("text", "a text of several words");
                let (context, word) = passage.rsplit_once(' ').ok_or(words)?;
                Ok(ChoiceItem::new(context.into(), vec![word.into()], 0))
            }
            Self::Choices => listed_item(cells),
        }
    }
}

/// An item with a context, a list of choices or a column for each, and a label. That is an index, a
/// letter or the text of a choice.
fn listed_item(cells: &Cells) -> Result<ChoiceItem, ItemError> {
    let first_of = |names: &[&'static str]| {
        let has = |name: &&'static str| Some((*name, cells.get(*name).filter(|it| !it.is_null())?));
        names.iter().find_map(has)
    };
    let context = first_of(&CONTEXTS).and_then(|(_, cell)| filled(cell));
    let context = context.ok_or(ItemError::Missing("context"))?;
    let choices = match first_of(&LISTS) {
        Some((name, list)) => texts(list, name)?,
        None => {
            let all = Vec::from_iter(LETTERED.iter().map_while(|name| cells.get(*name)));
            let used = all.iter().rposition(|cell| filled(cell).is_some()).map_or(0, |it| it + 1);
            texts(&all[..used].iter().map(|it| text(it).unwrap_or_default()).collect(), "choices")?
        }
    };
    let (name, cell) = first_of(&LABELS).ok_or(ItemError::NoLabel("label"))?;
    let given = filled(cell).ok_or(ItemError::NoLabel(name))?;
    let is_letter = |letter: &&str| letter.eq_ignore_ascii_case(given.trim());
    let by_letter = LETTERED.iter().take(choices.len()).position(is_letter);
    let by_text = choices.iter().position(|choice| choice.trim() == given.trim());
    let by_number = find_number(cell, name, 0, choices.len());
    let label = by_number.or_else(|error| by_letter.or(by_text).ok_or(error))?;
    Ok(ChoiceItem::new(context, choices, label))
}

/// The `item` with its choices in the context, so that only their letters are scored.
fn with_letters(prefix: &str, item: ChoiceItem) -> Result<ChoiceItem, ItemError> {
    let letters = Vec::from_iter(('A'..='Z').take(item.choices.len()).map(String::from));
    if letters.len() < item.choices.len() {
        return Err(ItemError::Type("choices", "a list of at most 26 texts"));
    }
    let mut context = format!("{prefix}{}\n", item.context.trim_matches(is_space));
    for (letter, choice) in letters.iter().zip(&item.choices) {
        context += &format!("{letter}. {choice}\n");
    }
    Ok(ChoiceItem::new(context + "Answer:", letters, item.label))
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

/// The question as it is, and the texts of the choices.
fn arc_item(cells: &Cells) -> Result<ChoiceItem, ItemError> {
    let cell = |name: &str| cells.get(name).unwrap_or(&Value::Null);
    // The files of the tasks' authors have the choices within the question.
    let (question, choices) = match cells.get("question_stem").unwrap_or(cell("question")) {
        own @ Value::Object(_) => (&own["stem"], &own["choices"]),
        question => (question, cell("choices")),
    };
    let context = filled(question).ok_or(ItemError::Missing("question"))?;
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
        Some(label) => Ok(ChoiceItem::new(context, choices, label)),
        None => {
            Err(ItemError::UnknownLabel("answerKey", format!("{key:?}"), format!("{labels:?}")))
        }
    }
}

/// An item whose `label` counts its choices from 0.
fn numbered(context: String, choices: Vec<String>, label: &Value) -> Result<ChoiceItem, ItemError> {
    let label = find_number(label, "label", 0, choices.len())?;
    Ok(ChoiceItem::new(context, choices, label))
}

/// The index of the choice in the `cell` of the column `name`. They are `count`, from `first` on.
fn find_number(
    cell: &Value,
    name: &'static str,
    first: usize,
    count: usize,
) -> Result<usize, ItemError> {
    let label = filled(cell).ok_or(ItemError::NoLabel(name))?;
    // A column with a gap becomes one of floats in pandas.
    let number = label.trim().parse::<f64>().ok();
    if number == Some(-1.0) {
        return Err(ItemError::NoLabel(name));
    }
    (0..count).find(|index| number == Some((first + index) as f64)).ok_or_else(|| {
        let known = format!("numbered {first} to {}", first + count - 1);
        ItemError::UnknownLabel(name, format!("{label:?}"), known)
    })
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

const LETTERED: [&str; 10] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];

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
