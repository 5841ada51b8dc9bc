//! Finds the assistant's turns in a rendered conversation.
//!
//! A turn begins after the generation prompt and ends with the special token that follows the
//! message. Rendering ever longer prefixes of the chat would not find them: Qwen 3 rewrites earlier
//! turns, and Mistral moves the system message. So the ends of the messages are marked instead.

use std::collections::HashSet;
use std::ops::Range;

use super::marks::{self, Rendered};
use super::{ChatMessage, ChatTemplate};
use crate::data::DataError;
use crate::data::tokenization::special_tokens::TokenSpan;

/// The byte ranges of the assistant's turns in `rendered`, in order. `messages` are escaped.
pub(super) fn assistant_spans(
    template: &ChatTemplate,
    messages: &[ChatMessage],
    rendered: &Rendered,
    special: &[TokenSpan],
) -> Result<Vec<Range<usize>>, DataError> {
    if !rendered.generated.is_empty() {
        return Ok(rendered.generated.clone());
    }
    let mut marked = messages.to_vec();
    for (index, message) in marked.iter_mut().enumerate() {
        // A template may omit an empty system message.
        if message.role != "system" || !message.content.trim().is_empty() {
            message.content = marks::message_end(index, &message.content);
        }
    }
    let Rendered { text, message_ends, .. } = template.render(&marked, None, false)?;
    // Each mark can cost a rendering. A template may repeat the system message in every turn.
    if text != rendered.text || message_ends.len() > 2 * messages.len() {
        let reason = "cannot tell which text is the assistant's; enclose it in \
                      {% generation %} and {% endgeneration %}";
        return Err(template.error(None, reason.into()));
    }
    // Texts between a message and a reply that proved to be the generation prompt. Most templates
    // have only one, so a long chat needs few renderings.
    let mut headers = HashSet::new();
    let (mut spans, mut previous) = (Vec::new(), None);
    for (index, end) in message_ends {
        let before = previous.replace((index, end));
        let Some(message) = messages.get(index).filter(|m| m.role == "assistant") else { continue };
        let content = Rendered::parse(message.content.trim_end()).text;
        let mut start = end - common_bytes(text[..end].chars().rev(), content.chars().rev());
        let is_verbatim = end - start >= content.trim_start().len();
        // If the assistant speaks first, there is no generation prompt.
        if let Some((_, from)) = before.filter(|&(before, _)| before < index)
            && !(is_verbatim && text.get(from..start).is_some_and(|it| headers.contains(it)))
        {
            let prompt = template.render(&marked[..index], None, true)?;
            let header = &prompt.text[prompt.message_ends.last().map_or(0, |&(_, at)| at)..];
            let (header, rest) = (header.trim_start(), text[from..end].trim_start());
            let common = common_bytes(rest.chars(), header.chars());
            if common == header.len() {
                start = end - rest.len() + common;
                headers.insert(&text[from..start]);
            } else if !is_verbatim {
                start = end - rest.len() + common;
            }
        }
        let next = special.get(special.partition_point(|(_, span)| span.start < end));
        let end_of_turn = next.filter(|(_, span)| text[end..span.start].trim().is_empty());
        spans.push(start..end_of_turn.map_or(end, |(_, span)| span.end));
    }
    Ok(spans)
}

/// The length of the common prefix.
fn common_bytes(a: impl Iterator<Item = char>, b: impl Iterator<Item = char>) -> usize {
    a.zip(b).take_while(|(a, b)| a == b).map(|(c, _)| c.len_utf8()).sum()
}
