//! `neuroshard join`: as a member, a founder, a volunteer or a machine of a pool.

use std::fs::File;
use std::io::{self, BufRead, IsTerminal, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use neuroshard_base::files;
use neuroshard_base::shell::quote;
use neuroshard_diloco::member::MemberAttack;
use neuroshard_federation::AnyInvitation;
use neuroshard_node::invitation::{InvitationError, InvitationKind, PoolInvitation};
use neuroshard_pool::network::{MIN_MACHINE_BYTES, MachineEnding};
use neuroshard_pool::{LocalMachine, MachineOptions};
use neuroshard_run::job::split_weight;
use neuroshard_volunteer::Condition;

use super::corpora::{self, CORPORA, LabelArgs};
use super::narrator::Listener;
use super::start::{is_local_dataset, local_dataset, refuse_launcher};
use super::train::{TrainerLaunch, start_command};
use super::{MEMBER_DIR, node_report, pool, volunteer};
use crate::cli::hub_args::HubArgs;
use crate::cli::next::{command_line, next_commands};
use crate::cli::output::{Stdout, print_to_stderr};
use crate::cli::text_args::TextArgs;
use crate::cli::values::{parse_size, positive};
use crate::cli::volunteer_dir::path_or_volunteer;
use crate::cli::{CommandStatus, Failure, print_error};
use crate::config::RunConfig;
use crate::job::StopSignal;
use crate::job::federation::{
    BindAddress, EpsilonLimit, NodeAddress, NodeConfig, NodeDir, NodeEntry, NodeNetwork,
    OfferConfig, TrainerConfig,
};

/// Arguments of `join`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  neuroshard join invitation.txt
  neuroshard join invitation.txt --name basel --threads 4
  neuroshard join invitation.txt books/ --license CC0-1.0
  neuroshard join $ADDRESS --when 22-7,plugged-in

The invitation decides what this machine becomes, and `join` first says whom you will trust:
  a member      with the file from `federation create` or `federation invite`
  a founder     with a genesis file that lists the key in --dir
  a volunteer   with the address that a host has published
  in a pool     with the file from `pool start`
It needs no open port. Ctrl-C stops, and the same command continues. A volunteer waits for its host
and follows it from run to run; the others fail if nobody responds within a minute.")]
pub struct Args {
    /// The file with the invitation, or `-` for standard input. A volunteer can also pass the
    /// host's address itself, or nothing to continue with its last address and limits.
    #[arg(value_name = "INVITATION")]
    invitation: Option<PathBuf>,
    /// Text that you offer as a member, named as for `train`: with =WEIGHT after each, they are
    /// corpora of their own. All members can read it, and train on it once the voters accept it.
    #[arg(value_name = "DATA")]
    data: Vec<PathBuf>,
    /// Where to keep the key and all downloads. Default: member, or member-2 if that is somebody
    /// else's; for a volunteer, neuroshard/volunteer in your data directory. Not in a pool.
    #[arg(long, value_name = "DIR", value_parser = path_or_volunteer())]
    pub dir: Option<PathBuf>,
    /// The name that others see. Default: the start of the key; in a pool, the host name.
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Compute on this many threads. Default: one per core, and a volunteer then lowers its
    /// priority.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub threads: Option<u16>,
    /// Override one of this machine's own settings, such as device.kind=cpu. For a member,
    /// data.dir=DIR names a local copy of the dataset. Can be repeated. Not for volunteers.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
    /// Adopt only a ledger of the validators with this fingerprint. Get it from the `neuroshard
    /// status` of several validators, not from your inviter alone.
    #[arg(long, value_name = "FINGERPRINT", help_heading = MEMBERS)]
    trust: Option<String>,
    /// Where others reach you: a host name, or the public address of a gateway that forwards the
    /// port. Can be repeated. Later starts remember it.
    #[arg(long, value_name = "HOST:PORT", help_heading = MEMBERS)]
    advertise: Vec<NodeAddress>,
    /// Your node's UDP port. Default: that of --advertise; else 4919, or a free port if that is
    /// taken. Later starts remember it.
    #[arg(long, value_name = "[ADDRESS:]PORT", help_heading = MEMBERS)]
    listen: Option<BindAddress>,
    /// Only join. `neuroshard federation start`, which has more options, starts the member later.
    #[arg(long, conflicts_with_all = ["threads", "cheat"], help_heading = MEMBERS)]
    no_start: bool,
    /// Your directory in the federation that this one continues (`federation create --continue`).
    /// --dir must be a new one. It gets a copy of the old key, which owns your old funds.
    #[arg(long = "continue", value_name = "OLD_DIR", help_heading = MEMBERS)]
    previous_dir: Option<PathBuf>,
    /// The text on which a private member trains: a file, a directory or a prepared dataset. It
    /// stays on this machine. See docs/train/differential-privacy.md.
    #[arg(long, value_name = "PATH", conflicts_with = "no_start", help_heading = MEMBERS)]
    private_text: Option<PathBuf>,
    /// Refuse to train if the federation would spend a larger epsilon on that text. `unlimited`
    /// also allows updates without noise. Later starts and successors remember it. Default: 8.
    #[arg(long, value_name = "EPSILON", requires = "private_text", help_heading = MEMBERS)]
    max_epsilon: Option<EpsilonLimit>,
    /// Use at most this much memory, such as 6GiB; in a pool, that of the GPU if there is one.
    /// Default: all that is free.
    #[arg(long, value_name = "SIZE", value_parser = size, help_heading = LIMITS)]
    pub memory: Option<u64>,
    /// A volunteer uses at most this much disk space. Default: half of what is free.
    #[arg(long, value_name = "SIZE", value_parser = size, help_heading = LIMITS)]
    pub disk: Option<u64>,
    /// A volunteer uses at most this many Mbit/s in each direction. Default: no limit.
    #[arg(long, value_name = "N", value_parser = positive, help_heading = LIMITS)]
    pub mbit: Option<f64>,
    /// A volunteer pauses for the rest of a calendar month after this much traffic, such as 20GB,
    /// in both directions together.
    #[arg(long, value_name = "SIZE", value_parser = size, help_heading = LIMITS)]
    pub monthly_data: Option<u64>,
    /// A volunteer works only under these conditions, with commas between them: hours in local time
    /// such as 22-7, idle, and plugged-in.
    #[arg(long, value_name = "CONDITIONS", value_delimiter = ',', help_heading = LIMITS)]
    pub when: Vec<Condition>,
    /// Install the volunteer as a service of this user, which also starts after a reboot.
    /// `neuroshard federation leave` removes it.
    #[arg(long, conflicts_with = "cheat", help_heading = LIMITS)]
    pub service: bool,
    /// Cheat, to test a federation.
    #[arg(long, value_name = "ATTACK", hide = true)]
    pub cheat: Option<MemberAttack>,
    #[command(flatten)]
    labels: LabelArgs,
    #[command(flatten, next_help_heading = CORPORA)]
    hub: HubArgs,
    #[command(flatten, next_help_heading = CORPORA)]
    text: TextArgs,
}

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let offer = args.offer()?;
    // A mistyped path must not use up an invitation.
    if let Some(text) = &args.private_text {
        text.metadata().map_err(files::Error::new("read", text))?;
    }
    let Some(argument) = &args.invitation else {
        args.check_flags(&VOLUNTEER)?;
        return volunteer::run(args, None, out);
    };
    let invitation = args.read_invitation(argument)?;
    let role = role(&invitation);
    args.check_flags(&role)?;
    let dir = args.dir.as_ref().map_or_else(|| invitation.default_dir(MEMBER_DIR), NodeDir::new);
    let offered =
        offer.as_ref().map_or("", |_| "\n* All members can read the text that you offer.");
    out.line(format_args!("You join as {}.\n{}{offered}\n", role.name, role.trust))?;
    match invitation {
        AnyInvitation::Member(text) => {
            join_member(args, NodeEntry::Invitation(text), &dir, offer, out)
        }
        AnyInvitation::Founder(file) => {
            join_member(args, NodeEntry::Genesis(file), &dir, offer, out)
        }
        AnyInvitation::Volunteer(address) => volunteer::run(args, Some(address), out),
        AnyInvitation::Pool(invitation) => join_pool(args, invitation, out),
    }
}

