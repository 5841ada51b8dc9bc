//! The key of a chat, which all records of one conversation share.
//!
//! A log with a record per turn repeats the start of the conversation in each, so the key is the
//! hash of the messages up to the first question. Unrelated chats often begin with the same
//! greeting, so that does not count as a question.

use neuroshard_base::crypto::{Domain, Hasher};

use super::threshold::key_from_hash;
use crate::Chat;

/// What the choice of held-out chats knows of a record. It does not depend on any tokenizer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Conversation {
    pub key: u64,
    /// The bytes of the record's messages.
    pub bytes: u64,
}

impl Conversation {
    pub fn new(chat: &Chat) -> Self {
        let mut opening = Hasher::new(Domain::Document);
        let mut bytes = 0;
        let mut is_greeted = false;
        let mut is_open = true;
        for message in &chat.messages {
            let text = message.content_with_calls();
            bytes += text.len() as u64;
            if !is_open {
                continue;
            }
            for field in [&message.role, &text] {
                opening.update(&(field.len() as u64).to_le_bytes()).update(field.as_bytes());
            }
            if message.role == "user" {
                is_greeted = true;
                is_open = is_greeting(&text);
            } else if is_greeted {
                is_open = text.len() <= MAX_REPLY_BYTES;
            }
        }
        Self { key: key_from_hash(&opening.finish()), bytes }
    }
}

/// Whether a user's message is as short as "Hi", "Hello there!" or "/start".
fn is_greeting(text: &str) -> bool {
    text.len() <= MAX_GREETING_BYTES
        && text.split_ascii_whitespace().count() <= 2
        && !text.bytes().any(|byte| byte.is_ascii_digit())
}

const MAX_GREETING_BYTES: usize = 16;
/// A longer reply is more than a greeting in return.
const MAX_REPLY_BYTES: usize = 128;
