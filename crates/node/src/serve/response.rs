//! Builds a response: one JSON object, or a stream of server-sent events.

use std::collections::hash_map::RandomState;
use std::convert::Infallible;
use std::hash::BuildHasher;
use std::mem;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::SystemTime;

use hyper::body::{Body, Bytes, Frame, SizeHint};
use neuroshard_base::crypto::SigningKey;
use neuroshard_data::{DataError, ToolCall};
use neuroshard_train::model::TokenLogprobs;
use serde_json::{Value, json};
use tokio::task::spawn_blocking;

use super::api::Charge;
use super::completion_text::FinishReason;
use super::engine::{CompletionEvent, CompletionEvents, engine_failed};
use super::logprobs::LogprobsWriter;
use super::request::{ApiEndpoint, CompletionRequest};
use super::{ApiError, ChoiceReceipt, ServedModel, Usage};

/// A response in progress.
pub struct CompletionResponse {
    model: Arc<ServedModel>,
    request: CompletionRequest,
    id: String,
    created: u64,
    choices: Vec<Choice>,
    /// The client's charge.
    charge: Option<Charge>,
    /// Signs the receipt.
    key: Option<Arc<SigningKey>>,
}

/// One completion of the response.
struct Choice {
    /// Once it has finished, without the calls.
    text: String,
    /// The bytes of `text` that have been streamed.
    sent_bytes: usize,
    tool_calls: Vec<ToolCall>,
    /// Scores that have not been sent. As JSON they would take many times the memory.
    logprobs: Vec<TokenLogprobs>,
    writer: LogprobsWriter,
    cached_tokens: usize,
    finish: Option<FinishReason>,
}

impl Choice {
    /// The whole message of a chat.
    fn message(&self) -> Value {
        let mut message = json!({ "role": "assistant", "content": self.text, "refusal": null });
        if !self.tool_calls.is_empty() {
            message["tool_calls"] = self.tool_calls.iter().map(tool_call_json).collect();
            if self.text.is_empty() {
                message["content"] = Value::Null;
            }
        }
        message
    }
}

impl CompletionResponse {
    /// An empty response. `charge` is billed for the prompts and for every generated token.
    pub fn new(
        model: Arc<ServedModel>,
        request: CompletionRequest,
        mut charge: Option<Charge>,
        key: Option<Arc<SigningKey>>,
    ) -> Result<Self, DataError> {
        if let Some(charge) = &mut charge {
            charge(request.prompt_tokens());
        }
        let receipt = &request.receipt;
        let endpoint = request.endpoint;
        let choice = |ChoiceReceipt { prompt_tokens: prompt, .. }: &ChoiceReceipt| {
            let text = if receipt.echo { model.prompt_text(prompt)? } else { String::new() };
            let writer = LogprobsWriter::new(&model, endpoint, prompt, receipt.echo);
            Ok(Choice {
                sent_bytes: text.len(),
                text,
                tool_calls: Vec::new(),
                logprobs: Vec::new(),
                writer,
                cached_tokens: 0,
                finish: None,
            })
        };
        let choices = receipt.choices.iter().map(choice).collect::<Result<_, DataError>>()?;
        let kind = if request.endpoint == ApiEndpoint::Completions { "cmpl" } else { "chatcmpl" };
        let since = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let id = format!("{kind}-{:016x}", RandomState::new().hash_one(since));
        Ok(Self { model, request, id, created: since.as_secs(), choices, charge, key })
    }

    /// Consumes all events and returns the whole response.
    pub async fn finish(mut self, mut events: CompletionEvents) -> Result<ResponseBody, ApiError> {
        while !self.has_ended() {
            self.add(events.recv().await.unwrap_or_else(|| Err(engine_failed()))?);
        }
        // Formatting many log-probabilities must not block other requests.
        let body = spawn_blocking(move || self.whole().map(|whole| whole.to_string())).await;
        Ok(ResponseBody::Whole(body.map_err(|error| ApiError::internal(&error))??.into()))
    }

    fn whole(&mut self) -> Result<Value, ApiError> {
        let mut choices = Vec::new();
        for index in 0..self.choices.len() {
            let mut value = self.choice(index, self.choices[index].finish);
            value["logprobs"] = self.take_logprobs(index)?;
            let choice = &self.choices[index];
            match self.request.endpoint {
                ApiEndpoint::Completions => value["text"] = json!(choice.text),
                ApiEndpoint::ChatCompletions => value["message"] = choice.message(),
            }
            choices.push(value);
        }
        let mut whole = self.head(choices, "text_completion", "chat.completion");
        whole["usage"] = self.usage();
        self.add_receipt(&mut whole);
        Ok(whole)
    }