/// What an invitation makes of this machine.
struct JoinRole {
    name: &'static str,
    /// Whom it trusts with what. SECURITY.md has the details.
    trust: &'static str,
    /// The flags that apply, besides --threads.
    flags: &'static str,
}

const VOLUNTEER: JoinRole = JoinRole {
    name: "a volunteer",
    trust: "\
* You trust the host with what you train on, also in its later runs, and with your pay.
* You have no vote. The members see your address and your updates, but not your key or your files.
* This machine runs no code of theirs, and stays within the limits that you set.",
    flags: "--dir --memory --disk --mbit --monthly-data --when --service --cheat",
};

fn role(invitation: &AnyInvitation) -> JoinRole {
    match invitation {
        AnyInvitation::Member(_) => JoinRole {
            name: "a member of a federation",
            trust: "\
* You trust your inviter to name the right federation and its validators, the members who vote.
* You trust the validators with the settings, the data and the membership.
* Other members see your address and your updates, but not your key or your files.",
            flags: "--dir --name --set --trust --advertise --listen --no-start --continue --cheat \
                    --private-text DATA",
        },
        AnyInvitation::Founder(_) => JoinRole {
            name: "a founder of a federation",
            trust: "\
* You trust the author of the genesis file with all that it says; `neuroshard status FILE` shows it.
* You trust its validators, the members who vote, with the settings, the data and the membership.
* Other members see your address and your updates, but not your key or your files.",
            flags: "--dir --set --advertise --listen --no-start --continue --cheat --private-text \
                    DATA",
        },
        AnyInvitation::Volunteer(_) => VOLUNTEER,
        AnyInvitation::Pool(_) => JoinRole {
            name: "a machine of a pool",
            trust: "\
* You trust the pool's leader to choose what this machine computes.
* The pool trusts you: this machine can read its data and its model, and nobody audits its work.
* The other machines see your address, but not your files. You earn nothing.",
            flags: "--name --set --memory",
        },
    }
}

