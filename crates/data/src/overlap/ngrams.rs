//! Reads tokens as letters, and hashes the n-grams of those.
//!
//! Only letters and digits count, in lower case. So wrapping, punctuation and the tokenizer have no
//! effect. An n-gram is the [`LETTERS`] letters before the end of a word. Documents and turns can
//! be shorter than that, so each is hashed as a whole too.

use std::ops::Range;

use crate::{MASKED, Tokenizer, token_id};

/// The length of an n-gram: about nine words of English.
pub(super) const LETTERS: u64 = 40;

/// An n-gram, a document, or a turn of a chat with its prompt.
#[derive(Clone, Debug)]
pub(super) struct Ngram {
    pub hash: u64,
    pub kind: NgramKind,
    /// The positions of its tokens. Those of a turn begin with the answer.
    pub tokens: Range<u64>,
    /// The same, counted in letters.
    pub letters: Range<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NgramKind {
    /// All its tokens count in the loss.
    Targets,
    /// Some are of a prompt.
    Prompt,
    /// A document or a turn.
    Whole,
}

/// The text of each token. A special token has none.
#[derive(Debug)]
pub(super) struct Spelling {
    bytes: Vec<u8>,
    starts: Vec<usize>,
    end_of_text: u32,
}

impl Spelling {
    pub fn new(tokenizer: &Tokenizer) -> Self {
        let mut bytes = Vec::new();
        let mut starts = vec![0];
        for token in 0..tokenizer.vocab_size() as u32 {
            if tokenizer.is_text(token) {
                bytes.extend(tokenizer.token_bytes(token));
            }
            starts.push(bytes.len());
        }
        Self { bytes, starts, end_of_text: tokenizer.end_of_text() }
    }

    /// Visits the n-grams of `tokens`, which have their flags. The first is at position `start`.
    pub fn read(&self, start: u64, tokens: &[u32], visit: impl FnMut(Ngram)) {
        let mut reader = Reader::new(start, visit);
        for &token in tokens {
            let id = token_id(token);
            reader.begin_token(token & MASKED == 0);
            match self.starts.get(id as usize..id as usize + 2) {
                Some(&[first, end]) if first < end => reader.push_bytes(&self.bytes[first..end]),
                _ => reader.end_word(),
            }
            reader.position += 1;
            if id == self.end_of_text && token & MASKED == 0 {
                reader.end_whole();
            }
        }
        reader.end_whole();
    }
}

/// The hashes of the n-grams of `text`.
pub(crate) fn ngrams_of_text(text: &str) -> Vec<u64> {
    let mut hashes = Vec::new();
    let mut reader = Reader::new(0, |ngram: Ngram| hashes.push(ngram.hash));
    reader.push_bytes(text.as_bytes());
    reader.end_word();
    hashes
}

struct Reader<F> {
    visit: F,
    /// Of the current token.
    position: u64,
    letters: u64,
    /// The last letters, each with the position of its token.
    recent: [(u32, u64); RING],
    /// A polynomial over the last [`LETTERS`] letters, and one over all since the last whole.
    rolling: u64,
    whole: u64,
    is_in_word: bool,
    /// The bits of an unfinished UTF-8 character, and how many bytes it lacks.
    partial: (u32, u32),
    /// The token and the letter with which the current targets began.
    targets_from: Option<(u64, u64)>,
    /// The letters up to the last of a prompt.
    prompt_end: u64,
}

impl<F: FnMut(Ngram)> Reader<F> {
    fn new(position: u64, visit: F) -> Self {
        Self {
            visit,
            position,
            letters: 0,
            recent: [(0, 0); RING],
            rolling: 0,
            whole: 0,
            is_in_word: false,
            partial: (0, 0),
            targets_from: None,
            prompt_end: 0,
        }
    }

    fn begin_token(&mut self, is_target: bool) {
        match (is_target, self.targets_from) {
            (true, None) => self.targets_from = Some((self.position, self.letters)),
            (false, Some(_)) => self.end_whole(),
            _ => {}
        }
    }

