//! Turns a chat into training examples, in which each answer follows the prompt that the server
//! would build for it.
//!
//! That is usually one example: the whole chat, as transformers renders it. If the template
//! rewrites earlier turns, as Qwen 3's does with their reasoning, those get examples of their own.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::LazyLock;

use neuroshard_base::naming::named;

use super::json::JsonExt;
use super::marks::Rendered;
use super::message::END_THINK;
use super::renderer::{Renderer, Variant, shows};
use super::reply::{Reply, missing_part};
use super::{Chat, ChatMessage, ChatTemplate};
use crate::{DataError, MASKED, Tokenizer};

/// The training examples of one chat. Each answer counts in exactly one of them.
#[derive(Debug, Default)]
pub struct ChatExamples {
    /// Their tokens. Those that are not targets have the flag [`MASKED`].
    pub sequences: Vec<Vec<u32>>,
    /// The fields that had no effect.
    pub unused_fields: BTreeSet<String>,
    /// What is doubtful about them, each with a remedy.
    pub warnings: BTreeSet<&'static str>,
}

impl ChatExamples {
    /// The warning, if any, that a part of an answer is lost, so that a model would learn it wrong.
    pub fn loss(&self) -> Option<&'static str> {
        self.warnings.get(NO_ARGUMENTS.as_str()).copied()
    }
}

impl ChatTemplate {
    /// The examples of `chat`. What follows their first `max_tokens` + 1 may be masked or missing.
    /// Special tokens in the chat stay plain text.
    ///
    /// Fails if the template rejects the chat, or drops a message, a tool or a part of an answer.
    pub fn examples(
        &self,
        tokenizer: &Tokenizer,
        chat: &Chat,
        max_tokens: usize,
    ) -> Result<ChatExamples, DataError> {
        let mut renderer = Renderer::new(self, tokenizer, chat);
        renderer.render_ahead(&usual_variants(chat))?;
        let whole = renderer.render(Variant::Finished(chat.messages.len()))?;
        let has_calls = chat.messages.iter().any(|message| !message.tool_calls.is_empty());
        if has_calls && !renderer.capabilities.prints_calls() {
            let reason = format!(
                "has no format for \"tool_calls\"; use a {} that prints them",
                named("chat_template")
            );
            return Err(self.error(None, reason));
        }
        let unused_fields = renderer.unused_fields(&whole.text, |it| renderer.finished(it));
        let mut found = ChatExamples { unused_fields, ..ChatExamples::default() };
        let replies = render_replies(&renderer, max_tokens)?;
        if let Some((index, last)) = replies.last() {
            check_context(&renderer, *index, last.prompt(), &mut found)?;
        }
        let mut examples = vec![Example { rendered: whole, answers: Vec::new() }];
        for (index, reply) in replies.into_iter().rev() {
            let message = &chat.messages[index];
            if !reply.follows_prompt {
                found.warnings.insert(OTHER_HEADER);
            }
            let arguments = message.tool_calls.iter().flat_map(|it| it.arguments.fields());
            for (_, value) in arguments.filter(|(name, _)| !shows(reply.text(), name)) {
                // Some templates print only the value of the one argument of a built-in tool.
                let has_value = shows(reply.text(), &value.to_text());
                found.warnings.insert(if has_value { &NO_ARGUMENT_NAMES } else { &NO_ARGUMENTS });
            }
            if !examples.iter_mut().any(|example| example.try_add(message, &reply)) {
                let answers = vec![(message, reply.answer)];
                examples.push(Example { rendered: reply.rendered, answers });
            }
        }
        for example in examples.iter().rev().filter(|example| !example.answers.is_empty()) {
            found.sequences.push(example.tokens(&renderer, max_tokens)?);
            if example.has_unmarked_answer() {
                found.warnings.insert(NOT_MARKED);
            }
        }
        Ok(found)
    }
}

/// The renderings that the examples of `chat` need with most templates, up to the first check of
/// its length.
fn usual_variants(chat: &Chat) -> Vec<Variant> {
    let count = chat.messages.len();
    let answers = Vec::from_iter((0..count).filter(|&index| chat.messages[index].is_trained));
    let mut variants = vec![Variant::Finished(count)];
    for &index in answers.iter().take(ANSWERS_PER_LENGTH_CHECK) {
        variants.extend((index + 1 < count).then_some(Variant::Finished(index + 1)));
        variants.extend((index > 0).then_some(Variant::Prompt(index)));
    }
    let last = answers.last().filter(|_| answers.len() <= ANSWERS_PER_LENGTH_CHECK);
    variants.extend(last.map(|&index| Variant::MarkedPrompt(index)));
    variants
}

