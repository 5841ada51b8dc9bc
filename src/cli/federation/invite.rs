//! `neuroshard federation invite`: an invitation for one member, or an address for volunteers.

use std::fs::{File, Permissions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use neuroshard_base::units::{format_duration, format_si};
use neuroshard_diloco::genesis::UpdateFormat;
use neuroshard_node::NodeStatus;

use super::steer::{cast, print_outcome};
use super::tolerance::{ConsentArgs, change_lines};
use super::{MEMBER_DIR, member_dir};
use crate::cli::next::command_line;
use crate::cli::output::{Stdout, print_to_stderr};
use crate::cli::{CommandStatus, Failure};
use crate::job;
use crate::job::StopSignal;
use crate::job::federation::{
    Changes, InvitationConfig, MemberChange, NodeDir, PUBLIC_CODE, PeerId,
};

#[derive(Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("hosting").multiple(true).args(["volunteer", "places", "revoke"])
        .conflicts_with_all(["hours", "votes", "shares", "private"]),
    after_help = "\
Examples:
  neuroshard federation invite > invitation.txt
  neuroshard federation invite --volunteer alice
  neuroshard federation invite --volunteer public --places 4

An invitation admits one member, who passes it to `neuroshard join`. Treat it like a password.
Likewise a volunteer's address, unless it is the public one (docs/federate/host-volunteers.md).
Only a member with votes can invite, and more than two thirds of all votes must agree."
)]
pub struct Args {
    /// Your member's directory.
    #[arg(value_name = "DIR", default_value = MEMBER_DIR)]
    dir: PathBuf,
    /// The invitee's public key, from `neuroshard key`. Nobody else can then use the invitation.
    #[arg(value_name = "KEY")]
    key: Option<PeerId>,
    /// For how many hours the invitation is valid.
    #[arg(long, value_name = "HOURS", default_value_t = InvitationConfig::default().hours)]
    hours: u64,
    /// The invitee's votes. Give votes only to a machine that stays on: the federation halts unless
    /// more than two thirds of all votes are online.
    #[arg(long, value_name = "N", default_value_t = InvitationConfig::default().votes)]
    votes: u32,
    /// The invitee's shares of the training. It trains one batch per step for each share.
    #[arg(long, value_name = "N", default_value_t = InvitationConfig::default().shares)]
    shares: u16,
    /// The invitee trains on text that it does not share. Nobody can audit that, so you trust it
    /// not to harm the model. It earns nothing for its training.
    #[arg(long)]
    private: bool,
    /// Invite it although the federation has no privacy budget. Its updates can reveal its text.
    #[arg(long, requires = "private")]
    without_noise: bool,
    #[command(flatten)]
    consent: ConsentArgs,
    /// Print an address for the volunteer with this name, which admits the first key that uses it.
    /// The name `public` admits anybody. With KEY, it names that key. Repeat it to readmit a
    /// volunteer after a failed check.
    #[arg(long, value_name = "NAME", help_heading = "Volunteers")]
    volunteer: Option<String>,
    /// Propose to let this many volunteers train at a time; 0 closes all places. Default: as many
    /// as now, or else one for every three shares of the invited members.
    #[arg(long, value_name = "N", help_heading = "Volunteers")]
    places: Option<u16>,
    /// Revoke the address with this name. Its volunteers lose their places.
    #[arg(long, value_name = "NAME", help_heading = "Volunteers")]
    #[arg(conflicts_with_all = ["volunteer", "places"])]
    revoke: Option<String>,
}

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let expected = "a public key of 64 hexadecimal digits";
    let (dir, key) =
        member_dir::open_with_value(&args.dir, args.key, expected, |text| text.parse().ok())?;
    if key.is_some() && args.volunteer.is_none() && args.places.is_some() {
        return Err("places are not for one key; leave out the key, or add --volunteer NAME".into());
    }
    if let Some(name) = &args.revoke {
        if key.is_some() {
            return Err("--revoke takes a name; leave out the key".into());
        }
        dir.revoke_join_address(name)?;
        out.line(format_args!(
            "the address `{name}` is revoked; its volunteers lose their places when the open round \
             closes"
        ))?;
    } else if args.volunteer.is_some() || args.places.is_some() {
        invite_volunteers(&dir, key, args, out)?;
    } else {
        invite_member(&dir, key, args, out)?;
    }
    Ok(CommandStatus::Done)
}

/// Standard output gets only the invitation.
fn invite_member(
    dir: &NodeDir,
    only_for: Option<PeerId>,
    args: &Args,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let Args { hours, votes, shares, private: is_private, without_noise, .. } = *args;
    let config = InvitationConfig { hours, only_for, votes, shares, is_private, without_noise };
    let change = dir.tolerance_after_invitation(&config)?;
    if let Some(change) = &change {
        let lines = change_lines(change, "once the invitee has joined");
        print_to_stderr(lines.join("\n") + "\n");
    }
    args.consent.confirm(change.as_ref(), &[])?;
    let invitation = dir.invite(&config)?;
    if let Err(error) = make_stdout_private() {
        tracing::warn!("other users may be able to read the invitation: {error}");
    }
    out.line(invitation)
}

