//! Builds a response: one JSON object, or a stream of server-sent events.
//!
//! `verify` runs this writer too, so a change to its output makes saved responses fail their audit.

use std::collections::VecDeque;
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
use neuroshard_data::{DataError, ParsedCall, ParsedOutput};
use neuroshard_model::TokenLogprobs;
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
    metadata: ResponseMetadata,
    choices: Vec<Choice>,
    /// The client's charge.
    charge: Option<Charge>,
    /// Signs the receipt.
    key: Option<Arc<SigningKey>>,
}

/// The parts of a response that follow from neither the request nor the tokens.
pub struct ResponseMetadata {
    pub id: u64,
    /// Unix time, in seconds.
    pub created: u64,
    pub model_name: String,
    /// The ids of the next tool calls. Further ones are random.
    pub call_ids: VecDeque<u64>,
}

impl ResponseMetadata {
    /// Random ids and the current time.
    pub fn new(model: &ServedModel) -> Self {
        let since = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let id = RandomState::new().hash_one(since);
        let model_name = model.name.clone();
        Self { id, created: since.as_secs(), model_name, call_ids: VecDeque::new() }
    }

    /// A call with the next id.
    fn write_call(&mut self, call: &ParsedCall) -> Value {
        let random = || RandomState::new().hash_one(&call.name) >> (u64::BITS - CALL_ID_BITS);
        let id = format!("{:09x}", self.call_ids.pop_front().unwrap_or_else(random));
        let function = json!({ "name": call.name, "arguments": call.arguments });
        json!({ "id": id, "type": "function", "function": function })
    }
}

/// One completion of the response.
struct Choice {
    /// What has not been sent.
    output: ParsedOutput,
    /// Scores that have not been sent. As JSON they would take many times the memory.
    logprobs: Vec<TokenLogprobs>,
    writer: LogprobsWriter,
    cached_tokens: usize,
    finish: Option<FinishReason>,
}

