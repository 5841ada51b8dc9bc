//! From a request to a trained model: what every command needs, on one machine or on a cluster.
//!
//! * [`config`]: config and genesis files, their defaults and their reference.
//! * [`job`]: resolves a request, prepares its data, trains it, and opens stored models.
//! * [`hub`]: models and datasets on the Hugging Face Hub.
//! * [`progress`]: reports of slow preparations.
//!
//! It prints nothing, names no flag, and imports no leaf. The cargo feature `federation` adds only
//! what the types of a job must hold: the errors of a federation, its genesis file, and the reader
//! of a member's model.

// Helpers that only the federation calls are unused without it. The default build checks them all.
#![cfg_attr(not(feature = "federation"), allow(dead_code, unused_imports))]

pub mod config;
pub mod hub;
pub mod job;
pub mod progress;
