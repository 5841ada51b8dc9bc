//! `neuroshard ledger history|export`: the whole chain.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use neuroshard_base::crypto::PeerId;
use neuroshard_base::files::{ScratchDir, StagedFile};
use neuroshard_diloco::genesis::Genesis;
use neuroshard_node as node;
use neuroshard_node::ChainFile;
use neuroshard_protocol::{Amount, Block, Ledger, LedgerEvent, Payload, Recipient};
use serde_json::json;

use super::{Names, member_dir};
use crate::cli::federation::MEMBER_DIR;
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure};
use crate::config::{GenesisFile, load_genesis};
use crate::job::federation::errors::ChainError;
use crate::job::federation::verify_chain;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  neuroshard ledger history
  neuroshard ledger history member bern

Only a member that keeps an archive knows all payments since the first block.")]
pub struct Args {
    /// A member's directory, or a file from `ledger export`. The member may be running.
    #[arg(value_name = "PATH", default_value = MEMBER_DIR)]
    path: PathBuf,
    /// Show only the payments of this public key, or of the current key of this member.
    #[arg(value_name = "MEMBER")]
    member: Option<String>,
    /// Print one line of JSON per payment.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  neuroshard ledger export member federation.chain

Anybody can check the file offline, with `neuroshard verify`.")]
pub struct ExportArgs {
    /// A member's directory. The member may be running.
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// The file to write.
    #[arg(value_name = "FILE")]
    out: PathBuf,
}

/// A payment, or a slashed amount.
struct Entry {
    height: u64,
    from: Option<PeerId>,
    to: Option<PeerId>,
    amount: u64,
    what: String,
    /// The receiving account, if it has a different key.
    owner: Option<PeerId>,
}

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let mut scratch = None;
    let is_exported = args.path.is_file();
    let (path, names) = if is_exported {
        (args.path.clone(), Names::default())
    } else {
        let dir = &args.path;
        let genesis = member_dir::open(dir)?.genesis()?.to_toml();
        // Next to the node's chain, where there is room for it.
        let file = scratch.insert(ScratchDir::create_in(dir)?).path().join("chain");
        node::export_chain(dir, &genesis, &file)?;
        (file, Names::read(dir))
    };
    let mut chain = ChainFile::open(&path)?;
    let genesis = genesis_in(&chain, &path)?;
    if is_exported {
        verify_chain(&mut ChainFile::open(&path)?, &genesis, |_, _, _| Ok::<_, ChainError>(()))?;
    }
    let names = names.with_genesis(&genesis);
    let only = args.member.as_ref().map(|text| names.find(text)).transpose()?;
    let mut ledger = chain.base.clone();
    let mut is_empty = true;
    if ledger.height() > 0 && !args.json {
        out.line(format_args!("this node knows the blocks after {}", ledger.height()))?;
    }
    while let Some((block, _)) = chain.next_block()? {
        let (next, events) = ledger.apply(&block)?;
        for entry in entries(&ledger, &block, &events) {
            if only.is_none_or(|id| [entry.from, entry.to, entry.owner].contains(&Some(id))) {
                is_empty = false;
                match args.json {
                    true => out.line(entry.json())?,
                    false => out.line(entry.text(&names))?,
                }
            }
        }
        ledger = next;
    }
    if is_empty && !args.json {
        out.line(format_args!("no payments in {} blocks", ledger.height()))?;
    }
    Ok(CommandStatus::Done)
}

/// The payments of a block. `ledger` is the state before it.
fn entries(ledger: &Ledger, block: &Block, events: &[LedgerEvent]) -> Vec<Entry> {
    let entry = |from, to, amount, what: &str| Entry {
        height: block.height,
        from,
        to,
        amount,
        what: what.to_owned(),
        owner: None,
    };
    let mut entries = Vec::new();
    for transaction in &block.transactions {
        let Payload::Transfer { to, amount, .. } = transaction.payload else { continue };
        let payer = Some(transaction.member());
        entries.push(match to {
            Recipient::Account(key) => entry(payer, Some(key), amount.0, "transfer"),
            Recipient::Member(seat) => {
                let member = ledger.members().get(seat).map(|member| member.key);
                let owner = ledger.deposit(seat).map(|deposit| deposit.owner);
                Entry { owner, ..entry(payer, member, amount.0, &format!("transfer to {seat}")) }
            }
        });
    }
    // A member's rewards in one block are merged into one payment.
    let mut paid: BTreeMap<PeerId, (u64, Vec<String>)> = BTreeMap::new();
    let mut debits = Vec::new();
    for event in events {
        match *event {
            LedgerEvent::Paid { member, reason, amount } => {
                let (sum, reasons) = paid.entry(member).or_default();
                *sum += amount;
                reasons.push(reason.words());
            }
            LedgerEvent::HostPaid { host, volunteer, round, amount } => {
                let volunteer = node::short_id(&volunteer);
                let what = format!("the update of its volunteer {volunteer} in round {round}");
                entries.push(entry(None, Some(host), amount, &what));
            }
            LedgerEvent::Released { member, owner, amount } => {
                debits.push(entry(Some(member), Some(owner), amount, "out of its deposit"));
            }
            LedgerEvent::Convicted(conviction) => {
                let what = format!("deposit forfeited: {}", conviction.offence);
                debits.push(entry(Some(conviction.member), None, conviction.forfeited, &what));
            }
            _ => {}
        }
    }
    for (member, (amount, reasons)) in paid {
        let what = format!("into its deposit: {}", reasons.join(", "));
        entries.push(entry(None, Some(member), amount, &what));
    }
    entries.extend(debits);
    entries
}

impl Entry {
    fn text(&self, names: &Names) -> String {
        let name = |id: Option<PeerId>| id.map_or("-".to_owned(), |id| names.name(&id));
        format!(
            "block {:6}  {:>14}  {} -> {}  {}",
            self.height,
            Amount(self.amount).to_string(),
            name(self.from),
            name(self.to),
            self.what
        )
    }

    fn json(&self) -> serde_json::Value {
        json!({
            "block": self.height, "from": self.from, "to": self.to,
            "amount": Amount(self.amount), "what": self.what,
        })
    }
}

pub fn export(args: &ExportArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let staged = StagedFile::create(&args.out)?;
    let mut genesis = member_dir::open(&args.dir)?.genesis()?;
    // Local paths are not exported.
    genesis.data.dir = None;
    node::export_chain(&args.dir, &genesis.to_toml(), &staged.path())?;
    let proofs = match node::append_proofs(&args.dir, &staged.path())? {
        0 => String::new(),
        1 => " and its fraud proof".to_owned(),
        count => format!(" and its {count} fraud proofs"),
    };
    staged.publish()?;
    let bytes = std::fs::metadata(&args.out)?.len();
    out.line(format_args!("wrote the chain{proofs} to {}, {bytes} bytes", args.out.display()))?;
    Ok(CommandStatus::Done)
}

fn genesis_in(chain: &ChainFile, path: &Path) -> Result<Genesis, Failure> {
    let file = GenesisFile::from_text(&path.display().to_string(), &chain.genesis);
    Ok(load_genesis(&file, &[])?)
}
