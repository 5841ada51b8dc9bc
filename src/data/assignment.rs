//! Assigns training sequences to peers, as a pure function that anyone can evaluate in O(1).
//!
//! There are `P` peers. In a round, each trains `H` inner steps, each on a batch of `B` sequences
//! in `S` batch shards. Rounds count from the start of the run, or from the last change of these
//! numbers. In inner step `h` of round `r`, row `j` of batch shard `s` of peer `p` has the position
//!
//! ```text
//! x = ((first + (r * H + h) * P + p) * B) + s * B / S + j
//! ```
//!
//! This position is in epoch `x / n`, where `n` is the number of training sequences. It reads the
//! sequence at `x mod n` in the epoch's [`Permutation`], whose key is the genesis seed. Positions
//! are contiguous, so no two peers, steps, shards or rows share one, and each epoch reads every
//! sequence once. [`super::Loader`] has the same order, with the step
//! `first + (r * H + h) * P + p`.

use super::Permutation;

/// The numbers that all peers agree on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Assignment {
    /// The numbers on which all peers agree.
    pub seed: u64,
    /// Number of training sequences in the dataset, 1 to [`Permutation::MAX_LEN`].
    pub sequences: u64,
    /// Number of peers, 1 or more.
    pub peers: u64,
    /// Number of inner steps in a round, 1 or more.
    pub inner_steps: u64,
    /// Number of sequences in a peer's inner step, a multiple of `shards`.
    pub batch_sequences: u64,
    /// Number of batch shards in a batch, 1 or more.
    pub shards: u64,
    /// Number of peer steps before round 0; 0 at the start of a run.
    pub first: u64,
}

/// One batch shard of one peer's inner step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchShard {
    /// The round, from 0.
    pub round: u64,
    /// The peer, from 0, in the order of identities.
    pub peer: u64,
    /// The inner step within the round, from 0.
    pub inner_step: u64,
    /// The batch shard of the batch, from 0.
    pub shard: u64,
}

/// A training sequence in an epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Sample {
    /// Number of complete passes over all sequences before this one.
    pub epoch: u64,
    /// The index of the training sequence.
    pub sequence: u64,
}

impl Assignment {
    /// Number of rows in a batch shard.
    pub fn rows(&self) -> Option<u64> {
        let rows = self.batch_sequences.checked_div(self.shards)?;
        (rows > 0 && rows * self.shards == self.batch_sequences).then_some(rows)
    }

    /// The sequence for row `row` of a batch shard. `None` if the numbers do not match, if the
    /// shard or row does not exist, or if the position is too large.
    pub fn sample(&self, batch_shard: BatchShard, row: u64) -> Option<Sample> {
        let BatchShard { round, peer, inner_step, shard } = batch_shard;
        let rows = self.rows()?;
        let inside = peer < self.peers
            && inner_step < self.inner_steps
            && shard < self.shards
            && row < rows
            && self.possible();
        if !inside {
            return None;
        }
        let step = round.checked_mul(self.inner_steps)?.checked_add(inner_step)?;
        let step = step.checked_mul(self.peers)?.checked_add(peer)?.checked_add(self.first)?;
        let position = step.checked_mul(self.batch_sequences)?.checked_add(shard * rows + row)?;
        let (epoch, at) = (position / self.sequences, position % self.sequences);
        let sequence = self.order(epoch)?.get(at)?;
        Some(Sample { epoch, sequence })
    }

    /// The sequences for all rows of a batch shard, in order. `None` as for [`Self::sample`].
    pub fn samples(&self, batch_shard: BatchShard) -> Option<Vec<Sample>> {
        // Check first: the numbers may come from outside, and each row needs 16 bytes.
        self.sample(batch_shard, 0)?;
        (0..self.rows()?).map(|row| self.sample(batch_shard, row)).collect()
    }