    /// The same response as a stream.
    pub fn into_stream(self, events: CompletionEvents) -> ResponseBody {
        let first = (0..).zip(&self.choices).filter_map(|(index, choice)| {
            // Chat clients expect the role first.
            match self.request.endpoint {
                ApiEndpoint::Completions if choice.text.is_empty() => None,
                ApiEndpoint::Completions => Some(self.part(index, json!(choice.text), None)),
                ApiEndpoint::ChatCompletions => {
                    let delta = json!({ "role": "assistant", "content": "" });
                    Some(self.part(index, delta, None))
                }
            }
        });
        let first = first.map(|part| event(&part)).collect::<String>();
        ResponseBody::Stream(Box::new(EventStream {
            response: self,
            events,
            first,
            has_ended: false,
        }))
    }

    /// Applies an event and returns it as server-sent events.
    fn advance(&mut self, new: CompletionEvent) -> Result<String, ApiError> {
        let choice = new.choice;
        let has_logprobs = !new.logprobs.is_empty();
        self.add(new);
        let text = self.take_text(choice);
        let finish = self.choices[choice].finish;
        // An echoed prompt of one token has no score, but an entry in `logprobs`.
        let is_only_echo = self.request.receipt.echo && self.request.receipt.max_tokens == 0;
        let is_empty = text.is_empty() && !has_logprobs && !is_only_echo;
        let mut parts = Vec::new();
        let is_chat = self.request.endpoint == ApiEndpoint::ChatCompletions;
        if !is_empty {
            let text = if is_chat { json!({ "content": text }) } else { json!(text) };
            let mut part = self.part(choice, text, None);
            part["choices"][0]["logprobs"] = self.take_logprobs(choice)?;
            parts.push(part);
        }
        for (index, call) in self.choices[choice].tool_calls.iter().enumerate() {
            let mut call = tool_call_json(call);
            call["index"] = index.into();
            parts.push(self.part(choice, json!({ "tool_calls": [call] }), None));
        }
        if finish.is_some() {
            parts.push(self.part(choice, if is_chat { json!({}) } else { json!("") }, finish));
        }
        if !self.has_ended() {
            return Ok(parts.iter().map(event).collect());
        }
        if self.request.include_usage {
            let mut usage = self.head(Vec::new(), "text_completion", "chat.completion.chunk");
            usage["usage"] = self.usage();
            parts.push(usage);
        }
        if let Some(last) = parts.last_mut() {
            self.add_receipt(last);
        }
        Ok(parts.iter().map(event).collect::<String>() + "data: [DONE]\n\n")
    }

    fn add(&mut self, event: CompletionEvent) {
        let choice = &mut self.choices[event.choice];
        choice.cached_tokens = event.cached_tokens;
        choice.logprobs.extend(event.logprobs);
        self.request.receipt.choices[event.choice].output_tokens.extend(event.token);
        if let Some(charge) = &mut self.charge {
            charge(u64::from(event.token.is_some()));
        }
        choice.text.push_str(&event.text);
        if event.finish.is_some()
            && let Some(format) = &self.request.receipt.tool_call_format
        {
            (choice.text, choice.tool_calls) = format.parse(&choice.text);
        }
        choice.finish = event.finish.map(|reason| reason.with_calls(&choice.tool_calls));
    }

    /// The text of a choice that has not been streamed, up to where a tool call may begin.
    fn take_text(&mut self, index: usize) -> String {
        let Choice { text, sent_bytes, finish, .. } = &mut self.choices[index];
        let end = match &self.request.receipt.tool_call_format {
            Some(format) if finish.is_none() => format.certain_text(text, *sent_bytes),
            _ => text.len(),
        };
        text[mem::replace(sent_bytes, end)..end].to_owned()
    }

    /// The `logprobs` field of a choice, with the scores that have not been sent.
    fn take_logprobs(&mut self, index: usize) -> Result<Value, ApiError> {
        if self.request.receipt.logprobs.is_none() {
            return Ok(Value::Null);
        }
        let Choice { logprobs, writer, .. } = &mut self.choices[index];
        let written = writer.write(&self.model.codec, &mem::take(logprobs));
        written.map_err(|error| ApiError::internal(&error))
    }