/// The shell creates the file of `> invitation.txt`, usually with read access for everybody.
fn make_stdout_private() -> io::Result<()> {
    let file = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    if file.metadata()?.is_file() {
        file.set_permissions(Permissions::from_mode(0o600))?;
    }
    Ok(())
}

/// The join address ends the last line.
fn invite_volunteers(
    dir: &NodeDir,
    key: Option<PeerId>,
    args: &Args,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let ledger = dir.ledger()?;
    let own = dir.signing_key()?.public_key();
    let granted = ledger.members().by_key(&own).map_or(0, |own| own.grant.places);
    let useful = (ledger.members().total_shares() / 3).max(1);
    let default = if granted > 0 { granted } else { useful.min(MAX_DEFAULT_PLACES) as u16 };
    let places = args.places.unwrap_or(default);
    let codes = NodeStatus::read(dir.path()).and_then(|it| it.hosting).map(|it| it.codes);
    let known = codes.into_iter().flatten().find(|it| Some(&it.name) == args.volunteer.as_ref());
    let address = match (&args.volunteer, key) {
        (Some(name), Some(key)) => Some(dir.name_volunteer(name, key)?),
        (Some(name), None) => Some(dir.join_address(name)?),
        (None, _) => None,
    };
    if places != granted {
        let change = MemberChange { places: Some(places), ..MemberChange::default() };
        let changes = Changes::default().member(&own.to_string(), change);
        let ballot = dir.draft_proposal(&changes, &StopSignal::new(), |_| ())?;
        print_outcome(&cast(ballot, &[], &args.consent, out)?, out)?;
    }
    if places > 0 {
        out.line(upload_forecast(dir, ledger.charter().model_size, places)?)?;
    }
    if places != granted && u64::from(places) > useful {
        tracing::warn!(
            "volunteers hold at most {}% of the shares, so more than {useful} add little, and \
             each is paid less",
            ledger.charter().volunteer_percent
        );
    }
    let Some((name, address)) = args.volunteer.as_ref().zip(address) else {
        return out.line(match places {
            0 => "applicants stay in line until you open places again",
            _ => "`neuroshard federation invite --volunteer NAME` prints an address",
        });
    };
    if known.as_ref().is_some_and(|it| it.has_failed_check) {
        out.line(format_args!("{name} had failed a check, and is readmitted"))?;
    }
    if let Some(note) = site_note(dir, name) {
        out.line(note)?;
    }
    out.line(match key.or(known.and_then(|it| it.key)) {
        _ if name == PUBLIC_CODE => {
            "\nAnybody with this address can fill the line, read the data, or plant a backdoor:"
                .into()
        }
        Some(key) => format!("\nThis address is {name}'s, and admits only the key {key}:"),
        None => format!("\nSend this to {name} alone. It admits the first key that uses it:"),
    })?;
    out.line(command_line(["join", &address]))
}

/// What a code with this `name` has to do with the host's public page.
fn site_note(dir: &NodeDir, name: &str) -> Option<String> {
    let path = dir.path().display().to_string();
    match (dir.site(), name == PUBLIC_CODE) {
        (None, true) => Some(format!(
            "For a public page with this address and the run's progress, restart with `{}`.",
            command_line(["federation", "start", &path, "--publish", "SITE"])
        )),
        (None, false) => None,
        (Some(_), true) => Some("Your public page shows this address until you revoke it.".into()),
        (Some(_), false) => Some(format!("Your public page will show the name {name}.")),
    }
}

/// What a host sends to its volunteers, and how long they wait for it.
fn upload_forecast(dir: &NodeDir, model_size: u8, places: u16) -> Result<String, Failure> {
    let format = UpdateFormat::new(&dir.genesis()?).map_err(job::Error::from)?;
    let step_bytes = format.step_bytes(model_size.into()) as f64;
    let round_bytes = step_bytes * f64::from(places);
    let delay =
        |bits_per_second: f64| format_duration((8.0 * round_bytes / bits_per_second).ceil());
    Ok(format!(
        "After each round, your node uploads a step of {} to each volunteer: {} with all places \
         taken.\nThey start the next round up to {} late at 100 Mbit/s, or {} at 1 Gbit/s.",
        format_si(step_bytes, "B"),
        format_si(round_bytes, "B"),
        delay(1e8),
        delay(1e9)
    ))
}

/// Leaves room for invitations within the default of `federation.max_members`.
const MAX_DEFAULT_PLACES: u64 = 16;
