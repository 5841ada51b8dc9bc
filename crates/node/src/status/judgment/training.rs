//! Who trains, and the answer to "Is it learning?"

use neuroshard_base::units::format_duration;
use neuroshard_page::{Answer, Series, count, format_loss};

use crate::{MemberStatus, NodePhase, NodeStatus, RoundWait, Severity, Standing, list};

impl NodeStatus {
    /// A sentence or two for a newcomer.
    pub(super) fn describe_training(&self, now: u64) -> String {
        let size = self.model.split(',').next().unwrap_or_default();
        let model = format!("a language model with {size}");
        let rounds = count(self.round, "round");
        if self.has_demo_ended() {
            return format!("The demo has ended. Its members have trained {model}, in {rounds}.");
        }
        if self.wait == RoundWait::Nothing {
            return format!("The members have trained {model}, in {rounds}.");
        }
        let so_far = format!("It has trained {model} for {rounds}");
        if !self.is_alive(now) {
            return format!("The run had trained {model} for {rounds} when this node last ran.");
        }
        if self.phase == NodePhase::TooFewMembers {
            let lacking = self.others().filter(|it| it.votes > 0);
            let lacking =
                lacking.filter(|it| it.route.is_none() || it.is_silent || it.withholds_vote);
            let names = Vec::from_iter(lacking.map(|member| member.name.clone()));
            let why = match names.is_empty() {
                true => "too few members vote".to_owned(),
                false => format!("it lacks the votes of {}", list(names.into_iter())),
            };
            return format!("The run is paused, because {why}. {so_far}.");
        }
        if let Some(seconds) = self.stalled_seconds {
            let time = format_duration(seconds as f64);
            return format!("The run is stalled: no round has closed for {time}. {so_far}.");
        }
        if self.lacks_trainers() {
            return format!("The run {}. {so_far}.", self.describe_pause());
        }
        self.describe_trainers(&model)
    }

    /// Why too few trainers run, after the subject "the run".
    pub(super) fn describe_pause(&self) -> String {
        let absent = self.absent_trainers();
        match absent[..] {
            [] => format!("pauses: {}", self.describe_idle_members()),
            [only] => format!("waits for {}'s trainer", only.name),
            _ => format!("waits for the trainers of {}", names(&absent)),
        }
    }

    fn describe_trainers(&self, model: &str) -> String {
        let absent = self.absent_trainers();
        let active = self.members.iter().filter(|it| it.standing == Standing::Active);
        let volunteers = active.filter(|it| it.is_volunteer && it.is_training).count() as u64;
        let members = (self.trainers().count() - absent.len()) as u64;
        let mut text = count(members, "member");
        if volunteers > 0 {
            text += &format!(" and {}", count(volunteers, "volunteer"));
        }
        text += &match members + volunteers {
            1 => format!(" is training {model}."),
            _ => format!(" are training {model} together."),
        };
        if absent.is_empty() {
            return text;
        }
        let all: u64 = self.trainers().map(|member| u64::from(member.shares)).sum();
        let left = all - absent.iter().map(|member| u64::from(member.shares)).sum::<u64>();
        let speed = match 2 * left == all {
            true => "half speed".to_owned(),
            false => format!("{}% of its speed", 100 * left / all),
        };
        let states = absent.iter().map(|it| format!("{} is {}", it.name, self.member_activity(it)));
        format!("{text} {}; training goes on at {speed}.", list(states))
    }

    /// The invited members that may train.
    fn trainers(&self) -> impl Iterator<Item = &MemberStatus> {
        let invited = self.members.iter().filter(|member| !member.is_volunteer);
        invited.filter(|member| member.shares > 0 && member.standing == Standing::Active)
    }

    /// Those of them that neither train nor audit.
    pub(super) fn absent_trainers(&self) -> Vec<&MemberStatus> {
        let is_absent = |it: &&MemberStatus| {
            !it.is_training && self.activity(it).severity > Severity::Good
                || self.connection(it).severity == Severity::Critical
        };
        self.trainers().filter(is_absent).collect()
    }

    pub(super) fn learning(&self) -> Answer {
        let recent = self.rounds.iter().filter(|done| done.round >= self.losses.since);
        let points = recent.filter_map(|done| Some([done.round as f64 + 1.0, done.loss?]));
        // An earlier release has not judged its curves.
        let mut answer = self.losses.trend.clone().unwrap_or_else(|| {
            let name = "training loss".to_owned();
            Answer::still_learning(&Series { name, points: points.collect() })
        });
        // The node also notices a loss that is not finite, which the curves leave out.
        if let Some(divergence) = &self.losses.divergence {
            let verdict = "No: it has diverged".to_owned();
            let detail = self.sentence(&divergence.evidence);
            return Answer { verdict, detail, severity: Severity::Critical, ..answer };
        }
        let heldout = self.heldout.as_ref().filter(|it| it.rounds >= self.losses.since);
        if let Some((rounds, loss)) = heldout.and_then(|it| Some((it.rounds, it.loss?))) {
            let [loss, rounds] = [format_loss(loss), count(rounds, "round")];
            answer.detail += &format!(" The held-out loss was {loss} after {rounds}.");
        }
        if self.losses.since > 0 {
            let is_rollback = self.rounds_in_model.iter().any(|it| it.start == self.losses.since);
            let cause =
                if is_rollback { "rollback" } else { "last change of the data or rollback" };
            answer.detail += &format!(" Only the losses since the {cause} count.");
        }
        answer
    }
}

pub(super) fn names(members: &[&MemberStatus]) -> String {
    list(members.iter().map(|member| member.name.clone()))
}
