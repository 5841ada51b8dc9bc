//! One answer as the model will produce it: the server's prompt, and then the answer's text.
//!
//! A finished chat does not always begin with that prompt. Mistral's template prints the system
//! message only before an open question, and DeepSeek-R1's opens a reasoning block in the prompt
//! but cuts it out of every answer.

use std::ops::Range;

use neuroshard_base::naming::named;
use serde_json::Value as Json;

use super::ChatMessage;
use super::marks::{self, Rendered};
use super::message::{END_THINK, THINK};
use super::renderer::{Renderer, Variant, edit_content, shows};
use crate::DataError;

/// A chat up to the end of an answer.
pub(super) struct Reply {
    pub rendered: Rendered,
    /// The bytes that the model writes, without the token that ends its turn.
    pub answer: Range<usize>,
    /// False if the answer cannot follow the generation prompt, and has the template's own header.
    pub follows_prompt: bool,
}

impl Reply {
    /// Renders message `index`. Fails if the template drops any of its text, reasoning or calls.
    pub fn render(renderer: &Renderer<'_>, index: usize) -> Result<Self, DataError> {
        let message = &renderer.chat.messages[index];
        let messages = &renderer.messages[..=index];
        let reply =
            Self::locate(renderer, messages, renderer.render(Variant::Finished(index + 1))?)?;
        let Some((part, remedy)) = missing_part(message, reply.text()) else { return Ok(reply) };
        if message.has_reasoning() {
            let mut messages = messages.to_vec();
            // A template cannot cut at a tag that it does not find.
            edit_content(&mut messages[index], |text| marks::hide_tag(text, END_THINK));
            let reply = Self::locate(renderer, &messages, renderer.finished(&messages)?)?;
            let is_closed = reply.prompt().trim_end().ends_with(END_THINK)
                || reply.text().matches(END_THINK).count() > 1;
            if !is_closed && missing_part(message, reply.text()).is_none() {
                return Ok(reply);
            }
        }
        let reason = format!("drops or changes {part} of message {index}, an answer; {remedy}");
        Err(renderer.template.error(None, reason))
    }

    pub fn prompt(&self) -> &str {
        &self.rendered.text[..self.answer.start]
    }

    pub fn text(&self) -> &str {
        &self.rendered.text[self.answer.clone()]
    }

    /// The text without the empty reasoning block that Qwen 3 adds to the last answer.
    pub fn text_without_empty_reasoning(&self) -> &str {
        let text = self.text().trim_start();
        let inside = text.strip_prefix(THINK).unwrap_or(text).trim_start();
        inside.strip_prefix(END_THINK).map_or(self.text(), str::trim_start)
    }

    /// Finds the last of `messages` in their rendering, and puts its prompt before it. Only that
    /// one may differ from the chat's own.
    fn locate(
        renderer: &Renderer<'_>,
        messages: &[Json],
        finished: Rendered,
    ) -> Result<Self, DataError> {
        let index = messages.len() - 1;
        let message = &renderer.chat.messages[index];
        let end = answer_end(renderer, &finished);
        // If the assistant speaks first, there is no generation prompt.
        if index == 0 {
            let start = finished.text[..end].rfind(message.content().trim()).unwrap_or(end);
            return Ok(Self { rendered: finished, answer: start..end, follows_prompt: true });
        }
        let prompt = renderer.render(Variant::Prompt(index))?;
        if finished.text.starts_with(&prompt.text) {
            let answer = prompt.text.len()..end.max(prompt.text.len());
            return Ok(Self { rendered: finished, answer, follows_prompt: true });
        }
        let [in_prompt, in_finished] = question_ends(renderer, messages, &prompt, &finished)?;
        let end = end.max(in_finished);
        let turn = &finished.text[in_finished..end];
        let (start, follows_prompt) = answer_start(message, &prompt.text[in_prompt..], turn);
        let (cut, resume) = match follows_prompt {
            true => (prompt.text.len(), in_finished + start),
            false => (in_prompt, in_finished),
        };
        let answer = cut + in_finished + start - resume..cut + end - resume;
        Ok(Self { rendered: prompt.splice(cut, &finished, resume), answer, follows_prompt })
    }
}

