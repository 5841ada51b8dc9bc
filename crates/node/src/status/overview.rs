//! The human-readable status, shared by the dashboard and `status`.

use neuroshard_base::event::Event;
use neuroshard_base::units::{format_duration, format_si};
use neuroshard_page::count;
pub use neuroshard_page::{Fact, Severity};
use neuroshard_protocol::{ATOMS_PER_NEURO, Amount};

use super::activity::DOWN_WEIGHTED;
use super::stalls::FRACTION;
use crate::p2p::SMALL_BLOB_BYTES;
use crate::{
    FederationEvent, FundsStatus, HostStatus, MarginStatus, MemberStatus, NodePhase, NodeStatus,
    OpenAudit, RoundStatus, RoundWait, Standing,
};

/// Facts under a heading.
#[derive(Clone, Debug, PartialEq)]
pub struct Topic {
    pub title: &'static str,
    /// The facts, the most important one first.
    pub facts: Vec<Fact>,
}

/// The commands that a status suggests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StartCommands {
    /// Starts the node, with a trainer if the member needs one.
    pub node: String,
    /// Joins again, with a new invitation.
    pub join: String,
    /// Starts an auditor job.
    pub auditor: String,
    /// Starts the trainer as the leader of a pool.
    pub pool: String,
    /// Starts the trainer.
    pub trainer: String,
    /// Backs the proposal whose ID follows.
    pub vote: String,
    /// Proposes the amendment whose arguments follow.
    pub propose: String,
    /// Invites another member.
    pub invite: String,
    /// Chats with the model.
    pub chat: String,
    /// Trains the model further on the texts that follow.
    pub adapt: String,
    /// The directory of the history, which has the datasets.
    pub history: String,
    /// Starts a volunteer again.
    pub volunteer: String,
    /// Asks for the balance.
    pub balance: String,
    /// Pauses a volunteer.
    pub pause: String,
    /// Resumes a volunteer.
    pub resume: String,
}

impl NodeStatus {
    /// The human-readable status, most important first. `now` is Unix time.
    pub fn topics(&self, commands: &StartCommands, now: u64) -> Vec<Topic> {
        let is_alive = self.is_alive(now);
        let node = self.node_facts(commands, now);
        let members = self.members.iter().map(|member| self.member_line(member)).collect();
        let title = if is_alive { "Members" } else { "Members, as last seen" };
        // A node that has crashed could not record that it has stopped, and forecasts nothing.
        let summary = match is_alive {
            true => self.summary(),
            false => Self { phase: NodePhase::Stopped, ..self.clone() }.summary(),
        };
        let first = [("Node", node), ("Training", summary), (title, members)];
        let first = first.into_iter().map(|(title, facts)| Topic { title, facts });
        let last = [
            self.tolerance_topic(),
            self.audit_topic(),
            self.own_topic(),
            self.reward_topic(),
            self.restore_topic(),
            self.event_topic(),
        ];
        let volunteers = Some(self.volunteer_topic()).filter(|topic| !topic.facts.is_empty());
        first.chain(self.pool_topic()).chain(volunteers).chain(last).collect()
    }

    /// The node's state, then its trainer, and then what awaits a decision of its operator.
    pub(super) fn node_facts(&self, commands: &StartCommands, now: u64) -> Vec<Fact> {
        let mut facts = vec![self.state(commands, now)];
        if self.is_alive(now) {
            facts.push(self.trainer(commands));
        }
        facts.extend(self.proposals.iter().map(|it| self.proposal(it, commands, now)));
        facts.extend(self.rollback_notice(commands, now));
        // An auditor job would exit at once. Once a challenge comes, the trainer's fact says so.
        let challenges = self.challenge_notice(commands).filter(|_| !self.has_trainer);
        facts.extend(challenges.map(|fact| Fact { command: None, ..fact }));
        facts.extend(self.fault_notice());
        facts.extend(self.archive_notice());
        // A volunteer starts its node and its trainer by itself.
        if self.is_volunteer() {
            facts.iter_mut().for_each(|fact| fact.command = None);
        }
        facts
    }

