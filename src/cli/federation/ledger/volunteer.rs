//! The ledger's commands for a volunteer without a place, which has no current ledger.

use neuroshard_base::error_chain::one_line;
use neuroshard_base::plot::format_duration;
use serde_json::json;

use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure};
use crate::job::federation::status::unix_time;
use crate::job::federation::{VolunteerDir, ask_for_balance};

/// Prints the balance that the host reports, or else the last known one with its age.
pub fn show_balance(
    dir: &VolunteerDir,
    as_json: bool,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    let key = dir.node().signing_key()?.public_key();
    let asked = match dir.settings() {
        Some((address, _)) => ask_for_balance(dir, &address).map_err(|error| one_line(&error)),
        None => Err(NO_ADDRESS.to_owned()),
    };
    let (balance, time) = match (&asked, dir.status().and_then(|status| status.balance)) {
        (Ok(balance), _) => (*balance, unix_time()),
        (Err(_), Some(known)) => known,
        (Err(why), None) => return Err(format!("the balance is unknown: {why}").into()),
    };
    if as_json {
        let is_current = asked.is_ok();
        out.json(&json!({ "key": key, "balance": balance, "time": time, "current": is_current }))?;
        return Ok(CommandStatus::Done);
    }
    out.line(format_args!("balance     {balance} NEURO"))?;
    match asked {
        Ok(_) => out.line("            as the host reports it now")?,
        Err(why) => {
            let age = format_duration(unix_time().saturating_sub(time) as f64);
            out.line(format_args!("            that was {age} ago, and may be out of date"))?;
            tracing::warn!("{why}");
        }
    }
    out.line(format_args!("key         {key}"))?;
    Ok(CommandStatus::Done)
}

const NO_ADDRESS: &str = "this directory has no address of a host; run `neuroshard join ADDRESS`";
