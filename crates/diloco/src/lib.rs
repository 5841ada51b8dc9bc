//! Training between clusters that do not trust each other.
//!
//! * [`member`]: a member's trainer process. [`spool`]: its interface to the node.
//! * [`outer`]: a cluster's spans, its updates, and the outer optimizer.
//! * [`codec`]: compression of updates and of the outer step, and their layout in slabs.
//! * [`aggregate`]: Byzantine-robust aggregation rules, and the drift limit.
//! * [`history`]: closed rounds, snapshots, coded steps and bundles; the replay that derives any
//!   slab of the outer state; Merkle openings of weights and tokens.
//! * [`dispute`]: training as a program of cells and operations, its trace, the bisection, and
//!   fraud proofs with their judge.
//! * [`genesis`]: the genesis file, and the federation's identity.
//! * [`simulate`]: many clusters in lockstep in one process, and attacks on updates.
//!
//! It opens no connection to another member and never holds a node's key. A trainer reaches its
//! node only through a directory, the [`spool`].

pub mod aggregate;
pub mod codec;
pub mod dispute;
pub mod genesis;
pub mod history;
pub mod member;
pub mod outer;
pub mod simulate;
pub mod spool;