    /// A member's state with its grant.
    fn member_line(&self, member: &MemberStatus) -> Fact {
        let state = self.member_state(member);
        let grant = member.describe_grant();
        let detail =
            if state.detail.is_empty() { grant } else { format!("{}; {grant}", state.detail) };
        state.detail(detail)
    }

    pub(super) fn tolerance_topic(&self) -> Topic {
        let fact = |name, kind, margin: &MarginStatus| {
            let MarginStatus { members, offline, byzantine, essential } = margin;
            let members = count(*members as u64, kind);
            let value = format!("{offline} of {members} may be offline, {byzantine} may cheat");
            if essential.is_empty() {
                return Fact::new(name, value);
            }
            let names = list(essential.iter().map(|id| self.name(id)));
            Fact::new(name, value).detail(format!("each of these is needed: {names}"))
        };
        let training = &self.tolerance.training;
        let mut rounds = fact("rounds", "trainer", training);
        if training.members > 1 && !training.essential.is_empty() {
            rounds.detail += &format!("; {FRACTION}");
        }
        let mut facts = vec![fact("consensus", "validator", &self.tolerance.consensus), rounds];
        let is_suspended = |it: &&MemberStatus| it.standing == Standing::Suspended && it.shares > 0;
        let suspended = Vec::from_iter(self.members.iter().filter(is_suspended));
        if !suspended.is_empty() {
            let names = list(suspended.iter().map(|member| member.name.clone()));
            facts.push(Fact::new("suspended", names).detail("these count as offline trainers"));
        }
        Topic { title: "Fault tolerance", facts }
    }

    /// Progress, losses, learning rate and throughput.
    pub(super) fn summary(&self) -> Vec<Fact> {
        let fact = |name, value: Option<String>| Fact::new(name, value.as_deref().unwrap_or("–"));
        let [counted, total] =
            [self.counted_tokens, self.total_tokens].map(|tokens| format_si(tokens as f64, ""));
        let progress = Fact::new("progress", self.percent_done());
        let pace = self.pace();
        let rounds = match self.seconds_until_stop() {
            Some(_) => "until the time limit of this demo, which may end sooner".to_owned(),
            None => self.describe_rounds(),
        };
        let trained = self.rounds.iter().rev().find_map(|it| Some((it.round, it.loss?)));
        let outdated = |round: u64| if round < self.losses.since { OUTDATED } else { "" };
        let median = trained
            .map(|(round, _)| format!("median of the claims in round {round}{}", outdated(round)));
        let heldout = self.heldout.as_ref().map(|it| {
            let sources = it.sources.iter().map(|(name, loss)| format!("; {name} {loss:.4}"));
            format!(
                "after {} rounds{}{}",
                it.rounds,
                outdated(it.rounds),
                sources.collect::<String>()
            )
        });
        let loss = |loss: Option<f64>| loss.map(|loss| format!("{loss:.4}"));
        let round_time = pace.map(|it| format!("{} per round", format_duration(it.seconds)));
        let mut tokens = match self.max_rounds {
            _ if self.counted_tokens > self.total_tokens => {
                format!("{counted} tokens; {total} were planned, and rounds are not cut short")
            }
            Some(most) if self.progress() > self.token_progress() => format!(
                "{counted} of {total} tokens; the privacy budget ends the run after {most} rounds"
            ),
            _ => format!("{counted} of {total} tokens"),
        };
        if self.volunteer_totals.updates > 0 {
            tokens += "; the volunteers' tokens come on top";
        }
        let mut facts = vec![
            progress.detail(tokens),
            fact("time left", self.seconds_left().map(format_duration)).detail(rounds),
            fact("training loss", loss(trained.map(|it| it.1))).detail(median.unwrap_or_default()),
            fact("held-out loss", loss(self.heldout.as_ref().and_then(|it| it.loss)))
                .detail(heldout.as_deref().unwrap_or("measured by this member's trainer")),
            fact("learning rate", self.rounds.last().map(|done| format!("{:.2e}", done.lr))),
            fact("throughput", self.throughput().map(|it| format_si(it, "") + " tokens/s"))
                .detail(round_time.unwrap_or_default()),
        ];
        // A volunteer looks for its own work and pay first.
        if self.is_volunteer() {
            facts.truncate(2);
            facts.push(Fact::new("your updates", self.contribution.updates).detail("have counted"));
            facts.extend(self.reward_topic().facts);
        }
        facts
    }

