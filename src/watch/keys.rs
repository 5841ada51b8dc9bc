//! Reads key presses, and detects when the terminal hangs up.
//!
//! This avoids crossterm's reader, which spins forever at 100% CPU after a hangup.

use std::io;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

/// An event from the terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Input {
    /// Nothing that matters.
    None,
    /// A key that quits.
    End,
    /// The terminal is gone: closed, hung up, or at its end.
    Gone,
}

/// Waits for a key, for at most `timeout`.
pub(super) fn wait(timeout: Duration) -> io::Result<Input> {
    let stdin = io::stdin();
    let mut fds = [PollFd::new(&stdin, PollFlags::IN)];
    let timeout = Timespec { tv_sec: 0, tv_nsec: i64::from(timeout.subsec_nanos()) };
    match poll(&mut fds, Some(&timeout)) {
        Ok(0) | Err(Errno::INTR) => return Ok(Input::None),
        Ok(_) => {}
        Err(error) => return Err(error.into()),
    }
    if !fds[0].revents().contains(PollFlags::IN) {
        // Without anything to read there is only a hang-up or an error.
        return Ok(Input::Gone);
    }
    let mut bytes = [0; 256];
    match rustix::io::read(&stdin, &mut bytes) {
        Ok(0) | Err(Errno::IO) => Ok(Input::Gone),
        Ok(count) if is_end(&bytes[..count]) => Ok(Input::End),
        Ok(_) | Err(Errno::INTR | Errno::AGAIN) => Ok(Input::None),
        Err(error) => Err(error.into()),
    }
}

/// Whether the terminal is gone.
pub(super) fn is_gone() -> bool {
    matches!(wait(Duration::ZERO), Ok(Input::Gone) | Err(_))
}

/// Whether q, Esc or Ctrl-C is among the keys. Arrows and other keys send Esc and more at once.
fn is_end(keys: &[u8]) -> bool {
    match keys {
        [ESC] => true,
        [ESC, ..] => false,
        keys => keys.iter().any(|key| matches!(*key, b'q' | b'Q' | CTRL_C)),
    }
}

const ESC: u8 = 0x1b;
const CTRL_C: u8 = 3;

#[cfg(test)]
mod tests {
    use super::is_end;

    #[test]
    fn only_some_keys_end_the_picture() {
        for keys in [&b"q"[..], b"xQ", b"\x1b", b"\x03"] {
            assert!(is_end(keys), "{keys:?}");
        }
        for keys in [&b""[..], b"x", b"\x1b[A", b"\x1bOQ", b"\r"] {
            assert!(!is_end(keys), "{keys:?}");
        }
    }
}
