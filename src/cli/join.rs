//! `neuroshard node --join`, and `--genesis` for an open federation: this machine becomes a member of one that runs.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;
use std::time::Instant;

use super::federated_job::FederatedJob;
use super::node::{KEY_FILE, key, set_genesis};
use super::output::Stdout;
use super::{Failure, node};
use crate::backend;
use crate::config::ScenarioFile;
use crate::config::load_genesis;
use crate::crypto::PeerId;
use crate::genesis::Genesis;
use crate::genesis::UpdateFormat;
use crate::genesis::is_plain_name;
use crate::model;
use crate::node::AdmissionProgress;
use crate::node::Entrance;
use crate::node::Invitation;
use crate::node::Newcomer;
use crate::node::OuterModel;
use crate::node::Welcome;
use crate::node::short_id;
use crate::node::unix_time;
use crate::parallel;
use crate::parallel::RankMemory;
use crate::parallel::RankPosition;
use crate::protocol::Amount;
use crate::train::StopReasons;
use crate::train::StopSignal;

/// What a newcomer chooses.
pub struct Choices<'a> {
    /// The text of an invitation, or the genesis file of an open federation.
    pub way: Way<'a>,
    /// Address and port of the node.
    pub listen: SocketAddr,
    /// The name that others see.
    pub name: Option<&'a str>,
    /// The folder with the federation's data.
    pub data: Option<&'a Path>,
}

