//! Warns about plain text that was already formatted for a model, by a chat template or with its
//! first and last tokens.

use super::{FileKind, Input, Item, ReadOptions};
use crate::{ChatTemplate, DataError, Options, Tokenizer};

/// The warnings about the first documents of the first `inputs`. `template` is the model's.
pub(crate) fn check_formatted_text(
    inputs: &[Input],
    options: &Options,
    tokenizer: &Tokenizer,
    template: Option<&ChatTemplate>,
) -> Vec<String> {
    let mut sample = Sample::default();
    let texts = inputs.iter().filter(|input| !matches!(input.kind, FileKind::Bin(_)));
    for input in texts.take(SAMPLE_FILES) {
        sample.read(input, tokenizer, template);
    }
    // Any large text quotes such tokens now and then.
    let is_common = |count: u64| count > 0 && 10 * count >= sample.documents;
    let mut warnings = Vec::new();
    if is_common(sample.chats) && options.text.columns.is_none() {
        warnings.push(
            "the text looks like chats that a template has already rendered. As plain text they \
             get no loss mask, so the model also learns to write the questions; give them as \
             \"messages\" or with --chat-columns, or confirm with --field text"
                .to_owned(),
        );
    }
    let ends = [
        (sample.with_first_token, "begin", tokenizer.bos().first().copied()),
        (sample.with_last_token, "end", Some(tokenizer.end_of_text())),
    ];
    for (count, verb, token) in ends {
        if is_common(count) && count > 1 && !options.split_special_tokens {
            let token = token.and_then(|token| tokenizer.token_text(token)).unwrap_or_default();
            warnings.push(format!(
                "documents already {verb} with {token}, and get a second one; remove it from the \
                 text"
            ));
        }
    }
    warnings
}

/// Counts of documents.
#[derive(Default)]
struct Sample {
    documents: u64,
    chats: u64,
    with_first_token: u64,
    with_last_token: u64,
}

impl Sample {
    fn read(&mut self, input: &Input, tokenizer: &Tokenizer, template: Option<&ChatTemplate>) {
        let text_of = |token: &u32| tokenizer.token_text(*token);
        let first = tokenizer.bos().first().and_then(text_of);
        let last = text_of(&tokenizer.end_of_text());
        let mut pieces = 0;
        let mut previous: Option<String> = None;
        // Errors were reported when the whole file was read.
        let _ = input.read(ReadOptions::default(), &mut |item| {
            if let Ok(Item::Text(text)) = item {
                if previous.is_none() {
                    self.documents += 1;
                    self.chats += u64::from(has_turns(&text, tokenizer, template));
                    let begins = first.as_ref().is_some_and(|it| text.starts_with(it));
                    self.with_first_token += u64::from(begins);
                }
                previous = Some(text);
            } else if let Some((text, last)) = previous.take().zip(last.as_ref()) {
                self.with_last_token += u64::from(text.trim_end().ends_with(last));
            }
            pieces += 1;
            if pieces < SAMPLE_PIECES { Ok(()) } else { Err(DataError::Stopped) }
        });
    }
}

/// Whether `text` has the turns of a chat, in the model's own format or in a common one.
fn has_turns(text: &str, tokenizer: &Tokenizer, template: Option<&ChatTemplate>) -> bool {
    let is_own = |template: &ChatTemplate| {
        let added = tokenizer.special_tokens().find(text, &[], &|_| true);
        added.into_iter().any(|(token, range)| {
            let delimits_text =
                token == tokenizer.end_of_text() || tokenizer.bos().contains(&token);
            !delimits_text && template.is_role_marker(text[range].trim())
        })
    };
    TURN_MARKERS.iter().any(|marker| text.contains(marker)) || template.is_some_and(is_own)
}

/// What precedes an answer in ChatML, Llama 3, Llama 2 and Mistral, Gemma, Zephyr and Phi, Alpaca
/// and Guanaco.
const TURN_MARKERS: [&str; 7] = [
    "<|im_start|>",
    "<|start_header_id|>",
    "[/INST]",
    "<start_of_turn>",
    "<|assistant|>",
    "### Response:",
    "### Assistant:",
];
const SAMPLE_FILES: usize = 16;
/// Of each file. A short document is two pieces, with its end.
const SAMPLE_PIECES: usize = 200;
