//! Guesses the next tokens of a text from what followed its last ones before (prompt lookup
//! decoding). Guesses only decide which logits are computed early, never which token is chosen.

/// The guessing policy of one sequence.
pub(super) struct Guesser {
    /// The tokens that must have occurred before. It grows while guesses fail.
    min_match: usize,
}

impl Guesser {
    pub fn new() -> Self {
        Self { min_match: MIN_MATCH }
    }

    /// At most `room` tokens that may follow `tokens`, and always fewer than have matched.
    pub fn guess(&self, tokens: &[u32], room: usize) -> Vec<u32> {
        if GUESS_LENGTHS.iter().all(|&length| length > room) {
            return Vec::new();
        }
        let (matched, end) = find_longest_match(tokens);
        let fits =
            |&length: &usize| matched >= self.min_match && length < matched && length <= room;
        let length = GUESS_LENGTHS.into_iter().find(fits).unwrap_or(0);
        // A match close to the end is a repetition.
        tokens[end..].iter().copied().cycle().take(length).collect()
    }

    /// Learns that the first `kept` of the `guessed` tokens were right.
    pub fn record(&mut self, kept: usize, guessed: usize) {
        let has_paid = 2 * kept >= guessed || kept >= MIN_MATCH;
        let next = if has_paid { self.min_match / 2 } else { self.min_match * 2 };
        self.min_match = next.clamp(MIN_MATCH, MAX_MATCH);
    }
}

/// The length of the longest suffix of `tokens` that has occurred before, up to [`MAX_MATCH`], and
/// the end of its latest such occurrence.
fn find_longest_match(tokens: &[u32]) -> (usize, usize) {
    let mut best = (0, 0);
    for end in (1..tokens.len()).rev() {
        let pairs = tokens[..end].iter().rev().zip(tokens.iter().rev()).take(MAX_MATCH);
        let matched = pairs.take_while(|(a, b)| a == b).count();
        if matched > best.0 {
            best = (matched, end);
        }
        if matched == MAX_MATCH {
            break;
        }
    }
    best
}

/// Shorter matches are common in free text, and too often continue differently.
const MIN_MATCH: usize = 4;
const MAX_MATCH: usize = 32;
/// The longest first. With few sizes of passes, their buffers and a GPU's graphs are reused.
const GUESS_LENGTHS: [usize; 4] = [31, 15, 7, 3];

#[cfg(test)]
mod tests {
    use super::*;

    fn guess(guesser: &Guesser, text: &str, room: usize) -> String {
        let tokens = Vec::from_iter(text.bytes().map(u32::from));
        guesser.guess(&tokens, room).into_iter().map(|token| char::from(token as u8)).collect()
    }

    #[test]
    fn the_latest_of_the_longest_matches_is_continued() {
        for (text, room, expected) in [
            ("", 9, ""),
            ("abc123 abc", 9, ""),
            ("abcd123.abcd456,bcd789 abcd", 9, "456"),
            ("abcdefgh1234567.efgh000 abcdefgh", 9, "1234567"),
            ("abcdefgh1234567 abcdefgh", 6, "123"),
            ("abcdefgh1234567 abcdefgh", 2, ""),
            ("ababababab", 9, "abababa"),
            ("abcdefghijklmnop1234 abcdefghijklmnop", 40, "1234 abcdefghij"),
        ] {
            assert_eq!(guess(&Guesser::new(), text, room), expected, "{text}");
        }
    }

    #[test]
    fn failures_demand_longer_matches_until_a_guess_succeeds() {
        let mut guesser = Guesser::new();
        guesser.record(1, 3);
        assert_eq!(guess(&guesser, "abcd123 abcd", 9), "");
        guesser.record(4, 7);
        assert_eq!(guess(&guesser, "abcd123 abcd", 9), "123");
        for _ in 0..100 {
            guesser.record(0, 7);
        }
        assert_eq!(guess(&guesser, &"a".repeat(32), 9), "");
        assert_eq!(guess(&guesser, &"a".repeat(33), 9), "aaaaaaa");
        assert_eq!(guess(&guesser, &"a".repeat(33), 40), "a".repeat(31));
    }
}
