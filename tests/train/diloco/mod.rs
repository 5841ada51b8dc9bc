//! The outer loop on a tiny real model: against a plain reference, between clusters, and under
//! faults.

mod federation;
mod golden;
mod own_state;
mod ranks;
mod reference;
mod resume;
mod rounds;
mod trainer;
