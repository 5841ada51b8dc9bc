//! Splits text into words exactly as the pre-tokenizers of the `tokenizers` crate do, but with lazy
//! DFAs instead of backtracking, and without copying the text.
//!
//! The only look-ahead in the common rules is their ending, [`SPACE_RULE`]. It becomes a second
//! pattern `\s+`, whose last character goes to the next word.

use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson::{self, WhichCaptures};
use regex_automata::util::start;
use regex_automata::{Anchored, Input, meta};
use tokenizers::pre_tokenizers::split::SplitPattern;
use tokenizers::{PreTokenizerWrapper, SplitDelimiterBehavior};

/// A splitting rule. Each thread needs a clone, because the automata grow as they are used.
#[derive(Clone, Debug)]
pub(super) struct Splitter {
    /// Each splits the parts that the one before it has made.
    steps: Vec<Step>,
}

#[derive(Clone, Debug)]
enum Step {
    /// Each digit is a part.
    Digits,
    /// Each run of digits is a part.
    Numbers,
    Pattern(Box<Pattern>),
}

impl Splitter {
    /// `None` unless the pre-tokenizer ends with `ByteLevel`, and all its steps are understood.
    pub fn new(pre_tokenizer: &PreTokenizerWrapper) -> Option<Self> {
        let all = flatten(pre_tokenizer);
        let (PreTokenizerWrapper::ByteLevel(last), before) = all.split_last()? else { return None };
        let mut steps = before.iter().copied().map(Step::new).collect::<Option<Vec<_>>>()?;
        if last.use_regex {
            steps.push(Step::Pattern(Pattern::new(GPT2_RULE, Gaps::Kept)?.into()));
        }
        (!last.add_prefix_space).then_some(Self { steps })
    }

    /// Sets `ends` to the offsets at which the words of `text` end. `None` if the rule would
    /// discard a part of the text.
    pub fn split(&mut self, text: &str, ends: &mut Vec<usize>) -> Option<()> {
        ends.clear();
        split_part(&mut self.steps, text, 0, ends)
    }
}

/// The steps of a pre-tokenizer, whose sequences may be nested.
fn flatten(pre_tokenizer: &PreTokenizerWrapper) -> Vec<&PreTokenizerWrapper> {
    match pre_tokenizer {
        PreTokenizerWrapper::Sequence(all) => all.as_ref().iter().flat_map(flatten).collect(),
        single => vec![single],
    }
}

/// Appends the ends of the words of `text`, which begins at `offset`.
fn split_part(steps: &mut [Step], text: &str, offset: usize, ends: &mut Vec<usize>) -> Option<()> {
    let Some((step, later)) = steps.split_first_mut() else {
        ends.extend((!text.is_empty()).then_some(offset + text.len()));
        return Some(());
    };
    let mut start = 0;
    while start < text.len() {
        let end = start + step.first_part_bytes(&text[start..])?;
        if later.is_empty() {
            ends.push(offset + end);
        } else {
            split_part(later, &text[start..end], offset + start, ends)?;
        }
        start = end;
    }
    Some(())
}

impl Step {
    fn new(step: &PreTokenizerWrapper) -> Option<Self> {
        match step {
            PreTokenizerWrapper::Digits(digits) if digits.individual_digits => Some(Self::Digits),
            PreTokenizerWrapper::Digits(_) => Some(Self::Numbers),
            PreTokenizerWrapper::Split(split) => {
                let SplitPattern::Regex(rule) = &split.pattern else { return None };
                let gaps = match (split.behavior, split.invert) {
                    (SplitDelimiterBehavior::Isolated, _) => Gaps::Kept,
                    (SplitDelimiterBehavior::Removed, true) => Gaps::Discarded,
                    _ => return None,
                };
                Some(Self::Pattern(Pattern::new(rule, gaps)?.into()))
            }
            _ => None,
        }
    }

    /// The length of the first part of `text`, which is not empty.
    #[inline]
    fn first_part_bytes(&mut self, text: &str) -> Option<usize> {
        match self {
            Self::Pattern(pattern) => pattern.first_part_bytes(text),
            Self::Digits | Self::Numbers if !text.starts_with(char::is_numeric) => {
                Some(first_digit(text))
            }
            Self::Digits => Some(text.ceil_char_boundary(1)),
            Self::Numbers => Some(text.find(|c: char| !c.is_numeric()).unwrap_or(text.len())),
        }
    }
}

/// The offset of the first digit of `text`, or its length.
fn first_digit(text: &str) -> usize {
    let may_begin_digit = |byte: &u8| byte.is_ascii_digit() | (*byte >= 0xc0);
    // The compiler tests a whole block at once.
    let blocks = text.as_bytes().chunks(16).zip((0..).step_by(16));
    let mut suspects = blocks
        .filter(|(block, _)| block.iter().fold(false, |any, byte| any | may_begin_digit(byte)))
        .flat_map(|(block, start)| block.iter().zip(start..));
    let digit = suspects
        .find(|&(byte, at)| may_begin_digit(byte) && text[at..].starts_with(char::is_numeric));
    digit.map_or(text.len(), |(_, at)| at)
}

/// What becomes of the text between the matches of a pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Gaps {
    Kept,
    Discarded,
}

#[derive(Clone, Debug)]
struct Pattern {
    dfa: DFA,
    cache: Cache,
    gaps: Gaps,
}

