//! Serves invited members before volunteers, and those before applicants.
//!
//! A node does not know the capacity of its link, which its connections share about equally. So
//! while ranges are on their way to a higher class, each lower class sends one range at a time, and
//! takes the share of one connection however many peers it has.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::timeout;

/// The class of a blob's receiver, the most important first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::p2p) enum Priority {
    Invited,
    /// A volunteer that asks for the newest step.
    Volunteer,
    /// It has no seat, or is still catching up.
    Applicant,
}

/// The ranges that are being sent.
#[derive(Debug)]
pub(super) struct UploadQueue {
    /// By class.
    in_flight: watch::Sender<[usize; 3]>,
    turns: [Semaphore; 3],
}

/// A range that counts as being sent until this is dropped.
#[derive(Debug)]
pub(super) struct Upload<'a> {
    queue: &'a UploadQueue,
    priority: Priority,
    turn: Option<SemaphorePermit<'a>>,
}

impl UploadQueue {
    pub(super) fn new() -> Self {
        Self { in_flight: watch::Sender::default(), turns: [1; 3].map(Semaphore::new) }
    }

    /// Whether a higher class is being served.
    pub(super) fn must_yield(&self, priority: Priority) -> bool {
        !is_first(&self.in_flight.borrow(), priority)
    }

    /// Waits until no higher class is being served, or for a turn within this class.
    pub(super) async fn start(&self, priority: Priority) -> Upload<'_> {
        let mut in_flight = self.in_flight.subscribe();
        let is_free = async { in_flight.wait_for(|it| is_first(it, priority)).await.is_ok() };
        let turn = tokio::select! {
            biased;
            _ = is_free => None,
            turn = self.turns[priority as usize].acquire() => turn.ok(),
        };
        self.in_flight.send_modify(|in_flight| in_flight[priority as usize] += 1);
        Upload { queue: self, priority, turn }
    }
}

impl Upload<'_> {
    /// Runs `send`. The turn passes on after [`MAX_TURN`], so a slow reader cannot block its class.
    pub(super) async fn run<T>(mut self, send: impl Future<Output = T>) -> T {
        let mut send = std::pin::pin!(send);
        if let Some(_turn) = self.turn.take()
            && let Ok(output) = timeout(MAX_TURN, &mut send).await
        {
            return output;
        }
        send.await
    }
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        self.queue.in_flight.send_modify(|in_flight| in_flight[self.priority as usize] -= 1);
    }
}

fn is_first(in_flight: &[usize; 3], priority: Priority) -> bool {
    in_flight[..priority as usize].iter().all(|ranges| *ranges == 0)
}

const MAX_TURN: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    async fn try_start(queue: &UploadQueue, priority: Priority) -> Option<Upload<'_>> {
        timeout(Duration::ZERO, queue.start(priority)).await.ok()
    }

    #[tokio::test]
    async fn lower_classes_take_turns_while_a_higher_one_is_served() {
        let queue = &UploadQueue::new();
        let start = async |priority| try_start(queue, priority).await;
        let alone = [start(Priority::Applicant).await, start(Priority::Applicant).await];
        assert!(alone.iter().all(Option::is_some));

        let invited = [start(Priority::Invited).await, start(Priority::Invited).await];
        assert!(invited.iter().all(Option::is_some));
        let stalled = start(Priority::Volunteer).await.unwrap();
        assert!(start(Priority::Volunteer).await.is_none());
        let _next = tokio::select! {
            () = stalled.run(pending()) => unreachable!(),
            next = queue.start(Priority::Volunteer) => next,
        };

        drop(invited);
        assert!(start(Priority::Volunteer).await.is_some());
        let _applicant = start(Priority::Applicant).await.unwrap();
        assert!(start(Priority::Applicant).await.is_none());
    }
}
