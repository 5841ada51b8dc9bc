//! A panic on any thread ends the whole job.
//!
//! Without this, the other ranks would wait for the rank that panicked; with MPI, even in its own
//! MPI_Finalize.

use std::panic;
use std::sync::{Arc, Weak};

use super::Link;

/// From now on, while `link` exists, a panic is printed as usual and then ends all ranks with
/// [`PANIC_EXIT_CODE`].
pub fn abort_on_panic(link: &Arc<dyn Link>) {
    let link: Weak<dyn Link> = Arc::downgrade(link);
    let before = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        before(info);
        if let Some(link) = link.upgrade() {
            link.abort(PANIC_EXIT_CODE);
        }
    }));
}

/// The exit code after a panic, as Rust itself uses it.
pub const PANIC_EXIT_CODE: i32 = 101;
