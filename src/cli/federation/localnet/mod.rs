//! `neuroshard localnet`: a whole federation on this machine.

mod arguments;
mod member;
mod outcome;
mod pools;
mod progress;

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

pub use arguments::Args;
use member::{Member, machine_arguments};
use neuroshard_base::plot::format_bytes;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::member::MemberAttack;
use neuroshard_node::node::{NodePhase, NodeStatus, unix_time};
use neuroshard_protocol::ByzantineFraction;
use neuroshard_train::train::StopSignal;
use outcome::Outcome;
use pools::Pools;
use progress::RoundPrinter;

use super::genesis;
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure, summary};
use crate::job::federation::{AgreedModel, NodeDir, PrivateText, check_texts};

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let begun = Instant::now();
    let stop = StopSignal::with_signal_handlers()?;
    let dir =
        args.dir.clone().unwrap_or_else(|| PathBuf::from(format!("runs/localnet-{}", unix_time())));
    let genesis = args.genesis(&dir)?;
    let honest = args.honest(genesis.members.len())?;
    check(args, &genesis)?;
    let dirs: Vec<PathBuf> = genesis.members.iter().map(|member| dir.join(&member.name)).collect();
    let present = remaining_members(&genesis, &dirs[0]);
    print_start(&genesis, &present, honest, args.lie.name(), &dir, out)?;
    let mut pools = args.pool.then(|| Pools::new(&genesis)).transpose()?;
    let limit_bytes = pools.as_ref().map(|pools| pools.limit_bytes);
    if let Some(limit) = limit_bytes.map(format_bytes) {
        out.line(format_args!("pools       each trainer begins as one machine with {limit}"))?;
    }
    let mut model = AgreedModel::new(&genesis)?;
    model.read(&dirs[0])?;
    let started = unix_time();
    let start = |index: usize| {
        let attack = (index >= honest).then_some(args.lie);
        start_member(args, &genesis, index, &dirs[index], attack, limit_bytes)
    };
    let mut members = present.into_iter().map(start).collect::<Result<Vec<_>, _>>()?;
    let before = match model.rounds() {
        0 => "sample before training",
        _ => "sample",
    };
    print_sample(before, &model, out)?;
    let time = Duration::from_secs_f64(args.minutes * 60.0);
    let times = Times {
        started,
        middle: begun + time / 3,
        // The final report takes a few seconds.
        end: begun + time.saturating_sub(END_TIME.min(time / 10)),
    };
    let last = watch(&mut members, &mut model, pools.as_mut(), &times, &stop, out)?;
    out.line("\nstopping all members")?;
    let is_present = |member: &&Member| {
        member.is_node_running() && !last.as_ref().is_some_and(|last| last.is_ejected(member.id))
    };
    let dirs: Vec<_> = members.iter().filter(is_present).map(|member| member.dir.clone()).collect();
    Member::stop_all(members);
    Outcome::find(&dirs, model, pools)?.print(&dir, args.command(&dir), args.json, out)
}

/// Checks the flags against the federation.
fn check(args: &Args, genesis: &Genesis) -> Result<(), Failure> {
    if let (MemberAttack::Training(lie), 0) = (args.lie, genesis.audit_percent()) {
        let name = lie.name();
        return Err(format!(
            "--lie {name}: only audits can detect it; remove federation.audit_percent = 0"
        )
        .into());
    }
    for member in &genesis.members {
        check_texts(genesis, &genesis.private_members(), member.key, &args.private_text)?;
    }
    Ok(())
}

/// With `limit_bytes`, the trainer leads a pool.
fn start_member(
    args: &Args,
    genesis: &Genesis,
    index: usize,
    dir: &Path,
    attack: Option<MemberAttack>,
    limit_bytes: Option<u64>,
) -> Result<Member, Failure> {
    let member = &genesis.members[index];
    NodeDir::new(dir).set_genesis(genesis)?;
    let node = Vec::from_iter((args.archive && index == 0).then(|| "--archive".to_owned()));
    let texts = args.private_text.iter().filter(|text| text.is_for(member, genesis));
    let mut trainer: Vec<_> = texts.map(PrivateText::argument).collect();
    trainer.extend(attack.map(|attack| format!("--lie={}", attack.name())));
    // All members share this host, and the demo's model is too small for a GPU's tensor cores.
    trainer.push("--set=device.kind=cpu".to_owned());
    if let Some(bytes) = limit_bytes {
        trainer.extend(["--pool", "--listen=127.0.0.1:0"].map(String::from));
        trainer.extend(machine_arguments(&member.name, 1, bytes));
    }
    Member::start(member, dir, &node, &trainer)
}

/// The indices of the members that were not ejected, according to the first one's node in `dir`. An
/// ejected member's node refuses to start; the first one's is started anyway, to report that.
fn remaining_members(genesis: &Genesis, dir: &Path) -> Vec<usize> {
    let status = NodeStatus::read(dir);
    let is_ejected = |key| status.as_ref().is_some_and(|status| status.is_ejected(key));
    (0..genesis.members.len()).filter(|&i| i == 0 || !is_ejected(genesis.members[i].key)).collect()
}

