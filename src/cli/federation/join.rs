//! `neuroshard node --join` (or `--genesis`, if the federation is open): joins a running
//! federation.

use std::fs::File;
use std::io::{self, BufRead, IsTerminal, Read};
use std::path::Path;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::error_chain::one_line;
use neuroshard_base::files;
use neuroshard_diloco::genesis::{Admission, Genesis, UpdateFormat, is_plain_name};
use neuroshard_node::node::{
    AdmissionProgress, AdmissionRefusal, Entrance, Invitation, KEY_FILE, NetworkOptions, Newcomer,
    Readiness, Welcome, load_or_create_key, short_id,
};
use neuroshard_protocol::Amount;
use neuroshard_train::train::StopSignal;

use super::node;
use super::node::set_genesis;
use super::node_status::log_line;
use crate::cli::Failure;
use crate::cli::output::{Stdout, print_to_stderr};
use crate::config::{ScenarioFile, load_genesis};
use crate::job::federation::FederatedJob;

/// A newcomer's options.
pub struct Choices<'a> {
    /// The invitation, or the genesis file of an open federation.
    pub way: Way<'a>,
    /// The node's ports and addresses.
    pub network: &'a NetworkOptions,
    /// The name that others see.
    pub name: Option<&'a str>,
    /// The directory with the federation's dataset.
    pub data: Option<&'a Path>,
}

