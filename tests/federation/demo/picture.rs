//! Compares the picture on a member's page with its ledger.

use std::collections::BTreeMap;

use neuroshard_node::ChainFile;
use neuroshard_page::RoundCell;
use neuroshard_protocol::{Ledger, LedgerEvent, Seat};
use neuroshard_view::dashboard::FederationRecord;

use super::Federation;
use crate::program::ok;

/// What the blocks say about a member's work in a round.
type Cells = BTreeMap<(Seat, u64), RoundCell>;

impl Federation {
    /// Checks every cell in the picture of m0, whose node has stopped, against a replay of its
    /// chain. All members must be founders.
    #[track_caller]
    pub(super) fn check_picture(&self) -> FederationRecord {
        let path = self.temp.path().join("chain-of-picture");
        ok(&["ledger", "export", &self.dir(0), path.to_str().unwrap()]);
        let chain = ChainFile::open(&path).unwrap();
        let first_round = chain.base.open_round();
        let mut expected = cells_of(chain);

        let record = FederationRecord::read(&self.path(0)).unwrap();
        // The chain does not say what the outer step did.
        for done in &record.status.rounds {
            for key in &done.down_weighted {
                let seat = Seat(self.keys.iter().position(|it| it == key).unwrap() as u32);
                expected.entry((seat, done.round)).and_modify(|cell| {
                    if *cell != RoundCell::ProvenFalse {
                        *cell = RoundCell::DownWeighted;
                    }
                });
            }
        }
        let mut shown = Cells::new();
        for row in record.picture().rows {
            let seat = Seat(row.name.strip_prefix('m').unwrap().parse().unwrap());
            let cells = (row.first_round..).zip(row.cells).filter(|it| it.0 >= first_round);
            shown.extend(cells.map(|(round, cell)| ((seat, round), cell)));
        }
        assert_eq!(shown, expected);
        record
    }
}

fn cells_of(mut chain: ChainFile) -> Cells {
    let mut cells = Cells::new();
    // Each counted update, with the round that has counted it.
    let mut updates = Vec::new();
    let mut ledger: Ledger = chain.base.clone();
    while let Some((block, _)) = chain.next_block().unwrap() {
        let (after, events) = ledger.apply(&block).unwrap();
        for event in events {
            if let LedgerEvent::RoundClosed { round } = event {
                for member in ledger.members().iter().filter(|it| it.is_trainer()) {
                    cells.insert((member.seat, round), RoundCell::Absent);
                }
                for update in &after.rounds().closed(round).unwrap().updates {
                    cells.insert((update.seat, round), RoundCell::Used);
                    updates.push((round, update.clone()));
                }
            }
            for (round, update) in &updates {
                let receipt = &update.receipt;
                let cell = match event {
                    LedgerEvent::SpanAttested { span, .. }
                        if (span.author, span.first) == (update.member, receipt.span_start) =>
                    {
                        RoundCell::Replayed
                    }
                    LedgerEvent::Convicted(it)
                        if it.proof.is_some()
                            && (it.seat, it.round) == (update.seat, receipt.round) =>
                    {
                        RoundCell::ProvenFalse
                    }
                    _ => continue,
                };
                cells.insert((update.seat, *round), cell);
            }
        }
        ledger = after;
    }
    cells
}
