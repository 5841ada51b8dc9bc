//! Durable storage: the chain and the consensus write-ahead log.
//!
//! The chain is a *base* ledger and every block after it. Pruning moves the base forward.

use std::path::Path;
use std::sync::Arc;

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::OtherVersion;
use neuroshard_protocol::{Block, CertifiedLedger, Ledger};
use redb::{ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition};

use super::Error;
use super::database_guard::GuardedDatabase;
use super::request::encode;

/// The version of the other tables. A new database has no entry yet.
const SCHEMA: TableDefinition<'_, (), u32> = TableDefinition::new("schema");
/// Blocks with their certificates, by height.
const BLOCKS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("blocks");
/// The log of the height after the last block, in the order of the entries.
const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
/// Root and bytes of up to three ledgers, by height: the base, the next base, and a recent one.
const LEDGERS: TableDefinition<'_, u64, (&[u8; 32], &[u8])> = TableDefinition::new("checkpoints");
/// The height from which the member votes. Without an entry, its earlier votes are unknown.
const VOTES_FROM: TableDefinition<'_, (), u64> = TableDefinition::new("votes-from");

/// A single-file database, which only one process can open at a time.
#[derive(Debug)]
pub struct Store {
    database: Arc<GuardedDatabase>,
    /// What was appended since the last sync.
    log: Vec<Vec<u8>>,
    /// Between this many blocks and twice as many are kept.
    pub kept_blocks: u64,
}

/// The state that a node recovers at startup.
#[derive(Debug)]
pub struct Restored {
    /// The ledger after the last block.
    pub ledger: Ledger,
    /// The log of the next height.
    pub log: Vec<Vec<u8>>,
    /// See [`Replica::new`](neuroshard_protocol::replica::Replica::new).
    pub votes_from: Option<u64>,
}

impl Store {
    /// Opens or creates the database.
    pub fn open(path: &Path) -> Result<Self, Error> {
        Self::new(path, GuardedDatabase::open(path)?)
    }

    /// Opens the database of a node that is not running, without changing its file.
    pub fn open_view(path: &Path) -> Result<Self, Error> {
        Self::new(path, GuardedDatabase::open_view(path)?)
    }

    fn new(path: &Path, database: GuardedDatabase) -> Result<Self, Error> {
        let store =
            Self { database: Arc::new(database), log: Vec::new(), kept_blocks: KEPT_BLOCKS };
        let found = store.schema_version()?.unwrap_or(SCHEMA_VERSION);
        OtherVersion::check(found, SCHEMA_VERSION)
            .map_err(|versions| Error::UnknownSchema { path: path.to_owned(), versions })?;
        // Readers expect that every table exists.
        store.write(|transaction| {
            transaction.open_table(SCHEMA)?.insert((), SCHEMA_VERSION)?;
            transaction.open_table(BLOCKS)?;
            transaction.open_table(LOG)?;
            transaction.open_table(LEDGERS)?;
            transaction.open_table(VOTES_FROM)?;
            Ok(())
        })?;
        Ok(store)
    }

    fn schema_version(&self) -> Result<Option<u32>, Error> {
        self.chain()?.read(|transaction| match transaction.open_table(SCHEMA) {
            Err(redb::TableError::TableDoesNotExist(_)) => Ok(None),
            table => Ok(table?.get(())?.map(|version| version.value())),
        })
    }

    /// Opens the database and recovers the node's state. `first` is the genesis ledger.
    pub fn load(path: &Path, first: &Ledger) -> Result<(Self, Restored), Error> {
        let store = Self::open(path)?;
        store.write(|transaction| {
            let is_new = transaction.open_table(LEDGERS)?.first()?.is_none();
            if is_new { save_ledger(transaction, first) } else { Ok(()) }
        })?;
        let restored = store.restore()?;
        Ok((store, restored))
    }

    /// The node's state at its last sync.
    pub fn restore(&self) -> Result<Restored, Error> {
        let chain = self.chain()?;
        let log = chain.read(|transaction| {
            let log = transaction.open_table(LOG)?;
            log.iter()?.map(|entry| Ok(entry?.1.value().to_vec())).collect()
        })?;
        Ok(Restored { ledger: chain.replay(u64::MAX)?, log, votes_from: self.votes_from()? })
    }