/// How a newcomer is admitted.
#[derive(Clone, Copy)]
pub enum Way<'a> {
    /// With the invitation in this file, or on standard input if it is `-`.
    Invited(&'a Path),
    /// Without an invitation, in an open federation.
    Open(&'a Genesis),
}

/// Joins with the node in `dir`. Returns the genesis file, or `None` after a stop request.
pub fn join(
    dir: &Path,
    choices: &Choices<'_>,
    stop: &StopSignal,
    out: &mut Stdout,
) -> Result<Option<Genesis>, Failure> {
    let entrance = match choices.way {
        // A restart, after the used invitation was deleted.
        Way::Invited(file) if node::has_genesis(dir) && !file.exists() => {
            return node::genesis_of(dir).map(Some);
        }
        Way::Invited(file) => {
            let (invitation, inviting) = Invitation::from_text(&read_invitation(file)?)?;
            Entrance::invited(invitation, inviting)
        }
        Way::Open(genesis) => Entrance::open(genesis),
    };
    let federation = entrance.federation;
    // The file is written last, so this is a restart.
    if node::has_genesis(dir) {
        let genesis = node::genesis_of(dir)?;
        return match (genesis.hash() == federation, choices.way) {
            // Names and addresses may have changed.
            (true, Way::Open(new)) => Ok(Some(new.clone())),
            (true, Way::Invited(_)) => Ok(Some(genesis)),
            (false, _) => Err(node::other_federation(dir)),
        };
    }
    let key = Arc::new(load_or_create_key(dir)?);
    let id = key.public_key();
    let name = choices.name.map_or_else(|| short_id(&id), str::to_owned);
    if !is_plain_name(&name) {
        return Err(format!("--name {name}: use 1 to 64 letters, digits, `-`, `_`, `.`").into());
    }
    let path = dir.join(KEY_FILE);
    out.line(format_args!("key     {}: this member's identity; back it up", path.display()))?;
    let newcomer = Newcomer::start(dir, key, entrance, choices.network)?;
    let mut welcome = newcomer.ask_for_welcome()?;
    let genesis = welcomed_genesis(choices, &welcome, federation)?;
    out.line(format_args!("joins   {} ({federation})", genesis.federation.name))?;
    let format = UpdateFormat::new(&genesis)?;
    let checks = check_machine(dir, &genesis, &format, &welcome)?;
    print_checks(&checks, newcomer.port(), out)?;
    if !wait_for_admission(&newcomer, &name, id, stop, out)? {
        return Ok(None);
    }
    let rules = genesis.rules(format.initial_state(), &format.max_update_bytes());
    if let Way::Open(_) = choices.way {
        // The inviting member's claims about them are untrusted.
        welcome.validators = rules.members.clone();
    }
    let ledger = newcomer.fetch_ledger(&genesis, &rules, &welcome)?;
    let height = ledger.height();
    let members = ledger.members().len();
    out.line(format_args!("ledger  block {height}, {members} members"))?;
    set_genesis(dir, &genesis)?;
    Ok(Some(genesis))
}

/// Reads an invitation. It is never an argument, because `ps` shows those to every user.
fn read_invitation(file: &Path) -> Result<String, Failure> {
    if Invitation::resembles(&file.to_string_lossy()) {
        return Err("--join takes a file with the invitation, or `-` for standard input, because \
            `ps` shows arguments to every user. If others use this machine, ask for a new one"
            .into());
    }
    let mut text = String::new();
    let input = io::stdin().lock();
    let read = match file == Path::new("-") {
        true if input.is_terminal() => {
            print_to_stderr("paste the invitation, and press Enter: ");
            input.take(MAX_INVITATION_BYTES).read_line(&mut text)
        }
        true => input.take(MAX_INVITATION_BYTES).read_to_string(&mut text),
        false => {
            File::open(file).and_then(|it| it.take(MAX_INVITATION_BYTES).read_to_string(&mut text))
        }
    };
    read.map_err(|error| {
        format!("--join {}: {error}; name the file with the invitation", file.display())
    })?;
    Ok(text)
}

/// Handles `node --invite`. A failure does not stop the node.
pub fn write_invitation(dir: &Path, file: &Path) {
    let write = |text: String| Ok(files::replace_private(file, (text + "\n").as_bytes())?);
    let outcome = match file.exists() {
        true => Err("the file exists".into()),
        false => invite(dir, INVITATION_HOURS, None).and_then(write),
    };
    let file = file.display();
    match outcome {
        Ok(()) => log_line(&format!("invitation: in {file}; treat it like a password")),
        Err(error) => tracing::warn!("--invite {file}: {}; no new invitation", one_line(&*error)),
    }
}

/// The text of a new invitation from the node in `dir`.
pub fn invite(dir: &Path, hours: u64, only_for: Option<PeerId>) -> Result<String, Failure> {
    let genesis = node::genesis_of(dir)?;
    if genesis.federation.admission == Admission::Closed {
        return Err(AdmissionRefusal::Closed.into());
    }
    let key = load_or_create_key(dir)?;
    let invitation = neuroshard_node::node::invite(dir, &genesis, &key, hours, only_for)?;
    let relays = invitation.relays.iter().flat_map(|relay| &relay.addresses);
    if invitation.addresses.iter().chain(relays).all(NodeAddress::is_private) {
        print_to_stderr(format_args!(
            "warning: this invitation has only private addresses ({}); for a newcomer in another \
             network, restart the node with --advertise HOST:PORT and invite again\n",
            NodeAddress::list(&invitation.addresses)
        ));
    }
    Ok(invitation.to_text(&key))
}

fn welcomed_genesis(
    choices: &Choices<'_>,
    welcome: &Welcome,
    federation: Hash,
) -> Result<Genesis, Failure> {
    if let Way::Open(genesis) = choices.way {
        return Ok(genesis.clone());
    }
    let file = ScenarioFile::from_text("the genesis file of the federation", &welcome.genesis);
    let mut genesis = load_genesis(&file, &[])?;
    if genesis.hash() != federation {
        return Err("the inviting member sent the genesis file of another federation, or runs \
            another version of this program; ask for a new invitation"
            .into());
    }
    // A path in the file refers to another machine.
    genesis.data.dir = choices.data.map(Path::to_owned);
    Ok(genesis)
}

/// Polls until the node is a member. Returns false after a stop request.
fn wait_for_admission(
    newcomer: &Newcomer,
    name: &str,
    id: PeerId,
    stop: &StopSignal,
    out: &mut Stdout,
) -> Result<bool, Failure> {
    let mut printed = None;
    let mut printed_reason = String::new();
    let mut block = 1;
    while !stop.is_requested() {
        match newcomer.ask_for_admission(name, block)? {
            AdmissionProgress::Joining { next_block } => block = next_block,
            AdmissionProgress::Postponed { reason } if reason != printed_reason => {
                // Untrusted text from another node.
                out.line(format_args!("waits   {}", reason.escape_debug()))?;
                printed_reason = reason;
            }
            AdmissionProgress::Postponed { .. } => {}
            AdmissionProgress::Member => return Ok(true),
            AdmissionProgress::Waiting { inviting, all } if printed != Some(inviting) => {
                out.line(format_args!(
                    "waits   until members with more than a third of the stake accept this node; \
                     now {} of {} NEURO. Their operators run\n        neuroshard node accept --dir \
                     DIR {id}",
                    Amount(inviting),
                    Amount(all)
                ))?;
                printed = Some(inviting);
            }
            AdmissionProgress::Waiting { .. } => {}
        }
        sleep(Duration::from_secs(1));
    }
    Ok(false)
}

fn check_machine(
    dir: &Path,
    genesis: &Genesis,
    format: &UpdateFormat,
    welcome: &Welcome,
) -> Result<[(&'static str, Readiness); 3], Failure> {
    // The trainer finds the dataset through the node's directory.
    let has_copy = genesis.data.dir.as_deref().is_some_and(Path::is_dir);
    let data = match FederatedJob::open(genesis) {
        Ok(_) => Readiness::Good("matches the federation's dataset".into()),
        Err(_) if !has_copy && genesis.federation.data_bundle.is_some() => {
            Readiness::Good("will be fetched from the other members".into())
        }
        Err(error) => Readiness::Bad(
            error.to_string(),
            "copy the dataset from another member, and pass it with --data",
        ),
    };
    let disk = Readiness::of_disk(dir, genesis, format, welcome.model_size as usize)?;
    Ok([("clock", Readiness::of_clock(welcome.time)), ("disk", disk), ("data", data)])
}

fn print_checks(checks: &[(&str, Readiness)], port: u16, out: &mut Stdout) -> Result<(), Failure> {
    out.line(format_args!(
        "port    good  UDP {port} is free; open it in your firewall if you can"
    ))?;
    let mut bad = Vec::new();
    for (name, check) in checks {
        let (verdict, what, remedy) = match check {
            Readiness::Good(what) => ("good", what, None),
            Readiness::Poor(what, remedy) => ("poor", what, Some(remedy)),
            Readiness::Bad(what, remedy) => {
                bad.push(*name);
                ("bad ", what, Some(remedy))
            }
        };
        out.line(format_args!("{name:<7} {verdict}  {what}"))?;
        if let Some(remedy) = remedy {
            out.line(format_args!("              {remedy}"))?;
        }
    }
    if bad.is_empty() {
        return Ok(());
    }
    let bad = bad.join(", ");
    Err(format!("this machine cannot run a node yet: {bad}; see above. An invitation stays valid")
        .into())
}

/// The default validity period.
pub const INVITATION_HOURS: u64 = 48;
/// Room for an invitation that a mail program has wrapped.
const MAX_INVITATION_BYTES: u64 = 64 << 10;