impl Pattern {
    fn new(rule: &str, gaps: Gaps) -> Option<Self> {
        let patterns = rule.strip_suffix(SPACE_RULE).map_or(vec![rule], |head| vec![head, r"\s+"]);
        if !has_plain_syntax(patterns[0]) {
            return None;
        }
        let nfa = thompson::Config::new()
            .which_captures(WhichCaptures::None)
            .nfa_size_limit(Some(MAX_NFA_BYTES));
        let dfa = DFA::builder().thompson(nfa).build_many(&patterns).ok()?;
        let cache = dfa.create_cache();
        (!dfa.get_nfa().has_empty()).then_some(Self { dfa, cache, gaps })
    }

    #[inline]
    fn first_part_bytes(&mut self, text: &str) -> Option<usize> {
        let end = self.match_bytes(text.as_bytes())?;
        if end == 0 {
            return self.gap_bytes(text);
        }
        if end == 1 || text.as_bytes()[end - 1].is_ascii_graphic() {
            return Some(end);
        }
        self.without_last_space(text, end)
    }

    /// The length of the match with which `text` begins, or 0. The crate's own search would take as
    /// long to start as a word takes to scan.
    #[inline]
    fn match_bytes(&mut self, text: &[u8]) -> Option<usize> {
        let Self { dfa, cache, .. } = self;
        let mut state =
            dfa.start_state(cache, &start::Config::new().anchored(Anchored::Yes)).ok()?;
        let mut end = 0;
        for (at, &byte) in text.iter().enumerate() {
            state = dfa.next_state(cache, state, byte).ok()?;
            if state.is_dead() {
                return Some(end);
            }
            // A match shows one byte late.
            end = if state.is_match() { at } else { end };
        }
        Some(if dfa.next_eoi_state(cache, state).ok()?.is_match() { text.len() } else { end })
    }

    /// The length of the text before the first match.
    fn gap_bytes(&mut self, text: &str) -> Option<usize> {
        if self.gaps == Gaps::Discarded {
            return None;
        }
        for (at, _) in text.char_indices() {
            if self.match_bytes(&text.as_bytes()[at..])? > 0 {
                return Some(at);
            }
        }
        Some(text.len())
    }

    /// Applies the look-ahead of [`SPACE_RULE`] to the match that has this `end`.
    fn without_last_space(&mut self, text: &str, end: usize) -> Option<usize> {
        let (last, character) = text[..end].char_indices().next_back()?;
        if last == 0 || end == text.len() || !character.is_whitespace() {
            return Some(end);
        }
        let input = Input::new(text).anchored(Anchored::Yes);
        let found = self.dfa.try_search_fwd(&mut self.cache, &input).ok()??;
        Some(if found.pattern().as_usize() == 0 { end } else { last })
    }
}

/// Whether `pattern` means the same here as to the backtracking engine of the `tokenizers` crate:
/// it has only literals, classes, alternatives, optional groups and greedy repetition.
fn has_plain_syntax(pattern: &str) -> bool {
    let escape = r"\\(?:[rntsS]|p\{[A-Za-z]+\}|[!-/:;=?@\[-\^`\{-~])";
    let class = format!(r"\[\^?(?:{escape}|[^\[\]\\])+\]");
    let literal = r"[^\\\[\](){}|?*+.^$]";
    let repetition = r"[?*+]|\{[0-9](?:,[0-9])?\}";
    let grammar =
        format!(r"^(?:\(\?i?:|\)\??|\||(?:{escape}|{class}|{literal})(?:{repetition})?)+$");
    let config = meta::Config::new().dfa(false).onepass(false).hybrid(false);
    let grammar = meta::Regex::builder().configure(config).build(&grammar);
    grammar.is_ok_and(|grammar| grammar.is_match(pattern))
}

/// White space, without its last character if a word follows and it has others.
const SPACE_RULE: &str = r"|\s+(?!\S)|\s+";
/// The rule that is built into `ByteLevel`.
const GPT2_RULE: &str =
    r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+";
const MAX_NFA_BYTES: usize = 4 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequences_may_be_nested() {
        let json = r#"{"type": "Sequence", "pretokenizers": [
            {"type": "Digits", "individual_digits": true},
            {"type": "Sequence", "pretokenizers": [
                {"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": false}]}]}"#;
        let mut splitter = Splitter::new(&serde_json::from_str(json).unwrap()).unwrap();
        let mut ends = Vec::new();
        splitter.split("ab  cd 12", &mut ends).unwrap();
        assert_eq!(ends, [2, 3, 6, 7, 8, 9]);
    }

    #[test]
    fn only_rules_that_both_engines_read_alike_are_taken() {
        for rule in [
            GPT2_RULE,
            r"(?i:'s|'ll)?[^\r\n\p{L}]?[\p{Lu}\p{M}]*\p{N}{1,3}|\s*[\r\n/]+|\s+(?!\S)|\s+",
            "[!\"#$%&'()*+,\\-./:;<=>?@\\[\\\\\\]^_`{|}~][A-Za-z]+|[\u{4e00}-\u{9fa5}\r\n]+",
        ] {
            assert!(Pattern::new(rule, Gaps::Kept).is_some(), "{rule}");
        }
        for rule in [r"\p{L}++", "a+?", r"\s+$", r"\ha", r"\<a", "(a)", "a(?=b)", "a*", "(?:a*)+b"]
        {
            assert!(Pattern::new(rule, Gaps::Kept).is_none(), "{rule}");
        }
    }
}