    /// The share of the run that is done, from 0 to 1.
    pub fn progress(&self) -> f64 {
        let by_rounds = self.max_rounds.map_or(0.0, |most| self.round as f64 / most.max(1) as f64);
        let is_over = self.wait == RoundWait::Nothing;
        if is_over { 1.0 } else { self.token_progress().max(by_rounds).min(1.0) }
    }

    /// The progress in words, such as "30.0%, round 3 of about 10".
    pub fn progress_text(&self) -> String {
        format!("{}, {}", self.percent_done(), self.describe_rounds())
    }

    fn token_progress(&self) -> f64 {
        self.counted_tokens as f64 / self.total_tokens.max(1) as f64
    }

    /// Rounded down, so that only a complete run shows 100%.
    fn percent_done(&self) -> String {
        format!("{:.1}%", (1000.0 * self.progress() + 1e-9).floor() / 10.0)
    }

    fn describe_rounds(&self) -> String {
        let rounds = self.round;
        match self.rounds_left() {
            Some(0) | None => format!("{} done", count(rounds, "round")),
            Some(left) => format!("round {rounds} of about {}", rounds.saturating_add(left)),
        }
    }

    /// The rounds to come at the recent pace. The last one is never cut short.
    fn rounds_left(&self) -> Option<u64> {
        if self.wait == RoundWait::Nothing {
            return Some(0);
        }
        let tokens = self.total_tokens.saturating_sub(self.counted_tokens) as f64;
        let rounds = (tokens / self.pace()?.tokens.max(1.0)).ceil() as u64;
        Some(self.max_rounds.map_or(rounds, |most| rounds.min(most.saturating_sub(self.round))))
    }

    fn pace(&self) -> Option<MeanRound> {
        // A model that has grown is slower.
        let grown = self.rounds.iter().rposition(|done| done.grown_to.is_some());
        MeanRound::new(self.rounds.iter().skip(grown.map_or(0, |index| index + 1)))
    }

    /// The recent pace, unless the run is paused, stalled or over.
    fn current_pace(&self) -> Option<MeanRound> {
        let pace = self.pace()?;
        // Audits often take trainers away for a few rounds, and the pace includes that.
        let waited = self.time.saturating_sub(self.rounds.last()?.time) as f64;
        let is_audit_break = waited <= PAUSE_FACTOR * pace.seconds
            && self.members.iter().any(|member| self.audit_duty(member).is_some());
        let is_training = self.phase == NodePhase::Training && self.stalled_seconds.is_none();
        (is_training && (is_audit_break || !self.lacks_trainers())).then_some(pace)
    }

    /// Recent tokens per second of all invited members, while they train.
    #[doc(hidden)]
    pub fn throughput(&self) -> Option<f64> {
        self.current_pace().map(|pace| pace.tokens / pace.seconds)
    }

    /// The time until training ends, as of [`Self::time`]. `None` while the run is paused or
    /// stalled, before a round was timed, and afterwards. It means nothing unless
    /// [`Self::is_alive`]. In a demo, it is at most the time until [`Self::stops_at`].
    pub fn seconds_left(&self) -> Option<f64> {
        self.seconds_until_stop().or_else(|| self.seconds_of_training())
    }

    fn seconds_of_training(&self) -> Option<f64> {
        Some(self.rounds_left()? as f64 * self.current_pace()?.seconds)
    }

    /// The time until a demo stops this node, unless the run is over before that.
    #[doc(hidden)]
    pub fn seconds_until_stop(&self) -> Option<f64> {
        let seconds = self.stops_at?.saturating_sub(self.time) as f64;
        let is_sooner = self.seconds_of_training().is_none_or(|training| seconds < training);
        let is_running = self.phase != NodePhase::Stopped && self.wait != RoundWait::Nothing;
        (is_sooner && is_running).then_some(seconds)
    }

