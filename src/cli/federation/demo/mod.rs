//! `neuroshard demo`: a whole federation on this machine.

mod arguments;
mod disk;
mod live;
mod member;
mod outcome;
mod pools;
mod progress;
mod schedule;
mod volunteers;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

pub use arguments::Args;
use disk::DiskWatch;
use live::LiveDemo;
use member::LocalMember;
use neuroshard_base::crypto::PeerId;
use neuroshard_base::files;
use neuroshard_base::plot::{format_bytes, format_duration};
use neuroshard_base::shell::quote;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::member::{MemberAttack, TrainingAttack};
use neuroshard_node::node::{FederationRecord, NodePhase, NodeStatus, Standing, unix_time};
use neuroshard_protocol::{ByzantineFraction, Offence};
use neuroshard_train::train::StopSignal;
use outcome::Outcome;
use pools::Pools;
use progress::RoundPrinter;
use schedule::DemoSchedule;
use volunteers::Volunteers;

use super::genesis;
use crate::cli::output::Stdout;
use crate::cli::terminal::{self, Tone};
use crate::cli::{CommandStatus, Failure};
use crate::job::federation::{AgreedModel, Ballot, Changes, NodeDir};

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let begun = Instant::now();
    let stop = StopSignal::with_signal_handlers()?;
    let dir =
        args.dir.clone().unwrap_or_else(|| PathBuf::from(format!("runs/demo-{}", unix_time())));
    let genesis = args.genesis(&dir)?;
    let attacks = args.attacks(genesis.members.len())?;
    let dirs: Vec<PathBuf> = genesis.members.iter().map(|member| dir.join(&member.name)).collect();
    let present = remaining_members(&genesis, &dirs[0]);
    print_start(&genesis, &present, &attacks, &dir, out)?;
    let mut pools = args.pool.then(|| Pools::new(&genesis)).transpose()?;
    let limit_bytes = pools.as_ref().map(|pools| pools.limit_bytes);
    if let Some(limit) = limit_bytes.map(format_bytes) {
        out.line(format_args!("pools       each trainer begins as one machine with {limit}"))?;
    }
    let mut model = AgreedModel::new(&genesis)?;
    model.read(&dirs[0])?;
    let earlier = NodeStatus::read(&dirs[0]);
    let started = unix_time();
    let start = |index: usize| {
        start_member(args, &genesis, index, &dirs[index], attacks[index], limit_bytes)
    };
    let mut members = present.into_iter().map(start).collect::<Result<Vec<_>, _>>()?;
    let display = DemoDisplay::new(&dir, earlier, &model, &stop, out)?;
    let mut cheaters = detectable_cheaters(&genesis, &attacks);
    cheaters.retain(|key| members.iter().any(|member| member.id == *key));
    let schedule = DemoSchedule::new(begun, args.minutes, cheaters.len());
    let mut demo =
        Demo { started, cheaters, schedule, disk: DiskWatch::new(&dir), display, stops_at: None };
    let mut volunteers = args.volunteers.map(|count| Volunteers::new(&dir, &dirs[0], count));
    let last = watch(
        &mut members,
        &mut model,
        pools.as_mut(),
        volunteers.as_mut(),
        &mut demo,
        &stop,
        out,
    )?;
    demo.display.show_stopping(out)?;
    if let Some(volunteers) = &mut volunteers {
        volunteers.stop();
    }
    let is_present = |member: &&LocalMember| {
        member.is_node_running() && !last.as_ref().is_some_and(|last| last.is_removed(member.id))
    };
    let running: Vec<_> = members.iter().filter(is_present).map(|it| it.dir.clone()).collect();
    // A node's last status then says that the demo has ended, even if that is later than planned.
    announce_stop(&dirs, Some(unix_time()));
    LocalMember::stop_all(members);
    announce_stop(&dirs, None);
    let page = running.first().and_then(|member| save_page(member, &dir));
    let mut outcome = Outcome::find(&running, &demo.cheaters, model, pools, volunteers.as_ref())?;
    outcome.page = page;
    if let DemoDisplay::Live(live) = demo.display {
        outcome.losses = live.losses;
    }
    outcome.print(&dir, &dirs[0], args.command(&dir), args.json, out)
}

/// Saves the page of the `member` as one file in the demo's directory, and returns its path.
fn save_page(member: &Path, dir: &Path) -> Option<PathBuf> {
    let path = dir.join("index.html");
    let save = || -> Result<(), Failure> {
        let commands = NodeDir::new(member).start_commands();
        let page = FederationRecord::read(member)?.member_page(&commands, unix_time());
        Ok(files::replace(&path, page.render().as_bytes())?)
    };
    // A demo that is stopped at once has nothing to show.
    NodeStatus::read(member)?;
    save().inspect_err(|error| tracing::warn!("the page was not saved: {error}")).ok()?;
    Some(path)
}

