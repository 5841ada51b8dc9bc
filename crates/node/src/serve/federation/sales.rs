//! Billing: each customer's prepaid balance and usage.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::CustomerKey;
use crate::crypto::PeerId;
use crate::error_chain::one_line;
use crate::files;
use crate::files::DirLock;
use crate::protocol::Amount;
use crate::serve::{ApiError, Billing, Charge};

/// Reads from the ledger what each key has paid the seller so far, in atoms.
pub type FindPayments = Box<dyn Fn() -> Result<BTreeMap<PeerId, u64>, LedgerError> + Send + Sync>;
/// An error of the node, which this module does not depend on.
type LedgerError = Box<dyn Error + Send + Sync>;

/// Why billing cannot start.
#[derive(Debug, thiserror::Error)]
pub enum SalesError {
    /// The accounts cannot be read or written.
    #[error(transparent)]
    File(#[from] files::Error),
    /// Another server holds the directory's lock.
    #[error("{0} is in use: another server sells for this node")]
    InUse(PathBuf),
    /// The accounts file is damaged.
    #[error("{0}: {1}; restore it from a backup, or remove it")]
    Damaged(PathBuf, serde_json::Error),
    /// The chain cannot be read.
    #[error(transparent)]
    Ledger(LedgerError),
}

/// The price and the customer accounts of a server.
pub struct Sales {
    seller: PeerId,
    /// In atoms per thousand prompt or completion tokens.
    price: u64,
    /// If the server is killed, open reservations stay charged.
    path: PathBuf,
    find_payments: FindPayments,
    book: Mutex<Book>,
    /// With two servers, a balance could be spent twice.
    _lock: DirLock,
}

/// The accounts of all customers, as in the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Book {
    customers: BTreeMap<String, Customer>,
    #[serde(skip)]
    polled: Option<Instant>,
}

/// In atoms. Reservations for running completions count as used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Customer {
    paid: u64,
    used: u64,
}

/// A reservation for one request. The unused part is released on drop.
struct Reservation {
    sales: Arc<Sales>,
    customer: String,
    reserved: u64,
    tokens: u64,
}

impl Sales {
    /// Opens the accounts in `dir`. If there are none, only later payments count. `price` is per
    /// thousand tokens.
    pub fn open(
        dir: &Path,
        seller: PeerId,
        price: Amount,
        find_payments: FindPayments,
    ) -> Result<Self, SalesError> {
        files::create_dir(dir, 0o700)?;
        let lock = DirLock::take(dir)?;
        let lock = lock.map_err(|_| SalesError::InUse(dir.to_owned()))?;
        let path = dir.join("customers.json");
        let book = if let Some(bytes) = files::read(&path)? {
            serde_json::from_slice(&bytes).map_err(|e| SalesError::Damaged(path.clone(), e))?
        } else {
            let spent =
                |(payer, paid): (PeerId, _)| (payer.to_string(), Customer { paid, used: paid });
            let earlier = find_payments().map_err(SalesError::Ledger)?;
            Book { customers: earlier.into_iter().map(spent).collect(), polled: None }
        };
        let sales = Self {
            seller,
            price: price.0,
            path,
            find_payments,
            book: Mutex::new(book),
            _lock: lock,
        };
        sales.save(&sales.book())?;
        Ok(sales)
    }

    /// Reserves the cost of a request with at most `tokens` prompt and completion tokens.
    fn reserve(self: &Arc<Self>, key: &str, tokens: u64) -> Result<Reservation, ApiError> {
        let reserved = self.cost(tokens);
        let (customer, mut book) = self.find(key, reserved)?;
        book.customers.entry(customer.clone()).or_default().used += reserved;
        self.save(&book).map_err(|error| ApiError::internal(&error))?;
        Ok(Reservation { sales: self.clone(), customer, reserved, tokens: 0 })
    }

    /// The customer with this API key, whose balance must cover `cost` atoms.
    fn find(&self, key: &str, cost: u64) -> Result<(String, MutexGuard<'_, Book>), ApiError> {
        let now = UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs());
        let payer = CustomerKey::payer(key, self.seller, now)?;
        let (customer, mut book) = (payer.to_string(), self.book());
        if book.free(&customer) < cost {
            book.poll(&self.find_payments)?;
        }
        let free = book.free(&customer);
        if free < cost {
            let needed = match free {
                0 => format!("a thousand tokens cost {}", Amount(self.price)),
                _ => format!("this request can cost {}", Amount(cost)),
            };
            let message = format!(
                "{needed} NEURO, and {} are left; pay {} with `neuroshard ledger transfer`. A \
                 payment takes a few seconds to count",
                Amount(free),
                self.seller
            );
            return Err(ApiError::new(StatusCode::PAYMENT_REQUIRED, message));
        }
        Ok((customer, book))
    }

    fn cost(&self, tokens: u64) -> u64 {
        let cost = (u128::from(tokens) * u128::from(self.price)).div_ceil(1000);
        u64::try_from(cost).unwrap_or(u64::MAX)
    }

    fn book(&self) -> MutexGuard<'_, Book> {
        self.book.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn save(&self, book: &Book) -> Result<(), files::Error> {
        let text = serde_json::to_vec_pretty(book).unwrap_or_default();
        files::replace(&self.path, &text)
    }
}

