//! The stories as a probabilistic program, which can both generate and parse text.
//!
//! Every choice is uniform, and its number of outcomes does not depend on earlier choices. The
//! entropy is therefore a sum over the program's positions (see entropy.rs).

use super::grammar::{
    AMOUNTS, CORE_NUMBERS, CORE_ROWS, Count, END, Hole, K, MAX_K, MIN_N, N, NONE_CHOSEN, OPEN,
    Values, expand, hole,
};
use super::stories::STORIES;
use super::vocabulary::{Vocabulary, split};
use super::words::{CATEGORIES, NAMES, NUMBERS};

/// All stories, for a vocabulary of some size.
#[derive(Clone, Debug)]
pub struct Program {
    /// The first step chooses a story. Every jump goes forward.
    steps: Vec<Step>,
    /// By category, row and column.
    phrases: Vec<Vec<Vec<Vec<u32>>>>,
    /// The numbers from one on.
    numbers: Vec<u32>,
    articles: [u32; 2],
    /// Tokens whose words begin with a vowel, by token.
    vowels: Vec<bool>,
}

/// A step of the program.
#[derive(Clone, Debug)]
pub enum Step {
    /// Writes a word.
    Say(u32),
    /// Writes the value of a hole.
    Fill(Hole),
    /// Writes "a" or "an" before a hole.
    Article(Hole),
    /// Continues at one of these steps.
    Choose(Vec<usize>),
    /// Continues at this step.
    Goto(usize),
}

impl Program {
    /// The stories that need only words below `vocab_size`. None if there is no such story.
    pub fn new(vocabulary: &Vocabulary, vocab_size: usize) -> Option<Self> {
        let token = |word: &str| vocabulary.token(word).filter(|&t| (t as usize) < vocab_size);
        let phrase = |text: &str| split(text).into_iter().map(token).collect::<Option<Vec<_>>>();
        let row = |row: &&str| row.split(',').map(phrase).collect::<Option<Vec<_>>>();
        let mut phrases: Vec<Vec<_>> =
            CATEGORIES.iter().map(|c| c.rows.iter().map_while(row).collect()).collect();
        // As many girls as boys.
        let names = phrases[NAMES].len() / 2 * 2;
        phrases[NAMES].truncate(names);
        let word = |t: usize| vocabulary.word(t as u32).starts_with(['a', 'e', 'i', 'o', 'u']);
        let mut program = Self {
            steps: vec![Step::Choose(Vec::new())],
            phrases,
            numbers: split(NUMBERS).into_iter().map_while(token).collect(),
            articles: [token("a").unwrap_or(0), token("an").unwrap_or(0)],
            vowels: (0..vocabulary.len()).map(word).collect(),
        };
        let mut starts = Vec::new();
        for story in STORIES {
            let start = program.steps.len();
            match program.compile(&expand(story), &token) {
                Some(()) => starts.push(start),
                None => program.steps.truncate(start),
            }
        }
        program.steps[0] = Step::Choose(starts.clone());
        (!starts.is_empty()).then_some(program)
    }

    /// Appends a story.
    fn compile(&mut self, pieces: &[&str], token: &dyn Fn(&str) -> Option<u32>) -> Option<()> {
        // For each open bracket: its step, the first steps of its texts, and the jumps behind it.
        let mut open: Vec<(usize, Vec<usize>, Vec<usize>)> = Vec::new();
        let mut count = None;
        for (i, &piece) in pieces.iter().enumerate() {
            let here = self.steps.len();
            let amount = count.take();
            match piece {
                "[" => {
                    self.steps.push(Step::Choose(Vec::new()));
                    open.push((here, vec![here + 1], Vec::new()));
                }
                "|" => {
                    self.steps.push(Step::Goto(0));
                    let (_, starts, jumps) = open.last_mut()?;
                    starts.push(here + 1);
                    jumps.push(here);
                }
                "]" => {
                    let (choice, starts, jumps) = open.pop()?;
                    self.steps[choice] = Step::Choose(starts);
                    jumps.into_iter().for_each(|jump| self.steps[jump] = Step::Goto(here));
                }
                "a" => {
                    let next = pieces.get(i + 1)?;
                    let step = match self.hole(next, None) {
                        Some(hole) => Step::Article(hole),
                        None => Step::Say(*self.article(token(next)?)),
                    };
                    self.steps.push(step);
                }
                _ if piece.starts_with('{') => {
                    let hole = self.hole(piece, amount)?;
                    if let Hole::Number(amount) = hole {
                        count = Some(amount);
                    }
                    self.steps.push(Step::Fill(hole));
                }
                _ => self.steps.push(Step::Say(token(piece)?)),
            }
        }
        self.steps.push(Step::Say(END));
        open.is_empty().then_some(())
    }

