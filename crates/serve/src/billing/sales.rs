//! Billing: each customer's prepaid balance and usage.
//!
//! The ledger sums payments by the seller's seat, so the accounts stay valid when its key is
//! replaced. A seller that is removed serves what was prepaid, and asks for no further payment.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

use hyper::StatusCode;
use neuroshard_base::crypto::PeerId;
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::error_chain::one_line;
use neuroshard_base::files;
use neuroshard_base::files::DirLock;
use neuroshard_base::naming::named;
use neuroshard_node::customers::{Book, SellerAccount, check_not_lost, lock};
use neuroshard_protocol::{Amount, Seat};
use serde_json::{Value, json};

use super::CustomerKey;
use crate::{ApiError, Billing, Charge};

/// Reads the seller's account from the current ledger.
pub type FindPayments = Box<dyn Fn() -> Result<Option<SellerAccount>, LedgerError> + Send + Sync>;
/// An error of the node, which this module does not depend on.
type LedgerError = Box<dyn Error + Send + Sync>;

/// The price and the customer accounts of a server.
pub struct Sales {
    seller: PeerId,
    seat: Seat,
    /// Whether the last poll found that the seller can no longer be paid.
    is_closed: AtomicBool,
    /// In atoms per thousand prompt or completion tokens.
    price: u64,
    /// If the server is killed, open reservations stay charged.
    dir: PathBuf,
    find_payments: FindPayments,
    book: Mutex<Book>,
    /// When the ledger was last read. It is locked only with `book`.
    polled: Mutex<Option<Instant>>,
    _lock: DirLock,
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
    ) -> Result<Self, Diagnostic> {
        let account = find_payments().map_err(|error| Diagnostic::from_error(&*error))?;
        let account = account.filter(|it| !it.is_removed).ok_or_else(|| {
            format!(
                "the key {seller} is not that of a current member, so it cannot be paid; omit \
                 {}",
                named("price")
            )
        })?;
        check_not_lost(dir, &account.payments)?;
        files::create_dir(dir, 0o700)?;
        let lock = lock(dir)?;
        let book = Book::open(dir, account)?;
        book.save(dir)?;
        Ok(Self {
            seller,
            seat: book.seat,
            is_closed: AtomicBool::new(false),
            price: price.0,
            dir: dir.to_owned(),
            find_payments,
            book: Mutex::new(book),
            polled: Mutex::default(),
            _lock: lock,
        })
    }

    /// Reserves the cost of a request with at most `tokens` prompt and completion tokens.
    fn reserve(self: &Arc<Self>, key: &str, tokens: u64) -> Result<Reservation, ApiError> {
        let reserved = self.cost(tokens);
        let (customer, mut book) = self.find(key, reserved)?;
        book.customers.entry(customer.clone()).or_default().used += reserved;
        if let Err(error) = book.save(&self.dir) {
            book.customers.entry(customer).or_default().used -= reserved;
            return Err(ApiError::internal(&error));
        }
        Ok(Reservation { sales: self.clone(), customer, reserved, tokens: 0 })
    }

    /// The customer with this API key, whose balance must cover `cost` atoms.
    fn find(&self, key: &str, cost: u64) -> Result<(String, MutexGuard<'_, Book>), ApiError> {
        let now = UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs());
        let payer = CustomerKey::payer(key, self.seller, now)?;
        let customer = payer.to_string();
        let mut book = self.book();
        if book.free(&customer) < cost {
            self.poll(&mut book)?;
        }
        let free = book.free(&customer);
        if free < cost && self.is_closed.load(Ordering::Relaxed) {
            let message = format!(
                "this server's key has left the federation, so it takes no further payments; {} \
                 NEURO are left",
                Amount(free)
            );
            return Err(ApiError::new(StatusCode::GONE, message));
        }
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

    /// Polls for new payments, rate-limited.
    fn poll(&self, book: &mut Book) -> Result<(), ApiError> {
        let mut polled = self.polled.lock().unwrap_or_else(PoisonError::into_inner);
        if polled.is_some_and(|polled| polled.elapsed() < POLL_INTERVAL) {
            return Ok(());
        }
        *polled = Some(Instant::now());
        let account = (self.find_payments)().map_err(|why| {
            let message = format!("the seller cannot see payments now: {}", one_line(&*why));
            ApiError::new(StatusCode::SERVICE_UNAVAILABLE, message)
        })?;
        let account = account.filter(|account| account.seat == self.seat);
        self.is_closed.store(account.as_ref().is_none_or(|it| it.is_removed), Ordering::Relaxed);
        book.enter_payments(account.map(|account| account.payments).unwrap_or_default());
        Ok(())
    }

    fn cost(&self, tokens: u64) -> u64 {
        let cost = (u128::from(tokens) * u128::from(self.price)).div_ceil(1000);
        u64::try_from(cost).unwrap_or(u64::MAX)
    }

    fn book(&self) -> MutexGuard<'_, Book> {
        self.book.lock().unwrap_or_else(PoisonError::into_inner)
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
        if !self.is_closed.load(Ordering::Relaxed) {
            model["pay_to"] = json!(self.seller);
            model["pay_to_seat"] = json!(self.seat);
        }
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
        _ = book.save(&self.sales.dir);
    }
}

