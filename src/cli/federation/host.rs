//! `neuroshard node host`.

use std::path::PathBuf;

use super::steer::{cast, print_outcome};
use super::tolerance::ConsentArgs;
use crate::cli::Failure;
use crate::cli::next::command_line;
use crate::cli::output::Stdout;
use crate::job::StopSignal;
use crate::job::federation::{Changes, MemberChange, NodeDir};

/// Arguments of `node host`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Places are part of a validator's grant, so this proposes an amendment if their number changes.
See docs/how-to/host-volunteers.md.")]
pub struct Args {
    /// The directory of a validator's running node.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// How many volunteers can train at a time; 0 closes all places. Default: as many as it has,
    /// or else one for every three batches of the invited members, who audit them.
    #[arg(long, value_name = "N")]
    places: Option<u16>,
    /// A name for the address. Each name has its own secret code, which can be revoked.
    #[arg(long, value_name = "NAME", default_value = "public")]
    code: String,
    /// Revoke the address with this name. Volunteers that are seated keep their places.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["places", "code"])]
    revoke: Option<String>,
    #[command(flatten)]
    consent: ConsentArgs,
}

/// Runs the command. The join address ends the last line.
pub fn run(args: &Args, out: &mut Stdout) -> Result<(), Failure> {
    let dir = NodeDir::new(&args.dir);
    if let Some(code) = &args.revoke {
        dir.revoke_join_address(code)?;
        return out.line(format_args!("the address `{code}` admits nobody any more"));
    }
    let ledger = dir.ledger()?;
    let key = dir.signing_key()?.public_key();
    let granted = ledger.members().by_key(&key).map_or(0, |own| own.grant.places);
    let useful = (ledger.members().total_weight() / 3).max(1);
    let default = if granted > 0 { granted } else { useful.min(MAX_DEFAULT_PLACES) as u16 };
    let places = args.places.unwrap_or(default);
    let address = (places > 0).then(|| dir.join_address(&args.code)).transpose()?;
    if places != granted {
        let change = MemberChange { places: Some(places), ..MemberChange::default() };
        let changes = Changes::default().member(&key.to_string(), change);
        let ballot = dir.draft_proposal(&changes, &StopSignal::new(), |_| ())?;
        print_outcome(&cast(ballot, &[], &args.consent, out)?, out)?;
    }
    let Some(address) = address else { return Ok(()) };
    if u64::from(places) > useful {
        tracing::warn!(
            "volunteers share at most {}% of the weight, and the invited members replay up to half \
             of their work; more than {useful} may cost more than they add",
            ledger.epoch().volunteer_percent
        );
    }
    out.line("\nAnybody with this address can fill the line, read the data, or plant a backdoor:")?;
    out.line(command_line(["join", &address]))
}

/// Leaves room for invitations within the default of `federation.max_members`.
const MAX_DEFAULT_PLACES: u64 = 16;