    fn has_ended(&self) -> bool {
        self.choices.iter().all(|choice| choice.finish.is_some())
    }

    /// A stream chunk for choice `index`: text, or a message delta.
    fn part(&self, index: usize, new: Value, finish: Option<FinishReason>) -> Value {
        let mut choice = self.choice(index, finish);
        let is_chat = self.request.endpoint == ApiEndpoint::ChatCompletions;
        choice[if is_chat { "delta" } else { "text" }] = new;
        let mut part = self.head(vec![choice], "text_completion", "chat.completion.chunk");
        if self.request.include_usage {
            part["usage"] = Value::Null;
        }
        part
    }

    fn choice(&self, index: usize, finish: Option<FinishReason>) -> Value {
        json!({ "index": index, "finish_reason": finish.map(FinishReason::name), "logprobs": null })
    }

    fn head(&self, choices: Vec<Value>, completion: &str, chat: &str) -> Value {
        let is_chat = self.request.endpoint == ApiEndpoint::ChatCompletions;
        json!({
            "id": self.id,
            "object": if is_chat { chat } else { completion },
            "created": self.created,
            "model": self.model.name,
            "system_fingerprint": format!("fp_{}", &self.model.hash.to_string()[..16]),
            "choices": choices,
        })
    }

    fn usage(&self) -> Value {
        let receipts = &self.request.receipt.choices;
        let mut prompts = Vec::from_iter(receipts.iter().zip(&self.choices));
        prompts.dedup_by_key(|(receipt, _)| &receipt.prompt_tokens);
        let cached_tokens: usize = prompts.iter().map(|(_, choice)| choice.cached_tokens).sum();
        let mut usage = json!(Usage::from_choices(receipts));
        usage["prompt_tokens_details"] = json!({ "cached_tokens": cached_tokens });
        usage
    }

    /// Adds the receipt and the list of ignored fields to a response, or to its last event.
    fn add_receipt(&self, last: &mut Value) {
        let mut receipt = self.request.receipt.clone();
        if let Some(key) = &self.key {
            receipt.sign(key);
        }
        last["neuroshard"] = json!(receipt);
        if !self.request.ignored.is_empty() {
            last["ignored_fields"] = json!(self.request.ignored);
        }
    }
}

/// The body of a response.
pub enum ResponseBody {
    /// A complete body.
    Whole(Bytes),
    /// Server-sent events. Decoding stops if the client disconnects.
    Stream(Box<EventStream>),
}

/// A response that is sent while it is generated.
pub struct EventStream {
    response: CompletionResponse,
    events: CompletionEvents,
    first: String,
    has_ended: bool,
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let bytes = match self.get_mut() {
            Self::Whole(bytes) => mem::take(bytes),
            Self::Stream(stream) => ready!(stream.poll_text(context)).into(),
        };
        Poll::Ready((!bytes.is_empty()).then(|| Ok(Frame::data(bytes))))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Whole(bytes) => bytes.is_empty(),
            Self::Stream(stream) => stream.has_ended && stream.first.is_empty(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Stream(_) => SizeHint::default(),
        }
    }
}

impl EventStream {
    /// The next events. Empty at the end.
    fn poll_text(&mut self, context: &mut Context<'_>) -> Poll<String> {
        let mut text = mem::take(&mut self.first);
        while text.is_empty() && !self.has_ended {
            let new = ready!(self.events.poll_recv(context));
            let new = new.unwrap_or_else(|| Err(engine_failed()));
            match new.and_then(|new| self.response.advance(new)) {
                Ok(new) => {
                    text = new;
                    self.has_ended = self.response.has_ended();
                }
                Err(error) => {
                    text = event(&error.to_json());
                    self.has_ended = true;
                }
            }
        }
        Poll::Ready(text)
    }
}

/// Bills the tokens that were generated but never read.
impl Drop for EventStream {
    fn drop(&mut self) {
        self.events.close();
        while let Ok(Ok(event)) = self.events.try_recv() {
            self.response.add(event);
        }
    }
}

/// A call with a new id. Clients send that back, and Mistral's templates want nine characters.
fn tool_call_json(call: &ToolCall) -> Value {
    let id = format!("{:09x}", RandomState::new().hash_one(&call.name) >> 28);
    let function = json!({ "name": call.name, "arguments": call.arguments.to_text() });
    json!({ "id": id, "type": "function", "function": function })
}

fn event(value: &Value) -> String {
    format!("data: {value}\n\n")
}
