//! A list that stays short by keeping every n-th item.

use std::ops::Deref;

/// Evenly spaced items of a sequence, always with its first and its last.
#[derive(Debug)]
pub(super) struct Thinned<T> {
    items: Vec<T>,
    max_items: usize,
    /// The distance between two items that are kept.
    stride: usize,
    pushed: usize,
}

impl<T> Thinned<T> {
    /// An empty list that keeps at most about `max_items`.
    pub fn new(max_items: usize) -> Self {
        Self { items: Vec::new(), max_items, stride: 1, pushed: 0 }
    }

    pub fn push(&mut self, item: T) {
        // This drops the previous item, if it was only kept for being the last.
        self.items.truncate(self.pushed.div_ceil(self.stride));
        if self.items.len() >= self.max_items {
            let mut is_kept = [true, false].into_iter().cycle();
            self.items.retain(|_| is_kept.next() == Some(true));
            self.stride *= 2;
        }
        self.items.push(item);
        self.pushed += 1;
    }
}

impl<T> Deref for Thinned<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.items
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_stay_evenly_spaced_and_keep_both_ends() {
        let mut list = Thinned::new(8);
        for item in 0..1000 {
            list.push(item);
            let (last, rest) = list.split_last().unwrap();
            assert!(*last == item && list.len() <= 8, "{list:?}");
            assert!(rest.iter().zip(0..).all(|(it, index)| *it == index * list.stride), "{list:?}");
        }
        assert_eq!(list[..], [0, 256, 512, 768, 999]);
    }
}
