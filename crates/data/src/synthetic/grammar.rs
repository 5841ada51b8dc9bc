//! The template grammar of the stories: literal text, slots and passages.

use super::stories::{PASSAGES, STORIES};
use super::vocabulary::{Vocabulary, split};
use super::words::{CATEGORIES, NUMBERS};

/// A place in a story that depends on its variables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hole {
    /// A column of the row that the variable has chosen.
    Word { variable: usize, column: usize, count: Option<Count> },
    /// A number.
    Number(Count),
}

/// A number as a function of the variables `n` and `k`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Count {
    N,
    K,
    /// `n+k`
    Sum,
    /// `n-k`
    Rest,
}

/// The chosen row of each variable, or [`OPEN`]. A category has two variables, 2c and 2c + 1.
pub type Values = [u8; VARIABLES];

impl Hole {
    /// The variables that decide its phrase.
    pub fn variables(self) -> impl Iterator<Item = usize> {
        let (word, amount) = match self {
            Self::Word { variable, count, .. } => (Some(variable), count),
            Self::Number(amount) => (None, Some(amount)),
        };
        let amounts: &[usize] = match amount {
            None => &[],
            Some(Count::N) => &[N],
            Some(Count::K) => &[K],
            Some(Count::Sum | Count::Rest) => &[N, K],
        };
        word.into_iter().chain(amounts.iter().copied())
    }
}

impl Count {
    /// Its value, if its variables have chosen.
    pub fn value(self, values: &Values) -> usize {
        let (n, k) = (usize::from(values[N]) + MIN_N, usize::from(values[K]) + 1);
        match self {
            Self::N => n,
            Self::K => k,
            Self::Sum => n + k,
            Self::Rest => n - k,
        }
    }
}

/// The words of all stories. What the first stories need comes first.
pub fn vocabulary() -> Vocabulary {
    let mut vocabulary = Vocabulary::default();
    let mut add = |text: &str| {
        for word in split(text) {
            vocabulary.add(word);
        }
    };
    add("\n");
    for piece in STORIES.iter().flat_map(|story| expand(story)) {
        match (piece, hole(piece)) {
            (_, Some(Hole::Number(_))) => {
                split(NUMBERS).into_iter().take(CORE_NUMBERS).for_each(&mut add);
            }
            (_, Some(Hole::Word { variable, .. })) => {
                let rows = CATEGORIES[variable / 2].rows.iter().take(CORE_ROWS);
                rows.flat_map(|row| row.split(',')).for_each(&mut add);
            }
            ("[" | "|" | "]", _) => {}
            ("a", _) => add("a an"),
            ("I", _) => add("I"),
            _ => add(&piece.to_lowercase()),
        }
    }
    add(NUMBERS);
    CATEGORIES.iter().flat_map(|c| c.rows).flat_map(|row| row.split(',')).for_each(add);
    vocabulary
}

/// The pieces of a story, with those of its passages.
pub fn expand(text: &'static str) -> Vec<&'static str> {
    let passage = |piece: &'static str| {
        let name = piece.strip_prefix('<')?.strip_suffix('>')?;
        PASSAGES.iter().find(|(passage, _)| *passage == name)
    };
    let pieces = split(text).into_iter();
    let expanded = pieces.map(|piece| match passage(piece) {
        Some((_, text)) => expand(text),
        None => vec![piece],
    });
    expanded.flatten().collect()
}

/// The hole with a name like `{toy2}`.
pub fn hole(piece: &str) -> Option<Hole> {
    let name = piece.strip_prefix('{')?.strip_suffix('}')?.to_lowercase();
    let amount = match &name[..] {
        "n" => Some(Count::N),
        "k" => Some(Count::K),
        "n+k" => Some(Count::Sum),
        "n-k" => Some(Count::Rest),
        _ => None,
    };
    if let Some(amount) = amount {
        return Some(Hole::Number(amount));
    }
    let (name, second) = match name.strip_suffix('2') {
        Some(name) => (name, 1),
        None => (&name[..], 0),
    };
    CATEGORIES.iter().enumerate().find_map(|(category, c)| {
        let column = c.columns.iter().position(|&column| column == name)?;
        Some(Hole::Word { variable: 2 * category + second, column, count: None })
    })
}

/// The token that ends a story.
pub const END: u32 = 0;
/// The value of a variable that has not chosen.
pub const OPEN: u8 = u8::MAX;
/// The variables at the beginning of a story.
pub const NONE_CHOSEN: Values = [OPEN; VARIABLES];
const VARIABLES: usize = 2 * CATEGORIES.len() + 2;
/// The category of the variables `n` and `k`.
pub const AMOUNTS: usize = CATEGORIES.len();
/// The variable `n`.
pub const N: usize = 2 * AMOUNTS;
/// The variable `k`.
pub const K: usize = N + 1;
/// The smallest `n`.
pub const MIN_N: usize = 4;
/// The largest `k`. The smallest is 1.
pub const MAX_K: usize = 3;
/// A story is in the language if each of its categories has this many rows.
pub const CORE_ROWS: usize = 4;
/// The same for numbers: `n` is then 4 or 5.
pub const CORE_NUMBERS: usize = 8;
