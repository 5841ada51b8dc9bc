//! The file with a seller's customer accounts, and how their credit moves to a successor.
//!
//! `--continue` only copies the accounts, because it may be a trial. The credit moves when the
//! successor's server first starts: that takes the old server's lock, and marks the old file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use neuroshard_base::crypto::PeerId;
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files::{self, DirLock};
use neuroshard_base::format::Format;
use neuroshard_protocol::{Ledger, Seat};
use serde::{Deserialize, Serialize};

/// What the ledger says about a seller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SellerAccount {
    pub seat: Seat,
    /// What each key has paid to that seat so far, in atoms.
    pub payments: BTreeMap<PeerId, u64>,
    /// Whether the member was removed, so that the ledger refuses further payments.
    pub is_removed: bool,
}

impl SellerAccount {
    /// The account of the member with this key. `None` if the key has no seat.
    pub fn find(ledger: &Ledger, key: &PeerId) -> Option<Self> {
        let member = ledger.members().by_key(key)?;
        let payments = ledger.accounts().payments_to(member.seat);
        Some(Self { seat: member.seat, payments, is_removed: member.is_removed() })
    }
}

/// The accounts of all customers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Book {
    /// The seat that the customers have paid.
    pub seat: Seat,
    pub customers: BTreeMap<String, Customer>,
    /// The directory whose accounts these still are a copy of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    copied_from: Option<PathBuf>,
    /// The directory that has taken over the credit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    moved_to: Option<PathBuf>,
}

/// In atoms. Reservations for running completions count as used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Customer {
    /// The total in the ledger.
    paid: u64,
    pub used: u64,
    /// The credit from other ledgers.
    #[serde(default)]
    inherited: u64,
}

/// Copies the accounts in the directory `old` to `new`, for a successor. `seller` is from the old
/// ledger, which may have payments that the old server has not seen.
pub fn inherit_credit(
    old: &Path,
    new: &Path,
    seller: Option<&SellerAccount>,
) -> Result<(), Diagnostic> {
    if files::exists(&new.join(FILE)) {
        return Ok(());
    }
    let payments = seller.map(|it| it.payments.clone()).unwrap_or_default();
    let Some(mut book) = Book::read(old)? else { return check_not_lost(old, &payments) };
    book.check_not_moved(old, new)?;
    if book.copied_from.is_some() {
        // Nothing was sold in between, so these totals are about the ledger before.
        for (payer, amount) in payments {
            let customer = book.customers.entry(payer.to_string()).or_default();
            customer.inherited = customer.inherited.saturating_add(amount);
        }
    } else {
        if seller.is_some_and(|it| it.seat == book.seat) {
            book.enter_payments(payments);
        }
        book.copied_from = Some(canonical(old)?);
    }
    book.moved_to = None;
    files::create_dir(new, 0o700)?;
    book.save(new)
}

/// Fails if a directory in which a server has sold has lost its accounts.
pub fn check_not_lost(dir: &Path, payments: &BTreeMap<PeerId, u64>) -> Result<(), Diagnostic> {
    let path = dir.join(FILE);
    let has_payments = payments.values().any(|amount| *amount > 0);
    if !has_payments || !files::exists(dir) || files::exists(&path) {
        return Ok(());
    }
    Err(Diagnostic::new(format!("{} is missing", path.display())).with_remedy(LOSS_REMEDY))
}

