//! Tells a dispute as its narrowing, from the round down to the tile, and then the verdict.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::plot::format_si;
use neuroshard_diloco::dispute::{DisputedPart, TraceLevel};
use neuroshard_node::node::{
    AuditEvent, AuditLogEntry, ConvictionStatus, KeptProof, NodeStatus, round_amount,
};
use neuroshard_protocol::{Amount, DisputeId, Offence, SpanId};

use crate::cli::next::command_line;
use crate::cli::terminal::ScreenLine;

#[derive(Default)]
pub(super) struct DisputeStory {
    /// For each accused member, the one span whose moves are told. Honest challengers of a span all
    /// select the same parts, so their disputes are one story.
    followed: BTreeMap<PeerId, (SpanId, Vec<DisputedPart>)>,
    /// The span that the last lines were about, and the Unix time of those.
    on_screen: Option<(SpanId, u64)>,
    /// The proof that has just held, with its size in bytes. The slashing follows.
    proved: Option<(DisputeId, u64)>,
    /// The last slashings that were told.
    slashings: VecDeque<Slashing>,
    /// The proofs that the node did not have yet when their slashings were told.
    missing_proofs: Vec<Hash>,
}

#[derive(Clone, Copy, PartialEq)]
struct Slashing {
    member: PeerId,
    round: u64,
    offence: Offence,
}

impl DisputeStory {
    pub fn new(past: &NodeStatus) -> Self {
        Self { slashings: past.convictions.iter().map(Slashing::new).collect(), ..Self::default() }
    }

    /// Whether no dispute is being told.
    pub fn is_idle(&self) -> bool {
        self.followed.is_empty()
    }

    /// Whether the next move may come so soon that routine events should wait.
    pub fn is_unfolding(&self, now: u64) -> bool {
        self.on_screen.is_some_and(|(_, time)| now < time + HOLD_SECONDS)
    }

    /// Notes that other lines were printed.
    pub fn interrupt(&mut self) {
        self.on_screen = None;
    }

    /// The lines for an event that is not routine.
    pub fn tell(&mut self, event: &AuditEvent, status: &NodeStatus, now: u64) -> Vec<ScreenLine> {
        let line = match *event {
            AuditEvent::Challenged { dispute, round } => {
                return self.challenge(dispute, round, status, now);
            }
            AuditEvent::Selected { dispute, ref narrowing, .. } => {
                let followed = self.followed.entry(dispute.span.author);
                let (span, _) = followed.or_insert((dispute.span, Vec::new()));
                if *span != dispute.span {
                    return Vec::new();
                }
                return self.narrow(dispute.span, narrowing, status, now);
            }
            AuditEvent::FraudProved { dispute, size_bytes } => {
                self.proved = Some((dispute, size_bytes));
                return Vec::new();
            }
            AuditEvent::Slashed { member, round, offence, lost } => {
                return self.verdict(Slashing { member, round, offence }, lost, status);
            }
            AuditEvent::ProofRejected { dispute } => ScreenLine::good(format!(
                "{}'s fraud proof is invalid, so it shows nothing against {}",
                status.name(&dispute.challenger),
                status.name(&dispute.span.author)
            )),
            AuditEvent::Reinstated { member } => {
                ScreenLine::note(format!("{} is reinstated by a vote", status.name(&member)))
            }
            AuditEvent::Removed { member } if status.is_slashed(member) => {
                ScreenLine::bad(format!("{} is removed by a vote", status.name(&member)))
            }
            AuditEvent::Removed { member } => {
                ScreenLine::note(format!("{} is no longer a member", status.name(&member)))
            }
            // The status line shows whose move it is.
            _ => return Vec::new(),
        };
        self.interrupt();
        vec![line]
    }

    /// The slashings that the log has not had, as after a state sync, and the proofs that have
    /// arrived late. Call it when all of the log is told.
    pub fn catch_up(&mut self, status: &NodeStatus) -> Vec<ScreenLine> {
        let mut lines = Vec::new();
        for conviction in &status.convictions {
            lines.extend(self.verdict(Slashing::new(conviction), conviction.lost, status));
            if let (Some(hash), Some(proof)) = (conviction.proof_hash, &conviction.proof)
                && self.missing_proofs.contains(&hash)
            {
                self.missing_proofs.retain(|missing| *missing != hash);
                self.interrupt();
                let name = &conviction.name;
                lines.push(ScreenLine::note(format!("The proof against {name} has arrived")));
                lines.extend(proof.narrowing.iter().filter_map(describe_part));
                lines.extend([ScreenLine::Detail(proof.finding.clone()), verify_command(proof)]);
            }
        }
        let is_recent =
            |hash: &Hash| status.convictions.iter().any(|it| it.proof_hash == Some(*hash));
        self.missing_proofs.retain(is_recent);
        self.followed.retain(|_, (span, _)| status.audits.open.iter().any(|it| it.span == *span));
        lines
    }

    fn challenge(
        &mut self,
        dispute: DisputeId,
        round: u64,
        status: &NodeStatus,
        now: u64,
    ) -> Vec<ScreenLine> {
        let DisputeId { span, challenger } = dispute;
        let challenger = status.name(&challenger);
        let author = status.name(&span.author);
        if self.on_screen.is_some_and(|(shown, _)| shown.author == span.author) {
            let text = format!("({challenger} also reports a different result, for round {round})");
            return vec![ScreenLine::Detail(text)];
        }
        let mut lines = vec![ScreenLine::bad(format!(
            "{challenger} replayed {author}'s round {round} and reports a different result"
        ))];
        self.interrupt();
        if self.followed.entry(span.author).or_insert((span, Vec::new())).0 == span {
            self.on_screen = Some((span, now));
            lines.push(ScreenLine::Detail("They narrow down where they first disagree:".into()));
        }
        lines
    }

