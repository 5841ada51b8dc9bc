//! What a user should know about a tokenizer's effect on their text.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Once};

use super::Tokenizer;

/// Receives the characters that a tokenizer drops. By default, it logs the first as a warning.
#[derive(Clone, Debug, Default)]
pub(super) struct DroppedText {
    /// If set, it keeps the lowest instead, which does not depend on the order of the threads.
    lowest: Option<Arc<AtomicU32>>,
}

impl DroppedText {
    pub fn add(&self, character: char) {
        static WARNED: Once = Once::new();
        match &self.lowest {
            Some(lowest) => _ = lowest.fetch_min(character.into(), Ordering::Relaxed),
            None => WARNED.call_once(|| tracing::warn!("{}", describe(character))),
        }
    }
}

impl Tokenizer {
    /// Makes it and its clones keep the text that they drop for [`Self::warnings`].
    pub(crate) fn noting_dropped_text(self) -> Self {
        // No character is that large.
        Self { dropped: DroppedText { lowest: Some(Arc::new(u32::MAX.into())) }, ..self }
    }

    /// The warnings about its template, and about the text that it has encoded.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.chat.as_ref().is_some_and(|(_, settings)| settings["eot_token"].is_null()) {
            warnings.push(
                "in the chat template, no special token ends the assistant's turn, so a model \
                 cannot learn to stop; write {{ eos_token }} after its message"
                    .to_owned(),
            );
        }
        let lowest = self.dropped.lowest.as_ref().map(|lowest| lowest.load(Ordering::Relaxed));
        warnings.extend(lowest.and_then(char::from_u32).map(describe));
        warnings
    }
}

/// It quotes only one character, because the text may be private.
fn describe(character: char) -> String {
    format!(
        "the tokenizer drops or replaces parts of the text, as it does in transformers, such as \
         {character:?}; if they matter, use a tokenizer that covers all bytes"
    )
}
