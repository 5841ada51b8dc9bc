//! `neuroshard localnet`: a whole federation on this machine.

mod arguments;
mod member;
mod outcome;

pub use arguments::Args;

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::{genesis, node};
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure, summary};
use crate::genesis::Genesis;
use crate::job::federation::{AgreedModel, PrivateText, check_texts};
use crate::member::MemberAttack;
use crate::node::{NodePhase, NodeStatus, unix_time};
use crate::train::StopSignal;
use member::Member;
use outcome::Outcome;

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let begun = Instant::now();
    if !(args.minutes > 0.0 && args.minutes.is_finite()) {
        return Err(format!("--minutes {}: use a number above 0", args.minutes).into());
    }
    let stop = StopSignal::with_signal_handlers()?;
    let dir =
        args.dir.clone().unwrap_or_else(|| PathBuf::from(format!("runs/localnet-{}", unix_time())));
    let genesis = args.genesis(&dir)?;
    let honest = args.honest(genesis.members.len())?;
    if let (MemberAttack::Training(lie), 0) = (args.lie, genesis.audit_percent()) {
        let name = lie.name();
        return Err(format!(
            "--lie {name}: only audits can detect it; remove federation.audit_percent"
        )
        .into());
    }
    for member in &genesis.members {
        check_texts(&genesis, member.key, &args.private_text)?;
    }
    let dirs: Vec<PathBuf> = genesis.members.iter().map(|member| dir.join(&member.name)).collect();
    let present = remaining_members(&genesis, &dirs[0]);
    print_start(&genesis, &present, honest, args.lie.name(), &dir, out)?;
    let mut model = AgreedModel::new(&genesis)?;
    model.read(&dirs[0])?;
    let started = unix_time();
    let (mut members, first_wait) = (Vec::new(), first_wait(&genesis)?);
    for index in present {
        let (member, dir) = (&genesis.members[index], &dirs[index]);
        node::set_genesis(dir, &genesis)?;
        let texts = args.private_text.iter().filter(|text| text.is_for(member, &genesis));
        let mut choices: Vec<_> = texts.map(PrivateText::argument).collect();
        if index >= honest {
            choices.push(format!("--lie={}", args.lie.name()));
        }
        members.push(Member::start(&member.name, dir, &member.addresses[0], first_wait, &choices)?);
    }
    let before = match model.exchanges() {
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
    watch(&mut members, &mut model, &times, &stop, out)?;
    out.line("\nstopping all members")?;
    members.iter_mut().for_each(Member::ask_to_stop);
    members.into_iter().for_each(Member::wait);
    Outcome::find(&dirs, model)?.print(&dir, args.command(&dir), args.json, out)
}

/// The indices of the members that were not ejected, according to the first one's node in `dir`.
/// An ejected member's node rejects to start; the first one's is started anyway, to report that.
fn remaining_members(genesis: &Genesis, dir: &Path) -> Vec<usize> {
    let status = NodeStatus::read(dir);
    let is_ejected = |key| status.as_ref().is_some_and(|status| status.is_ejected(key));
    (0..genesis.members.len()).filter(|&i| i == 0 || !is_ejected(genesis.members[i].key)).collect()
}

/// The timeout of the first round: a minute, plus the time that one slow core needs for the inner
/// steps of all members.
fn first_wait(genesis: &Genesis) -> Result<Duration, Failure> {
    let per_token = genesis.model.dims()?.flops_per_token_strict(genesis.train.seq_len) as f64;
    let steps = genesis.members.len() as f64 * genesis.outer.inner_steps as f64;
    let flops = per_token * genesis.tokens_per_batch() as f64 * steps;
    Ok(Duration::from_secs(60 + u64::from((flops / 1e10) as u32)))
}

struct Times {
    /// Unix time at which the members started.
    started: u64,
    /// When to print the next generated sample.
    middle: Instant,
    /// When to stop the members.
    end: Instant,
}

/// Prints the first member's rounds until the run ends, time is up or a stop is requested.
fn watch(
    members: &mut [Member],
    model: &mut AgreedModel,
    times: &Times,
    stop: &StopSignal,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let (mut is_page_printed, mut is_middle_over) = (false, false);
    let (mut printed, mut convicted) = (model.exchanges(), 0);
    while Instant::now() < times.end && !stop.is_requested() {
        sleep(POLL_PERIOD);
        members.iter_mut().try_for_each(Member::check)?;
        // The status may be that of an earlier start.
        let status = NodeStatus::read(&members[0].dir);
        let Some(status) = status.filter(|status| status.started >= times.started) else {
            continue;
        };
        if let Some(page) = status.page.filter(|_| !is_page_printed) {
            out.line(format_args!("dashboard   http://{page}\n"))?;
            is_page_printed = true;
        }
        for exchange in status.exchanges.iter().filter(|done| done.exchange >= printed) {
            out.line(exchange.line(|id| status.name(id)))?;
        }
        printed = printed.max(status.next_exchange);
        for member in status.convictions.iter().skip(convicted) {
            out.line(format_args!("convicted   {}, {}", member.name, member.line()))?;
        }
        convicted = convicted.max(status.convictions.len());
        let is_over = |member: &Member| {
            let phase = NodeStatus::read(&member.dir).map(|status| status.phase);
            matches!(phase, Some(NodePhase::Finished | NodePhase::Ejected))
        };
        if status.phase == NodePhase::Finished && members.iter().all(is_over) {
            break;
        }
        if !is_middle_over && Instant::now() >= times.middle && printed > 0 {
            is_middle_over = true;
            model.read(&members[0].dir)?;
            print_sample("sample", model, out)?;
        }
    }
    Ok(())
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
        out.line(describe_attackers(honest, byzantine, attack, None))?;
    }
    genesis::print_model(genesis, out)?;
    out.line(format_args!("directory   {}", dir.display()))?;
    out.line(format_args!("federation  {}", genesis.hash()))
}

/// Describes the Byzantine members and whether they are tolerated. `faulty` is `aggregate.faulty`.
fn describe_attackers(
    honest: &[&str],
    byzantine: &[&str],
    attack: &str,
    faulty: Option<usize>,
) -> String {
    let members = honest.len() + byzantine.len();
    // Both consensus and aggregation tolerate less than a third.
    let most = faulty.unwrap_or(members).min((members - 1) / 3);
    let verdict = if byzantine.len() <= most { "" } else { "TOO MANY: " };
    let names = byzantine.join(", ");
    format!("Byzantine   {names} ({attack}); {verdict}{members} members tolerate {most}")
}

fn print_sample(what: &str, model: &AgreedModel, out: &mut Stdout) -> Result<(), Failure> {
    let text = summary::sample_lines(model.trainer(), &model.job.dataset)?.join("\n    ");
    out.line(format_args!("\n{what}:\n    {text}\n"))
}

const POLL_PERIOD: Duration = Duration::from_millis(100);
/// Time for stopping, evaluating and writing the model.
const END_TIME: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_byzantine_members_are_reported() {
        let names = ["anna", "ben", "clara", "david"];
        let told = |count: usize, honest, faulty| {
            let (honest, byzantine) = names[..count].split_at(honest);
            describe_attackers(honest, byzantine, "zero", faulty)
        };
        assert!(told(4, 3, Some(1)).ends_with("david (zero); 4 members tolerate 1"));
        assert!(told(4, 2, None).ends_with("TOO MANY: 4 members tolerate 1"));
        assert!(told(4, 3, Some(0)).ends_with("TOO MANY: 4 members tolerate 0"));
        assert!(told(3, 2, None).ends_with("TOO MANY: 3 members tolerate 0"));
    }
}
