//! The outer loop on a tiny real model: against a plain reference, between clusters, and on any
//! ranks.

mod federation;
mod golden;
mod gpu;
mod ranks;
mod reference;
mod restart;
mod rounds;
mod trainer;