fn join_member(
    args: &Args,
    entry: NodeEntry,
    dir: &NodeDir,
    offer: Option<OfferConfig>,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    let is_founder = matches!(entry, NodeEntry::Genesis(_));
    let trainer = TrainerConfig {
        overrides: args.settings(),
        private_text: args.private_text.clone(),
        max_epsilon: args.max_epsilon,
        ..TrainerConfig::new(dir)
    };
    let config = NodeConfig {
        entry: Some(entry),
        trust: args.trust.clone(),
        previous_dir: args.previous_dir.as_ref().map(NodeDir::new),
        name: args.name.clone(),
        data: local_dataset(&args.overrides),
        network: NodeNetwork {
            advertise: args.advertise.clone(),
            listen: args.listen,
            ..NodeNetwork::default()
        },
        // An invitee that is private has probably meant DATA to be its private text.
        trainer: (!args.no_start || offer.is_some()).then(|| trainer.clone()),
        ..NodeConfig::new(dir)
    };
    let stop = StopSignal::with_signal_handlers()?;
    let path = dir.path().display().to_string();
    let start = start_command(&[], &path, args.private_text.as_deref());
    if args.no_start {
        return only_join(args, &config, offer.as_ref(), start, &stop, out);
    }
    refuse_launcher(dir)?;
    let Some(node) = node_report::start_node(&config, Listener::Member, &stop)? else {
        return Ok(CommandStatus::Stopped);
    };
    trainer.checked_settings()?;
    if is_founder {
        node.wait_for_founders(&stop, FIRST_CONTACT)?;
    }
    let next = [
        ("see the progress", command_line(["status", &path])),
        ("try the model", command_line(["chat", &path])),
        ("continue after Ctrl-C", start),
    ];
    next_commands(out, &next)?;
    out.line("")?;
    if let Some(offer) = offer {
        args.check_may_publish(dir)?;
        offer_in_background(dir.clone(), offer, stop.clone());
    }
    TrainerLaunch { cheat: args.cheat, ..TrainerLaunch::new(trainer) }.run_beside(node, &stop, out)
}

