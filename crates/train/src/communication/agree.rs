//! Small collectives that keep the ranks of a job consistent.

use neuroshard_collective::Communicator;

use crate::Error;

/// The bitwise OR of `mine` over all ranks. Collective.
pub fn all_reduce_or(comm: &dyn Communicator, mine: u64) -> Result<u64, Error> {
    let mut all = vec![0u64; comm.size()];
    comm.all_gather(&mine.to_ne_bytes(), bytemuck::cast_slice_mut(&mut all))?;
    Ok(all.into_iter().fold(0, |all, bits| all | bits))
}

/// Checks that `mine` is the same on every rank. If not, all ranks get [`Error::RanksDiffer`],
/// which names those that differ from the most frequent value. Collective.
pub fn check_equal(
    comm: &dyn Communicator,
    what: &'static str,
    remedy: &'static str,
    mine: &[u8; 32],
) -> Result<(), Error> {
    let mut all = vec![0; mine.len() * comm.size()];
    comm.all_gather(mine, &mut all)?;
    let values: Vec<&[u8]> = all.chunks_exact(mine.len()).collect();
    let count = |value: &[u8]| values.iter().filter(|v| **v == value).count();
    // Ties go to the value of the lowest rank.
    let right = values.iter().rev().max_by_key(|value| count(value)).copied().unwrap_or(mine);
    let odd: Vec<usize> = (0..values.len()).filter(|&rank| values[rank] != right).collect();
    if odd.is_empty() {
        return Ok(());
    }
    let alike = values.len() - odd.len();
    let alike = if alike > odd.len() { alike } else { 0 };
    Err(Error::RanksDiffer { what, remedy, ranks: odd, alike })
}