/// With `limit_bytes`, the trainer leads a pool.
fn start_member(
    args: &Args,
    genesis: &Genesis,
    index: usize,
    dir: &Path,
    attack: Option<MemberAttack>,
    limit_bytes: Option<u64>,
) -> Result<LocalMember, Failure> {
    let member = &genesis.members[index];
    NodeDir::new(dir).set_genesis(genesis)?;
    let mut node = Vec::from_iter((index == 0).then(|| "--archive".to_owned()));
    if genesis.max_growths() > 0 {
        node.push("--auto-back=growth".to_owned());
    }
    let text = args.private_text.iter().find(|text| text.name == member.name);
    let mut trainer =
        Vec::from_iter(text.map(|text| format!("--private-text={}", text.dir.display())));
    trainer.extend(attack.map(|attack| format!("--cheat={}", attack.name())));
    // All members share this host, and the demo's model is too small for a GPU's tensor cores.
    trainer.push("--set=device.kind=cpu".to_owned());
    LocalMember::start(member, dir, &node, &trainer, limit_bytes)
}

/// The indices of the members that were not removed, according to the first one's node in `dir`. A
/// removed member's node refuses to start; the first one's is started anyway, to report that.
fn remaining_members(genesis: &Genesis, dir: &Path) -> Vec<usize> {
    let status = NodeStatus::read(dir);
    let is_removed = |key| status.as_ref().is_some_and(|status| status.is_removed(key));
    (0..genesis.members.len()).filter(|&i| i == 0 || !is_removed(genesis.members[i].key)).collect()
}

/// What `watch` knows about the demo.
struct Demo {
    /// Unix time at which the members started.
    started: u64,
    /// The cheaters that an audit can expose.
    cheaters: Vec<PeerId>,
    schedule: DemoSchedule,
    disk: DiskWatch,
    display: DemoDisplay,
    /// The Unix time of its end, as the nodes know it.
    stops_at: Option<u64>,
}

/// How a running demo reports.
enum DemoDisplay {
    Live(Box<LiveDemo>),
    Log(RoundPrinter),
}

impl DemoDisplay {
    /// Begins after the status of an `earlier` run, with a sample.
    fn new(
        dir: &Path,
        earlier: Option<NodeStatus>,
        model: &AgreedModel,
        stop: &StopSignal,
        out: &mut Stdout,
    ) -> Result<Self, Failure> {
        if terminal::is_live() {
            return Ok(Self::Live(Box::new(LiveDemo::new(dir, earlier.as_ref(), model, stop)?)));
        }
        let label = if model.rounds() == 0 { "sample before training" } else { "sample" };
        print_sample(label, model, out)?;
        Ok(Self::Log(RoundPrinter::new(earlier)))
    }

    fn show_stopping(&self, out: &mut Stdout) -> Result<(), Failure> {
        match self {
            Self::Live(live) => live.say("stopping the members, and evaluating their model"),
            Self::Log(_) => out.line("\nstopping all members")?,
        }
        Ok(())
    }
}

/// A node that cannot be told only shows a wrong time left.
fn announce_stop<'a>(dirs: impl IntoIterator<Item = &'a PathBuf>, time: Option<u64>) {
    for dir in dirs {
        _ = NodeStatus::announce_stop(dir, time);
    }
}

impl Demo {
    /// Tells the nodes when the demo will end, at first and whenever that has become sooner.
    fn announce_end(&mut self, members: &[LocalMember]) {
        let left = self.schedule.time_left(Instant::now());
        let time = unix_time() + left.as_secs();
        // The two clocks differ by a fraction of a second.
        if self.stops_at.is_none_or(|announced| time + 1 < announced) {
            self.stops_at = Some(time);
            announce_stop(members.iter().map(|member| &member.dir), self.stops_at);
        }
    }

    fn show(&mut self, status: &NodeStatus, out: &mut Stdout) -> Result<(), Failure> {
        match &mut self.display {
            DemoDisplay::Live(live) => live.show(status),
            DemoDisplay::Log(printer) => printer.print(status, out)?,
        }
        Ok(())
    }

    /// Whether time or disk space has run out. Reports the latter.
    fn must_stop(&self, out: &mut Stdout) -> Result<bool, Failure> {
        if let Some(shortage) = self.disk.find_shortage() {
            out.event(Tone::Warning, "stopping", shortage)?;
            return Ok(true);
        }
        Ok(self.schedule.is_overdue(Instant::now()))
    }
}

