//! Unpaid spans in `ledger show`, and `ledger draw`.

use std::path::PathBuf;

use neuroshard_node::node::{self, OpenAudit};
use neuroshard_protocol::{Amount, Ledger, Payload, SpanId, SpanPhase, SpanRecord, Window};
use serde_json::json;

use super::payment::sign_and_submit;
use super::{Names, signing_key};
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A span can be drawn from its end until its draw window closes (federation.draw_window_s). This
member's trainer then replays it. The bond, a tenth of stake and deposit, is lost if the replay is
not finished within the audit window. A bought audit is not paid, but proving fraud is.")]
pub struct DrawArgs {
    /// The directory of a running node.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// The span's author: a public key, or a member's name.
    #[arg(value_name = "MEMBER")]
    author: String,
    /// A round of the span. Default: the newest span that can be drawn, or else the running one.
    /// The command waits for a running span to end.
    #[arg(long, value_name = "ROUND")]
    round: Option<u64>,
}

pub fn draw(args: &DrawArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let author = Names::read(&args.dir).find(&args.author)?;
    let name = &args.author;
    let key = signing_key(&args.dir, None)?;
    let mut ledger = node::read_ledger(&args.dir)?;
    let is_meant = |(span, record): &(&SpanId, &SpanRecord)| {
        span.author == author
            && record.phase != SpanPhase::Drawn
            && args.round.is_none_or(|round| (span.first..record.end).contains(&round))
    };
    let spans = ledger.spans().iter().filter(is_meant);
    let newest = spans.max_by_key(|(span, it)| (it.phase != SpanPhase::Running, span.first));
    let span = *newest
        .ok_or_else(|| format!("{name} has no such span to draw; `ledger show` lists the spans"))?
        .0;
    if !ledger.may_audit(&key.public_key(), &span) {
        return Err(format!(
            "this member cannot audit {name}: an auditor is another validator that can replay the \
             span's arithmetic, and that a private member has named"
        )
        .into());
    }
    let is_running = |ledger: &Ledger| {
        ledger.spans().get(&span).is_some_and(|record| record.phase == SpanPhase::Running)
    };
    let waits = if is_running(&ledger) { ", as soon as it has ended" } else { "" };
    out.line(format_args!("drawing the span of {name} from round {}{waits}", span.first))?;
    let pause = Window::Draw.tick(ledger.rules()) / 8;
    while is_running(&ledger) {
        std::thread::sleep(pause);
        // The ledger of a stopped node would never change.
        node::require_running(&args.dir)?;
        ledger = node::read_ledger(&args.dir)?;
    }
    sign_and_submit(&args.dir, &key, |_| Payload::Draw { span, proof: None }, out)
}

/// Prints the spans that are not paid yet.
pub fn print(ledger: &Ledger, names: &Names, out: &mut Stdout) -> Result<(), Failure> {
    if !ledger.spans().is_empty() {
        out.line(format_args!("\n{:16} {:>16} {:>16}  state", "span of", "rounds", "in escrow"))?;
    }
    let audits = OpenAudit::all(ledger);
    for (span, record) in ledger.spans() {
        let rounds = format!("{} to {}", span.first, record.end.saturating_sub(1));
        let author = names.name(&span.author);
        let state = state(span, record, &audits, names);
        out.line(format_args!("{author:16} {rounds:>16} {:>16}  {state}", Amount(record.pay)))?;
    }
    Ok(())
}

/// The same as JSON.
pub fn as_json(ledger: &Ledger, names: &Names) -> serde_json::Value {
    let audits = OpenAudit::all(ledger);
    let spans = ledger.spans().iter().map(|(span, record)| {
        json!({
            "author": span.author, "first": span.first, "end": record.end,
            "pay": Amount(record.pay), "state": state(span, record, &audits, names),
        })
    });
    spans.collect()
}

fn state(span: &SpanId, record: &SpanRecord, audits: &[OpenAudit], names: &Names) -> String {
    match (audits.iter().find(|audit| audit.span == *span), record.phase) {
        (Some(audit), _) => audit.state(|id| names.name(id)),
        _ if !record.is_audited => "unaudited".into(),
        (None, SpanPhase::Running) => "running".into(),
        (None, _) => "in its draw window".into(),
    }
}
