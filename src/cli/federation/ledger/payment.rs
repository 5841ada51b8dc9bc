//! The commands that sign something: transfers, owners and API keys.

use std::fs;
use std::path::PathBuf;

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::diagnostic::Diagnose;
use neuroshard_base::files::StagedFile;
use neuroshard_diloco::history::check_tag;
use neuroshard_node as node;
use neuroshard_protocol::{Amount, Ledger, Payload, Recipient, Seat, Transaction};
use neuroshard_serve::billing::CustomerKey;
use neuroshard_volunteer::VolunteerDir;

use super::{Names, NodeDir, member_dir, print_committed, signing_key, volunteer};
use crate::cli::next::{command_line, next_commands};
use crate::cli::output::Stdout;
use crate::cli::volunteer_dir::path_or_volunteer;
use crate::cli::{CommandStatus, Failure};

/// The signing key and the node to submit to.
#[derive(Debug, clap::Args)]
pub struct SigningArgs {
    /// Your member's directory, or `volunteer`. A member must be running, unless you use --sign.
    #[arg(value_name = "DIR", value_parser = path_or_volunteer())]
    dir: PathBuf,
    /// Sign with the key in this directory or file, instead of the one in DIR.
    #[arg(long, value_name = "PATH", help_heading = "Advanced")]
    key: Option<PathBuf>,
    /// Sign offline: write the transaction to a file for `ledger submit`. DIR then needs only a
    /// key.
    #[arg(long, value_name = "FILE", requires = "at", help_heading = "Advanced")]
    sign: Option<PathBuf>,
    /// With --sign: the federation and block, as `ledger show` prints them on a member's machine.
    #[arg(long, value_name = "AT", requires = "sign", help_heading = "Advanced")]
    at: Option<String>,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  neuroshard ledger transfer member jena 200

A payment to a member goes to its owner, and counts as prepaid if the member sells inference. To pay
into the account of a member's own key instead, write account:KEY.")]
pub struct TransferArgs {
    #[command(flatten)]
    signing: SigningArgs,
    /// A member (its name, its key, or seat:N), or any other public key. With --sign, a member must
    /// be given as seat:N.
    #[arg(value_name = "TO")]
    to: String,
    /// The amount, in NEURO.
    #[arg(value_name = "AMOUNT")]
    amount: Amount,
    /// Allow a recipient that the ledger does not know yet. Funds sent to a mistyped key are lost.
    #[arg(long)]
    new: bool,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  neuroshard ledger owner member \"$(neuroshard key safe)\" --new

If the owner's key is kept offline, a thief of the member's key cannot take the funds. Only the
present owner can name a new one.")]
pub struct OwnerArgs {
    #[command(flatten)]
    signing: SigningArgs,
    /// The new owner's public key, or its member's name.
    #[arg(value_name = "OWNER")]
    owner: String,
    /// The member: its name, its key, or seat:N, which --sign needs. Default: the one in DIR.
    #[arg(value_name = "MEMBER")]
    member: Option<String>,
    /// Allow an owner that the ledger does not know yet. A typo loses the member's funds.
    #[arg(long)]
    new: bool,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  neuroshard ledger customer-key member \"$(neuroshard key seller)\" --days 30

Pay the seller first, with `ledger transfer`. Whoever has the API key can spend that payment.")]
pub struct CustomerKeyArgs {
    /// The directory with your account's key.
    #[arg(value_name = "DIR", value_parser = path_or_volunteer())]
    dir: PathBuf,
    /// The seller that you have paid: a public key, or a member's name.
    #[arg(value_name = "SELLER")]
    seller: String,
    /// For how many days the API key is valid.
    #[arg(long, value_name = "DAYS", default_value_t = 90)]
    days: u64,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  neuroshard ledger submit member payment

`ledger transfer --sign` and `ledger owner --sign` write such a file. Any member can submit it.")]
pub struct SubmitArgs {
    /// The directory of a running member.
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// The file that was written with --sign.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Allow a key that the ledger does not know yet, or a transfer into the account of a member's
    /// own key.
    #[arg(long)]
    new: bool,
}

impl SigningArgs {
    /// Signs `payload(next height)`, then submits it or writes it to a file.
    fn send(
        &self,
        payload: impl Fn(u64) -> Payload,
        out: &mut Stdout,
    ) -> Result<CommandStatus, Failure> {
        let key = signing_key(&self.dir, self.key.as_ref())?;
        let (Some(file), Some(at)) = (&self.sign, &self.at) else {
            print_committed(NodeDir::new(&self.dir).submit(&key, payload)?, out)?;
            return Ok(CommandStatus::Done);
        };
        let (federation, height) = parse_at(at)?;
        let transaction = Transaction::new(&key, federation, payload(height));
        StagedFile::create(file)?.write(&[MAGIC, &borsh::to_vec(&transaction)?].concat())?;
        out.line(format_args!("{} is signed; nothing has happened yet", file.display()))?;
        let file = file.display().to_string();
        let line = command_line(["ledger", "submit", "DIR", &file]);
        next_commands(out, &[("on the node's machine", line)])?;
        Ok(CommandStatus::Done)
    }

