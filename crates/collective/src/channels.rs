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
        if let Some(refused) = Request::invalid(to, self.size(), tag) {
            return refused;
        }
        // A rank that exits closes its mailbox at every other rank.
        if self.mailboxes[self.rank][to].is_closed() {
            return Request::completed(to, Err(Error::Lost { rank: to }));
        }
        self.mailboxes[to][self.rank].deliver(tag, bytes);
        // The bytes belong to the receiver now.
        Request::completed(to, Ok(Vec::new()))
    }

    fn receive(&self, from: usize, tag: u32, len: usize) -> Request {
        Request::invalid(from, self.size(), tag)
            .unwrap_or_else(|| self.mailboxes[self.rank][from].receive(tag, len))
    }

    fn abort(&self, code: i32) -> ! {
        std::process::exit(code)
    }
}

impl Drop for Channels {
    fn drop(&mut self) {
        for of_receiver in self.mailboxes.iter() {
            of_receiver[self.rank].close();
        }
    }
}

impl fmt::Debug for Channels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Channels({} of {})", self.rank, self.size())
    }
}
