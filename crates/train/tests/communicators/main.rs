//! The contract of `Communicator`, over threads and over sockets. The `collective` tests run the
//! same cases between processes.

#[path = "../support/communicator_cases.rs"]
mod cases;
#[path = "../support/link_cases.rs"]
mod link_cases;
mod socket;
mod strangers;
mod threads;
