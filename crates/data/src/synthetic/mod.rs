//! The default dataset: short English stories generated from a seed, with known entropy.
//!
//! Names, pronouns, numbers and places are consistent across the sentences of a story, so a model
//! first learns grammar and then to track who has what. The entropy of the stories is a lower bound
//! on the loss.
//!
//! To add a story, see stories.rs. Token 0 ends a story, and every sequence begins with it. A
//! sequence is a pure function of the seed and its index.

mod entropy;
mod grammar;
mod program;
mod stories;
mod vocabulary;
mod words;

use entropy::Reader;
use neuroshard_base::crypto::{Domain, Hash, Hasher};
use neuroshard_base::rng::{Address, Purpose};
use program::Program;
use vocabulary::Vocabulary;

use super::DataError;

/// The language of the stories.
#[derive(Clone, Debug)]
pub struct SyntheticLanguage {
    vocab_size: usize,
    seed: u64,
    vocabulary: Vocabulary,
    program: Program,
    entropy: f64,
}

impl SyntheticLanguage {
    /// Number of training sequences. These are `0..NUM_TRAIN`.
    pub const NUM_TRAIN: u64 = 1 << 40;
    /// Number of held-out sequences. These are `NUM_TRAIN..NUM_TRAIN + NUM_HELDOUT`.
    pub const NUM_HELDOUT: u64 = 64;
    /// The token that ends a story.
    pub const END: u32 = grammar::END;

    /// The stories for a seed and a vocabulary of `vocab_size`. A small vocabulary has fewer
    /// stories and fewer names and things. In a large one, some tokens never occur.
    pub fn new(vocab_size: usize, seed: u64) -> Result<Self, DataError> {
        let vocabulary = grammar::vocabulary();
        let program = Program::new(&vocabulary, vocab_size).filter(|_| vocab_size <= MAX_VOCAB);
        let program = program.ok_or(DataError::OutOfRange {
            key: "vocab_size",
            value: vocab_size as u64,
            bounds: "31 to 16777216 for the synthetic language",
        })?;
        let (nats, tokens) = entropy::mean_story(&program);
        Ok(Self { vocab_size, seed, vocabulary, program, entropy: nats / tokens })
    }

    /// The size of the vocabulary, as given.
    pub fn vocab_size(&self) -> usize {
        self.vocab_size
    }

    /// The loss in nats per token that no model can get below on average over long texts: the mean
    /// entropy of a story, divided by its mean length.
    pub fn entropy(&self) -> f64 {
        self.entropy
    }

    /// The loss in nats per token of the best possible model on a sequence of this language: the
    /// mean of `-ln p(token | tokens before it)` over all tokens but the first.
    pub fn sequence_entropy(&self, sequence: &[u32]) -> f64 {
        let mut reader = Reader::new(&self.program);
        let predicted = sequence.get(1..).unwrap_or_default();
        let nats: f64 = predicted.iter().map(|&token| -libm::log(reader.read(token))).sum();
        nats / predicted.len().max(1) as f64
    }

    /// Identity of the language.
    pub fn hash(&self) -> Hash {
        Self::hash_of(self.vocab_size, self.seed)
    }

    /// [`Self::hash`] without building the language, which takes milliseconds.
    pub fn hash_of(vocab_size: usize, seed: u64) -> Hash {
        let mut hasher = Hasher::new(Domain::Dataset);
        hasher.update(b"synthetic").update(&VERSION.to_le_bytes());
        hasher.update(&(vocab_size as u64).to_le_bytes()).update(&seed.to_le_bytes());
        hasher.finish()
    }

    /// Writes the first tokens of a sequence.
    pub fn sequence(&self, sequence: u64, out: &mut [u32]) {
        let purpose = Purpose::SyntheticText;
        let mut next = Address { seed: self.seed, purpose, step: sequence, index: 0 };
        let mut random = |n: usize| {
            let number = next.below(n as u64);
            next.index += 1;
            number as usize
        };
        let mut tokens = vec![grammar::END];
        while tokens.len() < out.len() {
            self.program.write(&mut random, &mut tokens);
        }
        out.copy_from_slice(&tokens[..out.len()]);
    }

    /// The word of a token, as inside a sentence.
    pub fn word(&self, token: u32) -> String {
        self.vocabulary.word(token).into_owned()
    }

    /// The text of `tokens`: a story per line.
    pub fn decode(&self, tokens: &[u32]) -> String {
        self.vocabulary.decode(tokens)
    }