/// Where the last answer of a finished chat ends, before white space and the end of its turn.
fn answer_end(renderer: &Renderer<'_>, finished: &Rendered) -> usize {
    let text = &finished.text;
    let answer = text.strip_suffix(&renderer.capabilities.ending).unwrap_or_else(|| {
        // A call may have an end token of its own.
        let last = finished.special_tokens(renderer.template, renderer.tokenizer).pop();
        let last = last.filter(|(_, range)| text[range.end..].trim().is_empty());
        &text[..last.map_or(text.len(), |(_, range)| range.start)]
    });
    answer.trim_end().len()
}

/// Where the message before the answer ends, in the prompt and in the finished chat.
fn question_ends(
    renderer: &Renderer<'_>,
    messages: &[Json],
    prompt: &Rendered,
    finished: &Rendered,
) -> Result<[usize; 2], DataError> {
    let question = messages.len() - 2;
    let mut marked = messages.to_vec();
    edit_content(&mut marked[question], |text| marks::message_end(question, text));
    let end = |marked: Rendered, plain: &Rendered| {
        let end = marked.message_ends.last().filter(|_| marked.text == plain.text);
        end.map(|&(_, at)| at).ok_or_else(|| {
            let reason = format!(
                "drops message {question}, or does not show where the answer to it begins; remove \
                 the message, or use another {}",
                named("chat_template")
            );
            renderer.template.error(None, reason)
        })
    };
    let in_prompt = end(renderer.prompt(&marked[..=question])?, prompt)?;
    Ok([in_prompt, end(renderer.finished(&marked)?, finished)?])
}

/// Where the answer begins in `turn`, the text after the question, and whether it can follow
/// `header`, which the prompt has in that place.
fn answer_start(message: &ChatMessage, header: &str, turn: &str) -> (usize, bool) {
    if let Some(answer) = turn.trim_start().strip_prefix(header.trim_start()) {
        return (turn.len() - answer.len(), true);
    }
    let opens_reasoning = header.trim_end().ends_with(THINK);
    if opens_reasoning
        && message.has_reasoning()
        && let Some((_, reasoning)) = turn.split_once(THINK)
    {
        return (turn.len() - reasoning.trim_start().len(), true);
    }
    let content = message.content();
    if message.reasoning.is_empty()
        && !content.trim().is_empty()
        && let Some(start) = turn.rfind(content.trim())
    {
        return (start, opens_reasoning == message.has_reasoning());
    }
    let common = turn.chars().zip(header.chars()).take_while(|(a, b)| a == b);
    let common = &turn[..common.map(|(c, _)| c.len_utf8()).sum()];
    let open_tag = common.rfind('<').filter(|&at| !common[at..].contains('>'));
    (open_tag.unwrap_or(common.len()), false)
}

/// The part of `message` that its rendering `answer` lacks, and the remedy.
pub(super) fn missing_part(message: &ChatMessage, answer: &str) -> Option<(&'static str, String)> {
    let pieces = message.parts.iter().flat_map(|part| part.split(END_THINK));
    let mut pieces = pieces.flat_map(|piece| piece.split(THINK));
    let has_all_calls = |name: &str| {
        let calls = message.tool_calls.iter().filter(|call| call.name == name);
        answer.matches(name).count() >= calls.count()
    };
    if !shows(answer, &message.reasoning) {
        let remedy = format!(
            "write it into \"content\", turn thinking on with the record's \
             \"chat_template_kwargs\", or use a {} that prints it",
            named("chat_template")
        );
        Some(("the reasoning", remedy))
    } else if !pieces.all(|piece| shows(answer, piece)) {
        Some((
            "the text",
            format!("remove what the template cuts, or use another {}", named("chat_template")),
        ))
    } else if !message.tool_calls.iter().all(|call| has_all_calls(&call.name)) {
        Some((
            "a tool call",
            format!("give each call its own message, or use another {}", named("chat_template")),
        ))
    } else {
        None
    }
}
