//! File and wire formats: golden files stay readable, and hostile ones are rejected.

mod architectures;
mod genesis;
mod hostile;
mod spool;
mod stored;
