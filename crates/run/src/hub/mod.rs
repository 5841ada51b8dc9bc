//! Downloads models and datasets from the Hugging Face Hub, into the cache that Python's clients
//! use.
//!
//! Both are repositories (`repository.rs`), and differ only in which of their files are needed. Of
//! the jobs that share a cache, one downloads a file and the others wait. What has been downloaded
//! once needs neither a network nor write access again.

mod cache;
mod dataset;
mod download;
mod environment;
mod error;
mod history;
mod model;
mod name;
mod repository;
mod server;
mod splits;
#[cfg(test)]
mod tests;

pub use dataset::HubDataset;
pub use download::matches_checksum;
pub use environment::cache_dir;
pub use error::HubError;
pub use history::is_in_history;
pub use model::HubSnapshot;
pub use name::{HubName, RepositoryKind, as_path, is_like_path};
pub use splits::{DataFile, DatasetSplit};