    /// The parts of `narrowing` that are new. After other lines, it repeats the earlier ones.
    fn narrow(
        &mut self,
        span: SpanId,
        narrowing: &[DisputedPart],
        status: &NodeStatus,
        now: u64,
    ) -> Vec<ScreenLine> {
        let (followed, shown) = self.followed.entry(span.author).or_insert((span, Vec::new()));
        let is_continued = *followed == span && narrowing.starts_with(shown);
        if narrowing.is_empty() || (*followed == span && shown.starts_with(narrowing)) {
            return Vec::new();
        }
        let mut lines = Vec::new();
        let mut first = shown.len();
        if !is_continued || self.on_screen.is_none_or(|(other, _)| other != span) {
            let author = status.name(&span.author);
            lines.push(ScreenLine::warning(format!("A dispute about {author}'s work narrows to")));
            first = 0;
        }
        lines.extend(narrowing[first..].iter().filter_map(describe_part));
        self.followed.insert(span.author, (span, narrowing.to_vec()));
        self.on_screen = Some((span, now));
        lines
    }

    fn verdict(
        &mut self,
        slashing: Slashing,
        lost: Amount,
        status: &NodeStatus,
    ) -> Vec<ScreenLine> {
        if self.slashings.contains(&slashing) {
            return Vec::new();
        }
        self.slashings.truncate(MAX_SLASHINGS);
        self.slashings.push_front(slashing);
        let Slashing { member, round, offence } = slashing;
        let name = status.name(&member);
        let conviction = slashing.find(status);
        let proof = conviction.and_then(|conviction| conviction.proof.as_ref());
        let proof_hash = conviction.and_then(|conviction| conviction.proof_hash);
        let proved = self.proved.take_if(|(dispute, _)| dispute.span.author == member);
        let mut lines = Vec::new();
        if let (Some((dispute, _)), Some(proof)) = (proved, proof) {
            lines = self.narrow(dispute.span, &proof.narrowing, status, status.time);
        }
        let slashed = format!("{name} is slashed: {offence}, in round {round}");
        lines.push(match (proved, offence) {
            (Some((dispute, size_bytes)), _) => ScreenLine::bad(format!(
                "Fraud proven: {name} cheated in round {round}, and {}'s proof of {} shows it",
                status.name(&dispute.challenger),
                format_si(size_bytes as f64, "B")
            )),
            // An honest member can do these, with faulty hardware or an absent trainer.
            (None, Offence::Conceded | Offence::TimedOut) => ScreenLine::warning(slashed),
            (None, _) => ScreenLine::bad(slashed),
        });
        lines.extend(proof.map(|proof| ScreenLine::Detail(proof.finding.clone())));
        lines.push(ScreenLine::Detail(match lost.0 {
            0 => format!("{name} is suspended"),
            _ => {
                format!("{name} loses a deposit of {} NEURO, and is suspended", round_amount(lost))
            }
        }));
        lines.extend(proof.map(verify_command));
        self.missing_proofs.extend(proof_hash.filter(|_| proof.is_none()));
        self.followed.remove(&member);
        self.interrupt();
        lines
    }
}

impl Slashing {
    fn new(conviction: &ConvictionStatus) -> Self {
        Self { member: conviction.id, round: conviction.round, offence: conviction.offence }
    }

    fn find(self, status: &NodeStatus) -> Option<&ConvictionStatus> {
        status.convictions.iter().rfind(|conviction| Self::new(conviction) == self)
    }
}

/// Whether `entry` is a slashing that is better told in a moment, when the node has stored the
/// proof. Only that has the last parts of the narrowing.
pub(super) fn awaits_proof(entry: &AuditLogEntry, status: &NodeStatus, now: u64) -> bool {
    let AuditEvent::Slashed { member, round, offence, .. } = entry.event else { return false };
    let conviction = Slashing { member, round, offence }.find(status);
    conviction.is_some_and(|it| it.proof_hash.is_some() && it.proof.is_none())
        && now < entry.time + PROOF_SECONDS
}

fn describe_part(part: &DisputedPart) -> Option<ScreenLine> {
    let DisputedPart { level, name, among } = part;
    let noun = match level {
        TraceLevel::Stage => "stage",
        TraceLevel::Cell => "cell",
        TraceLevel::Operation => "operation",
        TraceLevel::Tile if *among == 1 => return None,
        TraceLevel::Tile => "tile",
    };
    Some(ScreenLine::Detail(match among {
        1 => format!("→ {name} (the only {noun})"),
        _ => format!("→ {name} (1 of {among} {noun}s)"),
    }))
}

fn verify_command(proof: &KeptProof) -> ScreenLine {
    let path = Path::new(&proof.path);
    let here = std::env::current_dir().unwrap_or_default();
    let path = path.strip_prefix(here).unwrap_or(path);
    ScreenLine::remedy("check it yourself", command_line(["verify", &path.to_string_lossy()]))
}

/// Routine events wait this long after a move.
const HOLD_SECONDS: u64 = 180;
/// A verdict waits this long for its proof. A volunteer's node never fetches it.
const PROOF_SECONDS: u64 = 10;
/// More than a status lists.
const MAX_SLASHINGS: usize = 2048;
