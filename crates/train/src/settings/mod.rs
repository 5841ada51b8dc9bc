//! From the tables of a config file to a validated plan, and the hash that identifies a job.

pub(crate) mod config;
pub(crate) mod facts;
pub(crate) mod identity;
pub(crate) mod plan;
pub(crate) mod setup;
