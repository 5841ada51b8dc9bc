//! One end-to-end case of each main system, with real processes and sockets.
//!
//! These are the tests of `scripts/test.sh`, so they need no root and no tools. They use only the
//! command line, which keeps this binary quick to compile. tests/cli and tests/federation go into
//! the details.

mod federation;
mod pool;
#[allow(dead_code, reason = "the tests of federations use the rest")]
#[path = "../support/program.rs"]
mod program;
mod serving;
mod training;
mod workspace;
