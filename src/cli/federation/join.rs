//! `neuroshard node invite`.

use std::path::PathBuf;

use super::tolerance::{ConsentArgs, change_lines};
use crate::cli::Failure;
use crate::cli::output::{Stdout, print_to_stderr, printable};
use crate::job::federation::{InvitationConfig, NodeDir, PeerId};

/// Arguments of `node invite`.
#[derive(Debug, clap::Args)]
pub struct InviteArgs {
    /// The directory of a validator's node; it must have run before.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Validity period.
    #[arg(long, value_name = "HOURS", default_value_t = InvitationConfig::default().hours)]
    hours: u64,
    /// The invitee's votes. Give votes only to a node that is always online: without more than two
    /// thirds of all votes, the federation halts.
    #[arg(long, value_name = "N", default_value_t = InvitationConfig::default().votes)]
    votes: u32,
    /// The batches that the invitee trains per inner step, which are also its weight.
    #[arg(long, value_name = "N", default_value_t = InvitationConfig::default().batches)]
    batches: u16,
    /// The invitee's public key, from `neuroshard node key`. The invitation is then useless to
    /// anyone else.
    #[arg(value_name = "KEY")]
    key: Option<PeerId>,
    #[command(flatten)]
    consent: ConsentArgs,
}

/// Runs `node invite`. Standard output gets only the invitation.
pub fn invite(args: &InviteArgs, out: &mut Stdout) -> Result<(), Failure> {
    let InviteArgs { hours, votes, batches, key, .. } = *args;
    let config = InvitationConfig { hours, only_for: key, votes, batches };
    let dir = NodeDir::new(&args.dir);
    let change = dir.tolerance_after_invitation(&config)?;
    if let Some(change) = &change {
        print_to_stderr(printable(&change_lines(change, AFTER_JOINING).join("\n")) + "\n");
    }
    args.consent.confirm(change.as_ref())?;
    out.line(dir.invite(&config)?)
}

const AFTER_JOINING: &str = "once the invitee has joined";
