//! Special tokens: finds them in a text, finds those that begin every text, and adds new ones.

use std::collections::{BTreeSet, HashSet};
use std::ops::Range;

use aho_corasick::{AhoCorasick, Anchored, BuildError, Input, MatchKind, StartKind};
use serde_json::Value;
use tokenizers::AddedToken;

use super::tokenizer::MAX_BOS_TOKENS;

/// A token, and the bytes of the text that it stands for.
pub(crate) type LocatedToken = (u32, Range<usize>);

/// Decides from its text whether an added token counts as special, although it is not marked so.
pub(crate) type AlsoSpecial<'a> = &'a dyn Fn(&str) -> bool;

/// Matches a tokenizer's special tokens by the rules of the `tokenizers` crate, which itself can
/// only parse all of them or none.
#[derive(Clone, Debug)]
pub(crate) struct SpecialTokens {
    /// Matches all added tokens, because an ordinary one may contain a special one.
    matcher: AhoCorasick,
    added: Vec<(u32, AddedToken)>,
    /// The punctuation with which added tokens begin, such as `<`.
    openers: BTreeSet<char>,
    /// Whether an added token begins with each byte.
    first_bytes: [bool; 256],
}

impl SpecialTokens {
    pub fn new(tokenizer: &tokenizers::Tokenizer) -> Result<Self, BuildError> {
        let added: Vec<_> = tokenizer.get_added_tokens_decoder().into_iter().collect();
        let texts = added.iter().map(|(_, token)| &token.content);
        let firsts = texts.clone().filter_map(|text| text.chars().next());
        let openers = firsts.filter(|c| !c.is_alphanumeric() && !c.is_whitespace()).collect();
        let mut first_bytes = [false; 256];
        for byte in texts.clone().filter_map(|text| text.bytes().next()) {
            first_bytes[usize::from(byte)] = true;
        }
        let mut builder = AhoCorasick::builder();
        builder.match_kind(MatchKind::LeftmostLongest).start_kind(StartKind::Both);
        Ok(Self { matcher: builder.build(texts)?, added, openers, first_bytes })
    }

    /// Whether `token` is one of them.
    pub fn contains(&self, token: u32) -> bool {
        self.added.iter().any(|(id, added)| *id == token && added.special)
    }

    /// Whether an added token begins with `byte`.
    #[inline]
    pub fn is_first_byte(&self, byte: u8) -> bool {
        self.first_bytes[usize::from(byte)]
    }

    /// The longest added token with which `text` begins.
    pub fn at_start(&self, text: &str) -> Option<&AddedToken> {
        let found = self.matcher.find(Input::new(text).anchored(Anchored::Yes))?;
        Some(&self.added[found.pattern()].1)
    }

    /// Whether `c` is punctuation that can begin an added token.
    pub fn is_opener(&self, c: char) -> bool {
        self.openers.contains(&c)
    }

    /// The special tokens in `text`, with the white space that they absorb. A token that contains
    /// one of the ascending offsets `plain` is left as text.
    pub fn find(&self, text: &str, plain: &[usize], also: AlsoSpecial<'_>) -> Vec<LocatedToken> {
        let is_word = |c: char| c.is_alphanumeric() || c == '_';
        let mut ranges: Vec<LocatedToken> = Vec::new();
        for found in self.matcher.find_iter(text) {
            let (id, token) = &self.added[found.pattern()];
            let before = &text[..found.start()];
            let after = &text[found.end()..];
            let next_plain = plain.get(plain.partition_point(|&at| at < found.start()));
            let is_plain = next_plain.is_some_and(|&at| at < found.end())
                || token.single_word && (before.ends_with(is_word) || after.starts_with(is_word));
            let previous_end = ranges.last().map_or(0, |(_, range)| range.end);
            if !(token.special || also(&token.content)) || is_plain || found.start() < previous_end
            {
                continue;
            }
            let start = if token.lstrip { before.trim_end() } else { before }.len();
            let end = text.len() - if token.rstrip { after.trim_start() } else { after }.len();
            ranges.push((*id, start.max(previous_end)..end));
        }
        ranges
    }
}