impl Billing for Sales {
    fn check(&self, key: &str) -> Result<(), ApiError> {
        self.find(key, 1).map(|_| ())
    }

    fn charge(self: Arc<Self>, key: &str, tokens: u64) -> Result<Charge, ApiError> {
        let mut reservation = self.reserve(key, tokens)?;
        Ok(Box::new(move |tokens| reservation.add_tokens(tokens)))
    }

    fn describe(&self, model: &mut Value) {
        model["neuro_per_1000_tokens"] = json!(Amount(self.price));
        model["pay_to"] = json!(self.seller);
    }
}

impl Book {
    fn free(&self, customer: &str) -> u64 {
        let customer = self.customers.get(customer).copied().unwrap_or_default();
        customer.paid.saturating_sub(customer.used)
    }

    /// Polls for new payments, rate-limited.
    fn poll(&mut self, find_payments: &FindPayments) -> Result<(), ApiError> {
        if self.polled.is_some_and(|polled| polled.elapsed() < POLL_INTERVAL) {
            return Ok(());
        }
        self.polled = Some(Instant::now());
        let amounts = find_payments().map_err(|why| {
            let message = format!("the seller cannot see payments now: {}", one_line(&*why));
            ApiError::new(StatusCode::SERVICE_UNAVAILABLE, message)
        })?;
        for (payer, amount) in amounts {
            let customer = self.customers.entry(payer.to_string()).or_default();
            // A node that is catching up may report an older total.
            customer.paid = customer.paid.max(amount);
        }
        Ok(())
    }
}

impl Reservation {
    /// Bills `tokens` more tokens.
    fn add_tokens(&mut self, tokens: u64) {
        self.tokens = self.tokens.saturating_add(tokens);
    }
}

/// Also runs if the client disconnects: it has received these tokens.
impl Drop for Reservation {
    fn drop(&mut self) {
        let rest = self.reserved.saturating_sub(self.sales.cost(self.tokens));
        let mut book = self.sales.book();
        let customer = book.customers.entry(self.customer.clone()).or_default();
        customer.used = customer.used.saturating_sub(rest);
        // If the file cannot be written, the next request reports it.
        _ = self.sales.save(&book);
    }
}

/// Retrying clients cannot make the seller poll more often than this.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;
    use crate::crypto::SigningKey;

    #[test]
    fn only_what_was_paid_can_be_used_also_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let (payer, seller) = (SigningKey::from_secret(&[1; 32]), PeerId::from_index(1));
        let key = CustomerKey::new(&payer, seller, u64::MAX).to_text();
        let polls = Arc::new(AtomicU64::new(0));
        let open = || {
            let (id, polls) = (payer.public_key(), polls.clone());
            // 1000 atoms before the first sale, and then 100.
            let find = move || match polls.fetch_add(1, Ordering::Relaxed) {
                0 => Ok([(id, 1000)].into()),
                _ => Ok([(id, 1100)].into()),
            };
            Sales::open(dir.path(), seller, Amount(1000), Box::new(find)).map(Arc::new)
        };
        let sales = open().unwrap();
        assert!(open().err().unwrap().to_string().contains("another server"));
        assert_eq!(sales.reserve("none", 1).err().unwrap().status, StatusCode::UNAUTHORIZED);
        let poor = CustomerKey::new(&SigningKey::from_secret(&[2; 32]), seller, u64::MAX).to_text();
        assert_eq!(sales.check(&poor).err().unwrap().status, StatusCode::PAYMENT_REQUIRED);
        sales.check(&key).unwrap();
        let too_much = sales.reserve(&key, 101).err().unwrap();
        assert_eq!(too_much.status, StatusCode::PAYMENT_REQUIRED);
        let mut charge = sales.reserve(&key, 80).unwrap();
        // The rest is not enough for another one, until this one has ended with few tokens.
        assert!(sales.reserve(&key, 30).is_err());
        charge.add_tokens(10);
        drop(charge);
        drop(sales.reserve(&key, 30).unwrap());
        drop(sales);
        let sales = open().unwrap();
        assert!(sales.reserve(&key, 91).is_err(), "a payment counts twice");
        assert!(sales.reserve(&key, 90).is_ok());
    }
}
