//! What a user should know about a tokenizer's effect on their text.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Once};

use neuroshard_base::naming::named;

use super::Tokenizer;
use crate::DataError;

/// Receives the characters that a tokenizer drops. By default, it logs the first as a warning.
#[derive(Clone, Debug, Default)]
pub(super) struct DroppedText {
    /// If set, it keeps the lowest instead, which does not depend on the order of the threads.
    noted: Option<Arc<Noted>>,
}

#[derive(Debug)]
struct Noted {
    lowest: AtomicU32,
    /// The lowest character of which the vocabulary lacks a byte, and which carries meaning.
    lowest_lost: AtomicU32,
}

impl DroppedText {
    pub fn add(&self, character: char) {
        static WARNED: Once = Once::new();
        match &self.noted {
            Some(noted) => _ = noted.lowest.fetch_min(character.into(), Ordering::Relaxed),
            None => WARNED.call_once(|| tracing::warn!("{}", describe(character))),
        }
    }

    /// Notes characters of which the vocabulary lacks a byte. Real vocabularies lack only control
    /// characters and the planes without scripts, which a model never sees at inference either.
    pub fn add_lacking(&self, characters: impl Iterator<Item = char>) {
        let lost = characters.filter(|&it| !it.is_control() && it < '\u{40000}').min();
        if let (Some(noted), Some(lost)) = (&self.noted, lost) {
            noted.lowest_lost.fetch_min(lost.into(), Ordering::Relaxed);
        }
    }

    fn get(&self, field: impl Fn(&Noted) -> &AtomicU32) -> Option<char> {
        char::from_u32(field(self.noted.as_ref()?).load(Ordering::Relaxed))
    }
}

impl Tokenizer {
    /// Makes it and its clones keep the text that they drop for [`Self::warnings`].
    pub(crate) fn noting_dropped_text(self) -> Self {
        // No character is that large.
        let noted = Noted { lowest: u32::MAX.into(), lowest_lost: u32::MAX.into() };
        Self { dropped: DroppedText { noted: Some(noted.into()) }, ..self }
    }

    /// Fails if it has dropped more than control characters since `noting_dropped_text`.
    pub fn check_dropped_text(&self) -> Result<(), DataError> {
        let Some(lost) = self.dropped.get(|noted| &noted.lowest_lost) else { return Ok(()) };
        let reason = format!(
            "has no token for {lost:?}, so the model would never see that part of the text; \
             remove such characters, or use a tokenizer that covers all bytes"
        );
        Err(DataError::Tokenizer { path: "tokenizer.json".into(), reason })
    }

    /// Fails if it has a template in which no special token ends the assistant's turn.
    pub fn check_end_of_turn(&self) -> Result<(), DataError> {
        match &self.chat {
            Some((template, settings)) if settings["eot_token"].is_null() => {
                let remedy =
                    format!("or prepare the chats with {}", named("chat_template").with("chatml"));
                Err(template.error(None, format!("{NO_END_OF_TURN}, {remedy}")))
            }
            _ => Ok(()),
        }
    }

    /// The warnings about its template, and about the text that it has encoded.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.check_end_of_turn().is_err() {
            warnings.push(format!("in the chat template, {NO_END_OF_TURN}"));
        }
        warnings.extend(self.dropped.get(|noted| &noted.lowest).map(describe));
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

const NO_END_OF_TURN: &str = "no special token ends the assistant's turn, so a model cannot learn \
    to stop; write {{ eos_token }} after its message";
