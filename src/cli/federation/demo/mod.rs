//! `neuroshard demo`: a whole federation on this machine, or with `--pool` a pool.

mod arguments;
mod cheaters;
mod disk;
mod member;
mod outcome;
mod pool;
mod schedule;
mod view;
mod volunteers;

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

pub use arguments::Args;
use cheaters::{Cheaters, has_timed_out};
use disk::DiskWatch;
use member::LocalMember;
use neuroshard_base::event::Notice;
use neuroshard_base::units::format_duration;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::member::MemberAttack;
use neuroshard_node::{NodePhase, NodeStatus, Standing, unix_time};
use neuroshard_run::job::AgreedModel;
use neuroshard_train::StopSignal;
use outcome::Outcome;
use schedule::{DemoSchedule, PATIENCE};
use view::{DemoView, report};
use volunteers::Volunteers;

use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure};
use crate::job::MemberWeights;
use crate::job::federation::NodeDir;

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let begun = Instant::now();
    let dir =
        args.dir.clone().unwrap_or_else(|| PathBuf::from(format!("runs/demo-{}", unix_time())));
    if args.pool {
        return pool::run(&dir, &args.overrides, out);
    }
    let stop = StopSignal::with_signal_handlers()?;
    let genesis = args.genesis(&dir)?;
    let attacks = args.attacks(genesis.members.len())?;
    let dirs: Vec<PathBuf> = genesis.members.iter().map(|member| dir.join(&member.name)).collect();
    // The first member has the archive, the page and the places.
    let host = &dirs[0];
    let present = remaining_members(&genesis, host);
    out.show(&view::opening(&genesis, &present, &attacks, &dir)?)?;
    let model = AgreedModel::open_with(host, &genesis, MemberWeights::AfterRounds(None))?;
    let earlier = NodeStatus::read(host);
    let cheaters = Cheaters::new(&genesis, &attacks);
    let started = unix_time();
    let start = |index: usize| start_member(args, &genesis, index, &dirs[index], attacks[index]);
    let members = present.into_iter().map(start).collect::<Result<Vec<_>, _>>()?;
    let view = DemoView::new(&dir, members[0].id, earlier.as_ref(), &model, &stop)?;
    drop(model);
    let has_cheaters = !cheaters.keys.is_empty()
        && !earlier.as_ref().is_some_and(|earlier| cheaters.are_dealt_with(earlier));
    let mut demo = Demo {
        members,
        volunteers: args.volunteers.map(|count| Volunteers::new(&dir, host, count)),
        cheaters,
        started,
        first_round: earlier.map_or(0, |earlier| earlier.round),
        schedule: DemoSchedule::new(begun, args.minutes, has_cheaters),
        stops_at: 0,
        disk: DiskWatch::new(&dir),
        view,
    };
    let last = demo.watch(&stop, out)?;
    let running = demo.stop(last.as_ref(), &dirs);
    let Demo { cheaters, volunteers, view, .. } = demo;
    let mut outcome = Outcome::find(&running, &cheaters.keys, &genesis)?;
    outcome.volunteers = volunteers.as_ref().map(Volunteers::summarize).transpose()?;
    outcome.save(&dir, host)?;
    drop(view);
    outcome.print(&dir, host, args, out)
}

fn start_member(
    args: &Args,
    genesis: &Genesis,
    index: usize,
    dir: &Path,
    attack: Option<MemberAttack>,
) -> Result<LocalMember, Failure> {
    let member = &genesis.members[index];
    NodeDir::new(dir).set_genesis(genesis)?;
    let mut node = Vec::from_iter((index == 0).then(|| "--archive".to_owned()));
    if genesis.max_growths() > 0 {
        node.push("--auto-back=growth".to_owned());
    }
    node.extend(args.no_rollback.then(|| "--no-rollback".to_owned()));
    let text = args.private_text.iter().find(|text| text.name == member.name);
    let mut trainer =
        Vec::from_iter(text.map(|text| format!("--private-text={}", text.dir.display())));
    // The owner of the text has chosen the federation's budget.
    trainer.extend(text.map(|_| "--max-epsilon=unlimited".to_owned()));
    trainer.extend(attack.map(|attack| format!("--cheat={}", attack.name())));
    // All members share this host, and the demo's model is too small for a GPU's tensor cores.
    trainer.push("--set=device.kind=cpu".to_owned());
    trainer.extend(args.device_settings().map(|setting| format!("--set={setting}")));
    LocalMember::start(member, dir, &node, &trainer)
}

/// The indices of the members that were not removed, according to the first one's node in `dir`. A
/// removed member's node refuses to start; the first one's is started anyway, to report that.
fn remaining_members(genesis: &Genesis, dir: &Path) -> Vec<usize> {
    let status = NodeStatus::read(dir);
    let is_removed = |key| status.as_ref().is_some_and(|status| status.is_removed(key));
    (0..genesis.members.len()).filter(|&i| i == 0 || !is_removed(genesis.members[i].key)).collect()
}

