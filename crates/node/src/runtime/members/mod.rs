//! The node's dealings with other members outside the chain: their addresses, the admission of
//! invitees and volunteers, and questions to the validators about this node's own key.

pub(super) mod admission;
pub(super) mod hosting;
pub(super) mod key_check;
pub(super) mod membership;
pub(super) mod poll;
