//! The forms in which items are put to a model, and the columns that tell them apart.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use neuroshard_base::diagnostic::Diagnostic;
use serde::{Deserialize, Serialize};

use crate::NamedSplit;

/// How the records of a task become prompts and choices. Each but the last is that of the task of
/// the same name in lm-evaluation-harness.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TaskForm {
    /// A scene, and its endings.
    HellaSwag,
    /// `Question:` and `Answer:`, and the texts of the choices.
    Arc,
    /// The same, with a goal and two solutions.
    Piqa,
    /// The question with its lettered choices, and the letters.
    Mmlu,
    /// A sentence with either option in its gap, and the rest of it.
    WinoGrande,
    /// The start of a sentence, and the texts of the choices.
    OpenBookQa,
    /// As MMLU, after `Question:`.
    CommonsenseQa,
    /// A passage, and its last word.
    Lambada,
    /// Any context as it is, and the texts of the choices.
    Choices,
}

impl TaskForm {
    const ALL: [Self; 9] = [
        Self::HellaSwag,
        Self::Arc,
        Self::Piqa,
        Self::Mmlu,
        Self::WinoGrande,
        Self::OpenBookQa,
        Self::CommonsenseQa,
        Self::Lambada,
        Self::Choices,
    ];

    /// The form of records with these columns. That of the labels may be missing, so that the error
    /// says so. LAMBADA's only column is that of any text.
    pub(super) fn detect(names: &[String]) -> Option<Self> {
        let has = |name: &str| names.iter().any(|it| it == name);
        let has_any = |names: &[&str]| names.iter().any(|name| has(name));
        let has_list = has_any(&LISTS) || has("a") && has("b");
        Some(if has("endings") && has_any(&["ctx_a", "ctx"]) {
            Self::HellaSwag
        } else if has("goal") && has("sol1") {
            Self::Piqa
        } else if has("sentence") && has("option1") {
            Self::WinoGrande
        } else if has("question_stem") && has_any(&["choices", "answerkey"]) {
            Self::OpenBookQa
        } else if has("question") && has("question_concept") {
            Self::CommonsenseQa
        } else if has("question") && (has("answerkey") || has("choices") && !has_any(&LABELS)) {
            Self::Arc
        } else if has("question") && has_any(&["context", "passage", "article"]) {
            // Any one form would leave out a part of the item.
            return None;
        } else if has("question") && has_list && has("answer") {
            Self::Mmlu
        } else if has_list
            && CONTEXTS.iter().any(|it| has(it) && (*it != "text" || has_any(&LABELS)))
        {
            Self::Choices
        } else {
            return None;
        })
    }

    /// LAMBADA, if `path` is named after it, or is a split in a folder that is.
    pub fn from_path(path: &Path) -> Option<Self> {
        let mut names = path.iter().rev().map(|name| name.to_string_lossy().to_lowercase());
        let name = names.next()?;
        let folder = names.next().filter(|_| NamedSplit::from_name(&name).is_some());
        (name + &folder.unwrap_or_default()).contains("lambada").then_some(Self::Lambada)
    }

    /// Whether records with these columns are those of a task, be it in no form that is read.
    pub(super) fn is_suggested_by(names: &[String]) -> bool {
        let has = |name: &str| names.iter().any(|it| it == name);
        let is_text = ["text", "messages", "conversations"].into_iter().any(has);
        let has_label = LABELS.into_iter().any(has);
        let is_choice = |name: &&String| {
            let rest = ["option", "choice", "answer"].iter().find_map(|it| name.strip_prefix(it));
            rest.is_some_and(|rest| rest.trim_start_matches(['_', ' ']).len() == 1)
        };
        let has_choices = has("a") && has("b") || names.iter().filter(is_choice).count() > 1;
        !is_text
            && (KEYS.into_iter().any(|key| has(key) && !LABELS.contains(&key))
                || has_label && (has_choices || has("passage") && has("question")))
    }

    /// The splits that are scored by default, the first choice first.
    pub(super) fn scored_splits(self) -> [NamedSplit; 2] {
        match self {
            Self::Mmlu | Self::OpenBookQa | Self::Lambada => {
                [NamedSplit::Test, NamedSplit::Validation]
            }
            _ => [NamedSplit::Validation, NamedSplit::Test],
        }
    }

    /// The splits on the Hub that papers score, and take their examples from.
    pub fn hub_splits(self) -> (Option<&'static str>, Option<&'static str>) {
        match self {
            Self::Mmlu => (Some("test"), Some("dev")),
            Self::OpenBookQa => (Some("test"), Some("train")),
            Self::Lambada => (Some("test"), None),
            _ => (None, Some("train")),
        }
    }
}

impl fmt::Display for TaskForm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::HellaSwag => "HellaSwag",
            Self::Arc => "ARC",
            Self::Piqa => "PIQA",
            Self::Mmlu => "MMLU",
            Self::WinoGrande => "WinoGrande",
            Self::OpenBookQa => "OpenBookQA",
            Self::CommonsenseQa => "CommonsenseQA",
            Self::Lambada => "LAMBADA",
            Self::Choices => "choices",
        })
    }
}

impl FromStr for TaskForm {
    type Err = Diagnostic;

    fn from_str(name: &str) -> Result<Self, Diagnostic> {
        let found = Self::ALL.into_iter().find(|it| it.to_string().eq_ignore_ascii_case(name));
        let names = || Self::ALL.map(|it| it.to_string().to_lowercase()).join(", ");
        found.ok_or_else(|| Diagnostic::new(format!("expected one of {}", names())))
    }
}

/// The records of every task have one of these columns.
pub(super) const KEYS: [&str; 14] = [
    "endings",
    "sol1",
    "answerkey",
    "choices",
    "options",
    "option1",
    "answer",
    "label",
    "choice1",
    "answera",
    "opa",
    "distractor1",
    "mc1_targets",
    "multiple_choice_targets",
];
/// The names of the three parts of an item in the forms of MMLU and of plain choices.
pub(super) const CONTEXTS: [&str; 7] =
    ["context", "ctx", "query", "prompt", "question", "input", "text"];
pub(super) const LISTS: [&str; 3] = ["choices", "options", "endings"];
pub(super) const LABELS: [&str; 4] = ["label", "gold", "answer_index", "answer"];
pub(super) const LAYOUTS: &str = "context, choices and label; or those of HellaSwag, ARC, PIQA, \
                                  MMLU, WinoGrande, OpenBookQA, CommonsenseQA or LAMBADA";
