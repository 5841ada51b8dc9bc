//! The word-level tokenizer of the synthetic language, which restores spacing and capitalization.

use std::borrow::Cow;
use std::collections::BTreeMap;

/// The words of the language. A token is a place in this list.
#[derive(Clone, Debug, Default)]
pub struct Vocabulary {
    /// As inside a sentence: only names have a capital letter.
    words: Vec<String>,
    /// By word in small letters.
    tokens: BTreeMap<String, u32>,
}

impl Vocabulary {
    /// The token of a word, which is added if it is new.
    pub fn add(&mut self, word: &str) -> u32 {
        let next = self.words.len() as u32;
        let token = *self.tokens.entry(word.to_lowercase()).or_insert(next);
        if token == next {
            self.words.push(word.to_owned());
        }
        token
    }

    /// The number of words.
    pub fn len(&self) -> usize {
        self.words.len()
    }

    /// The token of a word, in capital or small letters. The word of an unused token is its number.
    pub fn token(&self, word: &str) -> Option<u32> {
        let unused = || word.strip_prefix('#')?.parse().ok().filter(|&t| t as usize >= self.len());
        self.tokens.get(&word.to_lowercase()).copied().or_else(unused)
    }

    /// The word of a token, as inside a sentence.
    pub fn word(&self, token: u32) -> Cow<'_, str> {
        match self.words.get(token as usize) {
            Some(word) => Cow::Borrowed(word),
            None => Cow::Owned(format!("#{token}")),
        }
    }

    /// The text of `tokens`. The first word has a capital letter.
    pub fn decode(&self, tokens: &[u32]) -> String {
        let mut text = String::new();
        for &token in tokens {
            let word = self.word(token);
            let mut letters = word.chars();
            let first = letters.next();
            let first =
                if begins_sentence(&text) { first.map(|c| c.to_ascii_uppercase()) } else { first };
            if !(text.is_empty() || text.ends_with(OPENS) || word.starts_with(CLOSES)) {
                text.push(' ');
            }
            text.extend(first);
            text.push_str(letters.as_str());
        }
        text
    }
}

/// Whether a word after `text` has a capital letter.
fn begins_sentence(text: &str) -> bool {
    let inside = text.strip_suffix('”').unwrap_or(text);
    text.is_empty() || text.ends_with(OPENS) || inside.ends_with(['.', '?', '!'])
}

/// The words, marks and holes of a text, in order. A mark is one character.
pub fn split(text: &str) -> Vec<&str> {
    let mut pieces = Vec::new();
    let mut rest = text;
    loop {
        rest = rest.trim_start_matches(|c: char| c.is_whitespace() && c != '\n');
        let Some(first) = rest.chars().next() else { return pieces };
        let after = &rest[first.len_utf8()..];
        let more = match first {
            '{' => after.find('}').map_or(after.len(), |end| end + 1),
            '<' => after.find('>').map_or(after.len(), |end| end + 1),
            _ if MARKS.contains(&first) => 0,
            _ => after
                .find(|c: char| c.is_whitespace() || c == '\'' || MARKS.contains(&c))
                .unwrap_or(after.len()),
        };
        let (piece, next) = rest.split_at(first.len_utf8() + more);
        pieces.push(piece);
        rest = next;
    }
}

/// No space after these.
const OPENS: [char; 2] = ['“', '\n'];
/// No space before these. `'` begins the ending `'s`.
const CLOSES: [char; 7] = ['.', ',', '?', '!', '”', '\'', '\n'];
/// Words end before these.
const MARKS: [char; 13] = ['.', ',', '?', '!', '“', '”', '"', '\n', '[', '|', ']', '{', '<'];