    /// The node's ledger, unless the transaction is signed offline.
    fn ledger(&self) -> Result<Option<Ledger>, Failure> {
        if self.sign.is_some() {
            return Ok(None);
        }
        Ok(Some(member_dir::open(&self.dir)?.ledger()?))
    }
}

pub fn transfer(args: &TransferArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let signing = &args.signing;
    let payer = signing_key(&signing.dir, signing.key.as_ref())?;
    let seatless = VolunteerDir::open(&signing.dir).filter(|dir| !dir.is_seated());
    if let Some(dir) = seatless.filter(|_| signing.sign.is_none()) {
        print_committed(volunteer::transfer(&dir, payer, &args.to, args.amount, args.new)?, out)?;
        return Ok(CommandStatus::Done);
    }
    let payer = payer.public_key();
    let ledger = signing.ledger()?;
    let to = args.recipient(ledger.as_ref())?;
    check_not_payer(ledger.as_ref(), payer, to)?;
    if let (Some(ledger), Recipient::Account(key), false) = (&ledger, to, args.new) {
        check_known(ledger, key)?;
    }
    let amount = args.amount;
    signing.send(|height| Payload::Transfer { to, amount, height }, out)
}

impl TransferArgs {
    fn recipient(&self, ledger: Option<&Ledger>) -> Result<Recipient, Failure> {
        let names = Names::read(&self.signing.dir);
        if let Some(account) = self.to.strip_prefix("account:") {
            return Ok(Recipient::Account(names.find(account)?));
        }
        match self.to.parse() {
            Ok(key) if ledger.is_none_or(|it| !it.members().contains_key(&key)) => {
                Ok(Recipient::Account(key))
            }
            _ => Ok(Recipient::Member(find_seat(&names, ledger, &self.to)?)),
        }
    }
}

/// The seat of a member. Without a ledger, only `seat:N` identifies one.
fn find_seat(names: &Names, ledger: Option<&Ledger>, text: &str) -> Result<Seat, Failure> {
    match ledger {
        Some(ledger) => Ok(names.member(ledger, text)?.seat),
        None => Ok(Names::parse_seat(text).ok_or(OFFLINE_MEMBER)?),
    }
}

/// Refuses a transfer that would only burn its fee.
fn check_not_payer(ledger: Option<&Ledger>, payer: PeerId, to: Recipient) -> Result<(), Failure> {
    let account = match to {
        Recipient::Account(key) => Some(key),
        Recipient::Member(seat) => ledger.and_then(|it| it.deposit(seat)).map(|it| it.owner),
    };
    if account == Some(payer) {
        return Err(OWN_ACCOUNT.into());
    }
    Ok(())
}

/// Checks that the ledger knows a recipient.
fn check_known(ledger: &Ledger, key: PeerId) -> Result<(), Failure> {
    let mut deposits = ledger.members().iter().filter_map(|member| ledger.deposit(member.seat));
    let is_known = ledger.members().contains_key(&key)
        || ledger.accounts().get(&key).is_some()
        || deposits.any(|deposit| deposit.owner == key);
    if is_known {
        return Ok(());
    }
    Err(new_key(key))
}

pub(super) fn new_key(key: PeerId) -> Failure {
    format!(
        "{key} is new to the ledger; check every digit, because funds sent to a wrong key are \
         lost, and add --new"
    )
    .into()
}

pub fn set_owner(args: &OwnerArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let signing = &args.signing;
    let names = Names::read(&signing.dir);
    let owner = names.find(&args.owner)?;
    let ledger = signing.ledger()?;
    if let Some(ledger) = ledger.as_ref().filter(|_| !args.new) {
        check_known(ledger, owner)?;
    }
    let member = match &args.member {
        Some(member) => member.clone(),
        None => signing_key(&signing.dir, None)?.public_key().to_string(),
    };
    let seat = find_seat(&names, ledger.as_ref(), &member)?;
    signing.send(|height| Payload::SetOwner { seat, owner, height }, out)
}

pub fn customer_key(args: &CustomerKeyArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let seller = Names::read(&args.dir).find(&args.seller)?;
    let expires = node::unix_time().saturating_add(args.days.saturating_mul(24 * 3600));
    let key = signing_key(&args.dir, None)?;
    out.line(CustomerKey::new(&key, seller, expires).to_text())?;
    Ok(CommandStatus::Done)
}

pub fn submit(args: &SubmitArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let shown = args.file.display();
    let bytes = fs::read(&args.file).map_err(|error| Failure::from(error).at(&shown))?;
    check_tag(&bytes, MAGIC).map_err(|versions| versions.diagnose().at(&shown))?;
    let transaction = bytes.strip_prefix(MAGIC).and_then(|bytes| borsh::from_slice(bytes).ok());
    let transaction: Transaction = transaction
        .ok_or_else(|| format!("{shown} is not a transaction signed by `neuroshard ledger`"))?;
    args.check(&transaction)?;
    let height = node::submit_transaction(&args.dir, &transaction)?.ok_or_else(|| {
        format!(
            "{shown} is no longer valid: it is in a block already, or another payment with the \
             same --at is; sign again with what `ledger show` prints now"
        )
    })?;
    print_committed(height, out)?;
    Ok(CommandStatus::Done)
}

impl SubmitArgs {
    /// Checks what the offline signer could not.
    fn check(&self, transaction: &Transaction) -> Result<(), Failure> {
        let ledger = member_dir::open(&self.dir)?.ledger()?;
        if let Payload::Transfer { to, .. } = transaction.payload {
            check_not_payer(Some(&ledger), transaction.member(), to)?;
            if let Recipient::Account(key) = to
                && let Some(member) = ledger.members().by_key(&key)
            {
                let problem = format!("{key} is a member's key, and a seller would not see this");
                if !self.new {
                    let remedy = format!("sign a transfer to seat:{}, or add --new", member.seat.0);
                    return Err(format!("{problem}; {remedy}").into());
                }
                tracing::warn!("{problem}");
            }
        }
        match transaction.payload {
            Payload::Transfer { to: Recipient::Account(key), .. }
            | Payload::SetOwner { owner: key, .. }
                if !self.new =>
            {
                check_known(&ledger, key)
            }
            _ => Ok(()),
        }
    }
}

fn parse_at(text: &str) -> Result<(Hash, u64), Failure> {
    let parts = text.split_once(':');
    let parsed = parts.and_then(|(hash, height)| Some((hash.parse().ok()?, height.parse().ok()?)));
    parsed.ok_or_else(|| format!("--at {text}: copy it from `neuroshard ledger show`").into())
}

pub(super) const OWN_ACCOUNT: &str =
    "the payer's own account would receive this; name another recipient";
const OFFLINE_MEMBER: &str =
    "--sign needs the member as seat:N; `neuroshard ledger show` lists them";
const MAGIC: &[u8] = b"neuroshard transaction 3\n";
