//! The text that a template adds to an answer, such as an empty block of reasoning. It counts in
//! the loss, but it is not the record's, and so has no bytes in a score.

use super::{Chat, ChatMessage, ChatTemplate};
use crate::{MASKED, Tokenizer, token_id};

/// For each kind of answer, the pieces before, between and after its texts.
#[derive(Clone, Debug, Default)]
pub struct AnswerMarkup {
    kinds: Vec<Vec<String>>,
}

impl AnswerMarkup {
    /// Renders an answer with reasoning and one without. A kind that `template` rejects is in no
    /// dataset either.
    pub fn new(template: &ChatTemplate, tokenizer: &Tokenizer) -> Self {
        let probe = |reasoning: &str| {
            let answer = ChatMessage::new("assistant", PROBE);
            let answer = ChatMessage { reasoning: reasoning.into(), is_trained: true, ..answer };
            let messages = vec![ChatMessage::new("user", "Why?"), answer];
            let chat = Chat { messages, ..Chat::default() };
            let tokens = template.examples(tokenizer, &chat, MAX_TOKENS).ok()?.sequences.pop()?;
            let text = String::from_utf8(bytes_of(tokenizer, &tokens)).ok()?;
            text.contains(PROBE).then(|| text.split(PROBE).map(str::to_owned).collect())
        };
        Self { kinds: ["", PROBE].into_iter().filter_map(probe).collect() }
    }

    /// The bytes of the records' own text among the targets of `tokens`.
    pub fn text_bytes(&self, tokenizer: &Tokenizer, tokens: &[u32]) -> u64 {
        if self.kinds.iter().flatten().all(String::is_empty) {
            return tokenizer.text_bytes(tokens);
        }
        let own_bytes = |answer: &[u32]| {
            let bytes = bytes_of(tokenizer, answer);
            let text = String::from_utf8_lossy(&bytes);
            let added = self.kinds.iter().map(|pieces| added_bytes(pieces, &text)).max();
            bytes.len().saturating_sub(added.unwrap_or(0)) as u64
        };
        tokens.split(|token| token & MASKED != 0).map(own_bytes).sum()
    }
}

/// How much of `text` are these `pieces`, in their order.
fn added_bytes(pieces: &[String], text: &str) -> usize {
    let [first, between @ .., last] = pieces else { return 0 };
    let mut rest = text.strip_prefix(first).unwrap_or(text);
    rest = rest.strip_suffix(last).unwrap_or(rest);
    let mut added = text.len() - rest.len();
    for piece in between {
        if let Some((_, after)) = rest.split_once(piece) {
            added += piece.len();
            rest = after;
        }
    }
    added
}

fn bytes_of(tokenizer: &Tokenizer, tokens: &[u32]) -> Vec<u8> {
    let targets = tokens.iter().filter(|token| *token & MASKED == 0).map(|token| token_id(*token));
    let text = targets.filter(|token| tokenizer.is_text(*token));
    text.flat_map(|token| tokenizer.token_bytes(token)).collect()
}

const PROBE: &str = "Zqxjv";
const MAX_TOKENS: usize = 1 << 16;
