//! Reads tokens as letters, and hashes the n-grams of those.
//!
//! Only letters and digits count, in lower case. So wrapping, punctuation and the tokenizer have no
//! effect. An n-gram is the [`LETTERS`] letters before the end of a word. Documents and turns can
//! be shorter than that, so each is hashed as a whole too, and so is a short line or sentence.

use std::ops::Range;

use super::seen::{count, join};
use crate::{MASKED, Tokenizer, token_id};

/// The length of an n-gram: about nine words of English.
pub(super) const LETTERS: u64 = 40;

/// An n-gram, a short line or sentence, a document, or a turn of a chat with its prompt.
#[derive(Clone, Debug)]
pub(super) struct Ngram {
    pub hash: u64,
    pub kind: NgramKind,
    /// The positions of its tokens. Those of a turn begin with the answer.
    pub tokens: Range<u64>,
    /// The same, counted in letters.
    pub letters: Range<u64>,
}

impl Ngram {
    /// Whether it is a short line or sentence.
    pub fn is_clause(&self) -> bool {
        self.kind != NgramKind::Whole && self.letters.end - self.letters.start < LETTERS
    }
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
                _ => reader.end_clauses(),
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
    read_text(text, |ngram| hashes.push(ngram.hash));
    hashes
}

/// Whether n-grams that `is_trained` accepts have more than half of the letters of `text`, and more
/// than a stock phrase. The letters of those that `is_template` accepts do not count.
pub(crate) fn is_mostly_trained(
    text: &str,
    is_trained: &dyn Fn(u64) -> bool,
    is_template: &dyn Fn(u64) -> bool,
) -> bool {
    let (mut template, mut either) = (Vec::new(), Vec::new());
    let letters = read_text(text, |Ngram { hash, letters, .. }| {
        template.extend(is_template(hash).then(|| letters.clone()));
        either.extend((is_template(hash) || is_trained(hash)).then_some(letters));
    });
    let template = count(&join(template, 0));
    let trained = count(&join(either, 0)) - template;
    trained >= MIN_CLAUSE_LETTERS && 2 * trained > letters - template
}

/// Returns the number of letters.
fn read_text(text: &str, visit: impl FnMut(Ngram)) -> u64 {
    let mut reader = Reader::new(0, visit);
    reader.push_bytes(text.as_bytes());
    reader.end_clauses();
    reader.letters
}

/// What ends a clause. A text may have been wrapped anew, so each also counts without the other.
#[derive(Clone, Copy)]
enum Break {
    Line,
    Sentence,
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
    /// The letters up to the last [`Break`] of each kind.
    breaks: [u64; 2],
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
            breaks: [0; 2],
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
                self.push_separator(byte.into());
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
            self.push_separator(character);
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

    fn push_separator(&mut self, character: char) {
        self.end_word();
        match character {
            '\n' => self.end_clause(Break::Line),
            '.' | '?' | '!' | ':' | '。' | '？' | '！' => self.end_clause(Break::Sentence),
            _ => {}
        }
    }

    fn end_clauses(&mut self) {
        self.push_separator('\n');
        self.push_separator('.');
    }

    /// Visits the letters since the last break of this `kind`, and since any, if they are few.
    fn end_clause(&mut self, kind: Break) {
        let after_any = self.breaks[0].max(self.breaks[1]);
        let after_same = std::mem::replace(&mut self.breaks[kind as usize], self.letters);
        let starts = [Some(after_any).filter(|start| *start > after_same), Some(after_same)];
        for start in starts.into_iter().flatten() {
            if (MIN_CLAUSE_LETTERS..LETTERS).contains(&(self.letters - start)) {
                let letters = (start..self.letters).map(|it| self.recent[it as usize % RING].0);
                let add = |hash: u64, it: u32| hash.wrapping_add(it.into()).wrapping_mul(BASE);
                self.visit_from(start, letters.fold(0, add));
            }
        }
    }

    fn end_word(&mut self) {
        if std::mem::take(&mut self.is_in_word) && self.letters >= LETTERS {
            self.visit_from(self.letters - LETTERS, self.rolling);
        }
    }

    /// Visits the n-gram from the letter `start` to the last.
    fn visit_from(&mut self, start: u64, hash: u64) {
        let letters = start..self.letters;
        let position = |letter: u64| self.recent[letter as usize % RING].1;
        let tokens = position(letters.start)..position(letters.end - 1) + 1;
        let is_prompt = self.prompt_end > letters.start;
        let kind = if is_prompt { NgramKind::Prompt } else { NgramKind::Targets };
        (self.visit)(Ngram { hash, kind, tokens, letters });
    }

    fn end_whole(&mut self) {
        self.end_clauses();
        let Some((token, letter)) = self.targets_from.take() else { return };
        if self.whole != 0 {
            let hash = !std::mem::take(&mut self.whole);
            let tokens = token..self.position;
            let letters = letter..self.letters;
            (self.visit)(Ngram { hash, kind: NgramKind::Whole, tokens, letters });
        }
    }
}

/// About four words.
const MIN_CLAUSE_LETTERS: u64 = 16;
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
        assert!(ngrams_of_text(saved).ends_with(&ngrams_of_text(plain)));
        assert!(ngrams_of_text(&format!("Well: {plain}")).ends_with(&ngrams_of_text(plain)));
        assert_ne!(ngrams_of_text(plain), ngrams_of_text(&plain.replace("1775", "1776")));
    }

    #[test]
    fn text_without_spaces_has_an_ngram_for_each_character() {
        let text = "天地玄黄宇宙洪荒日月盈昃辰宿列张";
        assert_eq!(ngrams_of_text(text).len(), 3);
        assert_eq!(ngrams_of_text(&text.replace('日', "， 日")), ngrams_of_text(text));
    }

    #[test]
    fn a_short_sentence_is_found_on_a_line_of_its_own_and_across_two() {
        let trained = ngrams_of_text("So it began. The ship sailed\nat dawn. Nobody was there");
        let is_found = |text| is_mostly_trained(text, &|hash| trained.contains(&hash), &|_| false);
        assert!(is_found("Yes\nthe ship sailed at dawn\nno"));
        assert!(!is_found("the ship sailed at dusk") && !is_found("So it began."));
    }
}
