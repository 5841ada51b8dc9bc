//! The unsettled spans in `ledger show`.

use neuroshard_base::units::format_duration;
use neuroshard_node::OpenAudit;
use neuroshard_protocol::{Amount, AuditLot, Ledger, SpanId, SpanPhase, SpanRecord};
use serde_json::json;

use super::Names;
use crate::cli::Failure;
use crate::cli::output::Stdout;

/// Prints the spans whose pay a slashing could still take.
pub fn print(ledger: &Ledger, names: &Names, out: &mut Stdout) -> Result<(), Failure> {
    if ledger.spans().iter().next().is_some() {
        out.line(format_args!(
            "\n{:18} {:>16} {:>14} {:>10}  state",
            "span of", "rounds", "pay", "audit rate"
        ))?;
    }
    let audits = OpenAudit::all(ledger);
    for (span, record) in ledger.spans().iter() {
        let rounds = format!("{} to {}", span.first, record.end.saturating_sub(1));
        let author = names.seat_name(ledger, record.seat);
        let pay = Amount(record.pay);
        let percent = 100.0 * probability(record.audit_rate);
        let state = state(span, record, &audits, ledger, names);
        out.line(format_args!("{author:18} {rounds:>16} {pay:>14} {percent:>9.1}%  {state}"))?;
    }
    Ok(())
}

/// An audit rate of the ledger, from 0 to 1.
pub fn probability(audit_rate: u64) -> f64 {
    audit_rate as f64 / AuditLot::CERTAIN as f64
}

/// The same as JSON.
pub fn as_json(ledger: &Ledger, names: &Names) -> serde_json::Value {
    let audits = OpenAudit::all(ledger);
    let spans = ledger.spans().iter().map(|(span, record)| {
        json!({
            "author": span.author, "seat": record.seat, "first": span.first, "end": record.end,
            "pay": Amount(record.pay), "audit_rate": probability(record.audit_rate),
            "state": state(span, record, &audits, ledger, names),
        })
    });
    spans.collect()
}

fn state(
    span: &SpanId,
    record: &SpanRecord,
    audits: &[OpenAudit],
    ledger: &Ledger,
    names: &Names,
) -> String {
    match (audits.iter().find(|audit| audit.span == *span), record.phase) {
        (Some(audit), _) => audit.state(|id| names.name(id)),
        _ if record.audit_rate == 0 => "unaudited".into(),
        (None, SpanPhase::Running) => "running".into(),
        (None, _) => {
            let time = format_duration(2.0 * ledger.rules().draw_window_s as f64);
            format!("settles within {time}, unless it is drawn for an audit")
        }
    }
}
