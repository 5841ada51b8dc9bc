//! Few-shot prompts: the solved examples that lm-evaluation-harness puts before each item.

use neuroshard_base::naming::named;
use rand_mt::Mt;

use super::{ChoiceItem, ChoiceTask, TaskForm};
use crate::DataError;

impl ChoiceTask {
    /// Puts `shots` examples before each item. They come from `examples`, or else from its own
    /// items.
    ///
    /// # Errors
    /// If there are too few.
    pub fn add_examples(&mut self, shots: usize, examples: Option<&Self>) -> Result<(), DataError> {
        let Some(form) = self.form.filter(|_| shots > 0) else { return Ok(()) };
        let pool = examples.unwrap_or(self).items.clone();
        // The harness draws a spare one only for tasks without a test split.
        let has_spare = match form {
            TaskForm::Arc | TaskForm::OpenBookQa => examples.is_none(),
            TaskForm::Lambada => false,
            _ => true,
        };
        let mut generator = Mt::new_with_key([SEED]);
        for item in &mut self.items {
            let drawn = match form {
                TaskForm::Mmlu => Vec::from_iter(0..pool.len()),
                _ => sample(&mut generator, pool.len(), shots.saturating_add(has_spare.into())),
            };
            let suits =
                |it: &&ChoiceItem| it.preamble == item.preamble && (!has_spare || *it != item);
            let chosen = drawn.into_iter().map(|index| &pool[index]).filter(suits).take(shots);
            let solved = Vec::from_iter(chosen.map(|example| example.solved(form)));
            if solved.len() < shots {
                let reason = format!(
                    "there are only {} examples for an item; lower {}",
                    solved.len(),
                    named("shots")
                );
                return Err(DataError::Input { path: self.name.clone().into(), reason });
            }
            item.preamble.extend(solved);
        }
        let source = if examples.is_some() { "" } else { " from the scored items" };
        self.examples = format!("{shots} example{}{source}", if shots == 1 { "" } else { "s" });
        Ok(())
    }
}

impl ChoiceItem {
    /// With its right choice, and the empty line after an example.
    fn solved(&self, form: TaskForm) -> String {
        let (context, continuation) = self.request(self.label);
        // The harness counts the space before LAMBADA's word twice.
        let space = if form == TaskForm::Lambada { " " } else { "" };
        format!("{context} {space}{continuation}\n\n")
    }
}

/// Up to `count` different indices below `size`, as Python's `random.sample` draws them.
fn sample(generator: &mut Mt, size: usize, count: usize) -> Vec<usize> {
    let count = count.min(size);
    let mut below = |bound: usize| loop {
        let drawn = (generator.next_u32() >> (bound as u32).leading_zeros()) as usize;
        if drawn < bound {
            break drawn;
        }
    };
    let table = if count > 5 { 4_usize.pow((3 * count - 1).ilog(4) + 1) } else { 0 };
    let mut chosen = Vec::new();
    if size <= 21 + table {
        let mut left = Vec::from_iter(0..size);
        chosen.extend((0..count).map(|done| left.swap_remove(below(size - done))));
    }
    while chosen.len() < count {
        let drawn = below(size);
        if !chosen.contains(&drawn) {
            chosen.push(drawn);
        }
    }
    chosen
}

/// The harness's default.
const SEED: u32 = 1234;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_pythons() {
        let mut generator = Mt::new_with_key([SEED]);
        let drawn =
            [(200, 5), (21, 3), (85, 6), (86, 6)].map(|it| sample(&mut generator, it.0, it.1));
        let by_python =
            [199, 112, 29, 1, 23, 18, 1, 2, 12, 45, 30, 2, 3, 81, 44, 82, 79, 61, 78, 59];
        assert_eq!(drawn.concat(), by_python);
    }
}