    /// The height from which the member votes. `None` if its earlier votes are unknown.
    pub fn votes_from(&self) -> Result<Option<u64>, Error> {
        self.chain()?.read(|transaction| {
            Ok(transaction.open_table(VOTES_FROM)?.get(())?.map(|from| from.value()))
        })
    }

    /// Commits an empty transaction, which brings back a purged file.
    pub fn restore_file(&self) -> Result<(), Error> {
        self.write(|_| Ok(()))
    }

    /// Remembers from which height on the member votes.
    pub fn set_votes_from(&self, height: u64) -> Result<(), Error> {
        self.write(|transaction| {
            transaction.open_table(VOTES_FROM)?.insert((), height)?;
            Ok(())
        })
    }

    /// Atomically replaces the chain with a verified later ledger, and deletes the consensus log.
    pub fn adopt(&mut self, certified: &CertifiedLedger) -> Result<(), Error> {
        let CertifiedLedger { snapshot, block, certificate } = certified;
        self.log.clear();
        let is_archive = self.kept_blocks == u64::MAX;
        self.write(|transaction| {
            transaction.open_table(BLOCKS)?.retain(|_, _| is_archive)?;
            let mut ledgers = transaction.open_table(LEDGERS)?;
            ledgers.retain(|_, _| false)?;
            let base = (block.ledger.as_bytes(), snapshot.as_slice());
            ledgers.insert(block.height.saturating_sub(1), base)?;
            save_block(transaction, block, certificate)
        })
    }

    /// The chain as it is now. Later writes and pruning do not affect it.
    pub fn chain(&self) -> Result<StoredChain, Error> {
        let transaction = self.database.run("read", |database| Ok(database.begin_read()?))?;
        Ok(StoredChain { transaction, database: self.database.clone() })
    }

    /// Appends to the log. Durable after [`Store::sync`].
    pub fn append_log(&mut self, entry: Vec<u8>) {
        self.log.push(entry);
    }

    /// Waits until everything that was appended is on disk.
    pub fn sync(&mut self) -> Result<(), Error> {
        let log = std::mem::take(&mut self.log);
        if log.is_empty() {
            return Ok(());
        }
        self.write(|transaction| {
            let mut table = transaction.open_table(LOG)?;
            let next = table.last()?.map_or(0, |(key, _)| key.value() + 1);
            for (key, entry) in (next..).zip(log) {
                table.insert(key, entry.as_slice())?;
            }
            Ok(())
        })
    }

    /// Atomically stores a decided block, deletes its log, and prunes. `before` becomes a
    /// checkpoint from time to time, if it is the ledger right before the block.
    pub fn store(
        &mut self,
        block: &Block,
        certificate: &[u8],
        before: Option<&Ledger>,
    ) -> Result<(), Error> {
        self.log.clear();
        self.write(|transaction| {
            save_block(transaction, block, certificate)?;
            match before.filter(|ledger| ledger.height() + 1 == block.height) {
                Some(ledger) => self.checkpoint(transaction, ledger),
                None => Ok(()),
            }
        })
    }

    fn checkpoint(
        &self,
        transaction: &redb::WriteTransaction,
        ledger: &Ledger,
    ) -> Result<(), redb::Error> {
        let height = ledger.height();
        let mut ledgers = transaction.open_table(LEDGERS)?;
        if ledgers.last()?.is_some_and(|(last, _)| height < last.value() + BLOCKS_PER_LEDGER) {
            return Ok(());
        }
        let next_base = ledgers.iter()?.nth(1).transpose()?.map(|(height, _)| height.value());
        if let Some(next_base) = next_base {
            let prunes = height - next_base >= self.kept_blocks;
            ledgers.retain(|other, _| other == next_base || (other < next_base && !prunes))?;
            if prunes {
                transaction.open_table(BLOCKS)?.retain_in(..=next_base, |_, _| false)?;
            }
        }
        drop(ledgers);
        save_ledger(transaction, ledger)
    }

    fn write(
        &self,
        body: impl FnOnce(&redb::WriteTransaction) -> Result<(), redb::Error>,
    ) -> Result<(), Error> {
        self.database.run("write", |database| {
            let transaction = database.begin_write()?;
            body(&transaction)?;
            Ok(transaction.commit()?)
        })
    }
}

/// A consistent view of the stored chain, usable on another thread.
#[derive(Debug)]
pub struct StoredChain {
    transaction: ReadTransaction,
    database: Arc<GuardedDatabase>,
}

