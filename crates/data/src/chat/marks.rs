//! Carries annotations through a template, as marks between two Unicode noncharacters.
//!
//! The first character of each special token in a message is replaced by a mark. The template
//! cannot tell the difference, short of looking for that token, and afterwards the character is
//! restored and known to be plain text. Role markers count as special tokens; see
//! [`ChatTemplate::is_role_marker`].

use std::collections::BTreeSet;
use std::iter;
use std::ops::Range;

use serde_json::Value as Json;

use crate::tokenization::special_tokens::LocatedToken;
use crate::{ChatTemplate, DataError, Tokenizer};

/// The output of a template, with its marks resolved. All offsets are in bytes.
#[derive(Debug, Default)]
pub(super) struct Rendered {
    pub text: String,
    /// The offsets of escaped characters, ascending.
    plain: Vec<usize>,
    /// The contents of `{% generation %}` blocks.
    pub generated: Vec<Range<usize>>,
    /// The index and the offset of each message marked with [`message_end`].
    pub message_ends: Vec<(usize, usize)>,
}

impl Rendered {
    pub fn parse(marked: &str) -> Self {
        let mut parts = marked.split(OPEN);
        let mut parsed = Self { text: parts.next().unwrap_or_default().into(), ..Self::default() };
        let mut start = 0;
        for part in parts {
            let (mark, text) = part.split_once(CLOSE).unwrap_or(("", part));
            let at = parsed.text.len();
            if let Some(escaped) = mark.parse().ok().and_then(char::from_u32) {
                parsed.plain.push(at);
                parsed.text.push(escaped);
            } else if let Some(Ok(index)) = mark.strip_prefix('#').map(str::parse) {
                parsed.message_ends.push((index, at));
            } else if mark == "(" {
                start = at;
            } else if mark == ")" && start < at {
                parsed.generated.push(start..at);
            }
            parsed.text.push_str(text);
        }
        parsed
    }

    /// The first `cut` bytes of this text, followed by `other` from byte `resume` on.
    pub fn splice(mut self, cut: usize, other: &Self, resume: usize) -> Self {
        self.text.truncate(cut);
        self.text += &other.text[resume..];
        self.plain.retain(|&at| at < cut);
        let later = other.plain.iter().filter(|&&at| at >= resume);
        self.plain.extend(later.map(|at| at - resume + cut));
        Self { text: self.text, plain: self.plain, ..Self::default() }
    }

    /// The special tokens that the template itself wrote.
    pub fn special_tokens(
        &self,
        template: &ChatTemplate,
        tokenizer: &Tokenizer,
    ) -> Vec<LocatedToken> {
        tokenizer.special_tokens().find(&self.text, &self.plain, &|it| template.is_role_marker(it))
    }

    /// The tokens between which the text is plain: [`Self::special_tokens`], and the first
    /// character of each escaped role marker, since the tokenizer parses those that are whole.
    pub fn fixed_tokens(
        &self,
        template: &ChatTemplate,
        tokenizer: &Tokenizer,
    ) -> Result<Vec<LocatedToken>, DataError> {
        let mut tokens = self.special_tokens(template, tokenizer);
        for &at in &self.plain {
            let added = tokenizer.special_tokens().at_start(&self.text[at..]);
            if added.is_some_and(|it| !it.special && template.is_role_marker(&it.content)) {
                let end = at + self.text[at..].chars().next().map_or(0, char::len_utf8);
                let ranges = iter::once(at..end).chain(iter::repeat(end..end));
                tokens.extend(tokenizer.encode(&self.text[at..end])?.into_iter().zip(ranges));
            }
        }
        tokens.sort_by_key(|(_, range)| (range.start, range.end));
        Ok(tokens)
    }
}

/// Escapes the special tokens in untrusted text, and anything that would pass for a mark.
///
/// A template that edits or joins texts can assemble a special token from pieces. So with `tags`,
/// every character that could open one is escaped too, unless it begins one of these [`tags_in`]
/// the template, which may look for them.
pub(super) fn escape(
    template: &ChatTemplate,
    tokenizer: &Tokenizer,
    tags: Option<&BTreeSet<String>>,
    text: &str,
) -> String {
    let special = tokenizer.special_tokens();
    let mut escaped = String::with_capacity(text.len());
    let mut copied = 0;
    let first_of_open = OPEN.encode_utf8(&mut [0; 4]).as_bytes()[0];
    let is_suspect =
        |&(_, byte): &(usize, u8)| byte == first_of_open || special.is_first_byte(byte);
    for (at, _) in text.bytes().enumerate().filter(is_suspect) {
        let c = text[at..].chars().next().unwrap_or_default();
        let is_unknown =
            |tags: &BTreeSet<String>| tag(&text[at..]).is_none_or(|it| !tags.contains(it));
        let added = special.at_start(&text[at..]);
        if c == OPEN
            || added.is_some_and(|it| it.special || template.is_role_marker(&it.content))
            || special.is_opener(c) && tags.is_some_and(is_unknown)
        {
            escaped += &format!("{}{OPEN}{}{CLOSE}", &text[copied..at], u32::from(c));
            copied = at + c.len_utf8();
        }
    }
    escaped + &text[copied..]
}

/// The tags in a template's source, such as `</think>`.
pub(super) fn tags_in(source: &str) -> BTreeSet<&str> {
    source.char_indices().filter_map(|(at, _)| tag(&source[at..])).collect()
}

/// The short tag in angle or square brackets with which `text` begins.
fn tag(text: &str) -> Option<&str> {
    let length =
        text.strip_prefix(['<', '['])?.bytes().take(64).position(|b| b">]".contains(&b))?;
    Some(&text[..length + 2])
}

/// Applies `escape` to every key and string.
pub(super) fn escape_json(escape: &impl Fn(&str) -> String, value: &Json) -> Json {
    let inner = |value| escape_json(escape, value);
    // Some templates write a key as a tag, which would make `<|im_end|>` of `|im_end|`.
    let key = |key| match escape(key) {
        key if key.contains('|') => key.replace('|', &format!("{OPEN}{}{CLOSE}", u32::from('|'))),
        key => key,
    };
    match value {
        Json::String(string) => Json::String(escape(string)),
        Json::Array(items) => Json::Array(items.iter().map(inner).collect()),
        Json::Object(fields) => {
            Json::Object(fields.iter().map(|(k, v)| (key(k), inner(v))).collect())
        }
        other => other.clone(),
    }
}

/// Hides an ASCII tag from the template, with an empty mark inside it.
pub(super) fn hide_tag(text: &str, tag: &str) -> String {
    text.replace(tag, &format!("{}{OPEN}{CLOSE}{}", &tag[..1], &tag[1..]))
}

/// Marks the text of a `{% generation %}` block.
pub(super) fn generated(text: &str) -> String {
    format!("{OPEN}({CLOSE}{text}{OPEN}){CLOSE}")
}

/// Marks the end of message `index`, before any white space, which templates often trim.
pub(super) fn message_end(index: usize, content: &str) -> String {
    let (text, space) = content.split_at(content.trim_end().len());
    format!("{text}{OPEN}#{index}{CLOSE}{space}")
}

pub(super) const OPEN: char = '\u{fdd0}';
pub(super) const CLOSE: char = '\u{fdd1}';