    /// The shard and row that read a sequence in an epoch: the inverse of [`Self::sample`]. `None`
    /// if the sequence does not exist or was read before `first`.
    pub fn locate(&self, sample: Sample) -> Option<(BatchShard, u64)> {
        let rows = self.rows()?;
        if !self.possible() {
            return None;
        }
        let at = self.order(sample.epoch)?.position_of(sample.sequence)?;
        let position = sample.epoch.checked_mul(self.sequences)?.checked_add(at)?;
        let step = (position / self.batch_sequences).checked_sub(self.first)?;
        let in_batch = position % self.batch_sequences;
        let (peer, step) = (step % self.peers, step / self.peers);
        let (round, inner_step) = (step / self.inner_steps, step % self.inner_steps);
        Some((BatchShard { round, peer, inner_step, shard: in_batch / rows }, in_batch % rows))
    }

    fn possible(&self) -> bool {
        let sequences = (1..=Permutation::MAX_LEN).contains(&self.sequences);
        sequences && self.peers > 0 && self.inner_steps > 0
    }

    /// The order of an epoch. `None` if the epoch is too large for the key.
    fn order(&self, epoch: u64) -> Option<Permutation> {
        (epoch < 1 << 48).then(|| Permutation::new(self.sequences, self.seed, epoch))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_epoch_reads_every_sequence_once() {
        for (sequences, peers, inner_steps, batch_sequences, shards) in
            [(97, 3, 4, 8, 2), (1000, 5, 3, 6, 3), (5, 2, 1, 4, 4), (64, 1, 8, 8, 1)]
        {
            let assignment = Assignment {
                seed: 11,
                sequences,
                peers,
                inner_steps,
                batch_sequences,
                shards,
                first: 0,
            };
            let mut counts = vec![vec![0; sequences as usize]; 4];
            let steps = 4 * sequences / batch_sequences / peers / inner_steps + 1;
            for round in 0..=steps {
                for inner_step in 0..inner_steps {
                    for peer in 0..peers {
                        for shard in 0..shards {
                            let batch_shard = BatchShard { round, peer, inner_step, shard };
                            for (row, sample) in
                                assignment.samples(batch_shard).unwrap().into_iter().enumerate()
                            {
                                assert_eq!(
                                    assignment.locate(sample),
                                    Some((batch_shard, row as u64))
                                );
                                if let Some(epoch) = counts.get_mut(sample.epoch as usize) {
                                    epoch[sample.sequence as usize] += 1;
                                }
                            }
                        }
                    }
                }
            }
            assert!(counts.iter().flatten().all(|&n| n == 1), "{counts:?}");
        }
    }

    #[test]
    fn impossible_numbers_give_nothing() {
        let good = Assignment {
            seed: 1,
            sequences: 100,
            peers: 2,
            inner_steps: 3,
            batch_sequences: 4,
            shards: 2,
            first: 5,
        };
        let batch_shard = BatchShard { round: 1, peer: 1, inner_step: 2, shard: 1 };
        assert!(good.sample(batch_shard, 1).is_some());
        assert_eq!(good.sample(batch_shard, 2), None);
        for bad in [
            BatchShard { peer: 2, ..batch_shard },
            BatchShard { inner_step: 3, ..batch_shard },
            BatchShard { shard: 2, ..batch_shard },
            BatchShard { round: u64::MAX, ..batch_shard },
        ] {
            assert_eq!(good.sample(bad, 0), None);
        }
        for bad in [
            Assignment { sequences: 0, ..good },
            Assignment { sequences: u64::MAX, ..good },
            Assignment { peers: 0, ..good },
            Assignment { inner_steps: 0, ..good },
            Assignment { shards: 0, ..good },
            Assignment { shards: 3, ..good },
            Assignment { batch_sequences: 0, ..good },
            Assignment { first: u64::MAX, ..good },
        ] {
            assert_eq!(bad.sample(batch_shard, 0), None, "{bad:?}");
            let _ = bad.locate(Sample { epoch: 0, sequence: 0 });
        }
        assert_eq!(good.locate(Sample { epoch: 0, sequence: 100 }), None);
        assert_eq!(good.locate(Sample { epoch: u64::MAX, sequence: 0 }), None);
    }
}
