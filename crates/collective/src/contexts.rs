//! The numbers of a rank's groups, and the tags of the link that each group owns.
//!
//! A rank belongs to about ten groups at a time, whatever the numbers of ranks and stages. But a
//! long job goes on creating groups, so the tags of one that was dropped are used again. They go
//! round in a circle, and messages of collectives carry the full number.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::Error;
use super::request::LARGEST_TAG;

#[derive(Debug, Default)]
pub struct Contexts(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// No group has had this number or a higher one.
    next: u64,
    /// The first tags of the groups that exist.
    taken: BTreeSet<u32>,
}

/// The number of a group. Dropping it frees the group's tags.
#[derive(Debug)]
pub struct Context {
    pub number: u64,
    contexts: Arc<Contexts>,
}

impl Contexts {
    /// The lowest new number from `lowest` on whose tags are free.
    pub fn first_free(&self, lowest: u64) -> Result<u64, Error> {
        let state = self.lock();
        let first = lowest.max(state.next);
        let mut numbers = first..first.saturating_add(MAX_GROUPS);
        numbers.find(|number| !state.taken.contains(&first_tag(*number))).ok_or_else(|| {
            Error::Group { what: format!("a rank is in more than {MAX_GROUPS} groups at once") }
        })
    }

    /// Takes a number that is free.
    pub fn take(self: &Arc<Self>, number: u64) -> Context {
        let mut state = self.lock();
        state.next = number + 1;
        state.taken.insert(first_tag(number));
        Context { number, contexts: self.clone() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Context {
    /// The link's tag for the group's `tag`.
    pub fn tag(&self, tag: u32) -> u32 {
        first_tag(self.number) + tag
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        self.contexts.lock().taken.remove(&first_tag(self.number));
    }
}

fn first_tag(number: u64) -> u32 {
    (number % MAX_GROUPS) as u32 * TAGS_PER_GROUP
}

pub const TAGS_PER_GROUP: u32 = 32;
const MAX_GROUPS: u64 = ((LARGEST_TAG + 1) / TAGS_PER_GROUP) as u64;

#[cfg(test)]
mod tests {
    use std::thread;
    use std::time::Duration;

    use super::*;
    use crate::{new_group, thread_links};

    #[test]
    fn a_rank_is_in_a_bounded_number_of_groups_at_once() {
        let contexts = Arc::new(Contexts::default());
        let next = || contexts.first_free(0).map(|number| contexts.take(number));
        let mut all = Vec::from_iter((0..MAX_GROUPS).map(|_| next().unwrap()));
        assert!(all.iter().all(|it| it.tag(TAGS_PER_GROUP - 1) <= LARGEST_TAG));
        assert!(next().is_err());
        let freed = all.remove(7).tag(0);
        assert_eq!(next().unwrap().tag(0), freed);
    }

    #[test]
    fn a_job_creates_any_number_of_groups() {
        let run = |link| {
            let world = new_group(link, vec![0, 1]).unwrap();
            let other = 1 - world.rank();
            // Each rank keeps other groups, with a receive that takes any message of its tag.
            let mut kept = Vec::new();
            for number in 0..2 * MAX_GROUPS as usize + 50 {
                let group = world.split(0).unwrap();
                drop(group.send(other, 1, number.to_le_bytes().to_vec()));
                let got = group.receive(other, 1, 8).wait(Duration::from_secs(60)).unwrap();
                assert_eq!(got, number.to_le_bytes());
                if number % 100 == world.rank() {
                    kept.push((group.receive(other, 1, 8), group));
                }
            }
            assert!(kept.iter_mut().all(|(request, _)| request.poll().is_none()));
            world.barrier().unwrap();
        };
        thread::scope(|scope| {
            for link in thread_links(2) {
                scope.spawn(move || run(link));
            }
        });
    }
}