/// The keys of the cheaters that an audit will expose sooner or later.
fn detectable_cheaters(genesis: &Genesis, attacks: &[Option<MemberAttack>]) -> Vec<PeerId> {
    if genesis.audit_percent() == 0 {
        return Vec::new();
    }
    // The ledger refuses the testimonies of a sleeping auditor, but its training is correct.
    let sleeping = MemberAttack::Training(TrainingAttack::SleepingAuditor);
    let public = genesis.members.iter().zip(attacks).filter(|(member, _)| !member.private);
    let detectable = public.filter(|(_, attack)| attack.is_some_and(|it| it != sleeping));
    detectable.map(|(member, _)| member.key).collect()
}

/// Prints rounds and audits until the run ends, time is up or a stop is requested. Returns the last
/// status. Only the log has a sample in the middle.
fn watch(
    members: &mut [LocalMember],
    model: &mut AgreedModel,
    mut pools: Option<&mut Pools>,
    mut volunteers: Option<&mut Volunteers>,
    demo: &mut Demo,
    stop: &StopSignal,
    out: &mut Stdout,
) -> Result<Option<NodeStatus>, Failure> {
    let mut last = None::<NodeStatus>;
    let mut awaits_sample = !terminal::is_live();
    let mut last_round = None;
    let mut voted_out = Vec::new();
    while !demo.must_stop(out)? && !stop.is_requested() {
        demo.announce_end(members);
        sleep(POLL_PERIOD);
        let is_member = |it: &LocalMember| last.as_ref().is_none_or(|last| !last.is_removed(it.id));
        for member in members.iter_mut().filter(|member| is_member(member)) {
            member.supervise(out)?;
            if let Some(pools) = &pools {
                pools.extend(member, demo.started, out)?;
            }
        }
        // Every node sees the same events, so use the first one that is running.
        let remaining = members.iter().filter(|member| is_member(member));
        let observed = remaining.clone().find_map(|it| Some((it, it.status(demo.started)?)));
        let Some((observer, status)) = observed else { continue };
        demo.show(&status, out)?;
        if let Some(staller) = find_staller(demo, &voted_out, &status) {
            voted_out.push(staller);
            let honest = remaining.clone().filter(|it| !demo.cheaters.contains(&it.id));
            vote_for_removal(honest, staller, &status, stop, out)?;
        }
        if let Some(pools) = &mut pools {
            pools.observe(&status);
        }
        if let Some(volunteers) = &mut volunteers {
            volunteers.follow(members, &status, out)?;
        }
        let mut is_over = status.phase == NodePhase::Finished && have_finished(remaining, demo);
        let now = Instant::now();
        if demo.cheaters.iter().all(|key| status.is_removed(*key)) {
            demo.schedule.note_removal(now);
        }
        if demo.schedule.is_due(now) {
            let last_round = *last_round.get_or_insert(status.round);
            is_over |= !demo.schedule.awaits_audits() || are_audits_over(&status, last_round);
        } else if awaits_sample && now >= demo.schedule.sample && status.next_round > 0 {
            awaits_sample = false;
            model.read(&observer.dir)?;
            print_sample("sample", model, out)?;
        }
        is_over &= are_slashings_settled(&status);
        last = Some(status);
        if is_over {
            break;
        }
    }
    Ok(last)
}

/// A cheater that has let a dispute time out, and whose removal is not yet proposed.
fn find_staller(demo: &Demo, voted_out: &[PeerId], status: &NodeStatus) -> Option<PeerId> {
    let undecided = demo.cheaters.iter().filter(|key| !voted_out.contains(*key));
    undecided.copied().find(|key| has_timed_out(status, key))
}

/// Training continues meanwhile, so only the spans that ended by `last_round` count.
fn are_audits_over(status: &NodeStatus, last_round: u64) -> bool {
    status.phase != NodePhase::Auditing
        && status.audits.open.iter().all(|audit| audit.end > last_round)
}

fn have_finished<'a>(mut members: impl Iterator<Item = &'a LocalMember>, demo: &Demo) -> bool {
    members
        .all(|member| member.status(demo.started).is_some_and(|it| it.phase == NodePhase::Finished))
}

/// Whether a member is suspended for a timeout.
fn has_timed_out(status: &NodeStatus, key: &PeerId) -> bool {
    let last = status.convictions.iter().rfind(|it| it.id == *key);
    last.is_some_and(|it| it.offence == Offence::TimedOut)
        && status.members.iter().any(|it| it.id == *key && it.standing == Standing::Suspended)
}

/// Votes as the operator of the honest members: no node backs a removal after a timeout by itself.
fn vote_for_removal<'a>(
    honest: impl Iterator<Item = &'a LocalMember>,
    staller: PeerId,
    status: &NodeStatus,
    stop: &StopSignal,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let name = quote(status.name(&staller));
    out.event(
        Tone::Plain,
        "operators",
        format_args!(
            "a timeout proves nothing, so people decide: the demo runs `federation propose \
             --remove {name}` for each honest member"
        ),
    )?;
    let changes = Changes { remove: vec![staller.to_string()], ..Changes::default() };
    vote(honest, &changes, stop, out)
}

