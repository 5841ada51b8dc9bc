//! Decodes text token by token, during generation.

use crate::{DataError, Tokenizer};

/// The text that a model writes after a prompt, token by token.
#[derive(Clone, Debug)]
pub struct TextStream {
    /// The last tokens. What a token adds to the text may depend on a few tokens before it.
    recent: Vec<u32>,
    /// The text of `recent`, without a trailing incomplete character.
    certain: String,
}

impl TextStream {
    /// Begins after the tokens of a prompt. If this is only the end of another document, a new text
    /// begins.
    pub fn new(tokenizer: &Tokenizer, prompt: &[u32]) -> Result<Self, DataError> {
        let recent = match prompt {
            [token] if *token == tokenizer.end_of_text() => Vec::new(),
            _ => prompt[prompt.len().saturating_sub(MAX_RECENT)..].to_vec(),
        };
        let certain = certain_part(tokenizer, &recent, tokenizer.decode(&recent)?);
        Ok(Self { recent, certain })
    }

    /// Adds a token. Returns the characters that it completes.
    pub fn push(&mut self, tokenizer: &Tokenizer, token: u32) -> Result<String, DataError> {
        self.recent.push(token);
        let now = tokenizer.decode(&self.recent)?;
        let whole_len = now.len();
        let now = certain_part(tokenizer, &self.recent, now);
        let is_whole = now.len() == whole_len;
        let Some(new) = now.strip_prefix(self.certain.as_str()).map(str::to_owned) else {
            return Ok(String::new());
        };
        self.certain = now;
        if is_whole && self.recent.len() > MAX_RECENT {
            self.recent.drain(..self.recent.len() - CONTEXT);
            self.certain = tokenizer.decode(&self.recent)?;
        }
        Ok(new)
    }
}

/// The `text` of `tokens`, without the replacement characters for invalid or incomplete UTF-8 at
/// its end. Only the bytes distinguish those from a literal U+FFFD.
fn certain_part(tokenizer: &Tokenizer, tokens: &[u32], mut text: String) -> String {
    if text.ends_with(char::REPLACEMENT_CHARACTER) {
        let bytes: Vec<_> = tokens.iter().flat_map(|&token| tokenizer.token_bytes(token)).collect();
        let mut replaced = 0;
        for chunk in bytes.utf8_chunks() {
            if !chunk.valid().is_empty() {
                replaced = 0;
            }
            replaced += usize::from(!chunk.invalid().is_empty());
        }
        while replaced > 0 && text.ends_with(char::REPLACEMENT_CHARACTER) {
            text.pop();
            replaced -= 1;
        }
    }
    text
}

/// Older tokens are dropped, so the time per token does not grow with the text.
const MAX_RECENT: usize = 64;
/// More than the text of a token depends on.
const CONTEXT: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that streaming gives the same text as decoding all tokens at once.
    fn check(tokenizer: &Tokenizer, tokens: &[u32], starts: &[usize]) {
        for &start in starts {
            let (prompt, rest) = tokens.split_at(start);
            let mut stream = TextStream::new(tokenizer, prompt).unwrap();
            let parts = rest.iter().map(|&token| stream.push(tokenizer, token).unwrap());
            let whole = tokenizer.decode(prompt).unwrap() + &parts.collect::<String>();
            assert_eq!(whole, tokenizer.decode(tokens).unwrap(), "{start}");
        }
    }

    #[test]
    fn streaming_decode_matches_full_decode() {
        // A token for each byte, so every other character comes in parts.
        let tokenizer = Tokenizer::learn("", 257);
        let text = "é日本 😀, it's \u{fffd} 12!\n".repeat(40);
        check(&tokenizer, &tokenizer.encode(&text).unwrap(), &[0, 2, 8, 30]);
        // A prompt or a completion may end with a literal replacement character.
        check(&tokenizer, &tokenizer.encode("a\u{fffd}b\u{fffd}").unwrap(), &[0, 4]);
    }
}