    fn push_bytes(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            if byte.is_ascii_alphanumeric() {
                self.push_letter(byte.to_ascii_lowercase().into());
            } else if byte.is_ascii() {
                self.end_word();
            } else if let Some(character) = self.decode(byte) {
                self.push_character(character);
            }
        }
    }

    /// A token may end within a character.
    fn decode(&mut self, byte: u8) -> Option<char> {
        let (bits, missing) = self.partial;
        self.partial = match byte.leading_ones() {
            1 => (bits << 6 | u32::from(byte & 0x3f), missing.checked_sub(1)?),
            length => (u32::from(byte) & 0xff >> length, length - 1),
        };
        char::from_u32(self.partial.0).filter(|_| self.partial.1 == 0)
    }

    fn push_character(&mut self, character: char) {
        if !character.is_alphanumeric() {
            self.end_word();
        } else if character < FIRST_SYLLABLE {
            character.to_lowercase().take(1).for_each(|lower| self.push_letter(lower.into()));
        } else {
            // It says about as much as a short word, and no space need follow it.
            (0..3).for_each(|_| self.push_letter(character.into()));
            self.end_word();
        }
    }

    fn push_letter(&mut self, letter: u32) {
        let oldest = self.recent[self.letters.wrapping_sub(LETTERS) as usize % RING].0;
        self.recent[self.letters as usize % RING] = (letter, self.position);
        let without = self.rolling.wrapping_sub(u64::from(oldest).wrapping_mul(OLDEST_FACTOR));
        self.rolling = without.wrapping_add(letter.into()).wrapping_mul(BASE);
        self.whole = self.whole.wrapping_add(letter.into()).wrapping_mul(BASE);
        self.letters += 1;
        self.is_in_word = true;
        if self.targets_from.is_none() {
            self.prompt_end = self.letters;
        }
    }

    fn end_word(&mut self) {
        if !std::mem::take(&mut self.is_in_word) || self.letters < LETTERS {
            return;
        }
        let letters = self.letters - LETTERS..self.letters;
        let position = |letter: u64| self.recent[letter as usize % RING].1;
        let tokens = position(letters.start)..position(letters.end - 1) + 1;
        let is_prompt = self.prompt_end > letters.start;
        let kind = if is_prompt { NgramKind::Prompt } else { NgramKind::Targets };
        (self.visit)(Ngram { hash: self.rolling, kind, tokens, letters });
    }

    fn end_whole(&mut self) {
        self.end_word();
        let Some((token, letter)) = self.targets_from.take() else { return };
        if self.whole != 0 {
            let hash = !std::mem::take(&mut self.whole);
            let tokens = token..self.position;
            let letters = letter..self.letters;
            (self.visit)(Ngram { hash, kind: NgramKind::Whole, tokens, letters });
        }
    }
}

const RING: usize = 64;
const BASE: u64 = 0x9e37_79b9_7f4a_7c15;
const OLDEST_FACTOR: u64 = BASE.wrapping_pow(LETTERS as u32);
/// Chinese, Japanese and Korean begin here.
const FIRST_SYLLABLE: char = '\u{2e80}';

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_letters_and_digits_count() {
        let plain = "It was the best of times, it's 1775 and the worst of times in Zürich too";
        let saved =
            "“IT was the best\r\nof times — it’s 1775; and the worst of times in ZÜRICH too”";
        assert_eq!(ngrams_of_text(plain).len(), 4);
        assert_eq!(ngrams_of_text(plain), ngrams_of_text(saved));
        assert!(ngrams_of_text(&format!("Well: {plain}")).ends_with(&ngrams_of_text(plain)));
        assert_ne!(ngrams_of_text(plain), ngrams_of_text(&plain.replace("1775", "1776")));
    }

    #[test]
    fn text_without_spaces_has_an_ngram_for_each_character() {
        let text = "天地玄黄宇宙洪荒日月盈昃辰宿列张";
        assert_eq!(ngrams_of_text(text).len(), 3);
        assert_eq!(ngrams_of_text(&text.replace('日', "，\n日")), ngrams_of_text(text));
    }
}
