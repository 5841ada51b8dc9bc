//! The part of a node's status about spans, audits, disputes and convictions.

use serde::{Deserialize, Serialize};

use super::overview::round_amount;
use crate::crypto::PeerId;
use crate::protocol::participant::Orders;
use crate::protocol::{Amount, AuditFinding, Ledger, LedgerEvent, Offence, SpanId, SpanPhase};

/// The state of all audits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditsStatus {
    /// Spans that their authors can still extend.
    pub running_spans: usize,
    /// Spans that have ended, but are not paid yet.
    pub ended_spans: usize,
    /// The spans that are being audited, oldest first.
    pub open: Vec<OpenAudit>,
    /// The replays that wait for this member's trainer, as auditor or juror.
    pub own_pending: usize,
    /// Replays that have reproduced a span, as far as this node has seen them.
    pub attestations: u64,
    /// Recent events, newest last.
    pub log: Vec<AuditLogEntry>,
}

/// A span with an open draw or a dispute.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenAudit {
    /// The span.
    pub span: SpanId,
    /// The exchange after its last.
    pub end: u64,
    /// The members that have drawn it and not testified yet.
    pub replaying: Vec<PeerId>,
    /// The members whose replay has reproduced it.
    pub attesting: Vec<PeerId>,
    /// The members whose replay differs. If there is one, a jury decides.
    pub challenging: Vec<PeerId>,
}

/// An event of an audit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditLogEntry {
    /// When this node saw it, as Unix time.
    pub time: u64,
    /// Its kind, in one word.
    pub kind: String,
    /// What has happened.
    pub text: String,
}

/// A member's conviction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConvictionStatus {
    /// Its key.
    pub id: PeerId,
    /// Its name.
    pub name: String,
    /// The exchange that it is about.
    pub exchange: u64,
    /// The offence.
    pub offence: Offence,
    /// What it has lost, if this node has seen it.
    pub lost: Amount,
}

impl ConvictionStatus {
    /// The conviction and its consequences, in words.
    pub fn line(&self) -> String {
        let Self { exchange, offence, lost, .. } = self;
        let lost = match lost.0 {
            0 => String::new(),
            _ => format!("; slashed {} NEURO", round_amount(*lost)),
        };
        let what = match offence {
            _ if offence.is_slashable() => "ejected",
            Offence::WrongState => "suspended",
            _ => "lost its bond",
        };
        format!("{what}: {offence}, in round {exchange}{lost}")
    }
}

impl OpenAudit {
    /// The spans of a ledger that are being audited, oldest first.
    pub fn all(ledger: &Ledger) -> Vec<Self> {
        let member = |seat: &u32| Some(ledger.seated(*seat)?.0);
        let open = ledger.spans().iter().filter(|(_, it)| !it.draws.is_empty() || it.is_disputed());
        let audits = open.map(|(span, record)| {
            let found = |is_correct: bool| {
                let findings = record.findings.iter();
                let same = findings.filter(|(_, it)| (**it == AuditFinding::Correct) == is_correct);
                same.filter_map(|(seat, _)| member(seat)).collect()
            };
            let replaying = record.draws.keys().filter(|seat| !record.findings.contains_key(seat));
            Self {
                span: *span,
                end: record.end,
                replaying: replaying.filter_map(member).collect(),
                attesting: found(true),
                challenging: found(false),
            }
        });
        audits.collect()
    }

    /// Its state in words. `name` gives the names of members.
    pub fn state(&self, name: impl Fn(&PeerId) -> String) -> String {
        let parts = [
            ("challenged by", &self.challenging),
            ("attested by", &self.attesting),
            ("drawn by", &self.replaying),
        ];
        let parts = parts.into_iter().filter(|(_, members)| !members.is_empty());
        let parts = parts.map(|(what, members)| {
            format!("{what} {}", members.iter().map(&name).collect::<Vec<_>>().join(", "))
        });
        let jury = (!self.challenging.is_empty()).then(|| "awaiting the jury".to_owned());
        parts.chain(jury).collect::<Vec<_>>().join("; ")
    }
}

impl AuditsStatus {
    /// Brings the spans up to date.
    pub(super) fn follow(&mut self, ledger: &Ledger, orders: &Orders) {
        self.own_pending = orders.audits.len();
        let spans = ledger.spans();
        self.running_spans = spans.values().filter(|it| it.phase == SpanPhase::Running).count();
        self.ended_spans = spans.len() - self.running_spans;
        self.open = OpenAudit::all(ledger);
    }

    /// Logs an event if it is about an audit, and returns its entry. `time` is Unix time.
    pub(super) fn note(
        &mut self,
        event: &LedgerEvent,
        time: u64,
        name: impl Fn(&PeerId) -> String,
    ) -> Option<&AuditLogEntry> {
        let of = |span: &SpanId| format!("{}'s span from round {}", name(&span.author), span.first);
        let (kind, text) = match event {
            LedgerEvent::SpanDrawn { span, auditor } => {
                ("drawn", format!("{} will replay {}", name(auditor), of(span)))
            }
            LedgerEvent::SpanAttested { span, auditor } => {
                self.attestations += 1;
                ("attested", format!("{} reproduced {} bit for bit", name(auditor), of(span)))
            }
            LedgerEvent::SpanChallenged { span, auditor, exchange } => {
                let (auditor, span) = (name(auditor), of(span));
                ("challenged", format!("{auditor} replayed {span}: round {exchange} differs"))
            }
            LedgerEvent::SpanAcquitted { span } => {
                ("acquitted", format!("the jury found {} correct", of(span)))
            }
            LedgerEvent::DrawExpired { span, auditor } => {
                ("expired", format!("{} did not replay {} in time", name(auditor), of(span)))
            }
            _ => return None,
        };
        self.log.push(AuditLogEntry { time, kind: kind.into(), text });
        self.log.drain(..self.log.len().saturating_sub(LOGGED_EVENTS));
        self.log.last()
    }
}

const LOGGED_EVENTS: usize = 64;