/// A text, and the answers that count in it with their bytes.
struct Example<'a> {
    rendered: Rendered,
    answers: Vec<(&'a ChatMessage, Range<usize>)>,
}

impl<'a> Example<'a> {
    /// Adds an answer if the text begins with its prompt, followed by it.
    fn try_add(&mut self, message: &'a ChatMessage, reply: &Reply) -> bool {
        let Some(rest) = self.rendered.text.strip_prefix(reply.prompt()) else { return false };
        let forms = [reply.text(), reply.text_without_empty_reasoning()];
        let Some(text) = forms.into_iter().find(|text| rest.starts_with(text)) else {
            return false;
        };
        self.answers.push((message, reply.answer.start..reply.answer.start + text.len()));
        true
    }

    /// Whether the template has `{% generation %}` blocks, and they miss a part of an answer.
    fn has_unmarked_answer(&self) -> bool {
        let Rendered { text, generated, .. } = &self.rendered;
        !generated.is_empty()
            && self.answers.iter().any(|(message, answer)| {
                let blocks =
                    generated.iter().filter(|it| it.start < answer.end && answer.start < it.end);
                let marked: String = blocks.map(|block| &text[block.clone()]).collect();
                missing_part(message, &marked).is_some()
            })
    }

    fn tokens(&self, renderer: &Renderer<'_>, max_tokens: usize) -> Result<Vec<u32>, DataError> {
        let Renderer { template, tokenizer, .. } = renderer;
        let Rendered { text, generated, .. } = &self.rendered;
        let special = self.rendered.special_tokens(template, tokenizer);
        let mut is_target = vec![false; text.len()];
        for (message, answer) in &self.answers {
            let next = special.get(special.partition_point(|(_, range)| range.start < answer.end));
            let end_of_turn = next.filter(|(_, it)| text[answer.end..it.start].trim().is_empty());
            let turn = answer.start..end_of_turn.map_or(answer.end, |(_, range)| range.end);
            for block in generated.iter().filter(|it| it.start < turn.end && turn.start < it.end) {
                is_target[block.clone()].fill(true);
            }
            if generated.is_empty() {
                is_target[turn].fill(true);
            }
            let masked = masked_bytes(message, &text[answer.clone()]).ok_or_else(|| {
                let reason = format!(
                    "rewrites an answer of which a part is switched off; switch off the whole \
                     turn, or use another {}",
                    named("chat_template")
                );
                template.error(None, reason)
            })?;
            for range in masked {
                is_target[answer.clone()][range].fill(false);
            }
        }
        let fixed = self.rendered.fixed_tokens(template, tokenizer)?;
        let mut tokens = Vec::new();
        for (token, range) in tokenizer.encode_with_offsets(text, &fixed, max_tokens)? {
            // The later tokens of a character that was split have no bytes of their own.
            let bytes = range.start.min(range.end.saturating_sub(1))..range.end;
            tokens.push(if is_target[bytes].contains(&true) { token } else { token | MASKED });
        }
        Ok(tokens)
    }
}

/// The bytes of `answer` that `message` switches off. `None` if its text is not there verbatim.
fn masked_bytes(message: &ChatMessage, answer: &str) -> Option<Vec<Range<usize>>> {
    if message.masked.is_empty() {
        return Some(Vec::new());
    }
    let content = message.content();
    let trimmed = content.trim();
    let start = answer.rfind(trimmed)?;
    let skipped = content.len() - content.trim_start().len();
    let shift = |at: usize| start + at.saturating_sub(skipped).min(trimmed.len());
    Some(message.masked.iter().map(|range| shift(range.start)..shift(range.end)).collect())
}