struct Times {
    /// Unix time at which the members started.
    started: u64,
    /// When to print the next generated sample.
    middle: Instant,
    /// When to stop the members, unless audits are open.
    end: Instant,
}

/// Prints rounds and audits until the run ends, time is up or a stop is requested. Returns the last
/// status.
fn watch(
    members: &mut [Member],
    model: &mut AgreedModel,
    mut pools: Option<&mut Pools>,
    times: &Times,
    stop: &StopSignal,
    out: &mut Stdout,
) -> Result<Option<NodeStatus>, Failure> {
    let mut printer = RoundPrinter::new(NodeStatus::read(&members[0].dir), times.started);
    let mut last = None::<NodeStatus>;
    let mut is_middle_over = false;
    let mut last_round = None;
    while Instant::now() < times.end + SETTLE_TIME && !stop.is_requested() {
        sleep(POLL_PERIOD);
        let is_member = |member: &Member| !last.as_ref().is_some_and(|it| it.is_ejected(member.id));
        for member in members.iter_mut().filter(|member| is_member(member)) {
            member.supervise(out)?;
            if let Some(pools) = &pools {
                pools.extend(member, times.started, out)?;
            }
        }
        // Every node sees the same events, so use the first one that is running.
        let mut remaining = members.iter().filter(|member| is_member(member));
        let observed = remaining.clone().find_map(|it| Some((it, it.status(times.started)?)));
        let Some((observer, status)) = observed else { continue };
        printer.print(&status, out)?;
        if let Some(pools) = &mut pools {
            pools.observe(&status);
        }
        let is_finished = |status: NodeStatus| status.phase == NodePhase::Finished;
        let mut is_over = status.phase == NodePhase::Finished
            && remaining.all(|member| member.status(times.started).is_some_and(is_finished));
        if Instant::now() >= times.end {
            // Training continues, so wait only for the spans that have already ended.
            let last_round = *last_round.get_or_insert(status.round);
            is_over |= status.phase != NodePhase::Auditing
                && status.audits.open.iter().all(|audit| audit.end > last_round);
        } else if !is_middle_over && Instant::now() >= times.middle && status.next_round > 0 {
            is_middle_over = true;
            model.read(&observer.dir)?;
            print_sample("sample", model, out)?;
        }
        // The report names the files of the fraud proofs.
        is_over &=
            status.convictions.iter().all(|it| it.proof.is_some() || it.proof_hash.is_none());
        last = Some(status);
        if is_over {
            break;
        }
    }
    Ok(last)
}

fn print_start(
    genesis: &Genesis,
    present: &[usize],
    honest: usize,
    attack: &str,
    dir: &Path,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let names: Vec<&str> = present.iter().map(|&i| genesis.members[i].name.as_str()).collect();
    let (honest, byzantine) = names.split_at(present.partition_point(|&index| index < honest));
    out.line(format_args!(
        "{} members train one model with DiLoCo, each with its own node and trainer: {}",
        names.len(),
        names.join(", ")
    ))?;
    if !byzantine.is_empty() {
        out.line(describe_attackers(honest, byzantine, attack, genesis.byzantine_fraction()))?;
    }
    genesis::print_model(genesis, out)?;
    out.line(format_args!("directory   {}", dir.display()))?;
    out.line(format_args!("federation  {}", genesis.hash()))
}

/// Describes the Byzantine members and whether they are tolerated, given equal stakes.
fn describe_attackers(
    honest: &[&str],
    byzantine: &[&str],
    attack: &str,
    fraction: ByzantineFraction,
) -> String {
    let members = honest.len() + byzantine.len();
    // Both consensus and aggregation tolerate less than a third.
    let most = (fraction.times(members as u64) as usize).min((members - 1) / 3);
    let verdict = if byzantine.len() <= most { "" } else { "TOO MANY: " };
    let names = byzantine.join(", ");
    format!("Byzantine   {names} ({attack}); {verdict}{members} members tolerate {most}")
}

fn print_sample(what: &str, model: &AgreedModel, out: &mut Stdout) -> Result<(), Failure> {
    let text = summary::sample_lines(model.trainer(), &model.job.dataset)?.join("\n    ");
    out.line(format_args!("\n{what}:\n    {text}\n"))
}

const POLL_PERIOD: Duration = Duration::from_millis(250);
/// Time for stopping, evaluating and writing the model.
const END_TIME: Duration = Duration::from_secs(10);
/// How much longer the members run while audits are open.
const SETTLE_TIME: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_byzantine_members_are_reported() {
        let names = ["anna", "ben", "clara", "david"];
        let told = |count: usize, honest, fraction| {
            let (honest, byzantine) = names[..count].split_at(honest);
            describe_attackers(honest, byzantine, "zero", fraction)
        };
        assert!(
            told(4, 3, ByzantineFraction::THIRD).ends_with("david (zero); 4 members tolerate 1")
        );
        assert!(told(4, 2, ByzantineFraction::THIRD).ends_with("TOO MANY: 4 members tolerate 1"));
        assert!(told(4, 3, ByzantineFraction::ZERO).ends_with("TOO MANY: 4 members tolerate 0"));
        assert!(told(3, 2, ByzantineFraction::THIRD).ends_with("TOO MANY: 3 members tolerate 0"));
    }
}
