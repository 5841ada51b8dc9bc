//! Starts MPI, or meets the ranks over sockets if MPI cannot be used.
//!
//! Each rank decides by itself, so ranks may differ: one host may lack the library. Both kinds
//! would then wait for each other. So a rank that waits over sockets keeps changing a *notice*
//! beside the rendezvous file. A rank inside `MPI_Init` that sees it change writes an *answer*, and
//! both stop with an error. Only a change counts, so the files of an earlier start mean nothing.
//! A job whose MPI starts writes neither file.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};
use std::{fs, thread};

use neuroshard_base::files;
use neuroshard_base::timeout::Countdown;

use super::launcher::Environment;
use super::mpi::{Mpi, MpiBinding};
use super::socket::{Rendezvous, Socket};
use super::{Error, host_name, own_file};

/// Why this rank does not use MPI.
#[derive(Debug)]
pub struct NoMpi {
    pub why: String,
    /// Whether that showed only in `MPI_Init`, where the other ranks may soon find the same.
    has_tried: bool,
}

/// The files through which ranks find out that they have decided differently.
pub struct Notices {
    rank: usize,
    notice: PathBuf,
    answer: PathBuf,
}

impl Notices {
    /// For `rank` of the job whose rendezvous file is at `path`.
    pub fn beside(path: &Path, rank: usize) -> Self {
        let notice = path.with_added_extension("notice");
        Self { rank, notice, answer: path.with_added_extension("answer") }
    }

    /// Starts MPI, unless it cannot be used. `marker` exists from just before `MPI_Init` on.
    pub fn start_mpi(
        &self,
        mpi: MpiBinding,
        environment: Environment<'_>,
        marker: Option<&Path>,
        timeout: Duration,
    ) -> Result<Result<Arc<Mpi>, NoMpi>, Error> {
        let library = match mpi.check(environment) {
            Ok(library) => library,
            Err(error) => return Ok(Err(NoMpi { why: error.to_string(), has_tried: false })),
        };
        if let Some(marker) = marker {
            files::optional(marker, || fs::File::create(marker));
        }
        // If MPI_Init never returns, this thread ends with the process.
        let (sender, started) = channel();
        let spawned = thread::Builder::new().spawn(move || _ = sender.send(mpi.start()));
        spawned.map_err(Error::system("starting a thread"))?;
        match self.wait_for_mpi(&started, &library, timeout)? {
            Err(Error::Start { what }) => Ok(Err(NoMpi { why: what, has_tried: true })),
            started => started.map(Ok),
        }
    }

    fn wait_for_mpi<T>(
        &self,
        started: &Receiver<T>,
        library: &str,
        timeout: Duration,
    ) -> Result<T, Error> {
        let countdown = Countdown::new(timeout);
        let mut notice = Watched::new(&self.notice);
        let mut answer = Watched::new(&self.answer);
        while !countdown.left().is_zero() {
            match started.recv_timeout(PERIOD) {
                Ok(started) => return Ok(started),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(Error::Start { what: "the start of MPI has panicked".into() });
                }
            }
            if let Some(theirs) = notice.change() {
                let what = format!(
                    "{} has started {library}, but {theirs}\nInstall the same MPI on every host, \
                     or start without MPI: srun --mpi=none, or set NEUROSHARD_RENDEZVOUS",
                    self.who()
                );
                return Err(self.stop(what));
            }
            if let Some(what) = answer.change() {
                return Err(self.stop(what));
            }
        }
        let what = format!(
            "{library} did not start within {:.1} s: a rank is missing or does not use MPI, or \
             MPI's network does not work",
            timeout.as_secs_f64()
        );
        Err(Error::Start { what })
    }

    /// Connects over sockets, unless it turns out that another rank uses MPI.
    pub fn start_sockets(
        &self,
        no_mpi: &NoMpi,
        rendezvous: &Rendezvous,
        timeout: Duration,
    ) -> Result<Arc<Socket>, Error> {
        let is_cancelled = &AtomicBool::new(false);
        thread::scope(|scope| {
            let (connecting, ended) = channel::<()>();
            let watch = move || {
                let answer = self.wait_for_answer(no_mpi, &ended);
                is_cancelled.store(answer.is_some(), Ordering::Relaxed);
                answer
            };
            let watcher = thread::Builder::new().spawn_scoped(scope, watch);
            let watcher = watcher.map_err(Error::system("starting a thread"))?;
            let started = Socket::start_unless(is_cancelled, rendezvous, timeout);
            drop(connecting);
            let answer = watcher.join().ok().flatten();
            // Rank 0 may have seen the answer first, and has then only sent this rank away.
            let has_failed = started.is_err();
            if let Some(what) = answer.filter(|_| has_failed) {
                return Err(self.stop(what));
            }
            let _ = fs::remove_file(&self.notice);
            started
        })
    }

    /// Keeps the notice changing until the connection attempt has `ended` or an answer comes.
    fn wait_for_answer(&self, no_mpi: &NoMpi, ended: &Receiver<()>) -> Option<String> {
        let begun = Instant::now();
        let delay = if no_mpi.has_tried { INIT_TIME } else { 2 * PERIOD };
        let mut notice = Watched::new(&self.notice);
        let mut answer = Watched::new(&self.answer);
        answer.change();
        while ended.recv_timeout(PERIOD) == Err(RecvTimeoutError::Timeout) {
            if let Some(what) = answer.change() {
                return Some(what);
            }
            // One writer is enough, however many ranks wait.
            if begun.elapsed() >= delay && notice.change().is_none() {
                write(&self.notice, &format!("{} cannot use MPI: {}", self.who(), no_mpi.why));
            }
        }
        answer.change()
    }

    /// Repeats the answer `what` for long enough that all ranks see it, and removes the files.
    fn stop(&self, what: String) -> Error {
        for _ in 0..3 {
            write(&self.answer, &what);
            thread::sleep(PERIOD);
        }
        let _ = fs::remove_file(&self.notice);
        let _ = fs::remove_file(&self.answer);
        Error::Start { what }
    }

    fn who(&self) -> String {
        format!("rank {} on host {}", self.rank, host_name())
    }
}

