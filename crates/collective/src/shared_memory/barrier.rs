//! A shared-memory barrier that detects ranks that exited, hang or entered a different collective.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::region::{CALL_WORDS, CORE_WORDS, Region};
use super::system::{sleep_while, wake_all};
use crate::Error;
use crate::affinity::allowed_cpus;
use crate::call::Call;
use crate::frame::FailureReport;
use crate::group_link::World;
use crate::timeout::RankWait;

/// One rank's handle on the barrier.
#[derive(Debug)]
pub(super) struct HostBarrier {
    world: Arc<World>,
    /// The ranks' numbers in the link, for errors.
    ranks: Vec<usize>,
    rank: usize,
    /// The wait strategy, chosen once all ranks have published their cores.
    waiting: OnceLock<Waiting>,
}

/// How a rank waits at first, before it sleeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Waiting {
    /// Spins, because every rank has its own core.
    Spin,
    /// Yields to the other ranks.
    Yield,
}

impl HostBarrier {
    /// A barrier of `ranks`; this rank has index `rank`.
    pub fn new(world: Arc<World>, ranks: Vec<usize>, rank: usize, region: &Region) -> Self {
        let slot = region.slot(rank);
        slot.pid.store(std::process::id(), Ordering::Relaxed);
        slot.start.store(start_of(std::process::id()).unwrap_or(0), Ordering::Release);
        // Unknown cores count as none. Then the rank yields, which is always correct.
        for core in allowed_cpus() {
            slot.cores[core / 64].fetch_or(1 << (core % 64), Ordering::Release);
        }
        Self { world, ranks, rank, waiting: OnceLock::new() }
    }

    /// This rank's number in the link.
    pub fn number(&self) -> usize {
        self.ranks[self.rank]
    }

    /// Publishes this rank's current call.
    pub fn announce(&self, region: &Region, call: &Call, turn: u64, contributors: usize) {
        let slot = region.slot(self.rank);
        let turn = (turn % 2) as usize;
        store(&slot.calls[turn], call);
        slot.contributors[turn].store(contributors as u64, Ordering::Relaxed);
    }

    /// Compares the calls that the ranks announced before the last barrier, and counts
    /// contributors.
    pub fn compare(&self, region: &Region, call: &Call, turn: u64) -> Result<(), Error> {
        self.waiting.get_or_init(|| self.how_to_wait(region));
        let turn = (turn % 2) as usize;
        let slots = || (0..self.ranks.len()).map(|rank| region.slot(rank));
        let calls: Vec<Call> = slots().map(|slot| load(&slot.calls[turn])).collect();
        let count = slots().map(|slot| slot.contributors[turn].load(Ordering::Relaxed));
        // The majority's call is taken as correct. With two ranks, each trusts its own.
        let votes = |of: &Call| (calls.iter().filter(|c| *c == of).count(), of == call);
        let right = calls.iter().max_by_key(|of| votes(of)).unwrap_or(call);
        for (rank, theirs) in self.ranks.iter().zip(&calls) {
            right.check(*rank, theirs)?;
        }
        let want = self.ranks.len();
        let got = count.sum::<u64>() as usize;
        if want == got { Ok(()) } else { Err(Error::Contributors { want, got }) }
    }

    /// Returns when all ranks have called it. `depth`: as in `GroupLink`.
    pub fn wait(&self, region: &Region, call: &Call, depth: u32) -> Result<(), Error> {
        let shared = region.shared();
        let meeting = shared.meeting.load(Ordering::Acquire);
        region.slot(self.rank).meetings.fetch_add(1, Ordering::Relaxed);
        // A rank that sees the new barrier number also sees all earlier writes: AcqRel here, and
        // SeqCst below.
        if shared.arrived.fetch_add(1, Ordering::AcqRel) + 1 == self.ranks.len() as u32 {
            shared.arrived.store(0, Ordering::Relaxed);
            // SeqCst, as for the count of sleepers: a rank going to sleep sees the new number, or
            // is counted here.
            shared.meeting.store(meeting.wrapping_add(1), Ordering::SeqCst);
            if shared.sleepers.load(Ordering::SeqCst) > 0 {
                wake_all(&shared.meeting);
            }
            return Ok(());
        }
        let (looks, yield_every) = match self.waiting.get() {
            Some(Waiting::Spin) => (SPINS, YIELD_EVERY),
            _ => (YIELDS, 1),
        };
        for look in 1..=looks {
            if shared.meeting.load(Ordering::Acquire) != meeting {
                return Ok(());
            }
            if look % yield_every == 0 {
                std::thread::yield_now();
            } else {
                std::hint::spin_loop();
            }
        }
        self.sleep(region, call, meeting, self.world.timeout_at_depth(depth))
    }

    /// Needs the cores of all ranks.
    fn how_to_wait(&self, region: &Region) -> Waiting {
        let slots = || (0..self.ranks.len()).map(|rank| region.slot(rank));
        let any = |word: usize| {
            slots().fold(0, |all, slot| all | slot.cores[word].load(Ordering::Acquire))
        };
        let cores = (0..CORE_WORDS).map(|word| any(word).count_ones() as usize).sum::<usize>();
        if cores >= self.ranks.len() { Waiting::Spin } else { Waiting::Yield }
    }

