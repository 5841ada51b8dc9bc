//! Joins the trained n-grams of a text into passages, and decides what is left out of its loss.

use std::ops::Range;

use super::ngrams::{LETTERS, Ngram, NgramKind, Spelling};
use super::seen::{count, join};
use super::{NgramIndex, Overlap, ScoredText};
use crate::{Corpus, DataError, MASKED, NamedSplit, Subset, Tokenizer};

/// The tokens of a text to score, at their positions.
#[derive(Debug)]
pub struct ScoredTokens {
    spelling: Spelling,
    /// Each has its first position. They are in order, and may have context that is not scored.
    stretches: Vec<(u64, Vec<u32>)>,
    targets: Vec<Range<u64>>,
}

impl ScoredTokens {
    pub(crate) fn new(tokenizer: &Tokenizer) -> Self {
        Self { spelling: Spelling::new(tokenizer), stretches: Vec::new(), targets: Vec::new() }
    }

    /// The first `sequences` held-out sequences of `corpus`, at their positions in it. A sequence
    /// may be shorter than an n-gram, so each comes with the held-out text around it.
    pub fn from_heldout(
        corpus: &Corpus,
        seq_len: usize,
        sequences: u64,
    ) -> Result<Self, DataError> {
        let all = 0..corpus.count(Subset::HeldOut, seq_len)?.min(sequences);
        let places = all.map(|index| corpus.locate(Subset::HeldOut, index, seq_len));
        let places = places.collect::<Result<Vec<_>, _>>()?;
        let scored = join(places.iter().map(|it| it.start + 1..it.end), 0);
        let around = places
            .iter()
            .map(|it| it.start.saturating_sub(CONTEXT_TOKENS)..it.end + CONTEXT_TOKENS);
        let mut this = Self::new(corpus.tokenizer());
        for range in intersect(&join(around, 0), &corpus.split().ranges(NamedSplit::Validation)) {
            let mut tokens = vec![0; (range.end - range.start) as usize];
            corpus.read(range.start, &mut tokens)?;
            this.push(range.start, &tokens);
        }
        this.targets = intersect(&this.targets, &scored);
        Ok(this)
    }

    /// Adds `tokens` with their flags, which begin at position `start`, after all others.
    pub(crate) fn push(&mut self, start: u64, tokens: &[u32]) {
        match self.stretches.last_mut() {
            Some((first, last)) if *first + last.len() as u64 == start => last.extend(tokens),
            _ => self.stretches.push((start, tokens.to_vec())),
        }
        for (position, _) in (start..).zip(tokens).filter(|(_, token)| *token & MASKED == 0) {
            match self.targets.last_mut() {
                Some(last) if last.end == position => last.end += 1,
                _ => self.targets.push(position..position + 1),
            }
        }
    }

    /// The number of tokens that count in the loss.
    pub fn targets(&self) -> u64 {
        count(&self.targets)
    }
}

impl ScoredText for ScoredTokens {
    fn ngrams(&self) -> Vec<u64> {
        let mut hashes = Vec::new();
        for (start, tokens) in &self.stretches {
            self.spelling.read(*start, tokens, |ngram| {
                hashes.extend((ngram.kind != NgramKind::Prompt).then_some(ngram.hash));
            });
        }
        hashes
    }

    fn overlap(&self, is_trained: &dyn Fn(u64) -> bool) -> Overlap {
        let mut all = Vec::new();
        for (start, tokens) in &self.stretches {
            let mut passages = Vec::new();
            self.spelling.read(*start, tokens, |it| add_ngram(&mut passages, &it, is_trained));
            all.append(&mut passages);
        }
        let among_targets = |is_wanted: &dyn Fn(&Passage) -> bool| {
            let wanted = all.iter().filter(|it| is_wanted(it)).map(|it| it.tokens.clone());
            intersect(&join(wanted, 0), &self.targets)
        };
        let long = among_targets(&Passage::is_more_than_phrase);
        let any = among_targets(&|_| true);
        let has_few_phrases = (count(&any) - count(&long)) * 25 < self.targets() - count(&long);
        let left_out = if has_few_phrases { long } else { any };
        match 2 * count(&left_out) > self.targets() {
            true => Overlap::Most,
            false => Overlap::Passages(left_out),
        }
    }
}

/// Text of which at least half is in trained n-grams.
struct Passage {
    tokens: Range<u64>,
    letters: Range<u64>,
    /// Whether it has a whole document or answer.
    has_whole: bool,
}

