//! Turns what a node learns into entries, and appends them to its log.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::files::{self, AppendFile};
use neuroshard_base::json_lines::LineCursor;
use neuroshard_diloco::history::OuterStep;
use neuroshard_protocol::participant::{CheckOutcome, CheckResult};
use neuroshard_protocol::{
    AcceptedUpdate, AuditState, BlobRef, ClosedRound, Conviction, Ledger, LedgerEvent, Member,
    ModelHistory, Offence, Party, PlaceId, Seat, SpanId,
};
use neuroshard_train::provenance::ConvictedWork;

use super::repair::repair;
use super::{
    Counted, Entry, MAX_PLACE_ROWS, Mark, RowOwner, VERSION, WORK_FILE, WorkHistory, WorkTotals,
};
use crate::status::from_ledger::counted_tokens;
use crate::{ConvictionStatus, Error, KeptProof, MemberStatus, short_id};

/// A node's history with its file. A failure to write loses history, but never stops the node.
pub(crate) struct WorkLog {
    /// The convictions that are new, and again those whose proofs are, until they are reported.
    pub news: Vec<ConvictionStatus>,
    pub(super) history: WorkHistory,
    file: Option<AppendFile>,
    /// This node's key.
    own: PeerId,
}

impl WorkLog {
    /// Continues the log in a node's directory. It fails only for a log of another version.
    pub fn open(dir: &Path, federation: Hash, own: PeerId) -> Result<Self, Error> {
        let path = dir.join(WORK_FILE);
        repair(&path, federation)?;
        let opened = files::retry(&path, || {
            let mut history = WorkHistory::default();
            let mut cursor = LineCursor::default();
            history.read_new(&path, &mut cursor)?;
            // This cuts off a line that a crash has torn.
            AppendFile::open(&path, cursor.offset()).map(|file| (history, Some(file)))
        });
        let warn =
            |error: &_| tracing::warn!("cannot record rounds in {}: {error}", path.display());
        let (history, file) = opened.inspect_err(warn).unwrap_or_default();
        let mut log = Self { news: Vec::new(), history, file, own };
        log.add(&Entry::Header { version: VERSION, federation });
        Ok(log)
    }

    pub(super) fn add(&mut self, entry: &Entry) {
        if self.history.add(entry)
            && let Some(file) = &mut self.file
        {
            // Serializing an entry cannot fail.
            let mut line = serde_json::to_vec(entry).unwrap_or_default();
            line.push(b'\n');
            file.append(&line);
        }
    }

    /// Records an event of the block that has turned the ledger `before` into the one `after`.
    /// `name` gives the names of members.
    pub fn note_event(
        &mut self,
        event: &LedgerEvent,
        before: &Ledger,
        after: &Ledger,
        name: impl Fn(&PeerId) -> String,
    ) {
        match *event {
            LedgerEvent::RoundClosed { round } => {
                if let Some(closed) = after.rounds().closed(round) {
                    self.add_round(before, round, Some(closed), |_| true);
                }
            }
            LedgerEvent::RolledBack { cancelled, to } => {
                let tokens = counted_tokens(before).saturating_sub(counted_tokens(after));
                self.add(&Entry::Rollback { to, cancelled, tokens });
                // Last, so that a crash leaves a gap, and not a round without its rollback.
                self.add_round(before, cancelled, None, |_| true);
            }
            // The span may have settled in this block, and its rounds may be forgotten with it.
            LedgerEvent::SpanAttested { span, .. } => {
                self.add_attestation(before, span);
                self.add_attestation(after, span);
            }
            LedgerEvent::Convicted(conviction) => {
                self.add_conviction(&conviction, Some(before), name)
            }
            _ => {}
        }
    }

    /// Records what a crash may have lost, as far as the ledger still has it: the rounds from
    /// `first` on, and the attestations.
    pub fn recover(&mut self, ledger: &Ledger, first: u64) {
        for (round, record) in ledger.rounds().iter().filter(|(round, _)| *round >= first) {
            // The ledger does not say since when a volunteer has had its place.
            let has_same_charter = round >= ledger.charter().first_round;
            let was_seated = |member: &Member| has_same_charter && !member.is_volunteer();
            if let Some(closed) = &record.closed {
                self.add_round(ledger, round, Some(closed), was_seated);
            }
        }
        for (span, record) in ledger.spans().iter() {
            if record.audits.values().any(|audit| *audit == AuditState::Attested) {
                self.add_attestation(ledger, *span);
            }
        }
    }

