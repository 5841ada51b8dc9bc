//! Recognizes the rows of an embedding or an LM head whose tokens never occurred in training.
//!
//! Such a row is still what it was initialized to: zero, the mean of the others, or random numbers.
//! In a head it has also received the same updates as all other unused rows, and so resembles them
//! (Land and Bartolo 2024, arXiv:2405.05417). A trained row has neighbours, but no twin.

use rayon::prelude::*;

/// Those of `tokens` whose rows of `table (V, width)` look untrained. A trained special token may
/// be unlike any other input, so a row counts as random only if the table `is_head`.
pub fn untrained_rows(table: &[f32], width: usize, tokens: &[u32], is_head: bool) -> Vec<u32> {
    let norms: Vec<_> = table.par_chunks(width).map(norm).collect();
    let median = *norms.clone().select_nth_unstable_by(norms.len() / 2, f32::total_cmp).1;
    let mut sum = vec![0.0; width];
    for row in table.chunks(width) {
        for (sum, value) in sum.iter_mut().zip(row) {
            *sum += value;
        }
    }
    // The largest cosine between a random direction and V others is below this.
    let chance = (2.0 * libm::logf(norms.len() as f32 / MISSED_SHARE) / width as f32).sqrt();
    let row = |token: usize| &table[token * width..][..width];
    // The highest cosine of a row with any but itself and `excluded`, and that row's token.
    let nearest = |token: usize, excluded: usize| {
        let others = (0..norms.len())
            .into_par_iter()
            .filter(|i| ![token, excluded].contains(i) && norms[*i] > 0.0);
        let cosines = others.map(|i| (dot(row(token), row(i)) / (norms[token] * norms[i]), i));
        cosines.max_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1))).unwrap_or((0.0, token))
    };
    let is_untrained = |token: usize| {
        let with_mean = dot(row(token), &sum) / (norms[token] * norm(&sum));
        if norms[token] <= SHORT * median || with_mean > CLOSE_COSINE {
            return true;
        }
        let (cosine, neighbor) = nearest(token, token);
        // Instruction tuning moves a row only a little, but out of the cluster of unused rows.
        let is_in_cluster = || 1.0 - cosine < CLUSTER_SPREAD * (1.0 - nearest(neighbor, token).0);
        cosine > TWIN_COSINE
            || cosine > CLOSE_COSINE && is_in_cluster()
            || is_head && cosine < chance
    };
    tokens.iter().copied().filter(|token| is_untrained(*token as usize)).collect()
}

/// One chain, so that every machine chooses the same tokens.
fn dot(a: &[f32], b: &[f32]) -> f32 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}

fn norm(row: &[f32]) -> f32 {
    dot(row, row).sqrt()
}

/// Relative to the median norm.
const SHORT: f32 = 0.1;
/// `<|im_end|>` has 0.9999 in SmolLM2-135M, and 0.991 in its instruction-tuned version.
const TWIN_COSINE: f32 = 0.999;
const CLOSE_COSINE: f32 = 0.98;
/// How much farther from its neighbor than that is from the next a row of a cluster may be.
const CLUSTER_SPREAD: f32 = 2.0;
/// At most this share of random rows passes for trained.
const MISSED_SHARE: f32 = 0.01;

#[cfg(test)]
mod tests {
    use neuroshard_base::rng;

    use super::*;

    #[test]
    fn zero_mean_copied_and_random_rows_are_found() {
        const WIDTH: usize = 256;
        let random = |step| {
            let mut row = [0.0f32; WIDTH];
            let address = rng::Address { seed: 1, purpose: rng::Purpose::Test, step, index: 0 };
            rng::fill_normal(address, 1.0, &mut row);
            row
        };
        // Trained rows form clusters.
        let trained = |token: u64| -> [f32; WIDTH] {
            let [own, center] = [token, 1000 + token % 3].map(random);
            std::array::from_fn(|i| own[i] + center[i])
        };
        let mut table = Vec::from_iter((0..300).map(trained));
        table[1] = [0.0; WIDTH];
        table[2] = std::array::from_fn(|i| table.iter().map(|row| row[i] / 300.0).sum());
        table[3] = table[299];
        table[4] = random(4);
        // Row 5 has left a cluster of equal rows, and row 6 is in a looser one.
        for (token, center) in [(5, 299), (6, 300), (7, 300), (8, 300)] {
            let noise = random(token as u64);
            let center = trained(center);
            table[token] = std::array::from_fn(|i| center[i] + 0.13 * noise[i]);
        }
        for (is_head, want) in [(true, &[1, 2, 3, 4, 6][..]), (false, &[1, 2, 3, 6])] {
            assert_eq!(
                untrained_rows(table.as_flattened(), WIDTH, &[0, 1, 2, 3, 4, 5, 6], is_head),
                want
            );
        }
    }
}