/// The answers that count, each with the index of its message.
fn render_replies(
    renderer: &Renderer<'_>,
    max_tokens: usize,
) -> Result<Vec<(usize, Reply)>, DataError> {
    let mut replies = Vec::new();
    let mut total_bytes = 0;
    for (index, _) in renderer.chat.messages.iter().enumerate().filter(|(_, it)| it.is_trained) {
        let reply = Reply::render(renderer, index)?;
        total_bytes += reply.rendered.text.len();
        if total_bytes > MAX_TOTAL_BYTES {
            let reason = "writes too much for the prompts of all answers; shorten the chat";
            return Err(renderer.template.error(None, reason.into()));
        }
        // The work is quadratic in the number of answers, so it stops where truncation begins.
        let is_beyond = (replies.len() + 1).is_multiple_of(ANSWERS_PER_LENGTH_CHECK)
            && reply.prompt().len() > max_tokens
            && has_more_tokens(renderer.tokenizer, reply.prompt(), max_tokens)?;
        replies.push((index, reply));
        if is_beyond {
            break;
        }
    }
    Ok(replies)
}

fn has_more_tokens(tokenizer: &Tokenizer, text: &str, limit: usize) -> Result<bool, DataError> {
    let special = tokenizer.special_tokens().find(text, &[], &|_| false);
    Ok(tokenizer.encode_with_offsets(text, &special, limit)?.len() > limit)
}

/// Checks that the `prompt` for message `index` shows everything that the answer may rest on.
/// Omitting earlier reasoning is the template's choice, and the same at inference.
fn check_context(
    renderer: &Renderer<'_>,
    index: usize,
    prompt: &str,
    found: &mut ChatExamples,
) -> Result<(), DataError> {
    let Chat { messages, tools, variables } = renderer.chat;
    let fail = |what: &str| {
        let reason = format!(
            "drops {what}, so the model would never see it; move its text into the user's \
             message, or use another {}",
            named("chat_template")
        );
        Err(renderer.template.error(None, reason))
    };
    for dropped in renderer.dropped_messages(index) {
        match &messages[dropped].role[..] {
            "assistant" => _ = found.warnings.insert(&CHANGED_CONTEXT),
            role => return fail(&format!("message {dropped}, of the role {role}")),
        }
    }
    if !tools.is_empty() && !renderer.uses_variable("tools", index)? {
        return fail("the list of \"tools\"");
    }
    if !variables["documents"].is_empty() && !renderer.uses_variable("documents", index)? {
        found.unused_fields.insert("documents".into());
    }
    let is_read =
        |name: &str| name == "documents" || renderer.template.reads_variable(renderer.chat, name);
    found.unused_fields.extend(renderer.chat.unused_variables(is_read));
    for message in &messages[..index] {
        let is_answer = message.role == "assistant";
        let is_shown = |part: &String| match part.rsplit_once(END_THINK) {
            Some((_, text)) if is_answer => shows(prompt, text),
            _ => shows(prompt, part),
        };
        if !(message.parts.iter().all(is_shown) && (is_answer || shows(prompt, &message.reasoning)))
        {
            found.warnings.insert(&CHANGED_CONTEXT);
        }
    }
    Ok(())
}

const OTHER_HEADER: &str = "an answer does not begin as the template's generation prompt does, \
    usually because only one of them has reasoning; set \"enable_thinking\" in the record's \
    \"chat_template_kwargs\" as it will be at inference, or add the reasoning";
const NOT_MARKED: &str = "a part of an answer is outside the template's {% generation %} blocks, \
    and does not count in the loss; widen or remove the blocks";
static NO_ARGUMENTS: LazyLock<String> = LazyLock::new(|| {
    format!(
        "the template omits arguments of a tool call; use a {} that prints them",
        named("chat_template")
    )
});
static NO_ARGUMENT_NAMES: LazyLock<String> = LazyLock::new(|| {
    format!(
        "the template omits the name of an argument of a tool call; if the tool needs it, use a {} \
         that prints it",
        named("chat_template")
    )
});
static CHANGED_CONTEXT: LazyLock<String> = LazyLock::new(|| {
    format!(
        "the template changes or omits text before an answer, as it will at inference; if the \
         answers need that text, use another {}",
        named("chat_template")
    )
});
const ANSWERS_PER_LENGTH_CHECK: usize = 16;
/// Enough for 250 answers in a chat of 128,000 tokens.
const MAX_TOTAL_BYTES: usize = 64 << 20;
