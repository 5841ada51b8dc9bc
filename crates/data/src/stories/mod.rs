//! The built-in text: short English stories, for trials without data.
//!
//! Names, pronouns, numbers and places are consistent across the sentences of a story, so a model
//! first learns grammar and then to track who has what. To add a story, see templates.rs.

mod templates;
mod words;

use std::collections::HashSet;

use neuroshard_base::rng::{Address, Purpose};

use self::templates::{PASSAGES, STORIES};
use self::words::{CATEGORIES, NAMES, NUMBERS};

/// The stories as JSON lines, each a different document. They are the same on every machine.
pub fn generate_stories() -> String {
    let mut seen = HashSet::new();
    let stories = (0..).map(Story::generate).filter(|story| seen.insert(story.clone()));
    let mut lines = String::new();
    for story in stories.take(STORY_COUNT) {
        lines += &format!("{{\"text\": {}}}\n", serde_json::Value::from(story));
    }
    lines
}

/// A story while it is written.
struct Story {
    random: Address,
    /// For each category, the rows that `{toy}` and `{toy2}` mean.
    rows: Vec<[usize; 2]>,
    n: usize,
    k: usize,
    text: String,
}

impl Story {
    fn generate(number: u64) -> String {
        let random = Address { seed: 1, purpose: Purpose::Stories, step: number, index: 0 };
        let mut story = Self { random, rows: Vec::new(), n: 0, k: 0, text: String::new() };
        story.n = 4 + story.draw_below(6);
        story.k = 1 + story.draw_below(3);
        for (index, category) in CATEGORIES.iter().enumerate() {
            let count = category.rows.len();
            let first = story.draw_below(count);
            let distance = match index {
                NAMES => 1 + 2 * story.draw_below(count / 2),
                _ => 1 + story.draw_below(count - 1),
            };
            story.rows.push([first, (first + distance) % count]);
        }
        let template = STORIES[story.draw_below(STORIES.len())];
        story.write(template);
        tidy(&story.text)
    }

    fn draw_below(&mut self, bound: usize) -> usize {
        self.random.index += 1;
        self.random.below(bound as u64) as usize
    }

    fn write(&mut self, mut template: &str) {
        while let Some(start) = template.find(['{', '[', '<']) {
            let (plain, rest) = template.split_at(start);
            self.text += plain;
            let close = match &rest[..1] {
                "{" => '}',
                "[" => ']',
                _ => '>',
            };
            let (inner, after) = rest[1..].split_once(close).unwrap_or_default();
            match close {
                '}' => self.fill_hole(inner),
                ']' => {
                    let choices = Vec::from_iter(inner.split('|'));
                    let choice = choices[self.draw_below(choices.len())];
                    self.write(choice);
                }
                _ => {
                    let passage = PASSAGES.iter().find(|(name, _)| *name == inner);
                    self.write(passage.map_or(UNKNOWN, |(_, text)| text));
                }
            }
            template = after;
        }
        self.text += template;
    }

    fn fill_hole(&mut self, hole: &str) {
        let phrase = self.phrase(&hole.to_ascii_lowercase()).unwrap_or(UNKNOWN);
        let start = self.text.len();
        self.text += phrase;
        if hole.starts_with(char::is_uppercase) {
            self.text[start..=start].make_ascii_uppercase();
        }
    }

    fn phrase(&self, hole: &str) -> Option<&'static str> {
        let number = match hole {
            "n" => self.n,
            "k" => self.k,
            "n+k" => self.n + self.k,
            "n-k" => self.n - self.k,
            _ => return self.phrase_from_category(hole),
        };
        NUMBERS.split(' ').nth(number - 1)
    }

    fn phrase_from_category(&self, hole: &str) -> Option<&'static str> {
        let (name, which) = hole.strip_suffix('2').map_or((hole, 0), |name| (name, 1));
        let singular = name.strip_suffix('s').filter(|_| self.text.ends_with(" one "));
        let name = singular.unwrap_or(name);
        CATEGORIES.iter().zip(&self.rows).find_map(|(category, rows)| {
            let column = category.columns.iter().position(|&column| column == name)?;
            category.rows[rows[which]].split(", ").nth(column)
        })
    }
}

/// Removes the spaces that empty choices leave, turns `a` into `an` before a vowel, and makes the
/// quotation marks those of a keyboard.
fn tidy(story: &str) -> String {
    let mut text = String::with_capacity(story.len());
    let mut previous = "";
    for word in story.split_ascii_whitespace() {
        if matches!(previous, "a" | "A") && word.starts_with(['a', 'e', 'i', 'o', 'u']) {
            text.push('n');
        }
        if !previous.is_empty() {
            text.push(' ');
        }
        text += word;
        previous = word;
    }
    text.replace(['“', '”'], "\"")
}

/// About 1 MB: more than a tiny model can memorize in a few minutes, and quick to prepare.
const STORY_COUNT: usize = 8000;
/// Stands for a misspelled hole or passage, so that a test finds it.
const UNKNOWN: &str = "#";

#[cfg(test)]
mod tests {
    use neuroshard_base::crypto::{Domain, Hash};

    use super::*;

    #[test]
    fn stories_are_plain_english() {
        let mistakes = [" .", "  ", " ,", ". a", "? a", " a a", " a e", " a o", "one apples"];
        for number in 0..2000 {
            let story = Story::generate(number);
            assert!(story.is_ascii() && story.starts_with(char::is_uppercase), "{story}");
            assert!(story.ends_with(['.', '!', '"']), "{story}");
            assert!(!story.contains(['{', '}', '[', '|', ']', '<', '>', '#']), "{story}");
            assert!(!mistakes.iter().any(|mistake| story.contains(mistake)), "{story}");
        }
    }

    /// Runs on the stories are resumed and audited by generating them again.
    #[test]
    fn the_text_matches_its_golden_hash() {
        let hash = Hash::digest(Domain::InputText, generate_stories().as_bytes());
        assert_eq!(format!("{:.16}", hash.to_string()), "c4eff0b36fcbdba5");
    }
}
