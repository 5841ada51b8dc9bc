//! Refuses plain text that a chat template has already rendered.

use neuroshard_base::naming::named;

use super::detect::FileEnding;
use super::{FileKind, Input, Item, ReadOptions};
use crate::{ChatTemplate, DataError, Tokenizer};

/// Fails if most of the first documents of the first `inputs` are rendered chats. The `template` is
/// that of the model whose `tokenizer` is given.
pub(crate) fn check_rendered_chats(
    inputs: &[Input],
    tokenizer: Option<&Tokenizer>,
    template: Option<&ChatTemplate>,
) -> Result<(), DataError> {
    let is_text = |input: &&Input| !matches!(input.kind, FileKind::Bin(_)) && !input.has_chats();
    let mut documents = 0;
    let mut chats = Vec::new();
    for input in inputs.iter().filter(is_text).take(SAMPLE_FILES) {
        // A program may quote any format.
        let is_source = FileEnding::new(&input.path).is_source();
        let mut pieces = 0;
        let mut is_first_piece = true;
        // Errors are reported when the whole file is read.
        let _ = input.read(ReadOptions::default(), &mut |item| {
            if let (Ok(Item::Text(text)), true) = (&item, is_first_piece) {
                documents += 1;
                if !is_source && has_turns(text, tokenizer.zip(template)) {
                    chats.push(input);
                }
            }
            is_first_piece = !matches!(item, Ok(Item::Text(_)));
            pieces += 1;
            let has_more = pieces < SAMPLE_PIECES && input.kind != FileKind::Txt;
            if has_more { Ok(()) } else { Err(DataError::Stopped) }
        });
    }
    let Some(input) = chats.first().filter(|_| 2 * chats.len() > documents) else { return Ok(()) };
    let reason = format!(
        "looks like chats that a template has already rendered. As plain text they get no loss \
         mask, so the model would also learn to write the questions; give them as \"messages\" or \
         with {columns}, or confirm with {field} text",
        columns = named("Columns::QuestionAndAnswer"),
        field = named("Columns::Text")
    );
    Err(DataError::Input { path: input.path.clone(), reason })
}

/// Whether `text` has the turns of a chat, in the model's own format or in a common one.
fn has_turns(text: &str, model: Option<(&Tokenizer, &ChatTemplate)>) -> bool {
    let is_own = |(tokenizer, template): (&Tokenizer, &ChatTemplate)| {
        let added = tokenizer.special_tokens().find(text, &[], &|_| true);
        added.into_iter().any(|(token, range)| {
            let delimits_text =
                token == tokenizer.end_of_text() || tokenizer.bos().contains(&token);
            !delimits_text && template.is_role_marker(text[range].trim())
        })
    };
    TURN_MARKERS.iter().any(|marker| text.contains(marker)) || model.is_some_and(is_own)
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