impl Book {
    /// Reads the accounts in `dir`, whose lock the caller holds. Without any, the payments so far
    /// count as spent.
    pub fn open(dir: &Path, account: SellerAccount) -> Result<Self, Diagnostic> {
        let SellerAccount { seat, payments, .. } = account;
        let path = dir.join(FILE);
        // Its errors have the remedy.
        Self::read(dir)?;
        let Some(mut book) = FORMAT.upgrade::<Self>(&path)? else {
            if !payments.is_empty() {
                tracing::warn!(
                    "{} is missing, so earlier payments count as spent; after a key replacement, \
                     copy it from the old key's directory",
                    path.display()
                );
            }
            let spent = |(payer, paid): (PeerId, _)| {
                (payer.to_string(), Customer { paid, used: paid, inherited: 0 })
            };
            let customers = payments.into_iter().map(spent).collect();
            return Ok(Self { seat, customers, ..Self::default() });
        };
        book.check_not_moved(dir, dir)?;
        book.moved_to = None;
        if let Some(old) = book.copied_from.take() {
            book.take_over(&old, dir)?;
            book.seat = seat;
        }
        if book.seat != seat {
            let message = format!(
                "{} has the customers of {}, but this node has {seat}",
                path.display(),
                book.seat
            );
            return Err(Diagnostic::new(message).with_remedy("move it elsewhere"));
        }
        Ok(book)
    }

    pub fn save(&self, dir: &Path) -> Result<(), Diagnostic> {
        FORMAT.write(&dir.join(FILE), self)
    }

    /// Takes each payer's total from the ledger.
    pub fn enter_payments(&mut self, payments: BTreeMap<PeerId, u64>) {
        for (payer, amount) in payments {
            let customer = self.customers.entry(payer.to_string()).or_default();
            // A node that is catching up may report an older total.
            customer.paid = customer.paid.max(amount);
        }
    }

    pub fn free(&self, customer: &str) -> u64 {
        self.customers.get(customer).map_or(0, Customer::free)
    }

    fn read(dir: &Path) -> Result<Option<Self>, Diagnostic> {
        let path = dir.join(FILE);
        let Some(bytes) = files::read(&path)? else { return Ok(None) };
        FORMAT
            .parse(&bytes)
            .map(Some)
            .map_err(|error| error.in_file_with_remedy(&path, LOSS_REMEDY))
    }

    /// Turns a copy of the accounts in `old` into credit, which only `dir` can spend from now on.
    fn take_over(&mut self, old: &Path, dir: &Path) -> Result<(), Diagnostic> {
        let own = canonical(dir)?;
        // The successor's directory may have been given the old one's name.
        if old != own && files::exists(&old.join(FILE)) {
            let _lock = lock(old)?;
            if let Some(mut original) = Self::read(old)? {
                original.check_not_moved(old, dir)?;
                for (name, customer) in &mut self.customers {
                    let used = original.customers.get(name).map(|it| it.used);
                    customer.used = used.unwrap_or(customer.used);
                }
                original.moved_to = Some(own);
                FORMAT.upgrade::<Self>(&old.join(FILE))?;
                original.save(old)?;
            }
        }
        for customer in self.customers.values_mut() {
            *customer = Customer { inherited: customer.free(), ..Customer::default() };
        }
        Ok(())
    }

    /// Fails if a directory other than `heir` has the credit of these accounts in `dir`. One that
    /// was deleted gives it back.
    fn check_not_moved(&self, dir: &Path, heir: &Path) -> Result<(), Diagnostic> {
        let is_other = |to: &&PathBuf| {
            files::exists(&to.join(FILE)) && heir.canonicalize().ok().as_ref() != Some(to)
        };
        let Some(to) = self.moved_to.as_ref().filter(is_other) else { return Ok(()) };
        let [dir, to] = [dir, to].map(Path::display);
        Err(Diagnostic::new(format!("the customers' credit in {dir} has moved to {to}"))
            .with_remedy(
                "sell and continue from that member's directory. If you have abandoned it, delete \
                 it, which gives the credit back",
            ))
    }
}

impl Customer {
    fn free(&self) -> u64 {
        self.inherited.saturating_add(self.paid).saturating_sub(self.used)
    }
}

/// With two servers, a balance could be spent twice.
pub fn lock(dir: &Path) -> Result<DirLock, Diagnostic> {
    DirLock::take(dir)?.map_err(|_| {
        Diagnostic::new(format!("{} is in use: another server sells for this node", dir.display()))
            .with_remedy("stop that first")
    })
}

