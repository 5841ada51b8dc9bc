//! What a page shows, in the order in which it appears.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Chart, Fact, Picture, Severity};

/// The contents of a page. All strings are plain text, which the renderer escapes and bounds.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Page {
    /// The name of the run or the federation.
    pub title: String,
    /// One sentence, such as "Three members are training a model with 354k parameters."
    pub summary: String,
    /// What follows it on a page, such as "You are anna." An SVG file is for others, and omits it.
    pub reader: String,
    /// When these contents were current, as Unix time.
    pub time: u64,
    /// Whether the page keeps itself up to date.
    pub refresh: Refresh,
    /// Every conviction so far, oldest first.
    pub frauds: Vec<FraudBanner>,
    /// Is it learning? Can I trust it? Must I do anything?
    pub answers: Vec<Answer>,
    /// How much of the run is done.
    pub progress: Option<PageProgress>,
    /// The loss curves. The ends of the first are labeled. With a picture, their x is the number of
    /// closed rounds.
    pub loss: Chart,
    /// For a federation, its members by rounds.
    pub picture: Option<Picture>,
    /// What the model wrote at the start and what it writes now, side by side.
    pub samples: Vec<Sample>,
    /// Further sections that are always visible.
    pub sections: Vec<PageSection>,
    /// The operator's details, each folded under its title.
    pub details: Vec<PageSection>,
    /// The links in the footer.
    pub links: Vec<PageLink>,
}

/// Whether a page keeps itself up to date.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Refresh {
    /// It is a record of one moment, and has no script.
    #[default]
    Never,
    /// It loads its own address again, from a server or from a file.
    Every {
        /// The time between two loads.
        period: Duration,
        /// The age of [`Page::time`] at which the page warns that it is out of date.
        stale_after: Duration,
        /// What that warning advises: its value, its detail and its command.
        if_stale: Fact,
    },
}

/// The banner for a conviction.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FraudBanner {
    /// Such as "david was caught cheating in round 2, and has been removed."
    pub headline: String,
    /// Who caught them, and how.
    pub detail: String,
    /// The steps by which the dispute has narrowed down to the fraud.
    pub narrowing: Vec<String>,
    /// The fraud proof, if the conviction rests on one and the page can offer it.
    pub proof: Option<PageLink>,
    /// The command that checks the proof.
    pub command: Option<String>,
}

/// One of the questions on the first screen.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Answer {
    /// Such as "Is it learning?"
    pub question: String,
    /// The answer in a few words, such as "Yes: loss 1.70".
    pub verdict: String,
    /// The evidence, in a sentence or two.
    pub detail: String,
    /// The color of the verdict.
    pub severity: Severity,
    /// The command that the reader should run.
    pub command: Option<String>,
}

/// How much of a run is done.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PageProgress {
    /// From 0 to 1.
    pub fraction: f64,
    /// The same in words, with the time left if it is known.
    pub text: String,
}

/// A text that the model has written.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Sample {
    /// When it was written, such as "At the start" or "After round 22".
    pub label: String,
    /// The text.
    pub text: String,
}

/// A titled part of a page. One without blocks is left out.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PageSection {
    /// Its heading, which is unique on the page.
    pub title: String,
    /// Its contents, from top to bottom.
    pub blocks: Vec<PageBlock>,
}

impl PageSection {
    /// Explains why a page has no `samples`, and shows the `chat_command` with which the reader can
    /// try the model. It has no blocks if there are samples.
    pub fn for_missing_samples(samples: &[Sample], chat_command: String) -> Self {
        let why = "There is no sample, because training has not begun here, or because the trainer \
            cannot hold a whole copy of the model. To try the model, run:";
        let blocks = match samples {
            [] => vec![PageBlock::Text(why.to_owned()), PageBlock::Code(chat_command)],
            _ => Vec::new(),
        };
        Self { title: "What the model writes".to_owned(), blocks }
    }
}

/// A piece of a section.
#[derive(Clone, Debug, PartialEq)]
pub enum PageBlock {
    /// A paragraph.
    Text(String),
    /// Named values.
    Facts(Vec<Fact>),
    /// A table.
    Table(Table),
    /// Charts, side by side where they fit.
    Charts(Vec<Chart>),
    /// A command or the contents of a file.
    Code(String),
    /// A list of links.
    Links(Vec<PageLink>),
}

/// A table. Columns of numbers are aligned to the right.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Table {
    /// The heading of each column.
    pub head: Vec<String>,
    /// The cells of each row.
    pub rows: Vec<Vec<String>>,
}

/// A link to something beside the page.
#[derive(Clone, Debug, PartialEq)]
pub enum PageLink {
    /// A file or route at a path relative to the page. Other targets are shown as plain text.
    Relative {
        /// What the link says.
        text: String,
        /// Such as `proofs/david-round-2.proof`.
        path: String,
    },
    /// A small file that is embedded in the page, so that a saved page is complete.
    Embedded {
        /// What the link says.
        text: String,
        /// The name under which a browser saves it.
        file_name: String,
        /// Its contents.
        bytes: Vec<u8>,
    },
}
