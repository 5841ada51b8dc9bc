//! Durable storage: the chain, the consensus write-ahead log, and this member's signed statements.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use borsh::BorshDeserialize;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};

use super::Error;
use crate::crypto::Hash;
use crate::protocol::{Block, Ledger, Transaction};

/// Blocks with their certificates, by height.
const BLOCKS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("blocks");
/// The log of the height after the last block, in the order of the entries.
const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
/// This member's statements about exchanges, in signing order.
const STATEMENTS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("statements");
/// The ledger after a block: its root and its bytes, by height.
const LEDGERS: TableDefinition<'_, u64, (&[u8; 32], &[u8])> = TableDefinition::new("ledgers");

/// The ledger with which this copy of the chain begins: its root and its bytes.
const BASE: TableDefinition<'_, (), (&[u8; 32], &[u8])> = TableDefinition::new("base");

/// The height from which the member votes. Without an entry, its earlier votes are unknown.
const VOTES_FROM: TableDefinition<'_, (), u64> = TableDefinition::new("votes-from");

/// A single-file database, which only one process can open at a time.
#[derive(Debug)]
pub struct Store {
    database: Arc<Database>,
    /// What was appended since the last sync.
    log: Vec<Vec<u8>>,
    statements: Vec<Transaction>,
}

/// The state that a node recovers at startup.
#[derive(Debug)]
pub struct Restored {
    /// The ledger after the last block.
    pub ledger: Ledger,
    /// The log of the next height.
    pub log: Vec<Vec<u8>>,
    /// The member's statements.
    pub statements: Vec<Transaction>,
    /// See [`Replica::new`](crate::protocol::replica::Replica::new).
    pub votes_from: Option<u64>,
}

impl Store {
    /// Opens or creates the database.
    pub fn open(path: &Path) -> Result<Self, Error> {
        let created = Database::builder().set_cache_size(CACHE_BYTES).create(path);
        let database = created.map_err(|source| match source {
            redb::DatabaseError::DatabaseAlreadyOpen => Error::InUse { path: path.to_owned() },
            redb::DatabaseError::Storage(redb::StorageError::Corrupted(what)) => {
                Error::Damaged { source: io::Error::other(what) }
            }
            source => Error::store("open", source),
        })?;
        let store = Self { database: Arc::new(database), log: Vec::new(), statements: Vec::new() };
        // Readers expect that every table exists.
        store.write(|transaction| {
            transaction.open_table(BLOCKS)?;
            transaction.open_table(LOG)?;
            transaction.open_table(STATEMENTS)?;
            transaction.open_table(LEDGERS)?;
            transaction.open_table(VOTES_FROM)?;
            transaction.open_table(BASE)?;
            Ok(())
        })?;
        Ok(store)
    }

    /// Opens the database and recovers the node's state. `first` is the genesis ledger.
    pub fn load(path: &Path, first: Ledger) -> Result<(Self, Restored), Error> {
        let load = || {
            let store = Self::open(path)?;
            let chain = store.chain();
            if chain.base()?.is_none() && chain.block(1)?.is_none() {
                store.write(|transaction| save_base(transaction, &first))?;
            }
            let restored = store.restore(first)?;
            Ok((store, restored))
        };
        // Damaged pages make the database panic.
        let panicked =
            |_| Err(Error::Damaged { source: io::Error::other("it has a corrupt page") });
        catch_unwind(AssertUnwindSafe(load)).unwrap_or_else(panicked)
    }