/// Joins without training. For an `offer`, the node runs until that is proposed.
fn only_join(
    args: &Args,
    config: &NodeConfig,
    offer: Option<&OfferConfig>,
    start: String,
    stop: &StopSignal,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    if let Some(set) = args.overrides.iter().find(|set| !is_local_dataset(set)) {
        return Err(format!("--set {set} has no effect with --no-start").into());
    }
    if offer.is_some() && matches!(config.entry, Some(NodeEntry::Genesis(_))) {
        return Err(
            "a founder can offer DATA only once the federation runs; leave out --no-start, \
                    or offer it later with `neuroshard federation propose --data`"
                .into(),
        );
    }
    if node_report::join(config, stop)?.is_none() {
        return Ok(CommandStatus::Stopped);
    }
    let mut purpose = "start the member";
    if let Some(offer) = offer {
        args.check_may_publish(&config.dir)?;
        let Some(node) = node_report::start_node(config, Listener::Node, stop)? else {
            return Ok(CommandStatus::Stopped);
        };
        corpora::offer(&config.dir, offer, stop)?;
        node.stop()?;
        purpose = "start the member, from which the voters fetch the text";
    }
    next_commands(out, &[(purpose, start)])?;
    Ok(CommandStatus::Done)
}

/// A preparation can take hours, in which the member trains. The same command resumes it.
fn offer_in_background(dir: NodeDir, offer: OfferConfig, stop: StopSignal) {
    std::thread::spawn(move || {
        if let Err(failure) = corpora::offer(&dir, &offer, &stop)
            && !stop.is_requested()
        {
            let retry =
                "your text is not offered yet; `neuroshard federation propose --data` does that";
            print_error(&failure, &[retry]);
        }
    });
}

fn join_pool(
    args: &Args,
    invitation: PoolInvitation,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    let stop = StopSignal::with_signal_handlers()?;
    if let Some(other) = args.overrides.iter().find(|it| !it.trim_start().starts_with("device.")) {
        return Err(format!("--set {other}: the pool's leader decides all but [device]").into());
    }
    if args.memory.is_some_and(|bytes| !(MIN_MACHINE_BYTES..1 << 50).contains(&bytes)) {
        return Err("--memory: a machine of a pool needs at least 48MiB".into());
    }
    let device = RunConfig::load(None, &args.settings())?.device;
    let options = MachineOptions { name: args.name.clone(), memory_bytes: args.memory, device };
    let local = LocalMachine::open(&options)?;
    out.line(format_args!("device    {}", local.device()))?;
    let (line, status) = match local.join(invitation, &stop, pool::machine_observer(&stop))? {
        MachineEnding::Finished => ("the pool has finished".into(), CommandStatus::Done),
        MachineEnding::Stopped => {
            (format!("stopped by {}; left the pool", stop.reasons()), CommandStatus::Stopped)
        }
    };
    out.line(line).map(|()| status)
}

impl Args {
    /// The settings of `--set` and `--threads`.
    fn settings(&self) -> Vec<String> {
        let threads = self.threads.map(|threads| format!("device.threads={threads}"));
        self.overrides.iter().cloned().chain(threads).collect()
    }

    /// The corpora that the member brings, if any. A mistake in them must not use up an invitation.
    fn offer(&self) -> Result<Option<OfferConfig>, Failure> {
        let hub = self.hub.selection();
        let text = self.text.options();
        let labels = self.labels.labels();
        if self.data.is_empty() {
            let is_plain = (&hub, &text, &labels)
                == (&Default::default(), &Default::default(), &Default::default());
            return if is_plain {
                Ok(None)
            } else {
                Err("the flags for corpora need DATA; name the text that you offer".into())
            };
        }
        let private = self.private_text.iter().filter_map(|path| path.canonicalize().ok());
        for private in private {
            let mut public =
                self.data.iter().filter_map(|it| split_weight(it).0.canonicalize().ok());
            if public.any(|public| public.starts_with(&private) || private.starts_with(&public)) {
                return Err(PRIVATE_DATA.into());
            }
        }
        let offer = OfferConfig { data: self.data.clone(), hub, text, labels };
        offer.check()?;
        Ok(Some(offer))
    }

    /// A private member that names no private text has probably meant DATA to be that.
    fn check_may_publish(&self, dir: &NodeDir) -> Result<(), Failure> {
        let key = dir.signing_key()?.public_key();
        let is_private = dir.ledger()?.members().by_key(&key).is_some_and(|it| it.grant.is_private);
        if is_private && self.private_text.is_none() {
            return Err(MAYBE_PRIVATE_DATA.into());
        }
        Ok(())
    }

