//! The commands that sign something: transfers, stakes and keys.

use std::fs;
use std::path::{Path, PathBuf};

use neuroshard_base::crypto::{Hash, PeerId, SigningKey};
use neuroshard_base::files;
use neuroshard_node::node;
use neuroshard_node::serve::federation::CustomerKey;
use neuroshard_protocol::{Amount, Payload, Transaction};

use super::{Names, NodeDir, print_committed, signing_key};
use crate::cli::next::{command_line, next_commands};
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure};

/// The signing key and the node to submit to.
#[derive(Debug, clap::Args)]
pub struct SigningArgs {
    /// The directory of a running node.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// The file with the secret key that signs. Default: the key of the node.
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Sign offline: write the transaction to a file for `ledger submit` on the node's machine. DIR
    /// then needs no node.
    #[arg(long, value_name = "FILE", requires = "at")]
    sign: Option<PathBuf>,
    /// Federation and block, as `ledger show` prints them on the node's machine.
    #[arg(long, value_name = "AT", requires = "sign")]
    at: Option<String>,
}

#[derive(Debug, clap::Args)]
pub struct TransferArgs {
    #[command(flatten)]
    signing: SigningArgs,
    /// The recipient: a public key, or a member's name.
    #[arg(long, value_name = "KEY")]
    to: String,
    /// The amount, in NEURO.
    #[arg(value_name = "AMOUNT")]
    amount: Amount,
    /// Allow a recipient that the ledger does not know yet. This guards against typos.
    #[arg(long)]
    new: bool,
}

/// Arguments of `ledger stake` and `ledger unstake`.
#[derive(Debug, clap::Args)]
pub struct StakeArgs {
    #[command(flatten)]
    signing: SigningArgs,
    /// The amount, in NEURO.
    #[arg(value_name = "AMOUNT")]
    amount: Amount,
    /// The member: the public key of its node, or its name. Default: that of the node in DIR.
    #[arg(long, value_name = "KEY")]
    member: Option<String>,
}

#[derive(Debug, clap::Args)]
pub struct OwnerArgs {
    #[command(flatten)]
    signing: SigningArgs,
    /// The new owner's public key, or its member's name.
    #[arg(value_name = "KEY")]
    owner: String,
    /// The member: the public key of its node, or its name. Default: that of the node in DIR.
    #[arg(long, value_name = "KEY")]
    member: Option<String>,
    /// Allow an owner that the ledger does not know yet. A typo loses the member.
    #[arg(long)]
    new: bool,
}

#[derive(Debug, clap::Args)]
pub struct KeyArgs {
    #[command(flatten)]
    signing: SigningArgs,
    /// The file with the new secret key: NEW_DIR/key, after `neuroshard node key --dir NEW_DIR`.
    #[arg(value_name = "FILE")]
    new_key: PathBuf,
    /// The member: the public key of its node, or its name. Default: that of the node in DIR.
    #[arg(long, value_name = "KEY")]
    member: Option<String>,
}

#[derive(Debug, clap::Args)]
pub struct LeaveArgs {
    /// The directory of a running node.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
}

#[derive(Debug, clap::Args)]
pub struct CustomerKeyArgs {
    /// The directory with your account's key.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// The seller that you have paid: a public key, or a member's name.
    #[arg(long, value_name = "KEY")]
    seller: String,
    /// Validity period.
    #[arg(long, value_name = "DAYS", default_value_t = 90)]
    days: u64,
}

#[derive(Debug, clap::Args)]
pub struct SubmitArgs {
    /// The directory of a running node.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// The file that was written with --sign.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Allow a recipient or owner that the ledger does not know yet.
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
            return sign_and_submit(&self.dir, &key, payload, out);
        };
        let (federation, height) = parse_at(at)?;
        let transaction = Transaction::new(&key, federation, payload(height));
        if file.exists() {
            return Err(format!("{} already exists; name another file", file.display()).into());
        }
        files::write_new(file, &[MAGIC, &borsh::to_vec(&transaction)?])?;
        out.line(format_args!("{} is signed; nothing has happened yet", file.display()))?;
        let file = file.display().to_string();
        let line = command_line(["ledger", "submit", "--dir", "DIR", &file]);
        next_commands(out, &[("on the node's machine", line)])?;
        Ok(CommandStatus::Done)
    }

    fn member(&self, member: Option<&String>) -> Result<PeerId, Failure> {
        match member {
            Some(text) => Ok(Names::read(&self.dir).find(text)?),
            None if self.sign.is_some() => Err("--sign needs --member with the node's key".into()),
            None => Ok(signing_key(&self.dir, None)?.public_key()),
        }
    }
}