/// Has the members back an amendment, until it is accepted.
fn vote<'a>(
    members: impl Iterator<Item = &'a LocalMember>,
    changes: &Changes,
    stop: &StopSignal,
    out: &mut Stdout,
) -> Result<(), Failure> {
    for member in members {
        let ballot = NodeDir::new(&member.dir).draft_proposal(changes, stop, |_| {});
        match ballot.and_then(Ballot::cast) {
            Ok(outcome) if outcome.is_accepted() => break,
            Ok(_) => {}
            Err(error) => out.line(format_args!("{} could not vote: {error}", member.name))?,
        }
    }
    Ok(())
}

/// Whether the final report can name the file of every fraud proof, and what has become of every
/// slashed member.
fn are_slashings_settled(status: &NodeStatus) -> bool {
    status.convictions.iter().all(|it| it.proof.is_some() || it.proof_hash.is_none())
        && status.members.iter().all(|member| member.standing != Standing::Suspended)
}

fn print_start(
    genesis: &Genesis,
    present: &[usize],
    attacks: &[Option<MemberAttack>],
    dir: &Path,
    out: &mut Stdout,
) -> Result<(), Failure> {
    if terminal::is_live() {
        return live::show_opening(genesis, present, attacks, dir);
    }
    let names: Vec<&str> = present.iter().map(|&i| genesis.members[i].name.as_str()).collect();
    out.line(format_args!(
        "{} members train one model with DiLoCo, each with its own node and trainer: {}",
        names.len(),
        names.join(", ")
    ))?;
    let mut cheaters = Vec::new();
    let mut remarks = BTreeSet::new();
    for (name, &index) in names.iter().zip(present) {
        if let Some(attack) = attacks[index] {
            cheaters.push(format!("{name} ({})", attack.name()));
            remarks.extend(describe_dispute(attack, genesis));
        }
    }
    if !cheaters.is_empty() {
        out.line(describe_cheaters(&cheaters, names.len(), genesis.byzantine_fraction()))?;
    }
    for remark in remarks {
        out.line(format_args!("            {remark}"))?;
    }
    genesis::print_model(genesis, out)?;
    out.line(format_args!("directory   {}", dir.display()))?;
    out.line(format_args!("federation  {}", genesis.hash()))
}

/// Lists the cheaters among so many members, and says whether they are tolerated with equal grants.
fn describe_cheaters(cheaters: &[String], members: usize, fraction: ByzantineFraction) -> String {
    let most = tolerated_cheaters(members, fraction);
    let verdict = if cheaters.len() <= most { "" } else { "TOO MANY: " };
    let label = if cheaters.len() == 1 { "cheater" } else { "cheaters" };
    format!("{label:12}{}; {verdict}{members} members tolerate {most}", cheaters.join(", "))
}

/// Both consensus and aggregation tolerate less than a third.
fn tolerated_cheaters(members: usize, fraction: ByzantineFraction) -> usize {
    (fraction.times(members as u64) as usize).min((members - 1) / 3)
}

/// What to watch for, if the attack avoids a fraud proof.
fn describe_dispute(attack: MemberAttack, genesis: &Genesis) -> Option<String> {
    match attack {
        MemberAttack::Training(TrainingAttack::Staller) => {
            let move_s = 2.0 * genesis.federation.audit_window_s as f64;
            Some(format!(
                "a staller cheats and ignores its challenge; it can start no span, and times out \
                 after {}",
                format_duration(move_s)
            ))
        }
        MemberAttack::Training(TrainingAttack::Conceder) => Some(
            "a conceder cheats and concedes when challenged; the others reinstate it only once"
                .to_owned(),
        ),
        _ => None,
    }
}

fn print_sample(what: &str, model: &AgreedModel, out: &mut Stdout) -> Result<(), Failure> {
    out.show(&[terminal::ScreenLine::Sample { label: format!("{what}:"), text: model.sample()? }])
}

const POLL_PERIOD: Duration = Duration::from_millis(250);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_cheaters_are_reported() {
        let cheaters = ["david (zero)", "clara (noise)"].map(String::from);
        let told = |members: usize, honest: usize, fraction| {
            describe_cheaters(&cheaters[..members - honest], members, fraction)
        };
        assert!(
            told(4, 3, ByzantineFraction::THIRD).ends_with("david (zero); 4 members tolerate 1")
        );
        assert!(told(4, 2, ByzantineFraction::THIRD).ends_with("TOO MANY: 4 members tolerate 1"));
        assert!(told(4, 3, ByzantineFraction::ZERO).ends_with("TOO MANY: 4 members tolerate 0"));
        assert!(told(3, 2, ByzantineFraction::THIRD).ends_with("TOO MANY: 3 members tolerate 0"));
    }
}
