//! `neuroshard federation invite`: an invitation for one member, or an address for volunteers.

use std::fs::{File, Permissions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use super::steer::{cast, print_outcome};
use super::tolerance::{ConsentArgs, change_lines};
use super::{MEMBER_DIR, member_dir};
use crate::cli::next::command_line;
use crate::cli::output::{Stdout, print_to_stderr, printable};
use crate::cli::{CommandStatus, Failure};
use crate::job::StopSignal;
use crate::job::federation::{Changes, InvitationConfig, MemberChange, NodeDir, PeerId};

#[derive(Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("hosting").multiple(true).args(["volunteers", "code", "revoke"])
        .conflicts_with_all(["key", "hours", "votes", "shares"]),
    after_help = "\
Examples:
  neuroshard federation invite > invitation.txt
  neuroshard federation invite --volunteers 4

An invitation admits one member, who passes it to `neuroshard join`. Treat it like a password.
The address for volunteers can be published (docs/how-to/host-volunteers.md). Only a member with
votes can invite, and more than two thirds of all votes must agree."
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
    #[command(flatten)]
    consent: ConsentArgs,
    /// Print an address for volunteers, and propose to let this many train at a time; 0 closes all
    /// places. Default: as many as now, or else one for every three shares of the invited members.
    #[arg(long, value_name = "PLACES", value_parser = parse_places, help_heading = "Volunteers")]
    volunteers: Option<Option<u16>>,
    /// Print a separate address with this name, which you can revoke on its own. Default: public.
    #[arg(long, value_name = "NAME", help_heading = "Volunteers")]
    code: Option<String>,
    /// Revoke the address with this name. Volunteers that have a place keep it.
    #[arg(long, value_name = "NAME", help_heading = "Volunteers")]
    #[arg(conflicts_with_all = ["volunteers", "code"])]
    revoke: Option<String>,
}

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let expected = "a public key of 64 hexadecimal digits";
    let (dir, key) =
        member_dir::open_with_value(&args.dir, args.key, expected, |text| text.parse().ok())?;
    let is_for_volunteers = args.volunteers.is_some() || args.code.is_some();
    if key.is_some() && (is_for_volunteers || args.revoke.is_some()) {
        return Err("an address for volunteers works for any key; leave out the key".into());
    }
    if let Some(code) = &args.revoke {
        dir.revoke_join_address(code)?;
        out.line(format_args!("the address `{code}` admits nobody any more"))?;
    } else if is_for_volunteers {
        invite_volunteers(&dir, args, out)?;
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
    let Args { hours, votes, .. } = *args;
    let config = InvitationConfig { hours, only_for, votes, shares: args.shares };
    let change = dir.tolerance_after_invitation(&config)?;
    if let Some(change) = &change {
        let lines = change_lines(change, "once the invitee has joined");
        print_to_stderr(printable(&lines.join("\n")) + "\n");
    }
    args.consent.confirm(change.as_ref())?;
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
fn invite_volunteers(dir: &NodeDir, args: &Args, out: &mut Stdout) -> Result<(), Failure> {
    let ledger = dir.ledger()?;
    let key = dir.signing_key()?.public_key();
    let granted = ledger.members().by_key(&key).map_or(0, |own| own.grant.places);
    let useful = (ledger.members().total_shares() / 3).max(1);
    let default = if granted > 0 { granted } else { useful.min(MAX_DEFAULT_PLACES) as u16 };
    let places = args.volunteers.flatten().unwrap_or(default);
    let code = args.code.as_deref().unwrap_or("public");
    let address = (places > 0).then(|| dir.join_address(code)).transpose()?;
    if places != granted {
        let change = MemberChange { places: Some(places), ..MemberChange::default() };
        let changes = Changes::default().member(&key.to_string(), change);
        let ballot = dir.draft_proposal(&changes, &StopSignal::new(), |_| ())?;
        print_outcome(&cast(ballot, &[], &args.consent, out)?, out)?;
    }
    let Some(address) = address else { return Ok(()) };
    if u64::from(places) > useful {
        tracing::warn!(
            "volunteers hold at most {}% of the shares, and the invited members replay up to half \
             of their work; more than {useful} may cost more than they add",
            ledger.charter().volunteer_percent
        );
    }
    out.line("\nAnybody with this address can fill the line, read the data, or plant a backdoor:")?;
    out.line(command_line(["join", &address]))
}

/// The number is optional, so a directory after the flag ends up here.
fn parse_places(text: &str) -> Result<u16, &'static str> {
    text.parse().map_err(|_| "expected a number of places; a directory goes before --volunteers")
}

/// Leaves room for invitations within the default of `federation.max_members`.
const MAX_DEFAULT_PLACES: u64 = 16;