    /// The tokens of a text that [`Self::decode`] could have written.
    pub fn encode(&self, text: &str) -> Result<Vec<u32>, DataError> {
        let mut in_quotes = false;
        let mut token = |piece: &str| {
            let word = match piece {
                "\"" => {
                    in_quotes = !in_quotes;
                    if in_quotes { "“" } else { "”" }
                }
                _ => piece,
            };
            let known = self.vocabulary.token(word).filter(|&t| (t as usize) < self.vocab_size);
            known.ok_or_else(|| DataError::UnknownWord { word: piece.to_owned() })
        };
        vocabulary::split(text).into_iter().map(&mut token).collect()
    }
}

#[cfg(test)]
const MIN_VOCAB: usize = 31;
const MAX_VOCAB: usize = 1 << 24;
/// Version of the language. Increase it after any change to the generated text.
const VERSION: u32 = 2;

#[cfg(test)]
mod tests {
    use super::stories::STORIES;
    use super::*;

    #[test]
    fn short_sequences_are_prefixes_of_long_ones() {
        let language = SyntheticLanguage::new(4096, 1).unwrap();
        let mut short = vec![0; 33];
        let mut long = vec![0; 2048];
        language.sequence(7, &mut short);
        language.sequence(7, &mut long);
        assert_eq!(short, long[..33]);
        language.sequence(7, &mut []);
    }

    #[test]
    fn text_is_readable_and_round_trips() {
        let language = SyntheticLanguage::new(4096, 1).unwrap();
        let mut tokens = vec![0; 20_000];
        language.sequence(1, &mut tokens);
        let text = language.decode(&tokens);
        assert_eq!(language.encode(&text).unwrap(), tokens);
        for wrong in
            [" .", "  ", " ,", "“ ", ". a", "? a", " a a", " a e", "#", "{", "|", "one apples"]
        {
            assert!(!text.contains(wrong), "{wrong}: {text}");
        }
        let quoted = language.encode("Mia said, \"Yes!\"\nTom's hat").unwrap();
        assert_eq!(language.decode(&quoted), "Mia said, “Yes!”\nTom's hat");
        assert!(matches!(language.encode("photosynthesis"), Err(DataError::UnknownWord { .. })));
        assert!(language.encode("  ").unwrap().is_empty());
        // Tokens that no story has.
        assert_eq!(language.encode(&language.decode(&[5, 4095, 0])).unwrap(), [5, 4095, 0]);
        assert!(language.encode("#4096").is_err());
    }

    #[test]
    fn small_vocabularies_have_fewer_stories() {
        let entropy = |vocab_size| SyntheticLanguage::new(vocab_size, 1).map(|l| l.entropy());
        assert!(entropy(MIN_VOCAB - 1).is_err() && entropy(MAX_VOCAB + 1).is_err());
        assert!(entropy(MIN_VOCAB).unwrap() > 0.0);
        let words = grammar::vocabulary().len();
        assert!((400..700).contains(&words), "{words}");
        let program = Program::new(&grammar::vocabulary(), words).unwrap();
        assert_eq!(
            program.num_stories(),
            STORIES.len(),
            "a story has a hole or a bracket too many"
        );
        for vocab_size in (MIN_VOCAB..words).step_by(7) {
            let language = SyntheticLanguage::new(vocab_size, 1).unwrap();
            let mut tokens = vec![0; 2000];
            language.sequence(0, &mut tokens);
            assert!(tokens.iter().all(|&t| (t as usize) < vocab_size));
        }
    }

    /// Golden values: results depend on the default language. After a change, raise [`VERSION`].
    #[test]
    fn default_language_matches_golden_values() {
        let language = SyntheticLanguage::new(4096, 1).unwrap();
        let mut tokens = vec![0; 16];
        language.sequence(0, &mut tokens);
        assert_eq!(
            language.decode(&tokens),
            "\nThe bird wanted seeds and the cat wanted fish. Noah gave some seeds to"
        );
        assert_eq!(language.entropy().to_bits(), 0x3fdb_c552_0072_2050);
        let mut tokens = vec![0; 100_000];
        language.sequence(0, &mut tokens);
        let mut hasher = Hasher::new(Domain::Dataset);
        for token in tokens {
            hasher.update(&token.to_le_bytes());
        }
        assert_eq!(
            hasher.finish().to_string(),
            "0b2e2a16c55e71361a633e63ab7f235f069d0ccad657e3dfab8b042023a6a7c8"
        );
    }
}
