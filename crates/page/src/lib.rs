//! The web page of a run: whether it learns, whether it can be trusted, and what its owner must do.
//!
//! A plain run, a member, a volunteer and a host's public site each describe themselves as a
//! [`Page`], and [`Page::render`] turns that into one self-contained HTML document. This crate reads
//! no files and knows nothing about federations. It treats every string as hostile.

mod fact;
mod learning;
mod page;
mod picture;
mod policy;
mod sample_log;

pub use fact::{Fact, Severity};
pub use page::{Answer, Block, Fraud, Link, Page, Progress, Refresh, Sample, Section, Table};
pub use picture::{Picture, PictureRow, RoundCell};
pub use policy::content_security_policy;
pub use sample_log::SampleLog;