    /// The node's state at its last sync. `first` is the genesis ledger.
    pub fn restore(&self, first: Ledger) -> Result<Restored, Error> {
        let transaction = self.database.begin_read().map_err(|e| Error::store("read", e))?;
        let read = || -> Result<_, redb::Error> {
            let ledgers = transaction.open_table(LEDGERS)?;
            let saved = ledgers.last()?.map(|(_, saved)| {
                let (root, bytes) = saved.value();
                (Hash(*root), bytes.to_vec())
            });
            let values =
                |table: TableDefinition<'_, u64, &[u8]>| -> Result<Vec<Vec<u8>>, redb::Error> {
                    let table = transaction.open_table(table)?;
                    table.iter()?.map(|entry| Ok(entry?.1.value().to_vec())).collect()
                };
            let votes_from = transaction.open_table(VOTES_FROM)?.get(())?.map(|from| from.value());
            Ok((saved, values(LOG)?, values(STATEMENTS)?, votes_from))
        };
        let (saved, log, statements, votes_from) = read().map_err(|e| Error::store("read", e))?;
        let mut ledger = match saved {
            Some((root, bytes)) => Ledger::from_snapshot(&bytes, root)?,
            None => first,
        };
        while let Some((block, _)) = self.block(ledger.height() + 1)? {
            ledger = ledger.apply(&block)?.0;
        }
        let statements = statements.iter().map(|bytes| decode(bytes)).collect::<Result<_, _>>()?;
        Ok(Restored { ledger, log, statements, votes_from })
    }

    /// Remembers from which height on the member votes.
    pub fn set_votes_from(&self, height: u64) -> Result<(), Error> {
        self.write(|transaction| {
            transaction.open_table(VOTES_FROM)?.insert((), height)?;
            Ok(())
        })
    }

    /// Atomically adopts a later ledger and deletes the consensus log. Skipped blocks stay unknown.
    pub fn adopt(&mut self, ledger: &Ledger) -> Result<(), Error> {
        self.log.clear();
        self.write(|transaction| {
            transaction.open_table(LOG)?.retain(|_, _| false)?;
            save_base(transaction, ledger)?;
            save_ledger(transaction, ledger)
        })
    }

    /// A block and its certificate.
    pub fn block(&self, height: u64) -> Result<Option<(Block, Vec<u8>)>, Error> {
        self.chain().block(height)
    }

    /// The chain, for another thread.
    pub fn chain(&self) -> StoredChain {
        StoredChain(self.database.clone())
    }

    /// Appends to the log. Durable after [`Store::sync`].
    pub fn append_log(&mut self, entry: Vec<u8>) {
        self.log.push(entry);
    }

    /// Appends a statement. Durable after [`Store::sync`].
    pub fn append_statement(&mut self, statement: Transaction) {
        self.statements.push(statement);
    }

    /// Waits until everything that was appended is on disk.
    pub fn sync(&mut self) -> Result<(), Error> {
        let (log, statements) =
            (std::mem::take(&mut self.log), std::mem::take(&mut self.statements));
        if log.is_empty() && statements.is_empty() {
            return Ok(());
        }
        self.write(|transaction| {
            append(transaction, LOG, log)?;
            append(transaction, STATEMENTS, statements.iter().map(encode))?;
            let mut table = transaction.open_table(STATEMENTS)?;
            while redb::ReadableTableMetadata::len(&table)? > KEPT_STATEMENTS {
                table.pop_first()?;
            }
            Ok(())
        })
    }

    /// Atomically stores a decided block and deletes its log. `ledger` is the state after the
    /// block.
    pub fn store(
        &mut self,
        block: &Block,
        certificate: &[u8],
        ledger: &Ledger,
    ) -> Result<(), Error> {
        self.log.clear();
        self.write(|transaction| {
            let bytes = encode(&(block, certificate));
            transaction.open_table(BLOCKS)?.insert(block.height, bytes.as_slice())?;
            transaction.open_table(LOG)?.retain(|_, _| false)?;
            if block.height.is_multiple_of(BLOCKS_PER_LEDGER) {
                save_ledger(transaction, ledger)?;
            }
            Ok(())
        })
    }

    fn write(
        &self,
        body: impl FnOnce(&redb::WriteTransaction) -> Result<(), redb::Error>,
    ) -> Result<(), Error> {
        let write = || -> Result<(), redb::Error> {
            let transaction = self.database.begin_write()?;
            body(&transaction)?;
            Ok(transaction.commit()?)
        };
        write().map_err(|error| Error::store("write", error))
    }
}

/// A read handle to the stored chain, usable during concurrent writes.
#[derive(Clone, Debug)]
pub struct StoredChain(Arc<Database>);

impl StoredChain {
    /// A block and its certificate.
    pub fn block(&self, height: u64) -> Result<Option<(Block, Vec<u8>)>, Error> {
        let read = || -> Result<_, redb::Error> {
            let table = self.0.begin_read()?.open_table(BLOCKS)?;
            Ok(table.get(height)?.map(|bytes| bytes.value().to_vec()))
        };
        let bytes = read().map_err(|error| Error::store("read", error))?;
        bytes.map(|bytes| decode(&bytes)).transpose()
    }

    /// The ledger at which the stored blocks begin. `None` in a database that predates it.
    pub fn base(&self) -> Result<Option<Ledger>, Error> {
        let read = || -> Result<_, redb::Error> {
            let table = self.0.begin_read()?.open_table(BASE)?;
            Ok(table.get(())?.map(|saved| (Hash(*saved.value().0), saved.value().1.to_vec())))
        };
        let saved = read().map_err(|error| Error::store("read", error))?;
        Ok(saved.map(|(root, bytes)| Ledger::from_snapshot(&bytes, root)).transpose()?)
    }
}

