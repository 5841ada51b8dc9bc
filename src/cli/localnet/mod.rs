//! `neuroshard localnet`: a whole federation on this machine.

mod arguments;
mod member;
mod outcome;

pub use arguments::Args;

use std::path::Path;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::Duration;
use std::time::Instant;

use super::agreed_model::AgreedModel;
use super::federated_jobs::{PrivateText, check_texts};
use super::lie::Lie;
use super::output::Stdout;
use super::{CommandStatus, Failure, genesis, node};
use crate::genesis::Genesis;
use crate::node::NodePhase;
use crate::node::NodeStatus;
use crate::node::unix_time;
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
    if let (Lie::Training(lie), 0) = (args.lie, genesis.audit_percent()) {
        let name = lie.name();
        return Err(format!(
            "--lie {name}: without audits nobody can find it; leave out federation.audit_percent"
        )
        .into());
    }
    for member in &genesis.members {
        check_texts(&genesis, member.key, &args.private_text)?;
    }
    let dirs: Vec<PathBuf> = genesis.members.iter().map(|member| dir.join(&member.name)).collect();
    let caught = NodeStatus::read(&dirs[0]).map_or_else(Vec::new, |status| status.caught);
    // The node of a member that was excluded refuses to start. That of the first one says so.
    let is_ejected = |index: usize| {
        let key = genesis.members[index].key;
        index > 0 && caught.iter().any(|caught| caught.id == key && caught.offence.is_slashable())
    };
    let present: Vec<usize> = (0..dirs.len()).filter(|&index| !is_ejected(index)).collect();
    print_start(&genesis, &present, (honest, args.lie.name()), &dir, out)?;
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
        0 => "before it has learnt anything, the model writes",
        _ => "the model writes",
    };
    print_sample(before, &model, out)?;
    let time = Duration::from_secs_f64(args.minutes * 60.0);
    let times = Times {
        started,
        middle: begun + time / 3,
        // What comes after the last round takes some seconds.
        end: begun + time.saturating_sub(END_TIME.min(time / 10)),
    };
    watch(&mut members, &mut model, &times, &stop, out)?;
    out.line("\nall members stop")?;
    members.iter_mut().for_each(Member::ask_to_stop);
    members.into_iter().for_each(Member::wait);
    Outcome::find(&dirs, model)?.print(&dir, args.command(&dir), args.json, out)
}

/// The timeout of the first round: a minute, plus the time that one slow core needs for the inner
/// steps of all members.
fn first_wait(genesis: &Genesis) -> Result<Duration, Failure> {
    let per_token = genesis.model.dims()?.flops_per_token_strict(genesis.train.seq_len) as f64;
    let steps = genesis.members.len() as f64 * genesis.outer.inner_steps as f64;
    let flops = per_token * genesis.tokens_per_batch() as f64 * steps;
    Ok(Duration::from_secs(60 + u64::from((flops / 1e10) as u32)))
}

/// When something happens.
struct Times {
    /// The members were started, in seconds since 1970.
    started: u64,
    /// The model writes something.
    middle: Instant,
    /// The members stop.
    end: Instant,
}

/// Prints every round of the first member, until the training or the time is over, or somebody asks to stop.
fn watch(
    members: &mut [Member],
    model: &mut AgreedModel,
    times: &Times,
    stop: &StopSignal,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let (mut is_page_printed, mut is_middle_over) = (false, false);
    let (mut printed, mut caught) = (model.exchanges(), 0);
    while Instant::now() < times.end && !stop.is_requested() {
        sleep(POLL_PERIOD);
        members.iter_mut().try_for_each(Member::check)?;
        // The status may be that of an earlier start.
        let status = NodeStatus::read(&members[0].dir);
        let Some(status) = status.filter(|status| status.started >= times.started) else {
            continue;
        };
        if let Some(page) = status.page.filter(|_| !is_page_printed) {
            out.line(format_args!("see it in a browser: http://{page}\n"))?;
            is_page_printed = true;
        }
        for exchange in status.exchanges.iter().filter(|done| done.exchange >= printed) {
            out.line(exchange.line(|id| status.name(id)))?;
        }
        printed = printed.max(status.next_exchange);
        for member in status.caught.iter().skip(caught) {
            out.line(format_args!("caught      {}, {}", member.name, member.line()))?;
        }
        caught = caught.max(status.caught.len());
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
            print_sample("now it writes", model, out)?;
        }
    }
    Ok(())
}

fn print_start(
    genesis: &Genesis,
    present: &[usize],
    (honest, lie): (usize, &str),
    dir: &Path,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let names: Vec<&str> = present.iter().map(|&i| genesis.members[i].name.as_str()).collect();
    let (honest, liars) = names.split_at(present.partition_point(|&index| index < honest));
    out.line(format_args!(
        "{} members train one model, each with a node and a trainer of its own: {}",
        names.len(),
        names.join(", ")
    ))?;
    if !liars.is_empty() {
        out.line(describe_liars(honest, liars, lie, genesis.aggregate.faulty))?;
    }
    genesis::print_model(genesis, out)?;
    out.line(format_args!("folder      {}", dir.display()))?;
    out.line(format_args!("federation  {}", genesis.hash()))
}

/// Who lies, and whether the others can outvote that. `faulty` is the setting.
fn describe_liars(honest: &[&str], liars: &[&str], lie: &str, faulty: Option<usize>) -> String {
    let members = honest.len() + liars.len();
    // Both the votes and the aggregation bear less than a third.
    let most = faulty.unwrap_or(members).min((members - 1) / 3);
    let verb = if liars.len() == 1 { "lies" } else { "lie" };
    let what = format!("{} {verb} ({lie})", liars.join(", "));
    match most {
        _ if liars.len() <= most => format!("{what}; {} can outvote that", honest.join(", ")),
        0 => format!("{what}\nnobody can outvote that: of {members} members, none may lie"),
        _ => {
            format!("{what}\nnobody can outvote that: of {members} members, at most {most} may lie")
        }
    }
}

fn print_sample(what: &str, model: &AgreedModel, out: &mut Stdout) -> Result<(), Failure> {
    let text = model.sample()?.join("\n    ");
    out.line(format_args!("\n{what}:\n    {text}\n"))
}

/// How often the status of the first member is read.
const POLL_PERIOD: Duration = Duration::from_millis(100);
/// Time for stopping, evaluating and writing the model.
const END_TIME: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_liars_are_told() {
        let names = ["anna", "ben", "clara", "david"];
        let told = |count: usize, honest, faulty| {
            let (honest, liars) = names[..count].split_at(honest);
            describe_liars(honest, liars, "zero", faulty)
        };
        assert!(told(4, 3, Some(1)).ends_with("; anna, ben, clara can outvote that"));
        assert!(told(4, 2, None).ends_with("of 4 members, at most 1 may lie"));
        assert!(told(4, 3, Some(0)).ends_with("of 4 members, none may lie"));
        assert!(told(3, 2, None).ends_with("of 3 members, none may lie"));
    }
}