    /// Records a round that has closed or was cancelled. A trainer of the `ledger` without a
    /// counted update is absent, if it `was_seated` in that round.
    pub(super) fn add_round(
        &mut self,
        ledger: &Ledger,
        round: u64,
        closed: Option<&ClosedRound>,
        was_seated: impl Fn(&Member) -> bool,
    ) {
        if round < self.history.next_round {
            return;
        }
        let mut letters = BTreeMap::new();
        for member in ledger.members().iter().filter(|it| it.is_trainer() && was_seated(it)) {
            letters
                .insert(self.row_for(member.key, member.seat, member.place), Mark::ABSENT_LETTER);
        }
        let mut counted = Counted::default();
        for (update, tokens) in closed.iter().flat_map(|closed| with_tokens(ledger, closed)) {
            let is_late = update.receipt.round < round;
            let letter = if is_late { Mark::LATE_LETTER } else { Mark::ON_TIME_LETTER };
            letters.insert(self.row_for(update.member, update.seat, update.place), letter);
            counted.add(count(ledger.members().get(update.seat), update, tokens));
        }
        let letter = |row| char::from(letters.get(&row).copied().unwrap_or(Mark::NO_SEAT_LETTER));
        let cells = (0..self.history.rows.len()).map(letter).collect();
        self.add(&Entry::Round { round, cells, counted });
    }

    /// Records that a member has replayed a span with identical results.
    fn add_attestation(&mut self, ledger: &Ledger, span: SpanId) {
        // A late update counts in the round after its own.
        let last = span.first.saturating_add(ledger.rules().span_rounds);
        for closed in (span.first..=last).filter_map(|round| ledger.rounds().closed(round)) {
            self.add_replay(ledger, closed, span);
        }
    }

    /// Records this host's check of a volunteer. `rounds` are the closed rounds of its span, which
    /// the ledger may have forgotten.
    pub fn add_check(&mut self, ledger: &Ledger, result: &CheckResult, rounds: &[ClosedRound]) {
        for closed in rounds {
            match result.outcome {
                CheckOutcome::Passed => self.add_replay(ledger, closed, result.span),
                CheckOutcome::Failed { round } => {
                    let update = closed.update_for(&result.span.author, round);
                    if let Some(row) = update.and_then(|update| self.row_of(update)) {
                        self.add(&Entry::False { row, round: closed.plan.round });
                    }
                }
                CheckOutcome::Void(_) => {}
            }
        }
    }

    fn add_replay(&mut self, ledger: &Ledger, closed: &ClosedRound, span: SpanId) {
        for (update, tokens) in with_tokens(ledger, closed) {
            if update.member == span.author
                && update.receipt.span_start == span.first
                && let Some(row) = self.row_of(update)
                // That row's cell stands for other volunteers' updates too.
                && self.history.rows[row].owner != RowOwner::OtherPlaces
            {
                self.add(&Entry::Replayed { row, round: closed.plan.round, tokens });
            }
        }
    }

    /// Records the updates that the outer step of a round has down-weighted.
    pub fn add_outer_step(&mut self, ledger: &Ledger, round: u64, step: &OuterStep) {
        for author in &step.outvoted {
            self.add_down_weighted(ledger, round, author);
        }
    }

    fn add_down_weighted(&mut self, ledger: &Ledger, round: u64, author: &PeerId) {
        let mut updates = ledger.rounds().closed(round).into_iter().flat_map(|it| &it.updates);
        let row = match updates.find(|update| update.member == *author) {
            Some(update) => self.row_of(update),
            // A slow node takes an outer step after the ledger has forgotten the round.
            None => {
                ledger.members().by_key(author).and_then(|it| self.find(RowOwner::Member(it.seat)))
            }
        };
        if let Some(row) = row {
            self.add(&Entry::DownWeighted { row, round });
        }
    }

    /// Records a conviction, unless it is known. `before` is the ledger before its block, if this
    /// node has seen that. `name` gives the names of members.
    fn add_conviction(
        &mut self,
        conviction: &Conviction,
        before: Option<&Ledger>,
        name: impl Fn(&PeerId) -> String,
    ) {
        let mut status = ConvictionStatus::new(conviction, name(&conviction.member));
        if self.history.convictions.iter().any(|known| known.is_same(&status)) {
            return;
        }
        status.caught_by =
            before.and_then(|ledger| opponent(ledger, conviction)).map(|it| name(&it));
        status.was_challenged = before.map(|ledger| {
            ledger.spans().by_author(conviction.seat).any(|(_, it)| it.disputes().next().is_some())
        });
        let row = self.named_row(conviction.member, conviction.seat, &status.name);
        if status.proves_round_false()
            && let Some(round) = self.counting_round(row, conviction.round)
        {
            self.add(&Entry::False { row, round });
        }
        self.news.push(status.clone());
        self.add(&Entry::Conviction(Box::new(status)));
    }

