//! Prints the [`AuditReport`] of any kind of audit, and turns its verdict into an exit code.

use neuroshard_audit::AuditEvent;
use serde_json::{Value, json};

use crate::cli::output::Stdout;
use crate::cli::progress::SlowNotice;
use crate::cli::{CommandStatus, Failure, keep_verdict};
use crate::job::{
    AuditReport, AuditSubject, AuditVerdict, ClaimResult, InputBasis, PathKind, Rank,
};

/// Prints a report while it grows, so that nobody waits for days to learn that an input is missing.
pub struct ReportPrinter {
    is_json: bool,
    kind: PathKind,
    printed_facts: usize,
    printed_inputs: usize,
    printed_claims: usize,
}

impl ReportPrinter {
    pub fn new(is_json: bool, kind: PathKind) -> Self {
        Self { is_json, kind, printed_facts: 0, printed_inputs: 0, printed_claims: 0 }
    }

    /// Shows the events of an audit on `rank`.
    pub fn observer(&mut self, rank: &Rank, out: &mut Stdout) -> impl FnMut(AuditEvent<'_>) {
        let mut notice = None;
        move |event| match event {
            AuditEvent::Began(what) => notice = rank.is_rank_zero().then(|| SlowNotice::new(what)),
            AuditEvent::Ended => drop(notice.take()),
            // If printing fails, it fails again at the end.
            AuditEvent::Found(report) | AuditEvent::Replaying(report) => {
                _ = self.update(report, out);
            }
        }
    }

    /// Prints the lines that `report` has gained. JSON comes only at the end.
    pub fn update(&mut self, report: &AuditReport, out: &mut Stdout) -> Result<(), Failure> {
        if self.is_json {
            return Ok(());
        }
        for fact in &report.facts[self.printed_facts..] {
            print_line(&fact.label, &fact.text, out)?;
            self.printed_facts += 1;
        }
        for input in &report.inputs[self.printed_inputs..] {
            match input.basis {
                InputBasis::NamedByAuditor => print_line("named", &input.what, out)?,
                InputBasis::AuthorsWord { .. } => print_line("NOT NAMED", &input.what, out)?,
            }
            self.printed_inputs += 1;
        }
        for claim in &report.claims[self.printed_claims..] {
            let what = &claim.what;
            let (label, text) = match &claim.result {
                ClaimResult::Equal => ("equal", what.clone()),
                ClaimResult::Different(how) => ("DIFFERENT", format!("{what}: {how}")),
                ClaimResult::NotChecked { why, .. } => ("NOT CHECKED", format!("{what}: {why}")),
            };
            print_line(label, &text, out)?;
            self.printed_claims += 1;
        }
        Ok(())
    }

    /// Prints the rest and the verdict. `details` is an object with further keys for JSON.
    pub fn finish(
        mut self,
        report: &AuditReport,
        details: Value,
        out: &mut Stdout,
    ) -> Result<CommandStatus, Failure> {
        let printed = if self.is_json {
            out.json(&self.to_json(report, details))
        } else {
            self.update(report, out).and_then(|()| print_verdict(report, out))
        };
        let status = match report.verdict() {
            AuditVerdict::Equal | AuditVerdict::SpotCheck => CommandStatus::Done,
            AuditVerdict::Different => CommandStatus::Failed,
            AuditVerdict::Open => CommandStatus::Unusable,
        };
        keep_verdict(printed, status)
    }

    fn to_json(&self, report: &AuditReport, details: Value) -> Value {
        let mut all = json!({
            "kind": self.kind, "verdict": report.verdict(), "equal": report.passed(),
            "meaning": meaning(report), "settled_by": report.settled_by(),
        });
        for part in [json!(report), details] {
            for (key, value) in part.as_object().into_iter().flatten() {
                all[key] = value.clone();
            }
        }
        all
    }
}

fn print_verdict(report: &AuditReport, out: &mut Stdout) -> Result<(), Failure> {
    let mut label = "verdict";
    for sentence in meaning(report).iter().chain(&report.limits) {
        print_line(std::mem::take(&mut label), sentence, out)?;
    }
    Ok(())
}

/// The verdict in words, line by line.
fn meaning(report: &AuditReport) -> Vec<String> {
    let lines = match (report.verdict(), report.subject) {
        (AuditVerdict::Open, _) => return describe_open(report),
        (AuditVerdict::Different, _) => {
            &["FAILED. A claim of the author's does not hold for these inputs."][..]
        }
        (AuditVerdict::SpotCheck, _) => {
            &["spot check. The replayed part is bitwise identical, but that is no pass."]
        }
        (AuditVerdict::Equal, AuditSubject::Export) => &[
            "passed. Every file but the card follows from the named inputs and the choices above.",
            "That does not mean that the model is harmless: inputs and choices can plant a \
             backdoor.",
        ],
        (AuditVerdict::Equal, AuditSubject::Steps) => &[
            "passed. The replayed work is bitwise identical.",
            "That does not show where its data came from, or that the model is harmless.",
        ],
        (AuditVerdict::Equal, AuditSubject::Completion) => {
            &["passed. The named model generates exactly this response."]
        }
    };
    lines.iter().map(|&line| line.to_owned()).collect()
}

fn describe_open(report: &AuditReport) -> Vec<String> {
    let equal = report.claims.iter().filter(|claim| claim.result == ClaimResult::Equal);
    let equal = Vec::from_iter(equal.map(|claim| claim.what.as_str()));
    let equal = match equal.len() {
        0 => "Nothing was computed again".to_owned(),
        1..=MAX_REPEATED_CLAIMS => format!("Equal: {}", equal.join("; ")),
        count => format!("Equal: {count} of the claims above"),
    };
    let is_beyond_reach = report
        .claims
        .iter()
        .any(|claim| matches!(claim.result, ClaimResult::NotChecked { settled_by: None, .. }));
    let arguments = report.settled_by().join(" and ");
    let rest = match (arguments.is_empty(), is_beyond_reach) {
        (true, _) => "No argument can settle the rest.".to_owned(),
        (false, true) => format!("To settle a part of the rest, pass {arguments}."),
        (false, false) => format!("To settle the rest, pass {arguments}."),
    };
    vec![format!("OPEN. {equal}."), rest]
}

fn print_line(label: &str, text: &str, out: &mut Stdout) -> Result<(), Failure> {
    out.line(format_args!("{label:11} {}", escape(text)))
}

/// Makes every character of the author's visible. No line break, terminal command or padding can
/// then forge a line, or hide one.
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for c in text.chars() {
        match c {
            ' ' if escaped.ends_with(' ') => escaped.extend(c.escape_unicode()),
            '"' | '\'' | '\\' => escaped.push(c),
            _ => escaped.extend(c.escape_debug()),
        }
    }
    escaped
}

const MAX_REPEATED_CLAIMS: usize = 5;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_author_cannot_forge_or_hide_a_line() {
        let hostile = "a\nverdict\r\x1b[2K\u{202e}\u{200b}\u{3000}b   c";
        assert_eq!(escape(hostile), r"a\nverdict\r\u{1b}[2K\u{202e}\u{200b}\u{3000}b \u{20} c");
        assert_eq!(escape(r#"the author's "wörter\n" 世界"#), r#"the author's "wörter\n" 世界"#);
    }
}