    pub(super) fn audit_topic(&self) -> Topic {
        let audits = &self.audits;
        let passed = Fact::new("audits passed", audits.attestations);
        let passed = passed.detail(format!("{} pending for this member", audits.own_pending));
        let coverage = self.coverage().map(|share| {
            Fact::new("coverage", format!("{:.1}%", 100.0 * share))
                .detail("the share of the others' tokens that this member has replayed itself")
        });
        let open = audits.open.iter().map(|audit| self.open_audit(audit));
        let convicted = self.convictions.iter().rev().map(|conviction| {
            let notice = self.conviction_notice(conviction);
            let fact = Fact::new("slashed", notice.text).detail(notice.details.join("; "));
            Fact { command: notice.command.map(|command| command.line), ..fact }
        });
        let facts = [passed].into_iter().chain(coverage).chain(convicted).chain(open);
        Topic { title: "Audits and disputes", facts: facts.collect() }
    }

    /// An audit, and how far a dispute about it has narrowed.
    #[doc(hidden)]
    pub fn open_audit(&self, audit: &OpenAudit) -> Fact {
        let author = self.name(&audit.span.author);
        let last = audit.end.saturating_sub(1);
        let name = format!("{author}, rounds {} to {last}", audit.span.first);
        let fact = Fact::new(name, audit.state(|id| self.name(id)));
        if audit.challenging.is_empty() {
            return fact;
        }
        let last_move = self.events.iter().rev().find(|record| {
            matches!(&record.event, FederationEvent::Challenged { author: accused, .. }
                | FederationEvent::Narrowed { author: accused, .. } if *accused == author)
        });
        let narrowing = last_move.map(|record| record.event.notice().details.join(" "));
        fact.detail(narrowing.unwrap_or_default()).with_severity(Severity::Warning)
    }

    /// The last events of the federation that do not happen all the time, the newest first.
    fn event_topic(&self) -> Topic {
        let is_notable = |event: &FederationEvent| {
            !event.is_frequent() && !matches!(event, FederationEvent::Local(_))
        };
        let notable = self.events.iter().rev().filter(|record| is_notable(&record.event));
        Topic { title: EVENTS, facts: notable.take(SHOWN_EVENTS).map(|it| it.fact()).collect() }
    }

    pub(super) fn own_topic(&self) -> Topic {
        let given = &self.contribution;
        let tokens = format!("{} tokens", format_si(given.tokens as f64, ""));
        let mut facts = vec![Fact::new("updates counted", given.updates).detail(tokens)];
        if let Some(own) = self.own() {
            facts.push(Fact::new("grant", own.describe_grant()).detail(own.seat.to_string()));
            // A volunteer is checked by its host, whose rate the ledger does not know.
            if own.shares > 0 && !own.is_volunteer && !own.is_private {
                let rate = Fact::new("audit rate", format!("{:.0}%", 100.0 * own.audit_rate));
                facts.push(rate.detail("the chance that its next span is replayed"));
            }
        }
        if let Some(own) = self.rounds.iter().rev().find_map(|done| done.own) {
            let computed = own.computed_seconds;
            let waited = own.waited_seconds;
            let share = format!("{:.0}%", 100.0 * computed / (computed + waited).max(1e-3));
            let [computed, waited] = [computed, waited].map(format_duration);
            let detail = format!("computed {computed} and waited {waited} in its last round");
            facts.push(Fact::new("utilization", share).detail(detail));
        }
        let trouble = self.rounds.iter().rev().take(RECENT_ROUNDS).find_map(|done| {
            let fact = |name| Fact::new(name, format!("in round {}", done.round));
            if done.down_weighted.contains(&self.member) {
                return Some(fact("down-weighted").detail(DOWN_WEIGHTED));
            }
            let (_, why) = done.refused.iter().find(|(id, _)| *id == self.member)?;
            Some(fact("refused").detail(why))
        });
        facts.extend(trouble.map(|fact| fact.with_severity(Severity::Warning)));
        facts.extend(self.hosting.iter().flat_map(HostStatus::facts));
        if !self.is_volunteer() {
            facts.push(self.reachability());
        }
        facts.push(Fact::new("block", self.height));
        Topic { title: "This member", facts }
    }

