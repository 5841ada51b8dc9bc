//! [`AuditReport`]: what an audit has found, and the verdict that follows from it.

use serde::{Deserialize, Serialize};

/// The result of any kind of audit. Its texts may quote the author, so they are escaped when shown.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AuditReport {
    /// What was audited.
    pub subject: AuditSubject,
    /// What the result was computed from, and who chose it.
    pub inputs: Vec<AuditInput>,
    /// What identifies the subject, and the choices that its author was free to make.
    pub facts: Vec<AuditFact>,
    /// What the author claims, and how each claim compares with the replay.
    pub claims: Vec<AuditClaim>,
    /// What the verdict says nothing about, in whole sentences. These never change it, so anything
    /// that an argument could settle is an input or a claim instead.
    pub limits: Vec<String>,
    /// Whether the auditor has asked for only a part of the work.
    pub is_spot_check: bool,
}

/// The question that an audit answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AuditSubject {
    /// Does every file of an export follow from the auditor's inputs?
    Export,
    /// Do some steps of a run or a federation follow from its own dataset and earlier state?
    Steps,
    /// Has the auditor's model generated a completion?
    Completion,
}

/// A text, a parent model, a genesis file, a tokenizer or a chat template.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditInput {
    /// What it is, such as "the parent, OWNER/MODEL@COMMIT".
    pub what: String,
    /// Who chose it.
    pub basis: InputBasis,
}

/// Who chose an input. Nothing counts as named because a manifest, a recipe or an archive names it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InputBasis {
    /// An argument of the audit names it.
    NamedByAuditor,
    /// Only the author names it.
    AuthorsWord {
        /// The argument with which the auditor can name it, such as `from=OWNER/MODEL`.
        settled_by: String,
    },
}

/// One line about the subject, such as its exported step or a setting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditFact {
    /// A word or two, of at most 11 characters. It never comes from the author.
    pub label: String,
    /// The rest of the line.
    pub text: String,
}

/// Something that the author says is so.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditClaim {
    /// A short noun phrase, such as "steps 1 to 40" or "all 5 files".
    pub what: String,
    /// What the audit has found.
    pub result: ClaimResult,
}

/// How a claim compares with the replay.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClaimResult {
    /// It was computed again, and is bitwise identical.
    Equal,
    /// It is false in this way.
    Different(String),
    /// It was not compared with anything.
    NotChecked {
        /// The reason.
        why: String,
        /// The argument that would get it checked, if there is one.
        settled_by: Option<String>,
    },
}

/// The answer of an audit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AuditVerdict {
    /// Every claim is equal, and the auditor has named every input. Exit code 0.
    Equal,
    /// The same, but the auditor has asked for only a part of the work. Exit code 0.
    SpotCheck,
    /// A claim is false. Exit code 1.
    Different,
    /// Nothing differs, but something is on the author's word or was not checked. Exit code 2.
    Open,
}

impl AuditReport {
    #[doc(hidden)]
    pub fn new(subject: AuditSubject) -> Self {
        let (inputs, facts, claims, limits) = Default::default();
        Self { subject, inputs, facts, claims, limits, is_spot_check: false }
    }

    /// The verdict. A report without claims has proved nothing, so it is open.
    pub fn verdict(&self) -> AuditVerdict {
        let is_named = |input: &AuditInput| input.basis == InputBasis::NamedByAuditor;
        let is_equal = |claim: &AuditClaim| claim.result == ClaimResult::Equal;
        if self.claims.iter().any(|claim| matches!(claim.result, ClaimResult::Different(_))) {
            AuditVerdict::Different
        } else if !self.claims.is_empty()
            && self.claims.iter().all(is_equal)
            && self.inputs.iter().all(is_named)
        {
            if self.is_spot_check { AuditVerdict::SpotCheck } else { AuditVerdict::Equal }
        } else {
            AuditVerdict::Open
        }
    }

    /// Whether the verdict is [`AuditVerdict::Equal`].
    pub fn passed(&self) -> bool {
        self.verdict() == AuditVerdict::Equal
    }

    /// The arguments that would settle what is open, each once.
    pub fn settled_by(&self) -> Vec<&str> {
        let of_inputs = self.inputs.iter().filter_map(|input| match &input.basis {
            InputBasis::AuthorsWord { settled_by } => Some(settled_by.as_str()),
            InputBasis::NamedByAuditor => None,
        });
        let of_claims = self.claims.iter().filter_map(|claim| match &claim.result {
            ClaimResult::NotChecked { settled_by, .. } => settled_by.as_deref(),
            ClaimResult::Equal | ClaimResult::Different(_) => None,
        });
        let mut all = Vec::new();
        for argument in of_inputs.chain(of_claims) {
            if !all.contains(&argument) {
                all.push(argument);
            }
        }
        all
    }

    pub(crate) fn has_difference(&self) -> bool {
        self.verdict() == AuditVerdict::Different
    }

    #[doc(hidden)]
    pub fn named(&mut self, what: impl Into<String>) {
        let input = AuditInput { what: what.into(), basis: InputBasis::NamedByAuditor };
        // Several datasets may share it.
        if !self.inputs.contains(&input) {
            self.inputs.push(input);
        }
    }

    pub(crate) fn on_authors_word(&mut self, what: impl Into<String>, settled_by: impl ToString) {
        let basis = InputBasis::AuthorsWord { settled_by: settled_by.to_string() };
        self.inputs.push(AuditInput { what: what.into(), basis });
    }

    #[doc(hidden)]
    pub fn fact(&mut self, label: &'static str, text: impl Into<String>) {
        self.facts.push(AuditFact { label: label.to_owned(), text: text.into() });
    }

    #[doc(hidden)]
    pub fn equal(&mut self, what: impl Into<String>) {
        self.claims.push(AuditClaim { what: what.into(), result: ClaimResult::Equal });
    }

    #[doc(hidden)]
    pub fn different(&mut self, what: impl Into<String>, how: impl Into<String>) {
        let result = ClaimResult::Different(how.into());
        self.claims.push(AuditClaim { what: what.into(), result });
    }

    pub(crate) fn not_checked(
        &mut self,
        what: impl Into<String>,
        why: impl Into<String>,
        settled_by: Option<String>,
    ) {
        let result = ClaimResult::NotChecked { why: why.into(), settled_by };
        self.claims.push(AuditClaim { what: what.into(), result });
    }

    /// Notes that only `part` has been replayed, as the auditor has asked.
    pub(crate) fn spot_check(&mut self, part: &str) {
        self.is_spot_check = true;
        self.limit(format!("This is a spot check of {part}, and clears no other."));
    }

    #[doc(hidden)]
    pub fn limit(&mut self, sentence: impl Into<String>) {
        self.limits.push(sentence.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_named_inputs_and_equal_claims_pass() {
        let mut passed = AuditReport::new(AuditSubject::Export);
        passed.named("the text");
        assert_eq!(passed.verdict(), AuditVerdict::Open);
        passed.equal("the files");
        assert_eq!(passed.verdict(), AuditVerdict::Equal);

        let mut sample = passed.clone();
        sample.spot_check("a step");
        assert_eq!((sample.verdict(), sample.passed()), (AuditVerdict::SpotCheck, false));

        let mut unnamed = passed.clone();
        unnamed.on_authors_word("the parent", "from");
        assert_eq!(unnamed.verdict(), AuditVerdict::Open);

        let mut report = passed;
        report.not_checked("a span", "it is private", None);
        assert_eq!(report.verdict(), AuditVerdict::Open);
        report.different("a step", "its weights differ");
        assert_eq!(report.verdict(), AuditVerdict::Different);
    }
}
