//! Converts between text and a model's tokens, including incrementally during generation.

use neuroshard_base::crypto::Hash;

use crate::{DataError, SyntheticLanguage, Tokenizer};

/// Converts text to tokens and back.
#[derive(Debug)]
pub enum TextCodec {
    /// With the tokenizer of prepared data or of an imported model.
    Tokenizer(Box<Tokenizer>),
    /// In the synthetic language.
    Synthetic(Box<SyntheticLanguage>),
}

impl TextCodec {
    /// The tokens of a plain text: without BOS, and with special tokens spelled out.
    pub fn encode(&self, text: &str) -> Result<Vec<u32>, DataError> {
        match self {
            Self::Tokenizer(tokenizer) => tokenizer.encode(text),
            Self::Synthetic(language) => language.encode(text),
        }
    }

    /// The tokens of a prompt, like `tokenizer(text)` in transformers: BOS comes first if the
    /// tokenizer adds it, and special tokens in the text become those tokens.
    pub fn encode_prompt(&self, text: &str) -> Result<Vec<u32>, DataError> {
        match self.tokenizer() {
            Some(tokenizer) => Ok([tokenizer.bos(), &tokenizer.encode_special(text)?].concat()),
            None => self.encode(text),
        }
    }

    /// Like [`Self::encode_prompt`] for untrusted text, whose special tokens are spelled out.
    pub fn encode_plain_prompt(&self, text: &str) -> Result<Vec<u32>, DataError> {
        Ok([self.bos(), &self.encode(text)?].concat())
    }

    /// The tokens that begin every prompt: the BOS token, or none.
    pub fn bos(&self) -> &[u32] {
        self.tokenizer().map_or(&[], Tokenizer::bos)
    }

    /// The tokenizer, unless this is the synthetic language.
    pub fn tokenizer(&self) -> Option<&Tokenizer> {
        match self {
            Self::Tokenizer(tokenizer) => Some(tokenizer),
            Self::Synthetic(_) => None,
        }
    }

    /// The text of `tokens`.
    pub fn decode(&self, tokens: &[u32]) -> Result<String, DataError> {
        match self {
            Self::Tokenizer(tokenizer) => tokenizer.decode(tokens),
            Self::Synthetic(language) => Ok(language.decode(tokens)),
        }
    }

    /// The token that ends a document. A text without a prompt begins with it.
    pub fn eos_token(&self) -> u32 {
        match self {
            Self::Tokenizer(tokenizer) => tokenizer.end_of_text(),
            Self::Synthetic(_) => SyntheticLanguage::END,
        }
    }

    /// The identity of the conversion.
    pub fn hash(&self) -> Hash {
        match self {
            Self::Tokenizer(tokenizer) => tokenizer.hash(),
            Self::Synthetic(language) => language.hash(),
        }
    }
}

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
    pub fn new(codec: &TextCodec, prompt: &[u32]) -> Result<Self, DataError> {
        let recent = match prompt {
            [token] if *token == codec.eos_token() => Vec::new(),
            _ => prompt[prompt.len().saturating_sub(MAX_RECENT)..].to_vec(),
        };
        let certain = certain_part(codec, &recent, codec.decode(&recent)?);
        Ok(Self { recent, certain })
    }

    /// Adds a token. Returns the characters that it completes.
    pub fn push(&mut self, codec: &TextCodec, token: u32) -> Result<String, DataError> {
        self.recent.push(token);
        let now = codec.decode(&self.recent)?;
        let whole_len = now.len();
        let now = certain_part(codec, &self.recent, now);
        let is_whole = now.len() == whole_len;
        let Some(new) = now.strip_prefix(self.certain.as_str()).map(str::to_owned) else {
            return Ok(String::new());
        };
        self.certain = now;
        if is_whole && self.recent.len() > MAX_RECENT {
            self.recent.drain(..self.recent.len() - CONTEXT);
            self.certain = codec.decode(&self.recent)?;
        }
        Ok(new)
    }
}

/// The `text` of `tokens`, without the replacement characters for invalid or incomplete UTF-8 at
/// its end. Only the bytes distinguish those from a literal U+FFFD.
fn certain_part(codec: &TextCodec, tokens: &[u32], mut text: String) -> String {
    if text.ends_with(char::REPLACEMENT_CHARACTER)
        && let Some(tokenizer) = codec.tokenizer()
    {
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
    fn check(codec: &TextCodec, tokens: &[u32], starts: &[usize]) {
        for &start in starts {
            let (prompt, rest) = tokens.split_at(start);
            let mut stream = TextStream::new(codec, prompt).unwrap();
            let parts = rest.iter().map(|&token| stream.push(codec, token).unwrap());
            let whole = codec.decode(prompt).unwrap() + &parts.collect::<String>();
            assert_eq!(whole, codec.decode(tokens).unwrap(), "{start}");
        }
    }

    #[test]
    fn streaming_decode_matches_full_decode() {
        let language = SyntheticLanguage::new(4096, 1).unwrap();
        let mut tokens = vec![0; 1000];
        language.sequence(3, &mut tokens);
        check(&TextCodec::Synthetic(Box::new(language)), &tokens, &[0, 1, 2, 100]);

        // A token for each byte, so every other character comes in parts.
        let pieces = [String::new()].into_iter();
        let path = std::path::Path::new("tokenizer.json");
        let tokenizer = Tokenizer::train(path, 257, pieces, 1, || ()).unwrap();
        let codec = TextCodec::Tokenizer(Box::new(tokenizer));
        let text = "é日本 😀, it's \u{fffd} 12!\n".repeat(40);
        check(&codec, &codec.encode(&text).unwrap(), &[0, 2, 8, 30]);
        // A prompt or a completion may end with a literal replacement character.
        check(&codec, &codec.encode("a\u{fffd}b\u{fffd}").unwrap(), &[0, 4]);
    }
}
