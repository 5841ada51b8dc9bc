//! Finds the files from which the newest weights of a history can be read.

use std::ops::Range;

use super::{Error, History, OuterReader, OuterSetup, OuterSource};

impl History {
    /// The newest state, from the newest intact snapshot and the rounds after it. This takes
    /// the files on trust, as far as their checksums hold.
    ///
    /// A volunteer has its steps only on its host's word. So this stops at the last state that the
    /// receipts of a closed round name, or at the snapshot, which the node has compared with the
    /// ledger.
    ///
    /// # Errors
    /// [`Error::NotAgreed`] if the steps lead to another state than the receipts name.
    pub fn open_newest(&self, setup: &OuterSetup) -> Result<OuterReader, Error> {
        let Range { start: first, end } = self.newest_rounds()?;
        if self.source()? == OuterSource::Updates {
            return self.open_from_any(setup, &self.snapshots()?, end, |_| Ok(()));
        }
        for round in (first..end).rev() {
            if let Some(agreed) = self.require_closed(round)?.outer_state() {
                let mut state = OuterReader::new(setup, self, first, round)?;
                let is_agreed = state.hash()? == agreed;
                return is_agreed.then_some(state).ok_or(Error::NotAgreed { round });
            }
        }
        OuterReader::new(setup, self, first, first)
    }

    /// The state before round `end`, from the newest of the `snapshots` that is intact and
    /// passes `check`. After a damaged one it tries the one before, down to the initial state.
    pub fn open_from_any(
        &self,
        setup: &OuterSetup,
        snapshots: &[u64],
        end: u64,
        check: impl Fn(u64) -> Result<(), Error>,
    ) -> Result<OuterReader, Error> {
        let open = |first| -> Result<_, Error> {
            check(first)?;
            let state = OuterReader::new(setup, self, first, end)?;
            state.check_snapshot().map(|()| state)
        };
        let mut failures = Vec::new();
        for &first in snapshots.iter().rev().filter(|n| (1..=end).contains(n)).chain(&[0]) {
            match open(first) {
                Ok(state) => {
                    for path in failures.iter().filter_map(Error::lost_file) {
                        let path = path.display();
                        tracing::warn!("{path} is damaged; using the older files, which suffice");
                    }
                    return Ok(state);
                }
                Err(error) => {
                    let is_snapshot = error.lost_file() == Some(&self.snapshot_path(first));
                    failures.push(error);
                    if !is_snapshot {
                        break;
                    }
                }
            }
        }
        Err(failures.swap_remove(0))
    }
}
