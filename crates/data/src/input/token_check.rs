//! Refuses token files written by a different tokenizer, or that hold no tokens at all.

use std::collections::HashSet;

use super::{FileKind, Input, Item, ReadOptions};
use crate::{DataError, Tokenizer};

/// Fails if the first tokens of a token file are not those that `tokenizer` gives for their
/// text. IDs within the vocabulary prove little: any small numbers are.
pub fn check_foreign_tokens(
    inputs: &[Input],
    options: ReadOptions<'_>,
    tokenizer: &Tokenizer,
) -> Result<(), DataError> {
    let files = inputs.iter().filter(|input| matches!(input.kind, FileKind::Bin(_)));
    let mut foreign = files.filter_map(|it| Some((it, foreign_text(it, options, tokenizer)?)));
    let Some((input, text)) = foreign.next() else { return Ok(()) };
    let reason = format!(
        "this tokenizer would not produce these tokens, so they are another tokenizer's, or not \
         tokens at all; name the tokenizer that wrote them\n  they decode to {:?}",
        text.chars().take(60).collect::<String>()
    );
    Err(DataError::Input { path: input.path.clone(), reason })
}

/// The text of the file's first tokens, if encoding it gives different tokens.
fn foreign_text(input: &Input, options: ReadOptions<'_>, tokenizer: &Tokenizer) -> Option<String> {
    let mut total = 0;
    let mut changed = 0;
    let mut text = String::new();
    // Errors are reported when the whole file is read.
    let _ = input.read(options, &mut |item| {
        let Ok(Item::Tokens(mut tokens)) = item else { return Ok(()) };
        tokens.truncate(SAMPLE_TOKENS - total);
        let own = tokenizer.decode(&tokens)?;
        let again = tokenizer.encode(&own)?;
        let pairs: HashSet<_> = again.windows(2).collect();
        // The first and last tokens may be special, or part of a word that was truncated.
        let inner = tokens.get(1..tokens.len() - 1).unwrap_or_default();
        changed += inner.windows(2).filter(|pair| !pairs.contains(pair)).count();
        total += tokens.len();
        text += &own;
        if total < SAMPLE_TOKENS { Ok(()) } else { Err(DataError::Stopped) }
    });
    (changed > total / 20).then_some(text)
}

const SAMPLE_TOKENS: usize = 2048;
