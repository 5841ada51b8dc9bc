//! The corpora of a federation, as its members name, prepare and see them.
//!
//! `request` reads what a command says about each corpus, and `prepared` tokenizes it. `facts`
//! takes its default name, size and license from its files, and `listing` describes it to the
//! members. `trust` says what they accept with a private one.

mod facts;
mod listing;
mod prepared;
mod request;
mod trust;

pub(crate) use facts::{CorpusFacts, unused_name};
pub use listing::ListedCorpus;
pub use prepared::{DatasetEvent, prepare_private_text};
pub(crate) use prepared::{DatasetObserver, PreparedText};
pub use request::CorpusLabels;
pub(crate) use request::{RequestedCorpus, parse_weight};
pub use trust::private_trust;