fn save_base(transaction: &redb::WriteTransaction, ledger: &Ledger) -> Result<(), redb::Error> {
    let (root, bytes) = (ledger.root(), ledger.to_snapshot());
    transaction.open_table(BASE)?.insert((), (root.as_bytes(), bytes.as_slice()))?;
    Ok(())
}

fn save_ledger(transaction: &redb::WriteTransaction, ledger: &Ledger) -> Result<(), redb::Error> {
    let mut table = transaction.open_table(LEDGERS)?;
    let (root, bytes) = (ledger.root(), ledger.to_snapshot());
    table.insert(ledger.height(), (root.as_bytes(), bytes.as_slice()))?;
    table.retain(|height, _| height == ledger.height())?;
    Ok(())
}

/// Adds values after the last one of a table.
fn append(
    transaction: &redb::WriteTransaction,
    table: TableDefinition<'_, u64, &[u8]>,
    values: impl IntoIterator<Item = Vec<u8>>,
) -> Result<(), redb::Error> {
    let mut table = transaction.open_table(table)?;
    let next = table.last()?.map_or(0, |(key, _)| key.value() + 1);
    for (key, value) in (next..).zip(values) {
        table.insert(key, value.as_slice())?;
    }
    Ok(())
}

fn encode(value: &impl borsh::BorshSerialize) -> Vec<u8> {
    // Writing to memory cannot fail for these types.
    borsh::to_vec(value).unwrap_or_default()
}

fn decode<T: BorshDeserialize>(bytes: &[u8]) -> Result<T, Error> {
    borsh::from_slice(bytes).map_err(|source| Error::Damaged { source })
}

/// Old blocks are read only for block sync. Without a bound, the cache grows with the chain.
const CACHE_BYTES: usize = 8 << 20;
/// A restart replays at most this many blocks.
const BLOCKS_PER_LEDGER: u64 = 64;
/// Older statements are about exchanges that the ledger has forgotten.
const KEPT_STATEMENTS: u64 = 1024;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crypto::SigningKey;
    use crate::protocol::{Economy, GrowthRules, Member, Payload, Quorum, Rules};

    fn first() -> (SigningKey, Ledger) {
        let key = SigningKey::from_secret(&[1; 32]);
        let rules = Rules {
            federation: Hash([7; 32]),
            members: vec![Member { id: key.public_key(), stake: 1 }],
            private_members: Default::default(),
            outer_state: Hash([2; 32]),
            open_exchanges: 2,
            fragments: 1,
            max_batches: 16,
            grace_blocks: 4,
            settle_blocks: 10,
            max_update_bytes: 100,
            growth: GrowthRules::default(),
            invited_stake: None,
            is_open: false,
            max_members: 4,
            kept_exchanges: 4,
            away_exchanges: 0,
            min_stake_percent: 0,
            audit_percent: 0,
            quorum: Quorum::TwoThirds,
            round_tokens: 1,
            economy: Economy::default(),
        };
        rules.check().unwrap();
        (key, Ledger::new(&rules))
    }

    #[test]
    fn what_was_synced_is_found_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("chain");
        let (key, mut ledger) = first();
        let mut store = Store::open(&path).unwrap();
        let late = |exchange| Transaction::new(&key, Hash([7; 32]), Payload::Late { exchange });
        for height in 1..=BLOCKS_PER_LEDGER + 3 {
            store.append_log(vec![1]);
            store.sync().unwrap();
            let block = ledger.next_block([]);
            assert_eq!(block.height, height);
            ledger = ledger.apply(&block).unwrap().0;
            store.store(&block, &[height as u8], &ledger).unwrap();
        }
        store.append_log(vec![2]);
        store.append_statement(late(0));
        store.sync().unwrap();
        store.append_log(vec![3]);
        store.append_statement(late(1));
        assert!(matches!(Store::open(&path), Err(Error::InUse { .. })));
        drop(store);
        let store = Store::open(&path).unwrap();
        let restored = store.restore(first().1).unwrap();
        assert_eq!(restored.ledger, ledger);
        assert_eq!(restored.log, [vec![2]]);
        assert_eq!(restored.statements, [late(0)]);
        assert_eq!(store.block(3).unwrap().unwrap().1, [3]);
        assert_eq!(store.block(BLOCKS_PER_LEDGER + 4).unwrap(), None);
        // The key was not declared new.
        assert_eq!(restored.votes_from, None);
        store.set_votes_from(71).unwrap();
        assert_eq!(store.restore(first().1).unwrap().votes_from, Some(71));
    }
}
