//! What a manifest records about the documents that were filtered out.

use serde::{Deserialize, Serialize};

/// A rule that removed documents.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FilterEntry {
    /// Such as `empty` or `exact-duplicate`.
    pub name: String,
    /// The version of the rule. A changed rule has a new number.
    pub version: u32,
    /// Number of documents that it removed.
    pub dropped: u64,
}

impl FilterEntry {
    /// Documents without text.
    pub(crate) const EMPTY: &str = "empty";
    /// Documents that equal an earlier one, or one in a validation or test file.
    pub(crate) const DUPLICATE: &str = "exact-duplicate";
    /// Records that cannot be read.
    pub(crate) const UNREADABLE: &str = "unreadable";
    /// Chats that have lost their ends.
    pub(crate) const TRUNCATED: &str = "ends of long chats";
    /// Removes nothing, but marks a dataset in which a chat can be several documents.
    pub(crate) const SPLIT_CHATS: &str = "chats split into several examples";

    pub(crate) fn new(name: &str, dropped: u64) -> Self {
        Self { name: name.into(), version: 1, dropped }
    }
}
