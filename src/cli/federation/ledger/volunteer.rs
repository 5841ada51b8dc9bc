//! The ledger's commands for a volunteer without a place, which has no current ledger.

use neuroshard_base::crypto::SigningKey;
use neuroshard_base::error_chain::one_line;
use neuroshard_base::units::format_duration;
use neuroshard_volunteer::{HostedAccount, VolunteerDir};
use serde_json::json;

use super::payment::{OWN_ACCOUNT, new_key};
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure};
use crate::job::federation::Amount;
use crate::job::federation::status::unix_time;

/// Prints the balance that the host reports, or else the last known one with its age.
pub fn show_balance(
    dir: &VolunteerDir,
    as_json: bool,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    let secret = dir.node().signing_key()?;
    let key = secret.public_key();
    let asked = HostedAccount::open(dir, secret).map(|account| account.balance());
    let asked = asked.map_err(|error| one_line(&error));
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

/// Pays the key `to` through the host. An unknown key is refused unless it `is_new`.
pub fn transfer(
    dir: &VolunteerDir,
    payer: SigningKey,
    to: &str,
    amount: Amount,
    is_new: bool,
) -> Result<u64, Failure> {
    let key = to.parse().map_err(|_| "a volunteer without a place can pay only a public key")?;
    if key == payer.public_key() {
        return Err(OWN_ACCOUNT.into());
    }
    let mut account = HostedAccount::open(dir, payer)?;
    let payee = account.find_payee(key)?;
    if !payee.is_known && !is_new {
        return Err(new_key(key));
    }
    Ok(account.transfer(payee, amount)?)
}