    /// The round that has counted a row's update for `round`: that one, or the next.
    fn counting_round(&self, row: usize, round: u64) -> Option<u64> {
        let row = self.history.rows.get(row)?;
        let next = round.checked_add(1)?;
        if row.mark(next).is_some_and(|mark| mark.has(Mark::LATE)) {
            return Some(next);
        }
        row.mark(round).is_some_and(|mark| !mark.has(Mark::LATE)).then_some(round)
    }

    /// Returns every conviction so far, with those that only the ledger tells after a state sync,
    /// and with the `proofs` that have arrived since. `name` gives the names of members.
    pub fn convictions(
        &mut self,
        ledger: &Ledger,
        proofs: &BTreeMap<BlobRef, KeptProof>,
        name: impl Fn(&PeerId) -> String,
    ) -> Vec<ConvictionStatus> {
        for conviction in ledger.convictions().recent() {
            self.add_conviction(conviction, None, &name);
        }
        for (blob, kept) in proofs {
            let mut known = self.history.convictions.iter();
            if let Some(known) = known.find(|it| it.proof_hash == Some(blob.hash))
                && known.proof.as_ref() != Some(kept)
            {
                let completed = ConvictionStatus { proof: Some(kept.clone()), ..known.clone() };
                self.news.extend(known.proof.is_none().then(|| completed.clone()));
                self.add(&Entry::Conviction(Box::new(completed)));
            }
        }
        // A name that was unknown is filled in once. A convicted member cannot change it later.
        let unnamed = self.history.convictions.iter().filter(|it| it.name == short_id(&it.id));
        for conviction in Vec::from_iter(unnamed.cloned()) {
            if let Some(row) = self.history.row(RowOwner::Member(conviction.seat)) {
                let named = ConvictionStatus { name: row.name.clone(), ..conviction };
                self.add(&Entry::Conviction(Box::new(named)));
            }
        }
        self.history.convictions.clone()
    }

    /// The history up to `ledger`: its own, or else that of this log.
    pub fn model_history(&self, ledger: &Ledger) -> ModelHistory {
        ledger.model_history().cloned().unwrap_or_else(|| self.history.up_to(ledger))
    }

    /// The closed rounds that no rollback has undone.
    pub fn rounds_in_model(&self, ledger: &Ledger) -> Vec<Range<u64>> {
        ledger.model_history().unwrap_or(&self.history.model).rounds(ledger.open_round())
    }

    /// What each of the [`Self::convictions`] has left in the model.
    pub fn convicted_work(&self, ledger: &Ledger) -> Vec<ConvictedWork> {
        self.history.convicted_work(&self.rounds_in_model(ledger))
    }

    /// Gives each invited member a row, and keeps its name for when it has left.
    pub fn follow_members(&mut self, members: &[MemberStatus]) {
        for member in members.iter().filter(|member| !member.is_volunteer) {
            self.named_row(member.id, member.seat, &member.name);
        }
    }

    fn named_row(&mut self, key: PeerId, seat: Seat, name: &str) -> usize {
        let row = self.row_for(key, seat, None);
        // A name is unknown for a while after a change of keys.
        if name != short_id(&key) {
            self.add(&Entry::Row { row, owner: RowOwner::Member(seat), name: name.to_owned() });
        }
        row
    }