impl Passage {
    /// Texts that have nothing to do with each other share stock phrases.
    fn is_more_than_phrase(&self) -> bool {
        self.has_whole || self.letters.end - self.letters.start >= MIN_PASSAGE_LETTERS
    }
}

/// Lets the next `ngram` of a text extend its `passages`.
fn add_ngram(passages: &mut Vec<Passage>, ngram: &Ngram, is_trained: &dyn Fn(u64) -> bool) {
    let Ngram { hash, kind, tokens, letters } = ngram;
    let nearly_has = |it: &Passage| {
        let shared = it.letters.end.saturating_sub(it.letters.start.max(letters.start));
        let length = letters.end - letters.start;
        2 * shared > length && length - shared <= LETTERS
    };
    let is_added = match kind {
        NgramKind::Targets => is_trained(*hash),
        NgramKind::Prompt => false,
        NgramKind::Whole => is_trained(*hash) || passages.last().is_some_and(nearly_has),
    };
    if !is_added {
        return;
    }
    let has_whole = *kind == NgramKind::Whole;
    let mut new = Passage { tokens: tokens.clone(), letters: letters.clone(), has_whole };
    // A shorter gap is an edit, unless it is a whole document or answer of its own.
    let is_near = |it: &mut Passage| {
        let gap = if ngram.is_clause() { 1 } else { LETTERS };
        new.letters.start < it.letters.end + if it.has_whole || has_whole { 0 } else { gap }
    };
    if let Some(last) = passages.pop_if(is_near) {
        new.tokens.start = new.tokens.start.min(last.tokens.start);
        new.letters.start = new.letters.start.min(last.letters.start);
        new.has_whole |= last.has_whole;
    }
    passages.push(new);
}

/// Whether a hundredth of any split of either corpus is in the other. Prompts count too, but not
/// what a split repeats, such as a template.
pub fn shares_text(first: &Corpus, second: &Corpus) -> Result<bool, DataError> {
    let is_within = |part: &Corpus, whole: &Corpus| {
        let mut splits = Vec::new();
        for split in NamedSplit::ALL {
            let mut hashes = sample_ngrams(part, split)?;
            hashes.sort_unstable();
            let rare = hashes.chunk_by(|a, b| a == b).filter(|same| same.len() <= MAX_REPEATS);
            splits.push(Vec::from_iter(rare.map(|same| same[0])));
        }
        let index = NgramIndex::new(splits.concat());
        let all = NamedSplit::ALL.into_iter().flat_map(|split| whole.split().ranges(split));
        let found = index.search_in(whole, all.collect())?;
        let is_found = |hash: &&u64| index.position(**hash).is_some_and(|at| found[at]);
        let is_shared =
            |split: &Vec<u64>| 100 * split.iter().filter(is_found).count() > split.len();
        Ok::<_, DataError>(splits.iter().any(is_shared))
    };
    Ok(is_within(first, second)? || is_within(second, first)?)
}

/// The n-grams of a million tokens from all over a `split`.
fn sample_ngrams(corpus: &Corpus, split: NamedSplit) -> Result<Vec<u64>, DataError> {
    let spelling = Spelling::new(corpus.tokenizer());
    let ranges = corpus.split().ranges(split);
    let stride = (count(&ranges) / SAMPLES).max(SAMPLE_TOKENS);
    let first = ranges.first().map_or(0, |first| first.start);
    let end = ranges.last().map_or(0, |last| last.end);
    let samples = (first..end).step_by(stride as usize).map(|start| start..start + SAMPLE_TOKENS);
    let mut hashes = Vec::new();
    for range in intersect(&Vec::from_iter(samples), &ranges) {
        let mut tokens = vec![0; (range.end - range.start) as usize];
        corpus.read(range.start, &mut tokens)?;
        spelling.read(range.start, &tokens, |ngram| {
            hashes.extend((!ngram.is_clause()).then_some(ngram.hash));
        });
    }
    Ok(hashes)
}

/// What two lists of ranges have in common. Each is in order, and without overlaps.
fn intersect(first: &[Range<u64>], second: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut both = Vec::new();
    for range in first {
        let later = &second[second.partition_point(|it| it.end <= range.start)..];
        for other in later.iter().take_while(|it| it.start < range.end) {
            both.push(other.start.max(range.start)..other.end.min(range.end));
        }
    }
    both.retain(|range| !range.is_empty());
    both
}

/// About 25 words.
const MIN_PASSAGE_LETTERS: u64 = 100;
const CONTEXT_TOKENS: u64 = 256;
const SAMPLES: u64 = 1 << 10;
const SAMPLE_TOKENS: u64 = 1 << 10;
const MAX_REPEATS: usize = 4;