impl Choice {
    /// The whole message of a chat.
    fn message(&self, metadata: &mut ResponseMetadata) -> Value {
        let ParsedOutput { reasoning, content, tool_calls } = &self.output;
        let mut message = json!({ "role": "assistant", "content": content, "refusal": null });
        if !reasoning.is_empty() {
            message["reasoning_content"] = json!(reasoning);
        }
        if !tool_calls.is_empty() {
            message["tool_calls"] =
                tool_calls.iter().map(|call| metadata.write_call(call)).collect();
            if content.is_empty() {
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
        metadata: ResponseMetadata,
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
                output: ParsedOutput::from_content(text),
                logprobs: Vec::new(),
                writer,
                cached_tokens: 0,
                finish: None,
            })
        };
        let choices = receipt.choices.iter().map(choice).collect::<Result<_, DataError>>()?;
        Ok(Self { model, request, metadata, choices, charge, key })
    }

    /// Consumes all events and returns the whole response.
    pub async fn finish(mut self, mut events: CompletionEvents) -> Result<ResponseBody, ApiError> {
        while !self.has_ended() {
            self.add(events.recv().await.unwrap_or_else(|| Err(engine_failed()))?);
        }
        // Formatting many log-probabilities must not block other requests.
        let body = spawn_blocking(move || self.whole().to_string()).await;
        Ok(ResponseBody::Whole(body.map_err(|error| ApiError::internal(&error))?.into()))
    }

    /// The response as one object, after all events have been added.
    pub fn whole(&mut self) -> Value {
        let mut choices = Vec::new();
        for index in 0..self.choices.len() {
            let mut value = self.choice(index, self.choices[index].finish);
            value["logprobs"] = self.take_logprobs(index);
            let choice = &self.choices[index];
            match self.request.endpoint {
                ApiEndpoint::Completions => value["text"] = json!(choice.output.content),
                ApiEndpoint::ChatCompletions => {
                    value["message"] = choice.message(&mut self.metadata);
                }
            }
            choices.push(value);
        }
        let mut whole = self.head(choices, "chat.completion");
        whole["usage"] = self.usage();
        self.add_receipt(&mut whole);
        whole
    }

    /// The same response as a stream.
    pub fn into_stream(mut self, events: CompletionEvents) -> ResponseBody {
        let first = (0..self.choices.len()).filter_map(|index| self.opening(index));
        let first = first.map(|part| event(&part)).collect::<String>();
        ResponseBody::Stream(Box::new(EventStream {
            response: self,
            events,
            first,
            has_ended: false,
        }))
    }

    /// The chunk of a choice that precedes all tokens: the echoed prompt, or the role in a chat.
    pub fn opening(&mut self, index: usize) -> Option<Value> {
        let text = mem::take(&mut self.choices[index].output.content);
        let new = match self.request.endpoint {
            ApiEndpoint::Completions if text.is_empty() => return None,
            ApiEndpoint::Completions => json!(text),
            ApiEndpoint::ChatCompletions => json!({ "role": "assistant", "content": "" }),
        };
        Some(self.part(index, new, None))
    }

    /// Applies an event and returns its chunks.
    pub fn advance(&mut self, new: CompletionEvent) -> Vec<Value> {
        let choice = new.choice;
        let has_logprobs = !new.logprobs.is_empty();
        self.add(new);
        let ParsedOutput { reasoning, content, tool_calls } =
            mem::take(&mut self.choices[choice].output);
        let finish = self.choices[choice].finish;
        // An echoed prompt of one token has no score, but an entry in `logprobs`.
        let is_only_echo = self.request.receipt.echo && self.request.receipt.max_tokens == 0;
        let is_empty = reasoning.is_empty() && content.is_empty() && !has_logprobs && !is_only_echo;
        let mut parts = Vec::new();
        let is_chat = self.request.endpoint == ApiEndpoint::ChatCompletions;
        if !is_empty {
            let new = match (&reasoning[..], &content[..]) {
                _ if !is_chat => json!(content),
                ("", _) => json!({ "content": content }),
                (_, "") => json!({ "reasoning_content": reasoning }),
                _ => json!({ "reasoning_content": reasoning, "content": content }),
            };
            let mut part = self.part(choice, new, None);
            part["choices"][0]["logprobs"] = self.take_logprobs(choice);
            parts.push(part);
        }
        for (index, call) in tool_calls.iter().enumerate() {
            let mut call = self.metadata.write_call(call);
            call["index"] = index.into();
            parts.push(self.part(choice, json!({ "tool_calls": [call] }), None));
        }
        if finish.is_some() {
            parts.push(self.part(choice, if is_chat { json!({}) } else { json!("") }, finish));
        }
        if !self.has_ended() {
            return parts;
        }
        if self.request.include_usage {
            let mut usage = self.head(Vec::new(), "chat.completion.chunk");
            usage["usage"] = self.usage();
            parts.push(usage);
        }
        if let Some(last) = parts.last_mut() {
            self.add_receipt(last);
        }
        parts
    }

    /// Applies an event.
    pub fn add(&mut self, event: CompletionEvent) {
        let choice = &mut self.choices[event.choice];
        choice.cached_tokens = event.cached_tokens;
        choice.logprobs.extend(event.logprobs);
        self.request.receipt.choices[event.choice].output_tokens.extend(event.token);
        if let Some(charge) = &mut self.charge {
            charge(u64::from(event.token.is_some()));
        }
        choice.finish = event.finish.map(|reason| reason.with_calls(&event.output.tool_calls));
        choice.output.append(event.output);
    }

    /// The `logprobs` field of a choice, with the scores that have not been sent.
    fn take_logprobs(&mut self, index: usize) -> Value {
        if self.request.receipt.logprobs.is_none() {
            return Value::Null;
        }
        let Choice { logprobs, writer, .. } = &mut self.choices[index];
        writer.write(&self.model.tokenizer, &mem::take(logprobs))
    }

    fn has_ended(&self) -> bool {
        self.choices.iter().all(|choice| choice.finish.is_some())
    }

    /// A stream chunk for choice `index`: text, or a message delta.
    fn part(&self, index: usize, new: Value, finish: Option<FinishReason>) -> Value {
        let mut choice = self.choice(index, finish);
        let is_chat = self.request.endpoint == ApiEndpoint::ChatCompletions;
        choice[if is_chat { "delta" } else { "text" }] = new;
        let mut part = self.head(vec![choice], "chat.completion.chunk");
        if self.request.include_usage {
            part["usage"] = Value::Null;
        }
        part
    }

    fn choice(&self, index: usize, finish: Option<FinishReason>) -> Value {
        json!({ "index": index, "finish_reason": finish.map(FinishReason::name), "logprobs": null })
    }

    fn head(&self, choices: Vec<Value>, chat_object: &str) -> Value {
        let is_chat = self.request.endpoint == ApiEndpoint::ChatCompletions;
        let kind = if is_chat { "chatcmpl" } else { "cmpl" };
        json!({
            "id": format!("{kind}-{:016x}", self.metadata.id),
            "object": if is_chat { chat_object } else { "text_completion" },
            "created": self.metadata.created,
            "model": self.metadata.model_name,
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
            let parts = new.map(|new| self.response.advance(new));
            match parts {
                Ok(parts) => {
                    text = parts.iter().map(event).collect();
                    self.has_ended = self.response.has_ended();
                    if self.has_ended {
                        text.push_str("data: [DONE]\n\n");
                    }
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

fn event(value: &Value) -> String {
    format!("data: {value}\n\n")
}

/// Clients send a call's id back, and Mistral's templates want nine characters.
pub const CALL_ID_BITS: u32 = 36;
