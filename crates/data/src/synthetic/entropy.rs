//! The exact probability of a text, and the entropy of the language.

use std::collections::BTreeMap;

use super::grammar::{END, NONE_CHOSEN, OPEN, Values};
use super::program::{Program, Step};

/// Reads a text from the beginning of a story, and knows the probability of each token.
///
/// It follows all runs of the program that would have written the text so far.
#[derive(Debug)]
pub struct Reader<'a> {
    program: &'a Program,
    runs: Vec<Run<'a>>,
}

/// One way in which the program can have written the tokens since the story began.
#[derive(Clone, Copy, Debug)]
struct Run<'a> {
    place: usize,
    values: Values,
    /// The rest of a phrase.
    rest: &'a [u32],
    /// Its probability. The sum over all runs is 1.
    weight: f64,
}

impl<'a> Reader<'a> {
    /// At the beginning of a story.
    pub fn new(program: &'a Program) -> Self {
        Self { program, runs: vec![Run::new(1.0)] }
    }

    /// The probability of the next token, given all tokens before it. After an impossible token
    /// (probability 0) the reader expects a new story.
    pub fn read(&mut self, token: u32) -> f64 {
        let mut next = Vec::new();
        for run in std::mem::take(&mut self.runs) {
            run.read(self.program, token, &mut next);
        }
        let probability = next.iter().map(|run| run.weight).sum();
        if token == END || next.is_empty() {
            next = vec![Run::new(1.0)];
        } else {
            next.iter_mut().for_each(|run| run.weight /= probability);
        }
        self.runs = next;
        probability
    }
}

impl<'a> Run<'a> {
    fn new(weight: f64) -> Self {
        Self { place: 0, values: NONE_CHOSEN, rest: &[], weight }
    }

    /// Adds to `next` all ways to continue with `token`.
    fn read(mut self, program: &'a Program, token: u32, next: &mut Vec<Self>) {
        if !self.rest.is_empty() {
            return self.say(self.rest, token, next);
        }
        let step = program.step(self.place);
        if let Step::Fill(hole) | Step::Article(hole) = step
            && let Some(variable) = hole.variables().find(|&v| self.values[v] == OPEN)
        {
            let other = self.values[variable ^ 1];
            self.weight /= program.num_rows(variable, other == OPEN) as f64;
            for row in program.rows(variable, other) {
                self.values[variable] = row;
                self.read(program, token, next);
            }
            return;
        }
        let after = Self { place: self.place + 1, ..self };
        match step {
            Step::Goto(place) => Self { place: *place, ..self }.read(program, token, next),
            Step::Choose(places) => {
                let weight = self.weight / places.len() as f64;
                for &place in places {
                    Self { place, weight, ..self }.read(program, token, next);
                }
            }
            Step::Say(word) => after.say(std::slice::from_ref(word), token, next),
            Step::Fill(hole) => after.say(program.phrase(*hole, &self.values), token, next),
            Step::Article(hole) => {
                after.say(program.article_before(*hole, &self.values), token, next);
            }
        }
    }

    /// Continues after the first token of a phrase, if that is `token`.
    fn say(self, phrase: &'a [u32], token: u32, next: &mut Vec<Self>) {
        if let Some((_, rest)) = phrase.split_first().filter(|(first, _)| **first == token) {
            next.push(Self { rest, ..self });
        }
    }
}

/// The mean entropy of a story in nats, and its mean length in tokens.
///
/// Propagates the probability of reaching each step, from the first to the last. The state also
/// records which variables are bound (bit v for variable v).
pub fn mean_story(program: &Program) -> (f64, f64) {
    let (mut entropy, mut length) = (0.0, 0.0);
    let mut visits = BTreeMap::from([((0, 0u64), 1.0)]);
    while let Some(((place, mut chosen), probability)) = visits.pop_first() {
        let mut visit = |place: usize, chosen: u64, probability: f64| {
            *visits.entry((place, chosen)).or_insert(0.0) += probability;
        };
        match program.step(place) {
            Step::Goto(next) => visit(*next, chosen, probability),
            Step::Choose(places) => {
                entropy += probability * libm::log(places.len() as f64);
                let each = probability / places.len() as f64;
                places.iter().for_each(|&next| visit(next, chosen, each));
            }
            Step::Say(END) => length += probability,
            Step::Say(_) => {
                length += probability;
                visit(place + 1, chosen, probability);
            }
            step @ (Step::Fill(hole) | Step::Article(hole)) => {
                for variable in hole.variables() {
                    if chosen >> variable & 1 == 1 {
                        continue;
                    }
                    let other_is_open = chosen >> (variable ^ 1) & 1 == 0;
                    let rows = program.num_rows(variable, other_is_open);
                    entropy += probability * libm::log(rows as f64);
                    chosen |= 1 << variable;
                }
                let tokens = match step {
                    Step::Article(_) => 1.0,
                    _ => program.mean_tokens(*hole),
                };
                length += probability * tokens;
                visit(place + 1, chosen, probability);
            }
        }
    }
    (entropy, length)
}

#[cfg(test)]
mod tests {
    use super::super::{SyntheticLanguage, grammar};
    use super::*;

    /// If two runs of the program can write the same story, the entropy of the choices is not that
    /// of the text.
    #[test]
    fn every_choice_can_be_read_from_the_text() {
        for vocab_size in [64, 130, 4096] {
            let language = SyntheticLanguage::new(vocab_size, 1).unwrap();
            let mut reader = Reader::new(&language.program);
            let mut tokens = vec![0; 200_000];
            language.sequence(0, &mut tokens);
            for (i, &token) in tokens.iter().enumerate().skip(1) {
                if token == END {
                    let mut runs = Vec::new();
                    reader.runs.iter().for_each(|r| r.read(reader.program, END, &mut runs));
                    let story = || language.decode(&tokens[i.saturating_sub(60)..i]);
                    assert_eq!(runs.len(), 1, "{}", story());
                }
                assert!(reader.read(token) > 0.0);
            }
        }
    }

    #[test]
    fn probabilities_of_all_tokens_sum_to_one() {
        let language = SyntheticLanguage::new(4096, 1).unwrap();
        let mut reader = Reader::new(&language.program);
        let mut tokens = vec![0; 200];
        language.sequence(5, &mut tokens);
        for &token in &tokens[1..] {
            let after = |next| Reader { runs: reader.runs.clone(), ..reader }.read(next);
            let sum: f64 = (0..grammar::vocabulary().len() as u32).map(after).sum();
            assert!((sum - 1.0).abs() < 1e-12, "{sum}");
            reader.read(token);
        }
    }

    #[test]
    fn surprise_of_long_texts_is_the_entropy() {
        for vocab_size in [64, 4096] {
            let language = SyntheticLanguage::new(vocab_size, 9).unwrap();
            let mut tokens = vec![0; 400_000];
            language.sequence(1, &mut tokens);
            let mean = language.sequence_entropy(&tokens);
            // A token's surprisal has a standard deviation of about one nat. Allow five standard
            // errors.
            let tolerance = 5.0 / (tokens.len() as f64).sqrt();
            assert!((mean - language.entropy()).abs() < tolerance, "{mean} {vocab_size}");
        }
    }
}
