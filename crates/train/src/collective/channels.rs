//! A link between threads of one process. Each rank has a mailbox.

use std::fmt;
use std::sync::Arc;

use super::mailbox::Mailbox;
use super::{Error, Link, Request};

/// Links for `ranks` ranks in one process, in rank order. If a rank drops its link, the other ranks
/// get [`Error::Lost`].
pub fn thread_links(ranks: usize) -> Vec<Arc<dyn Link>> {
    let of_rank = |_| (0..ranks).map(Mailbox::new).collect();
    let mailboxes: Arc<Vec<Vec<_>>> = Arc::new((0..ranks).map(of_rank).collect());
    (0..ranks)
        .map(|rank| Arc::new(Channels { rank, mailboxes: mailboxes.clone() }) as Arc<dyn Link>)
        .collect()
}

/// The link of one rank.
struct Channels {
    rank: usize,
    /// By receiver, then by sender.
    mailboxes: Arc<Vec<Vec<Mailbox>>>,
}

impl Channels {
    fn check_rank(&self, rank: usize) -> Result<(), Error> {
        let ranks = self.mailboxes.len();
        let what = || format!("there is no rank {rank} among {ranks}");
        if rank < ranks { Ok(()) } else { Err(Error::Group { what: what() }) }
    }
}

impl Link for Channels {
    fn rank(&self) -> usize {
        self.rank
    }

    fn size(&self) -> usize {
        self.mailboxes.len()
    }

    fn describe(&self) -> String {
        "threads of one process".into()
    }

    fn send(&self, to: usize, tag: u32, bytes: Vec<u8>) -> Request {
        if let Err(error) = self.check_rank(to) {
            return Request::completed(to, Err(error));
        }
        // A rank that ends closes its mailbox at every other rank.
        if self.mailboxes[self.rank][to].is_closed() {
            return Request::completed(to, Err(Error::Lost { rank: to }));
        }
        self.mailboxes[to][self.rank].deliver(tag, bytes);
        // The bytes belong to the receiver now.
        Request::completed(to, Ok(Vec::new()))
    }

    fn receive(&self, from: usize, tag: u32, len: usize) -> Request {
        match self.check_rank(from) {
            Ok(()) => self.mailboxes[self.rank][from].receive(tag, len),
            Err(error) => Request::completed(from, Err(error)),
        }
    }

    fn abort(&self, code: i32) -> ! {
        std::process::exit(code)
    }
}

impl Drop for Channels {
    fn drop(&mut self) {
        self.mailboxes.iter().for_each(|of_receiver| of_receiver[self.rank].close());
    }
}

impl fmt::Debug for Channels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Channels({} of {})", self.rank, self.size())
    }
}