/// How a newcomer comes in.
#[derive(Clone, Copy)]
pub enum Way<'a> {
    /// With the text of an invitation.
    Invited(&'a str),
    /// Without one.
    Open(&'a Genesis),
}

/// Joins with the node in `dir`. Returns the genesis file, or none if somebody asked to stop.
pub fn join(
    dir: &Path,
    choices: &Choices<'_>,
    stop: &StopSignal,
    out: &mut Stdout,
) -> Result<Option<Genesis>, Failure> {
    let entrance = match choices.way {
        Way::Invited(text) => {
            let (invitation, inviting) = Invitation::from_text(text)?;
            Entrance::invited(invitation, inviting)
        }
        Way::Open(genesis) => Entrance::open(genesis),
    };
    let federation = entrance.federation;
    // It is written when everything is there, so this is a later start.
    if node::has_genesis(dir) {
        let genesis = node::genesis_of(dir)?;
        return match (genesis.hash() == federation, choices.way) {
            // Names and addresses may have changed.
            (true, Way::Open(new)) => Ok(Some(new.clone())),
            (true, Way::Invited(_)) => Ok(Some(genesis)),
            (false, _) => {
                Err(format!("{} belongs to another federation; use another folder", dir.display())
                    .into())
            }
        };
    }
    let key = Arc::new(key(dir)?);
    let id = key.public_key();
    let name = choices.name.map_or_else(|| short_id(&id), str::to_owned);
    if !is_plain_name(&name) {
        return Err(format!("--name {name}: use 1 to 64 letters, digits, `-`, `_`, `.`").into());
    }
    let path = dir.join(KEY_FILE);
    out.line(format_args!(
        "key     {}: who has this file is this member. Make a backup",
        path.display()
    ))?;
    let newcomer = Newcomer::start(dir, key, entrance, choices.listen)?;
    let mut welcome = newcomer.ask_for_welcome()?;
    let mut genesis = match choices.way {
        Way::Invited(_) => {
            let name = "the genesis file of the federation";
            load_genesis(&ScenarioFile::from_text(name, &welcome.genesis), &[])?
        }
        Way::Open(genesis) => genesis.clone(),
    };
    if genesis.hash() != federation {
        return Err(
            "the member that invites you sent the genesis file of another federation, or runs \
             another version of this program; ask for a new invitation"
                .into(),
        );
    }
    // A path in the file would be one of another machine, unless the operator has written it.
    if let Way::Invited(_) = choices.way {
        genesis.data.dir = choices.data.map(Path::to_owned);
    }
    out.line(format_args!("joins   {} ({federation})", genesis.federation.name))?;
    let model = node::first_model(&genesis, 0)?;
    check_machine(dir, choices.listen, &genesis, &model, &welcome, out)?;
    if !wait_for_admission(&newcomer, &name, id, stop, out)? {
        return Ok(None);
    }
    let rules = genesis.rules(model.hash(), &model.format().max_update_bytes());
    if let Way::Open(_) = choices.way {
        // What the member has sent about them proves nothing.
        welcome.validators = rules.members.clone();
    }
    let ledger = newcomer.fetch_ledger(&genesis, &rules, &welcome)?;
    out.line(format_args!(
        "ledger  block {}, {} members",
        ledger.height(),
        ledger.members().len()
    ))?;
    set_genesis(dir, &genesis)?;
    Ok(Some(genesis))
}

/// Asks until the node is a member. Returns false if somebody asked to stop.
fn wait_for_admission(
    newcomer: &Newcomer,
    name: &str,
    id: PeerId,
    stop: &StopSignal,
    out: &mut Stdout,
) -> Result<bool, Failure> {
    let (mut printed, mut printed_reason, mut block) = (None, String::new(), 1);
    while !stop.is_requested() {
        match newcomer.ask_for_admission(name, block)? {
            AdmissionProgress::Joining { next_block } => block = next_block,
            AdmissionProgress::Postponed { reason } if reason != printed_reason => {
                // The words of another node.
                out.line(format_args!("waits   {}", reason.escape_debug()))?;
                printed_reason = reason;
            }
            AdmissionProgress::Postponed { .. } => {}
            AdmissionProgress::Member => return Ok(true),
            AdmissionProgress::Waiting { inviting, all } if printed != Some(inviting) => {
                out.line(format_args!(
                    "waits   until members with more than a third of the stake accept this node; now \
                     {} of {} NEURO. Their operators run\n        neuroshard node accept --dir DIR \
                     {id}", Amount(inviting), Amount(all)
                ))?;
                printed = Some(inviting);
            }
            AdmissionProgress::Waiting { .. } => {}
        }
        sleep(Duration::from_secs(1));
    }
    Ok(false)
}

/// A line of the table.
enum Check {
    Good(String),
    /// It works, but not well.
    Poor(String, &'static str),
    /// It cannot work.
    Bad(String, &'static str),
}

/// Prints whether this machine can be a member. An error if it cannot.
fn check_machine(
    dir: &Path,
    listen: SocketAddr,
    genesis: &Genesis,
    model: &OuterModel,
    welcome: &Welcome,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let port = format!("UDP {} is free; let packets to it through your firewall", listen.port());
    let size = welcome.model_size as usize;
    let state = model.format().max_saved_bytes(size);
    // What this machine must be able to train now.
    let present = model::Config::of_dims(model.format().dims(size));
    let genesis = &Genesis { model: present, ..genesis.clone() };
    let mut checks = vec![
        ("port", Check::Good(port)),
        ("clock", check_clock(welcome.time)),
        ("disk", check_disk(dir, genesis, (model.format(), size))?),
    ];
    match FederatedJob::open(genesis) {
        Ok(job) => {
            let job_memory = job.plan().job();
            let position = RankPosition::single_rank(&job_memory.dims);
            let needed = RankMemory::predict(&job_memory, &position).total() + 4 * state;
            let memory = check_memory(needed);
            let fits = !matches!(memory, Check::Bad(..));
            checks.extend([
                ("data", Check::Good("those of the federation".into())),
                ("memory", memory),
            ]);
            if fits {
                checks.push(("speed", check_speed(&job, genesis, welcome.round_ms)?));
            }
        }
        Err(error) => checks.push((
            "data",
            Check::Bad(
                error.to_string(),
                "copy the data from another member, and name them with --data",
            ),
        )),
    }
    let mut bad = Vec::new();
    for (name, check) in checks {
        let (verdict, what, remedy) = match check {
            Check::Good(what) => ("good", what, None),
            Check::Poor(what, remedy) => ("poor", what, Some(remedy)),
            Check::Bad(what, remedy) => {
                bad.push(name);
                ("bad ", what, Some(remedy))
            }
        };
        out.line(format_args!("{name:<7} {verdict}  {what}"))?;
        if let Some(remedy) = remedy {
            out.line(format_args!("              {remedy}"))?;
        }
    }
    match bad.is_empty() {
        true => Ok(()),
        false => Err(format!(
            "this machine cannot be a member yet: {}; the lines above say what to do. An \
             invitation is still valid",
            bad.join(", ")
        )
        .into()),
    }
}

fn check_clock(theirs: u64) -> Check {
    match unix_time().abs_diff(theirs) {
        0..=60 => Check::Good("agrees with that of the member".into()),
        seconds => Check::Poor(
            format!("{seconds} s away from that of the member"),
            "nothing depends on it but the times in your logs: timedatectl set-ntp true",
        ),
    }
}

fn check_disk(
    dir: &Path,
    genesis: &Genesis,
    (format, size): (&UpdateFormat, usize),
) -> Result<Check, Failure> {
    let disk = rustix::fs::statvfs(dir)?;
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    let kept = genesis.federation.kept_exchanges + 2;
    let members = genesis.members.len() as u64 + 1;
    let update = format.max_update_bytes().get(size).copied().unwrap_or(0);
    let updates = update.saturating_mul(kept).saturating_mul(members);
    // The state, two copies for others, one that is being written, and results for the trainer.
    let needed = updates + 8 * format.max_saved_bytes(size) + (256 << 20);
    let what = format!("{} free, about {} needed", gib(free), gib(needed));
    Ok(match free >= needed {
        true => Check::Good(what),
        false => Check::Bad(what, "make room, or choose another disk with --dir"),
    })
}

fn check_memory(needed: u64) -> Check {
    let free = parallel::available_bytes().unwrap_or(u64::MAX);
    let what = match free {
        u64::MAX => format!("about {} needed", gib(needed)),
        free => format!("{} free, about {} needed for node and trainer", gib(free), gib(needed)),
    };
    match free >= needed {
        true => Check::Good(what),
        false => Check::Bad(what, "end other programs, or use a machine with more memory"),
    }
}

/// Takes an inner step, and compares with the time of a round.
fn check_speed(
    job: &FederatedJob,
    genesis: &Genesis,
    round_ms: Option<u64>,
) -> Result<Check, Failure> {
    let mut trainer = job.trainer(&backend::Config::default())?;
    let batch = job.loader.sequences(0, 0, job.plan().train.batch_sequences)?;
    trainer.step(&batch, StopReasons::NONE)?;
    let begun = Instant::now();
    trainer.step(&batch, StopReasons::NONE)?;
    let settings = genesis.outer_settings()?;
    let own = begun.elapsed().as_secs_f64() * settings.inner_steps as f64;
    let Some(usual) = round_ms.map(|ms| ms as f64 / 1000.0) else {
        return Ok(Check::Good(format!("{own:.1} s for the steps of a round")));
    };
    let what = format!("{own:.1} s for the steps of a round; rounds take {usual:.1} s");
    Ok(match own <= 1.5 * usual.max(1.0) {
        true => Check::Good(what),
        false => {
            Check::Poor(what, "many updates will come too late to count; use more cores or a GPU")
        }
    })
}

fn gib(bytes: u64) -> String {
    format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30))
}