/// A running demo.
struct Demo {
    members: Vec<LocalMember>,
    volunteers: Option<Volunteers>,
    cheaters: Cheaters,
    /// The Unix time at which the members started, and the round that was open then.
    started: u64,
    first_round: u64,
    schedule: DemoSchedule,
    /// The Unix time of its end, as the nodes know it.
    stops_at: u64,
    disk: DiskWatch,
    view: DemoView,
}

impl Demo {
    /// Follows the members until the demo is over or a stop is requested. Returns the last status.
    fn watch(
        &mut self,
        stop: &StopSignal,
        out: &mut Stdout,
    ) -> Result<Option<NodeStatus>, Failure> {
        let mut last = None::<NodeStatus>;
        let mut last_round = None;
        while !self.must_stop() && !stop.is_requested() {
            self.announce_end();
            sleep(POLL_PERIOD);
            for member in self.members.iter_mut().filter(|it| is_member(it, last.as_ref())) {
                member.supervise()?;
            }
            // Every node sees the same events, so use the first one that is running.
            let remaining = self.members.iter().filter(|it| is_member(it, last.as_ref()));
            let mut statuses = remaining.map(|member| member.status(self.started));
            let Some(status) = statuses.clone().flatten().next() else { continue };
            let mut is_over = status.phase == NodePhase::Finished
                && statuses.all(|it| it.is_some_and(|it| it.phase == NodePhase::Finished));
            self.view.follow(&status, out)?;
            self.cheaters.announce_rollbacks(&status);
            if let Some(volunteers) = &mut self.volunteers {
                volunteers.follow(&self.members, &status)?;
            }
            let now = Instant::now();
            let rounds = status.next_round.saturating_sub(self.first_round);
            self.schedule.follow(now, rounds, self.cheaters.are_dealt_with(&status));
            if self.schedule.is_due(now) {
                let last_round = *last_round.get_or_insert(status.round);
                is_over |= !self.schedule.is_timed() || are_audits_over(&status, last_round);
            }
            is_over &= are_slashings_settled(&status) && status.due_rollback().is_none();
            last = Some(status);
            if is_over {
                break;
            }
        }
        Ok(last)
    }

    /// Whether time or disk space has run out.
    fn must_stop(&self) -> bool {
        if let Some(shortage) = self.disk.find_shortage() {
            report(&shortage);
            return true;
        }
        let is_overdue = self.schedule.is_overdue(Instant::now());
        if is_overdue && !self.schedule.is_timed() {
            let time = format_duration(PATIENCE.as_secs_f64());
            let text = format!("stopping: the demo has come no closer to its end for {time}");
            report(&Notice::warning(text));
        }
        is_overdue
    }

    /// Tells the nodes when the demo will end, at first and whenever that has changed.
    fn announce_end(&mut self) {
        let time = unix_time() + self.schedule.time_left(Instant::now()).as_secs();
        if time.abs_diff(self.stops_at) > ANNOUNCED_PRECISION_SECONDS {
            self.stops_at = time;
            announce_stop(self.members.iter().map(|member| &member.dir), Some(time));
        }
    }

    /// Stops all processes. Returns the directories of the members that were still taking part.
    fn stop(&mut self, last: Option<&NodeStatus>, dirs: &[PathBuf]) -> Vec<PathBuf> {
        self.view.say("stopping the members, and evaluating their model");
        if let Some(volunteers) = &mut self.volunteers {
            volunteers.stop();
        }
        let running = self.members.iter().filter(|it| it.is_node_running() && is_member(it, last));
        let running = running.map(|member| member.dir.clone()).collect();
        // A node's last status then says that the demo has ended, even if later than planned.
        announce_stop(dirs, Some(unix_time()));
        LocalMember::stop_all(std::mem::take(&mut self.members));
        announce_stop(dirs, None);
        running
    }
}

fn is_member(member: &LocalMember, status: Option<&NodeStatus>) -> bool {
    status.is_none_or(|status| !status.is_removed(member.id))
}

/// A node that cannot be told only shows a wrong time left.
fn announce_stop<'a>(dirs: impl IntoIterator<Item = &'a PathBuf>, time: Option<u64>) {
    for dir in dirs {
        _ = NodeStatus::announce_stop(dir, time);
    }
}

/// Training continues meanwhile, so only the spans that ended by `last_round` count.
fn are_audits_over(status: &NodeStatus, last_round: u64) -> bool {
    status.phase != NodePhase::Auditing
        && status.audits.open.iter().all(|audit| audit.end > last_round)
}

/// Whether the final report can name the file of every fraud proof, and what has become of every
/// slashed member.
fn are_slashings_settled(status: &NodeStatus) -> bool {
    status.convictions.iter().all(|it| it.proof.is_some() || it.proof_hash.is_none())
        && status
            .members
            .iter()
            .all(|it| it.standing != Standing::Suspended || has_timed_out(status, &it.id))
}

const POLL_PERIOD: Duration = Duration::from_millis(250);
const ANNOUNCED_PRECISION_SECONDS: u64 = 2;