fn canonical(dir: &Path) -> Result<PathBuf, files::Error> {
    dir.canonicalize().map_err(files::Error::new("read", dir))
}

pub const FILE: &str = "customers.json";
/// Version 3 only adds fields.
const FORMAT: Format = Format::json(2, &[Ok]);
const LOSS_REMEDY: &str = "restore it from a backup. Without one, move its folder elsewhere; the \
                           customers' payments so far then count as spent";

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn account(seat: u32, paid: u64) -> SellerAccount {
        let payments = [(PeerId::from_index(1), paid)].into();
        SellerAccount { seat: Seat(seat), payments, is_removed: false }
    }

    /// Writes the file of an earlier release.
    fn write_old(dir: &Path, used: u64) -> String {
        let payer = PeerId::from_index(1);
        let customers = format!(r#"{{"{payer}":{{"paid":100,"used":{used}}}}}"#);
        let text = format!(r#"{{"version":2,"seat":3,"customers":{customers}}}"#);
        fs::create_dir_all(dir).unwrap();
        fs::write(dir.join(FILE), &text).unwrap();
        text
    }

    /// The credit with which a server starts, and sees its ledger.
    fn credit(dir: &Path, account: SellerAccount) -> Result<u64, Diagnostic> {
        let mut book = Book::open(dir, account.clone())?;
        book.enter_payments(account.payments);
        book.save(dir)?;
        Ok(book.free(&PeerId::from_index(1).to_string()))
    }

    #[test]
    fn version_2_is_upgraded_and_other_files_are_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        let text = write_old(dir.path(), 60);
        assert_eq!(credit(dir.path(), account(3, 100)), Ok(40));
        assert_eq!(fs::read_to_string(dir.path().join("customers.json.v2")).unwrap(), text);
        for (text, is_other_release) in [(r#"{"version":4}"#, true), ("", false)] {
            fs::write(&path, text).unwrap();
            let error = credit(dir.path(), account(3, 100)).unwrap_err();
            assert_eq!(error.is_from_other_release(), is_other_release);
            assert!(error.message().contains(FILE) && fs::read_to_string(&path).unwrap() == text);
        }
        fs::remove_file(&path).unwrap();
        assert!(check_not_lost(dir.path(), &account(3, 100).payments).is_err());
    }

    #[test]
    fn credit_moves_to_one_successor_and_counts_once() {
        let temp = tempfile::tempdir().unwrap();
        let [old, next, trial] = ["old", "next", "trial"].map(|name| temp.path().join(name));
        write_old(&old, 60);
        // The old server has not seen the last 10, and sells for 5 more after the copy.
        for new in [&next, &trial] {
            inherit_credit(&old, new, Some(&account(3, 110))).unwrap();
        }
        write_old(&old, 65);
        let old_server = lock(&old).unwrap();
        assert!(credit(&next, account(0, 0)).unwrap_err().message().contains("in use"));
        drop(old_server);
        assert_eq!(credit(&next, account(0, 0)), Ok(45));
        assert_eq!(credit(&next, account(0, 7)), Ok(52));
        for refused in [credit(&old, account(3, 110)), credit(&trial, account(0, 0))] {
            assert!(refused.unwrap_err().message().contains("has moved to"));
        }
        fs::remove_dir_all(&next).unwrap();
        assert_eq!(credit(&trial, account(0, 0)), Ok(45));
    }

    #[test]
    fn credit_passes_through_a_federation_that_sold_nothing() {
        let temp = tempfile::tempdir().unwrap();
        let [old, middle, last] = ["old", "middle", "last"].map(|name| temp.path().join(name));
        write_old(&old, 60);
        inherit_credit(&old, &middle, None).unwrap();
        inherit_credit(&middle, &last, Some(&account(0, 7))).unwrap();
        fs::remove_dir_all(&old).unwrap();
        assert_eq!(credit(&last, account(1, 0)), Ok(47));
    }
}