/// The tokens that the `post_processor` of a `tokenizer.json` puts before a text: BOS, or none.
pub(crate) fn leading_tokens(processor: &Value) -> Vec<u32> {
    fn list(value: &Value) -> std::slice::Iter<'_, Value> {
        value.as_array().map_or(&[][..], Vec::as_slice).iter()
    }
    let id = |value: &Value| u32::try_from(value.as_u64()?).ok();
    match processor["type"].as_str() {
        Some("Sequence") => list(&processor["processors"]).rev().flat_map(leading_tokens).collect(),
        Some("TemplateProcessing") => list(&processor["single"])
            .map_while(|piece| Some(piece["SpecialToken"]["id"].as_str()?.to_owned()))
            // Every piece may name the same long list. One token too many gets it rejected.
            .flat_map(|name| {
                list(&processor["special_tokens"][name]["ids"]).take(MAX_BOS_TOKENS + 1)
            })
            .filter_map(id)
            .collect(),
        _ => list(&processor["cls"]).filter_map(id).collect(),
    }
}

/// Edits a `tokenizer.json` so that the special tokens `new` take the place of its reserved tokens,
/// except those that are `in_use`. Returns those for which no reserved token was left.
pub(crate) fn replace_reserved<'a>(
    json: &mut Value,
    new: &'a [&'a String],
    in_use: &[String],
) -> Option<&'a [&'a String]> {
    let in_use = HashSet::<&str>::from_iter(in_use.iter().map(String::as_str));
    let added = json["added_tokens"].as_array()?.iter().enumerate();
    let mut reserved = Vec::from_iter(added.filter_map(|(index, token)| {
        let text =
            token["content"].as_str().filter(|it| is_reserved(it) && !in_use.contains(it))?;
        Some((token["id"].as_u64()?, index, text.to_owned()))
    }));
    reserved.sort();
    for (&text, (id, index, old)) in new.iter().zip(&reserved) {
        if json["model"]["vocab"].as_object_mut()?.shift_remove(old).is_some() {
            json["model"]["vocab"][text] = (*id).into();
        }
        let token = &mut json["added_tokens"][index];
        token["content"] = text.as_str().into();
        token["special"] = true.into();
    }
    Some(&new[reserved.len().min(new.len())..])
}

/// Whether an added token is a numbered placeholder, such as `<|reserved_special_token_7|>`.
fn is_reserved(text: &str) -> bool {
    let letters = String::from_iter(text.chars().filter(|c| c.is_alphabetic()));
    text.starts_with(['<', '['])
        && text.contains(|c: char| c.is_ascii_digit())
        && RESERVED_NAMES.iter().any(|name| letters.eq_ignore_ascii_case(name))
}

/// Edits a `tokenizer.json` so that the special tokens `new` take the place of its rarest tokens,
/// those of the last merges. `None` if there are too few merges.
pub(crate) fn replace_rarest(json: &mut Value, new: &[&String]) -> Option<()> {
    let pair = |merge: &Value| match merge.as_str() {
        Some(text) => text.split_once(' ').map(|(a, b)| [a.to_owned(), b.to_owned()]),
        None => serde_json::from_value::<[String; 2]>(merge.clone()).ok(),
    };
    for &text in new {
        let model = &mut json["model"];
        let merges = model["merges"].as_array_mut()?;
        let old = pair(merges.last()?)?.concat();
        merges.retain(|merge| pair(merge).is_some_and(|p| !p.contains(&old) && p.concat() != old));
        let id = model["vocab"].as_object_mut()?.shift_remove(&old)?;
        model["vocab"][text] = id.clone();
        let mut token = serde_json::to_value(AddedToken::from(text, true)).ok()?;
        token["id"] = id;
        json["added_tokens"].as_array_mut()?.push(token);
    }
    Some(())
}

/// The letters in the names of placeholders, as Llama 3, Mistral, Phi, OLMo and DeepSeek have them.
const RESERVED_NAMES: [&str; 11] = [
    "reservedspecialtoken",
    "reservedtoken",
    "reserved",
    "unused",
    "special",
    "control",
    "dummy",
    "extra",
    "extraid",
    "placeholder",
    "placeholderno",
];