    fn check_flags(&self, role: &JoinRole) -> Result<(), Failure> {
        let given = [
            self.data.first().map(|_| "DATA"),
            self.dir.as_ref().map(|_| "--dir"),
            self.name.as_ref().map(|_| "--name"),
            self.overrides.first().map(|_| "--set"),
            self.trust.as_ref().map(|_| "--trust"),
            self.advertise.first().map(|_| "--advertise"),
            self.listen.map(|_| "--listen"),
            self.no_start.then_some("--no-start"),
            self.previous_dir.as_ref().map(|_| "--continue"),
            self.private_text.as_ref().map(|_| "--private-text"),
            self.memory.map(|_| "--memory"),
            self.disk.map(|_| "--disk"),
            self.mbit.map(|_| "--mbit"),
            self.monthly_data.map(|_| "--monthly-data"),
            self.when.first().map(|_| "--when"),
            self.service.then_some("--service"),
            self.cheat.map(|_| "--cheat"),
        ];
        let applies = |flag: &&str| role.flags.split(' ').any(|own| own == *flag);
        match given.into_iter().flatten().find(|flag| !applies(flag)) {
            Some(flag) => {
                Err(format!("{flag} does not apply to {}; leave it out", role.name).into())
            }
            None => Ok(()),
        }
    }

    fn read_invitation(&self, argument: &Path) -> Result<AnyInvitation, Failure> {
        let word = argument.to_string_lossy();
        match InvitationKind::detect(&word) {
            Err(InvitationError::NotFound) => {}
            Ok(InvitationKind::Member | InvitationKind::Pool) => return Err(EXPOSED_SECRET.into()),
            _ => return Ok(AnyInvitation::recognize(&word, None)?),
        }
        let file = (word != "-").then_some(argument);
        let bytes = read_beginning(file).map_err(|error| self.unreadable(argument, &error))?;
        Ok(AnyInvitation::recognize(&String::from_utf8_lossy(&bytes), file)?)
    }

    fn unreadable(&self, argument: &Path, error: &io::Error) -> String {
        // An error must not quote what may be a mistyped secret.
        if argument.iter().any(|part| part.len() > MAX_NAME_BYTES) {
            return "the argument is neither a file nor a volunteer's complete address; name the \
                file with the invitation"
                .into();
        }
        let dir = NodeDir::new(self.dir.clone().unwrap_or_else(|| MEMBER_DIR.into()));
        let mut text = format!(
            "{}: {error}; name the file with the invitation, which a member writes with \
             `neuroshard federation invite`",
            argument.display()
        );
        if dir.has_genesis() {
            let dir = quote(dir.path());
            text += &format!(". {dir} needs none: run `neuroshard federation start {dir}`");
        }
        text
    }
}

/// Reads as much of `file`, or else of standard input, as an invitation can have.
fn read_beginning(file: Option<&Path>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let input = io::stdin().lock();
    match file {
        Some(file) => File::open(file)?.take(MAX_INVITATION_BYTES).read_to_end(&mut bytes)?,
        None if input.is_terminal() => {
            print_to_stderr("paste the invitation, and press Enter: ");
            input.take(MAX_INVITATION_BYTES).read_until(b'\n', &mut bytes)?
        }
        None => input.take(MAX_INVITATION_BYTES).read_to_end(&mut bytes)?,
    };
    Ok(bytes)
}

fn size(text: &str) -> Result<u64, &'static str> {
    let bytes = if text == "0" { Some(0) } else { parse_size(text) };
    bytes.ok_or("expected a size with MiB, GiB, MB or GB")
}

const EXPOSED_SECRET: &str = "pass a file with the invitation, or `-` for standard input, because \
    `ps` shows arguments to every user. If others use this machine, ask for a new one";
const PRIVATE_DATA: &str =
    "DATA has files of --private-text, and every member could read them; leave those out";
const MAYBE_PRIVATE_DATA: &str = "you have joined as a private member, and every member could read \
    DATA, so nothing was offered. Name your secret text with --private-text; `neuroshard \
    federation propose --data` publishes one";
const MEMBERS: &str = "Members and founders";
const LIMITS: &str = "Volunteers and pools";
/// How long a founder tries to reach another.
const FIRST_CONTACT: Duration = Duration::from_secs(60);
/// Room for an invitation that a mail program has wrapped.
const MAX_INVITATION_BYTES: u64 = 64 << 10;
/// The longest file name that an error quotes. Every invitation is longer.
const MAX_NAME_BYTES: usize = 50;