impl StoredChain {
    /// A block and its certificate. `None` if it is pruned or not decided yet.
    pub fn block(&self, height: u64) -> Result<Option<(Block, Vec<u8>)>, Error> {
        let bytes = self.read(|transaction| {
            Ok(transaction.open_table(BLOCKS)?.get(height)?.map(|bytes| bytes.value().to_vec()))
        })?;
        let decoded = bytes.map(|bytes| borsh::from_slice(&bytes)).transpose();
        decoded.map_err(|error| self.database.damaged(error))
    }

    /// The ledger at which the stored blocks begin.
    pub fn base(&self) -> Result<Ledger, Error> {
        self.checkpoint(false)
    }

    /// The last block with the ledger before it. `None` before the first block.
    pub fn certified(&self) -> Result<Option<CertifiedLedger>, Error> {
        let last = self.read(|transaction| {
            Ok(transaction.open_table(BLOCKS)?.last()?.map_or(0, |(height, _)| height.value()))
        })?;
        let Some((block, certificate)) = self.block(last)? else { return Ok(None) };
        let snapshot = self.replay(last - 1)?.to_snapshot();
        Ok(Some(CertifiedLedger { snapshot, block, certificate }))
    }

    /// The newest checkpoint with the blocks up to `height` applied.
    fn replay(&self, height: u64) -> Result<Ledger, Error> {
        let mut ledger = self.checkpoint(true)?;
        while ledger.height() < height
            && let Some((block, _)) = self.block(ledger.height() + 1)?
        {
            ledger = ledger.apply(&block)?.0;
        }
        Ok(ledger)
    }

    fn checkpoint(&self, is_newest: bool) -> Result<Ledger, Error> {
        let saved = self.read(|transaction| {
            let ledgers = transaction.open_table(LEDGERS)?;
            let entry = if is_newest { ledgers.last()? } else { ledgers.first()? };
            Ok(entry.map(|(_, saved)| (Hash(*saved.value().0), saved.value().1.to_vec())))
        })?;
        let (root, bytes) = saved.ok_or(Error::NotStarted)?;
        Ok(Ledger::from_snapshot(&bytes, root)?)
    }

    fn read<T>(
        &self,
        body: impl FnOnce(&ReadTransaction) -> Result<T, redb::Error>,
    ) -> Result<T, Error> {
        self.database.run("read", |_| body(&self.transaction))
    }
}

fn save_ledger(transaction: &redb::WriteTransaction, ledger: &Ledger) -> Result<(), redb::Error> {
    let root = ledger.root();
    let bytes = ledger.to_snapshot();
    transaction
        .open_table(LEDGERS)?
        .insert(ledger.height(), (root.as_bytes(), bytes.as_slice()))?;
    Ok(())
}

fn save_block(
    transaction: &redb::WriteTransaction,
    block: &Block,
    certificate: &[u8],
) -> Result<(), redb::Error> {
    let bytes = encode(&(block, certificate));
    transaction.open_table(BLOCKS)?.insert(block.height, bytes.as_slice())?;
    Ok(transaction.open_table(LOG)?.retain(|_, _| false)?)
}