/// Retrying clients cannot make the seller poll more often than this.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use neuroshard_base::crypto::SigningKey;

    use super::*;

    fn account(seat: u32, payer: PeerId, paid: u64) -> Option<SellerAccount> {
        Some(SellerAccount {
            seat: Seat(seat),
            payments: [(payer, paid)].into(),
            is_removed: false,
        })
    }

    #[test]
    fn usage_is_limited_to_payments_across_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("sales");
        let payer = SigningKey::from_secret(&[1; 32]);
        let seller = PeerId::from_index(1);
        let key = CustomerKey::new(&payer, seller, u64::MAX).to_text();
        let polls = Arc::new(AtomicU64::new(0));
        let open = || {
            let id = payer.public_key();
            let polls = polls.clone();
            // 1000 atoms before the first sale, and then 100.
            let find = move || match polls.fetch_add(1, Ordering::Relaxed) {
                0 => Ok(account(0, id, 1000)),
                _ => Ok(account(0, id, 1100)),
            };
            Sales::open(&dir, seller, Amount(1000), Box::new(find)).map(Arc::new)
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

    #[test]
    fn a_reservation_that_cannot_be_saved_costs_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let payer = SigningKey::from_secret(&[1; 32]);
        let id = payer.public_key();
        let seller = PeerId::from_index(1);
        let key = CustomerKey::new(&payer, seller, u64::MAX).to_text();
        let paid = AtomicU64::new(0);
        let find = Box::new(move || Ok(account(0, id, paid.swap(100, Ordering::Relaxed))));
        let sales = Arc::new(Sales::open(dir.path(), seller, Amount(1000), find).unwrap());
        let path = dir.path().join(neuroshard_node::customers::FILE);
        std::fs::remove_file(&path).unwrap();
        std::fs::create_dir(&path).unwrap();
        let error = sales.reserve(&key, 60).err().unwrap();
        assert_eq!(error.status, StatusCode::INTERNAL_SERVER_ERROR);
        assert_eq!(sales.book().free(&id.to_string()), 100);
    }

    #[test]
    fn credit_follows_the_seat_and_a_former_member_stops_selling() {
        let dir = tempfile::tempdir().unwrap();
        let payer = SigningKey::from_secret(&[1; 32]);
        let id = payer.public_key();
        let ledger = Arc::new(Mutex::new(account(3, id, 0)));
        let set = |account| *ledger.lock().unwrap() = account;
        let open = |seller| {
            let ledger = ledger.clone();
            let find = Box::new(move || Ok(ledger.lock().unwrap().clone()));
            Sales::open(dir.path(), seller, Amount(1000), find).map(Arc::new)
        };
        let [old, new] = [1, 2].map(PeerId::from_index);
        let key = |seller| CustomerKey::new(&payer, seller, u64::MAX).to_text();
        let sales = open(old).unwrap();
        set(account(3, id, 100));
        sales.reserve(&key(old), 60).unwrap().add_tokens(60);
        drop(sales);

        // The key is replaced, and the customer pays 10 more.
        set(account(3, id, 110));
        let sales = open(new).unwrap();
        assert!(sales.reserve(&key(new), 50).is_ok() && sales.reserve(&key(new), 51).is_err());

        set(None);
        *sales.polled.lock().unwrap() = None;
        assert_eq!(sales.reserve(&key(new), 51).err().unwrap().status, StatusCode::GONE);
        assert!(sales.reserve(&key(new), 50).is_ok(), "prepaid credit is lost");
        let mut model = json!({});
        sales.describe(&mut model);
        assert!(model.get("pay_to").is_none());
        drop(sales);
        assert!(open(new).err().unwrap().message().contains("not that of a current member"));
        set(account(4, id, 5));
        assert!(open(new).err().unwrap().message().contains("has the customers of"));
    }
}