    /// The hole that a piece of a story means. `count` is the number directly before it.
    fn hole(&self, piece: &str, count: Option<Count>) -> Option<Hole> {
        match hole(piece)? {
            Hole::Word { variable, column, .. } => {
                let columns = CATEGORIES[variable / 2].columns;
                let plural = column > 0 && columns[column] == format!("{}s", columns[column - 1]);
                let enough = self.phrases[variable / 2].len() >= CORE_ROWS;
                let count = count.filter(|_| plural);
                enough.then_some(Hole::Word { variable, column, count })
            }
            number @ Hole::Number(_) => (self.numbers.len() >= CORE_NUMBERS).then_some(number),
        }
    }

    /// "a" or "an".
    fn article(&self, next: u32) -> &u32 {
        &self.articles[usize::from(self.vowels[next as usize])]
    }

    /// The number of stories.
    #[cfg(test)]
    pub fn num_stories(&self) -> usize {
        match &self.steps[0] {
            Step::Choose(starts) => starts.len(),
            _ => 0,
        }
    }

    /// The step at a place.
    pub fn step(&self, place: usize) -> &Step {
        &self.steps[place]
    }

    /// The rows that a variable can choose. `other` is the row of the category's other variable.
    pub fn rows(&self, variable: usize, other: u8) -> impl Iterator<Item = u8> {
        let free = move |row: &u8| match variable / 2 {
            _ if other == OPEN => true,
            NAMES => row % 2 != other % 2,
            AMOUNTS => true,
            _ => *row != other,
        };
        (0..self.all_rows(variable) as u8).filter(free)
    }

    /// The number of [`Self::rows`]. It depends only on whether the other variable has chosen.
    pub fn num_rows(&self, variable: usize, other_is_open: bool) -> usize {
        let all = self.all_rows(variable);
        match variable / 2 {
            _ if other_is_open => all,
            NAMES => all / 2,
            AMOUNTS => all,
            _ => all - 1,
        }
    }

    /// The number of rows if no variable has chosen.
    fn all_rows(&self, variable: usize) -> usize {
        match variable {
            N => self.numbers.len() - (MIN_N + MAX_K - 1),
            K => MAX_K,
            _ => self.phrases[variable / 2].len(),
        }
    }

    /// The value of a hole, if its variables are bound.
    pub fn phrase(&self, hole: Hole, values: &Values) -> &[u32] {
        match hole {
            Hole::Number(amount) => std::slice::from_ref(&self.numbers[amount.value(values) - 1]),
            Hole::Word { variable, column, count } => {
                let one = count.is_some_and(|amount| amount.value(values) == 1);
                let row = &self.phrases[variable / 2][usize::from(values[variable])];
                &row[column - usize::from(one)]
            }
        }
    }

    /// "a" or "an" before a hole.
    pub fn article_before(&self, hole: Hole, values: &Values) -> &[u32] {
        std::slice::from_ref(self.article(self.phrase(hole, values)[0]))
    }

    /// The mean length of a hole's value.
    pub fn mean_tokens(&self, hole: Hole) -> f64 {
        let Hole::Word { variable, column, .. } = hole else { return 1.0 };
        let rows = &self.phrases[variable / 2];
        rows.iter().map(|row| row[column].len()).sum::<usize>() as f64 / rows.len() as f64
    }

    /// Writes a story. `random(n)` is a random number below n.
    pub fn write(&self, mut random: impl FnMut(usize) -> usize, out: &mut Vec<u32>) {
        let (mut place, mut values) = (0, NONE_CHOSEN);
        loop {
            let step = &self.steps[place];
            place += 1;
            if let Step::Fill(hole) | Step::Article(hole) = step {
                for variable in hole.variables() {
                    if values[variable] == OPEN {
                        let rows = self.num_rows(variable, values[variable ^ 1] == OPEN);
                        let row = self.rows(variable, values[variable ^ 1]).nth(random(rows));
                        values[variable] = row.unwrap_or(0);
                    }
                }
            }
            match step {
                Step::Choose(places) => place = places[random(places.len())],
                Step::Goto(next) => place = *next,
                Step::Fill(hole) => out.extend(self.phrase(*hole, &values)),
                Step::Article(hole) => out.extend(self.article_before(*hole, &values)),
                Step::Say(word) => {
                    out.push(*word);
                    if *word == END {
                        return;
                    }
                }
            }
        }
    }
}