pub fn transfer(args: &TransferArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let to = Names::read(&args.signing.dir).find(&args.to)?;
    if args.signing.sign.is_none() && !args.new {
        check_known(&args.signing.dir, to)?;
    }
    let amount = args.amount;
    args.signing.send(|height| Payload::Transfer { to, amount, height }, out)
}

/// Checks that the ledger knows a recipient.
fn check_known(dir: &Path, key: PeerId) -> Result<(), Failure> {
    let ledger = node::read_ledger(dir)?;
    let owns = ledger.members().iter().any(|(id, member)| *id == key || member.owner == key);
    if owns || ledger.account(&key).is_some() {
        return Ok(());
    }
    Err(format!(
        "{key} is new to the ledger; check every digit, because funds sent to a wrong key are \
         lost, and add --new"
    )
    .into())
}

pub fn stake(args: &StakeArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let member = args.signing.member(args.member.as_ref())?;
    let amount = args.amount;
    args.signing.send(|height| Payload::Stake { member, amount, height }, out)
}

pub fn unstake(args: &StakeArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let member = args.signing.member(args.member.as_ref())?;
    let amount = args.amount;
    args.signing.send(|height| Payload::Unstake { member, amount, height }, out)
}

pub fn set_owner(args: &OwnerArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let owner = Names::read(&args.signing.dir).find(&args.owner)?;
    if args.signing.sign.is_none() && !args.new {
        check_known(&args.signing.dir, owner)?;
    }
    let member = args.signing.member(args.member.as_ref())?;
    args.signing.send(|height| Payload::SetOwner { member, owner, height }, out)
}

pub fn replace_key(args: &KeyArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let signing = &args.signing;
    let key = SigningKey::load(&args.new_key)?;
    let owner = signing_key(&signing.dir, signing.key.as_ref())?.public_key();
    let member = signing.member(args.member.as_ref())?;
    let federation = match &signing.at {
        Some(at) => parse_at(at)?.0,
        None => node::read_ledger(&signing.dir)?.rules().federation,
    };
    signing.send(|height| Payload::replace_key(owner, member, &key, federation, height), out)
}

pub fn leave(args: &LeaveArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let key = signing_key(&args.dir, None)?;
    sign_and_submit(&args.dir, &key, |height| Payload::Leave { height }, out)?;
    out.line(
        "this member has left; keep its node running until it stops by itself, so that its last \
         spans can be audited. Then its earnings are paid to its owner",
    )?;
    Ok(CommandStatus::Done)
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
    let bytes = fs::read(&args.file).map_err(|error| format!("{shown}: {error}"))?;
    let transaction = bytes.strip_prefix(MAGIC).and_then(|bytes| borsh::from_slice(bytes).ok());
    let transaction: Transaction = transaction
        .ok_or_else(|| format!("{shown} is not a transaction signed by `neuroshard ledger`"))?;
    // The offline signer could not check this.
    if let Payload::Transfer { to: key, .. } | Payload::SetOwner { owner: key, .. } =
        transaction.payload
        && !args.new
    {
        check_known(&args.dir, key)?;
    }
    let height = node::submit_transaction(&args.dir, &transaction)?.ok_or_else(|| {
        format!(
            "{shown} is no longer valid: it is in a block already, or another payment with the \
             same --at is; sign again with what `ledger show` prints now"
        )
    })?;
    print_committed(height, out)?;
    Ok(CommandStatus::Done)
}

/// Signs `payload(next height)`, and waits until it is committed.
pub fn sign_and_submit(
    dir: &Path,
    key: &SigningKey,
    payload: impl Fn(u64) -> Payload,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    print_committed(NodeDir::new(dir).submit(key, payload)?, out)?;
    Ok(CommandStatus::Done)
}

fn parse_at(text: &str) -> Result<(Hash, u64), Failure> {
    let parts = text.split_once(':');
    let parsed = parts.and_then(|(hash, height)| Some((hash.parse().ok()?, height.parse().ok()?)));
    parsed.ok_or_else(|| format!("--at {text}: copy it from `neuroshard ledger show`").into())
}

const MAGIC: &[u8] = b"neuroshard transaction 2\n";