    fn sleep(
        &self,
        region: &Region,
        call: &Call,
        meeting: u32,
        timeout: Duration,
    ) -> Result<(), Error> {
        let shared = region.shared();
        let awaited = || self.awaited(region).iter().map(|rank| self.ranks[*rank]).collect();
        let mut wait = RankWait::new(timeout);
        let mut slice = SLICE.min(timeout);
        loop {
            shared.sleepers.fetch_add(1, Ordering::SeqCst);
            // The reason for waking does not matter; only the number does.
            sleep_while(&shared.meeting, meeting, slice);
            shared.sleepers.fetch_sub(1, Ordering::SeqCst);
            if shared.meeting.load(Ordering::SeqCst) != meeting {
                return Ok(());
            }
            self.anybody_missing(region, call, meeting)?;
            slice = SLICE.min(wait.next_sleep(awaited)?);
        }
    }

    /// Fails if a rank has failed or can no longer arrive.
    fn anybody_missing(&self, region: &Region, call: &Call, meeting: u32) -> Result<(), Error> {
        // A rank arrives, fails and leaves in this order, so these are read in the opposite one.
        let gone = self.awaited(region).into_iter().find(|&rank| {
            let slot = region.slot(rank);
            let pid = slot.pid.load(Ordering::Relaxed);
            let start = slot.start.load(Ordering::Relaxed);
            let dead = pid != std::process::id() && start != 0 && start_of(pid) != Some(start);
            dead || slot.left.load(Ordering::Acquire) != 0
        });
        let failed = self.ranks.iter().enumerate().find_map(|(rank, number)| {
            Some(failure(region, rank)?.into_error(*number, &load(&region.slot(rank).failed), call))
        });
        if region.shared().meeting.load(Ordering::SeqCst) != meeting {
            return Ok(());
        }
        failed.or(gone.map(|rank| Error::Lost { rank: self.ranks[rank] })).map_or(Ok(()), Err)
    }

    /// The ranks that have not arrived. If all have arrived, one stopped just before it changed the
    /// number: then all other ranks.
    fn awaited(&self, region: &Region) -> Vec<usize> {
        let come = |rank: usize| region.slot(rank).meetings.load(Ordering::Acquire);
        let others = || (0..self.ranks.len()).filter(|rank| *rank != self.rank);
        let absent: Vec<usize> = others().filter(|rank| come(*rank) < come(self.rank)).collect();
        if absent.is_empty() { others().collect() } else { absent }
    }

    /// Publishes this rank's failure.
    pub fn report_failure(&self, region: &Region, call: &Call, error: &Error) {
        let failure = FailureReport::from_error(error);
        let slot = region.slot(self.rank);
        store(&slot.failed, call);
        slot.failed_rank.store(failure.rank as u32, Ordering::Relaxed);
        let mut text = [0u8; 128];
        let len = failure.what.len().min(text.len());
        text[..len].copy_from_slice(&failure.what.as_bytes()[..len]);
        let words: [u64; 16] = bytemuck::cast(text);
        for (word, x) in slot.text.iter().zip(words) {
            word.store(x, Ordering::Relaxed);
        }
        slot.failure.store(failure.kind, Ordering::Release);
        wake_all(&region.shared().meeting);
    }

    /// Publishes that this rank has left.
    pub fn leave(&self, region: &Region) {
        region.slot(self.rank).left.store(1, Ordering::Release);
        wake_all(&region.shared().meeting);
    }
}

fn store(words: &[AtomicU64; CALL_WORDS], call: &Call) {
    let values: [u64; CALL_WORDS] = bytemuck::cast(*call);
    for (word, value) in words.iter().zip(values) {
        word.store(value, Ordering::Relaxed);
    }
}

fn load(words: &[AtomicU64; CALL_WORDS]) -> Call {
    let values: [u64; CALL_WORDS] = std::array::from_fn(|i| words[i].load(Ordering::Relaxed));
    bytemuck::cast(values)
}

fn failure(region: &Region, rank: usize) -> Option<FailureReport> {
    let slot = region.slot(rank);
    let kind = slot.failure.load(Ordering::Acquire);
    let words: [u64; 16] =
        std::array::from_fn(|i| AtomicU64::load(&slot.text[i], Ordering::Relaxed));
    let text: [u8; 128] = bytemuck::cast(words);
    let what = String::from_utf8_lossy(&text).trim_end_matches('\0').to_owned();
    let rank = slot.failed_rank.load(Ordering::Relaxed) as usize;
    (kind != 0).then_some(FailureReport { kind, rank, what })
}

/// A process's start time in ticks since boot, which guards against PID reuse. `None` if it has
/// exited, even as a zombie.
fn start_of(pid: u32) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The name is in brackets and may contain any character.
    let (_, fields) = stat.rsplit_once(')')?;
    let mut fields = fields.split_ascii_whitespace();
    let state = fields.next()?;
    if matches!(state, "Z" | "X" | "x") {
        return None;
    }
    // proc(5): the state is field 3, the start field 22.
    fields.nth(18)?.parse().ok()
}

/// Spins before sleeping, for a rank with its own core.
const SPINS: u32 = 2000;

/// Yield on every 64th spin: under contention, pure spinning made all-reduce much slower.
const YIELD_EVERY: u32 = 64;

/// Yields before sleeping, for a rank that shares a core.
const YIELDS: u32 = 4;

/// A sleeping rank wakes this often to check whether the others are alive.
const SLICE: Duration = Duration::from_millis(200);