/// A file whose first line is new with every write.
struct Watched<'a> {
    path: &'a Path,
    /// `None` before the first look.
    seen: Option<Vec<u8>>,
}

impl<'a> Watched<'a> {
    fn new(path: &'a Path) -> Self {
        Self { path, seen: None }
    }

    /// The text of the file, if it was written since the last look.
    fn change(&mut self) -> Option<String> {
        let bytes = own_file::read(self.path, self.path.parent()?).ok()?.unwrap_or_default();
        let before = self.seen.replace(bytes.clone())?;
        let text = String::from_utf8_lossy(&bytes);
        text.split_once('\n').filter(|_| bytes != before).map(|(_, text)| text.to_owned())
    }
}

/// A failure only leaves the ranks to their timeouts.
fn write(path: &Path, text: &str) {
    let Ok(fresh) = own_file::fresh_name("") else { return };
    let _ = path.parent().map(fs::create_dir_all);
    let text = format!("{fresh}\n{text}");
    let _ = files::without_retries(|| files::replace_private(path, text.as_bytes()));
}

/// Time between looks at the files.
const PERIOD: Duration = Duration::from_secs(1);
/// An `MPI_Init` that waits for no other rank ends this soon after that of another rank.
const INIT_TIME: Duration = Duration::from_secs(20);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::socket::Endpoint;

    const LONG: Duration = Duration::from_secs(120);

    /// The error of a rank whose `MPI_Init` never returns.
    fn wait_in_init(notices: &Notices, timeout: Duration) -> String {
        let (_init, started) = channel::<()>();
        notices.wait_for_mpi(&started, "Some MPI", timeout).unwrap_err().to_string()
    }

    #[test]
    fn ranks_that_decide_differently_all_stop_with_the_reason() {
        let job = |rank_in_init: usize| {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("run/rendezvous");
            let run = |rank| {
                let notices = Notices::beside(&path, rank);
                if rank == rank_in_init {
                    return wait_in_init(&notices, LONG);
                }
                let endpoint = Endpoint::File(path.clone());
                let run_dir = dir.path().join("run");
                let rendezvous = Rendezvous { endpoint, run_dir, job: None, rank, ranks: 3 };
                let no_mpi = NoMpi { why: "it has no library".into(), has_tried: false };
                notices.start_sockets(&no_mpi, &rendezvous, LONG).unwrap_err().to_string()
            };
            let errors = thread::scope(|scope| {
                [0, 1, 2].map(|rank| scope.spawn(move || run(rank))).map(|it| it.join().unwrap())
            });
            for error in errors {
                let parts = [&format!("rank {rank_in_init} on "), "Some MPI", "it has no library"];
                assert!(parts.iter().all(|part| error.contains(part)), "{error}");
            }
            assert_eq!(dir.path().join("run").read_dir().unwrap().count(), 0);
        };
        thread::scope(|scope| {
            scope.spawn(|| job(0));
            scope.spawn(|| job(1));
        });
    }

    #[test]
    fn init_times_out_and_ignores_the_notice_of_an_earlier_start() {
        let dir = tempfile::tempdir().unwrap();
        let notices = Notices::beside(&dir.path().join("rendezvous"), 0);
        write(&notices.notice, "rank 1 cannot use MPI");
        let error = wait_in_init(&notices, 3 * PERIOD);
        assert!(error.contains("Some MPI did not start within 3.0 s"), "{error}");
    }
}
