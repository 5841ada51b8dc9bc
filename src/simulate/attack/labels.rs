//! Label flipping: normal training on corrupted targets.

use super::{Attack, AttackerOutput, AttackerView};

/// Changes each target `y` of a vocabulary of `vocab_size` tokens to `V - 1 - y`, like `9 - y` in
/// image classification (Fang et al. 2020, arXiv:1911.11815, section 7.1). Tokens outside the
/// vocabulary do not change.
pub fn flip_targets(vocab_size: u32, targets: &mut [u32]) {
    for y in targets {
        *y = vocab_size.checked_sub(y.saturating_add(1)).unwrap_or(*y);
    }
}

/// Sends the trained update. The attack is in the training.
#[derive(Debug)]
pub(super) struct OwnWork;

impl Attack for OwnWork {
    fn round(&mut self, view: &AttackerView<'_>) -> Vec<AttackerOutput> {
        vec![AttackerOutput::Own; view.colluders.len()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flipping_twice_changes_nothing() {
        let mut targets = vec![0, 1, 5, 9, u32::MAX];
        flip_targets(10, &mut targets);
        assert_eq!(targets, [9, 8, 4, 0, u32::MAX]);
        flip_targets(10, &mut targets);
        assert_eq!(targets, [0, 1, 5, 9, u32::MAX]);
        flip_targets(0, &mut targets);
        assert_eq!(targets, [0, 1, 5, 9, u32::MAX]);
    }
}