/// A node that misread the consensus log of another version could vote twice, and be slashed.
const SCHEMA_VERSION: u32 = 1;
/// A restart replays about this many blocks.
const BLOCKS_PER_LEDGER: u64 = 64;
/// More than a thousand rounds.
const KEPT_BLOCKS: u64 = 8192;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_ledger;

    fn first() -> Ledger {
        test_ledger::founded(&[(1, 1)])
    }

    fn extend(store: &mut Store, ledger: &mut Ledger, blocks: u64) {
        for _ in 0..blocks {
            store.append_log(vec![1]);
            let block = ledger.next_block([]);
            store.store(&block, &[block.height as u8], Some(ledger)).unwrap();
            *ledger = ledger.apply(&block).unwrap().0;
        }
    }

    #[test]
    fn synced_data_survives_reopening() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("chain");
        let mut ledger = first();
        let (mut store, _) = Store::load(&path, &ledger).unwrap();
        extend(&mut store, &mut ledger, BLOCKS_PER_LEDGER + 3);
        store.append_log(vec![2]);
        store.sync().unwrap();
        store.append_log(vec![3]);
        assert!(matches!(Store::open(&path), Err(Error::InUse { .. })));
        drop(store);
        let (store, restored) = Store::load(&path, &first()).unwrap();
        assert_eq!((restored.ledger, restored.log), (ledger, vec![vec![2]]));
        assert_eq!(store.chain().unwrap().block(3).unwrap().unwrap().1, [3]);
        // The key was not declared new.
        assert_eq!(restored.votes_from, None);
        store.set_votes_from(71).unwrap();
        assert_eq!(store.restore().unwrap().votes_from, Some(71));
    }

    #[test]
    fn a_database_of_another_version_is_refused_and_keeps_its_version() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("chain");
        let store = Store::open(&path).unwrap();
        assert_eq!(store.schema_version().unwrap(), Some(1));
        let written = store.write(|transaction| {
            transaction.open_table(SCHEMA)?.insert((), 2)?;
            Ok(())
        });
        written.unwrap();
        drop(store);
        assert!(matches!(
            Store::load(&path, &first()),
            Err(Error::UnknownSchema { versions: OtherVersion { found: 2, .. }, .. })
        ));
        assert!(matches!(
            Store::open(&path),
            Err(Error::UnknownSchema { versions: OtherVersion { found: 2, .. }, .. })
        ));
    }

    #[test]
    fn a_zeroed_page_is_reported_as_damage_whenever_it_appears() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("chain");
        let mut ledger = first();
        extend(&mut Store::load(&path, &ledger).unwrap().0, &mut ledger, 40);
        let intact = std::fs::read(&path).unwrap();
        let zero = |page: usize| {
            let file = std::fs::File::options().write(true).open(&path).unwrap();
            std::os::unix::fs::FileExt::write_all_at(&file, &[0; 4096], 4096 * page as u64)
                .unwrap();
        };
        let is_named =
            |error| matches!(error, Error::DamagedDatabase { path: it, .. } if it == path);
        let used = intact.chunks(4096).enumerate().filter(|(_, bytes)| bytes != &[0; 4096]);
        let mut noticed = [0, 0];
        for (page, _) in used {
            std::fs::write(&path, &intact).unwrap();
            zero(page);
            match Store::load(&path, &first()) {
                Ok((_, restored)) => assert_eq!(restored.ledger, ledger, "page {page}"),
                Err(error) => {
                    assert!(is_named(error), "page {page}");
                    noticed[0] += 1;
                }
            }
            std::fs::write(&path, &intact).unwrap();
            let store = Store::open(&path).unwrap();
            zero(page);
            if let Err(error) = store.restore().and_then(|_| store.set_votes_from(1)) {
                assert!(is_named(error), "page {page}");
                noticed[1] += 1;
            }
        }
        assert!(noticed.iter().all(|count| *count > 0), "{noticed:?}");
    }

    #[test]
    fn pruning_keeps_a_base_and_every_block_after_it() {
        for (kept, expected_base) in [(128, 320), (u64::MAX, 0)] {
            let dir = tempfile::tempdir().unwrap();
            let mut ledger = first();
            let (mut store, _) = Store::load(&dir.path().join("chain"), &ledger).unwrap();
            store.kept_blocks = kept;
            extend(&mut store, &mut ledger, 500);
            let chain = store.chain().unwrap();
            let mut replayed = chain.base().unwrap();
            assert_eq!(replayed.height(), expected_base);
            assert_eq!(chain.block(expected_base).unwrap(), None);
            while let Some((block, _)) = chain.block(replayed.height() + 1).unwrap() {
                replayed = replayed.apply(&block).unwrap().0;
            }
            assert_eq!(replayed, ledger);
        }
    }

    #[test]
    fn an_adopted_ledger_can_be_served_to_peers() {
        let dir = tempfile::tempdir().unwrap();
        let mut ledger = first();
        let load = |name| Store::load(&dir.path().join(name), &first()).unwrap().0;
        let mut ahead = load("ahead");
        let mut behind = load("behind");
        extend(&mut ahead, &mut ledger, BLOCKS_PER_LEDGER + 1);
        let certified = ahead.chain().unwrap().certified().unwrap().unwrap();
        behind.adopt(&certified).unwrap();
        assert_eq!(behind.restore().unwrap().ledger, ledger);
        assert_eq!(behind.chain().unwrap().certified().unwrap(), Some(certified));
    }
}