    /// The totals of the run. The work in the rounds that this node has missed is taken from the
    /// ledger, and counts as not replayed.
    pub fn totals(&self, ledger: &Ledger) -> WorkTotals {
        let WorkHistory { counted, rolled_back_tokens, seen_rounds, .. } = self.history;
        let rules = ledger.rules();
        let invited = counted_tokens(ledger).saturating_add(rolled_back_tokens).max(counted.tokens);
        let inherited = rules.volunteer_totals.updates;
        let in_this_run = ledger.volunteer_totals().updates.saturating_sub(inherited);
        // A volunteer trains one batch per inner step.
        let missed = in_this_run.saturating_sub(counted.volunteer_updates);
        let per_update = ledger.charter().inner_steps.saturating_mul(rules.batch_tokens);
        let volunteer_tokens =
            counted.volunteer_tokens.saturating_add(missed.saturating_mul(per_update));
        WorkTotals {
            tokens: invited.saturating_add(volunteer_tokens),
            replayed_tokens: self.history.replayed_tokens,
            private_tokens: counted.private_tokens,
            volunteer_tokens,
            checked_tokens: self.history.checked_tokens,
            updates: counted.updates,
            down_weighted_updates: self.history.down_weighted_updates,
            missed_rounds: ledger.open_round().saturating_sub(seen_rounds),
        }
    }

    fn find(&self, owner: RowOwner) -> Option<usize> {
        self.history.rows.iter().position(|row| row.owner == owner)
    }

    fn owner(&self, key: PeerId, seat: Seat, place: Option<PlaceId>) -> RowOwner {
        let is_place = |owner| matches!(owner, RowOwner::Place(_));
        let place_rows = || self.history.rows.iter().filter(|row| is_place(row.owner)).count();
        match place.map(RowOwner::Place) {
            None => RowOwner::Member(seat),
            Some(_) if key == self.own => RowOwner::OwnVolunteer,
            Some(owner) if self.find(owner).is_some() || place_rows() < MAX_PLACE_ROWS => owner,
            Some(_) => RowOwner::OtherPlaces,
        }
    }

    fn row_of(&self, update: &AcceptedUpdate) -> Option<usize> {
        self.find(self.owner(update.member, update.seat, update.place))
    }

    /// The row of a member, which is added if it is missing.
    fn row_for(&mut self, key: PeerId, seat: Seat, place: Option<PlaceId>) -> usize {
        let owner = self.owner(key, seat, place);
        self.find(owner).unwrap_or_else(|| {
            let row = self.history.rows.len();
            let name = if place.is_none() { short_id(&key) } else { String::new() };
            self.add(&Entry::Row { row, owner, name });
            row
        })
    }
}

/// The updates of a round, each with the tokens on which it was trained.
fn with_tokens<'a>(
    ledger: &Ledger,
    closed: &'a ClosedRound,
) -> impl Iterator<Item = (&'a AcceptedUpdate, u64)> + use<'a> {
    let per_batch = closed.plan.steps.saturating_mul(ledger.rules().batch_tokens);
    let tokens = move |it: &AcceptedUpdate| per_batch.saturating_mul(it.receipt.batches.into());
    closed.updates.iter().map(move |update| (update, tokens(update)))
}

fn count(author: Option<&Member>, update: &AcceptedUpdate, tokens: u64) -> Counted {
    let one = Counted { updates: 1, ..Counted::default() };
    if update.place.is_some() {
        Counted { volunteer_updates: 1, volunteer_tokens: tokens, ..one }
    } else if author.is_some_and(|author| author.grant.is_private) {
        Counted { tokens, private_tokens: tokens, ..one }
    } else {
        Counted { tokens, ..one }
    }
}

/// The other party of the dispute that a convicted member has lost, from the ledger before that.
fn opponent(before: &Ledger, conviction: &Conviction) -> Option<PeerId> {
    let parties: &[Party] = match conviction.offence {
        Offence::DoubleVote => &[],
        Offence::FalseChallenge => &[Party::Challenger],
        Offence::TimedOut => &[Party::Author, Party::Challenger],
        Offence::FalseTraining | Offence::FalseUpdate | Offence::Conceded => &[Party::Author],
    };
    let spans = before.spans();
    let mut candidates = Vec::new();
    for game in spans.disputes().filter(|game| game.round == conviction.round) {
        for &party in parties {
            let other = if party == Party::Author { Party::Challenger } else { Party::Author };
            // Several members can dispute the same round, but only one dispute has decided.
            let has_decided = match (conviction.proof, conviction.offence) {
                (Some(proof), _) => game.proof == Some(proof),
                (None, Offence::FalseChallenge) => true,
                (None, _) => game.mover() == party,
            };
            if has_decided && spans.party_seat(&game.id, party) == Some(conviction.seat) {
                candidates.extend(spans.party_seat(&game.id, other).map(|it| (game.sequence, it)));
            }
        }
    }
    // A member owes its moves in this order.
    let (_, seat) = candidates.into_iter().min()?;
    Some(before.members().get(seat)?.key)
}