    fn reachability(&self) -> Fact {
        let last = self.others().filter_map(|other| Some((other.reached_us?, &other.name))).max();
        let fact = |value| Fact::new("reachable", value);
        match last {
            Some((time, name)) => fact("yes").detail(format!("{name} has connected")).at(time),
            None if self.contribution.updates == 0 || self.max_update_bytes <= SMALL_BLOB_BYTES => {
                fact("unknown").detail("no member has had to connect to this node")
            }
            None => fact("no").detail(format!(
                "no member has connected to UDP port {}, so others must relay",
                self.port
            )),
        }
    }

    #[doc(hidden)]
    pub fn is_volunteer(&self) -> bool {
        self.own().map_or(self.has_volunteered, |own| own.is_volunteer)
    }

    pub(super) fn reward_topic(&self) -> Topic {
        let FundsStatus { deposit, unsettled, reserve, balance } = self.funds;
        let fact = |name, amount| Fact::new(name, format!("{} NEURO", round_amount(amount)));
        if self.is_volunteer() {
            let facts =
                vec![fact("balance", balance).detail("without what the host has yet to pay")];
            return Topic { title: "Rewards", facts };
        }
        let facts = vec![
            fact("balance", balance),
            fact("deposit", deposit).detail("all pay goes here first, and a slashing takes it"),
            fact("unsettled", unsettled).detail("the deposit's pay for spans that can be audited"),
            fact("reserve", reserve)
                .detail("security that stays in the deposit; settled pay above it is paid out"),
        ];
        Topic { title: "Rewards", facts }
    }
}

/// The mean of the recent rounds that this node has timed.
#[derive(Clone, Copy)]
pub(super) struct MeanRound {
    pub seconds: f64,
    tokens: f64,
}

impl MeanRound {
    /// Leaves out pauses, such as a day in a batch queue, which say nothing about the next rounds.
    pub fn new<'a>(rounds: impl DoubleEndedIterator<Item = &'a RoundStatus>) -> Option<Self> {
        let timed = rounds.rev().filter(|done| done.is_timed).take(RECENT_ROUNDS);
        let mut timed: Vec<_> = timed.collect();
        timed.sort_by(|a, b| a.seconds.total_cmp(&b.seconds));
        let median = timed.get(timed.len().checked_sub(1)? / 2)?.seconds;
        timed.retain(|done| done.seconds <= PAUSE_FACTOR * median);
        let mean = |value: fn(&RoundStatus) -> f64| {
            timed.iter().map(|done| value(done)).sum::<f64>() / timed.len() as f64
        };
        Some(Self { seconds: mean(|it| it.seconds).max(1e-3), tokens: mean(|it| it.tokens as f64) })
    }
}

/// An amount in whole NEURO, or with three digits if it is below 100. It is rounded down, so that
/// a balance that is shown is really there.
pub fn round_amount(amount: Amount) -> String {
    let unit = match amount.0 / ATOMS_PER_NEURO {
        0 => 1,
        1..10 => ATOMS_PER_NEURO / 100,
        10..100 => ATOMS_PER_NEURO / 10,
        _ => ATOMS_PER_NEURO,
    };
    Amount(amount.0 - amount.0 % unit).to_string()
}

/// Joins the first few names.
pub fn list(names: impl Iterator<Item = String>) -> String {
    let names: Vec<_> = names.collect();
    match names.len() {
        0 => "nobody".to_owned(),
        count if count <= SHOWN_NAMES => names.join(", "),
        count => format!("{} and {} more", names[..SHOWN_NAMES].join(", "), count - SHOWN_NAMES),
    }
}

pub const EVENTS: &str = "Recent events";
const OUTDATED: &str = ", before a rollback or a change of the data";
const SHOWN_EVENTS: usize = 4;
const SHOWN_NAMES: usize = 6;
const RECENT_ROUNDS: usize = 32;
/// A round that takes this many times the median includes a pause.
const PAUSE_FACTOR: f64 = 30.0;
