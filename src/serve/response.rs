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
use serde_json::{Value, json};

use super::api::Charge;
use super::completion_text::FinishReason;
use super::engine::{CompletionEvent, CompletionEvents};
use super::request::{ApiEndpoint, CompletionRequest};
use super::{ApiError, ChoiceReceipt, CompletionReceipt, ServedModel, Usage};
use crate::crypto::SigningKey;
use crate::data::DataError;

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
    text: String,
    tokens: Vec<u32>,
    finish: Option<FinishReason>,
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
        let text = |(prompt, _): (&Vec<u32>, u64)| {
            if request.echo { model.prompt_text(prompt) } else { Ok(String::new()) }
        };
        let choice = |text| Choice { text, tokens: Vec::new(), finish: None };
        let choices = request.choices().map(|request| text(request).map(choice));
        let choices = choices.collect::<Result<_, _>>()?;
        let kind = if request.endpoint == ApiEndpoint::Completions { "cmpl" } else { "chatcmpl" };
        let since = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let id = format!("{kind}-{:016x}", RandomState::new().hash_one(since));
        Ok(Self { model, request, id, created: since.as_secs(), choices, charge, key })
    }

    /// Consumes all events and returns the whole response.
    pub async fn finish(mut self, mut events: CompletionEvents) -> Result<Value, ApiError> {
        while !self.has_ended() {
            self.add(&events.recv().await.unwrap_or_else(|| Err(engine_failed()))?);
        }
        let choices = (0..).zip(&self.choices).map(|(index, choice)| {
            let mut value = self.choice(index, choice.finish);
            match self.request.endpoint {
                ApiEndpoint::Completions => value["text"] = json!(choice.text),
                ApiEndpoint::ChatCompletions => {
                    value["message"] =
                        json!({ "role": "assistant", "content": choice.text, "refusal": null });
                }
            }
            value
        });
        let mut whole = self.head(choices.collect(), "text_completion", "chat.completion");
        whole["usage"] = json!(self.usage());
        whole["neuroshard"] = json!(self.signed_receipt());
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
    fn advance(&mut self, new: CompletionEvent) -> String {
        self.add(&new);
        let CompletionEvent { choice, text, finish, .. } = new;
        let mut parts = Vec::new();
        let is_chat = self.request.endpoint == ApiEndpoint::ChatCompletions;
        if !text.is_empty() {
            let text = if is_chat { json!({ "content": text }) } else { json!(text) };
            parts.push(self.part(choice, text, None));
        }
        if finish.is_some() {
            parts.push(self.part(choice, if is_chat { json!({}) } else { json!("") }, finish));
        }
        if !self.has_ended() {
            return parts.iter().map(event).collect();
        }
        if self.request.include_usage {
            let mut usage = self.head(Vec::new(), "text_completion", "chat.completion.chunk");
            usage["usage"] = json!(self.usage());
            parts.push(usage);
        }
        if let Some(last) = parts.last_mut() {
            last["neuroshard"] = json!(self.signed_receipt());
        }
        parts.iter().map(event).collect::<String>() + "data: [DONE]\n\n"
    }

    fn add(&mut self, event: &CompletionEvent) {
        let choice = &mut self.choices[event.choice];
        choice.tokens.extend(event.token);
        if let Some(charge) = &mut self.charge {
            charge(u64::from(event.token.is_some()));
        }
        choice.text.push_str(&event.text);
        choice.finish = event.finish;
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

    fn usage(&self) -> Usage {
        Usage::from_choices(&self.receipt().choices)
    }

    fn signed_receipt(&self) -> CompletionReceipt {
        let mut receipt = self.receipt();
        if let Some(key) = &self.key {
            receipt.sign(key);
        }
        receipt
    }

    fn receipt(&self) -> CompletionReceipt {
        let request = &self.request;
        let choices = request.choices().zip(&self.choices).map(|((prompt, seed), choice)| {
            let (prompt_tokens, output_tokens) = (prompt.clone(), choice.tokens.clone());
            ChoiceReceipt { seed, prompt_tokens, output_tokens }
        });
        CompletionReceipt {
            version: CompletionReceipt::VERSION,
            model: self.model.hash,
            sampling: request.sampling,
            max_tokens: request.max_tokens,
            stop: request.stop.clone(),
            echo: request.echo,
            choices: choices.collect(),
            signature: None,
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
            match new.unwrap_or_else(|| Err(engine_failed())) {
                Ok(new) => {
                    text = self.response.advance(new);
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

fn event(value: &Value) -> String {
    format!("data: {value}\n\n")
}

fn engine_failed() -> ApiError {
    let message = "the decoding thread has failed; restart the server";
    ApiError::new(hyper::StatusCode::INTERNAL_SERVER_ERROR, message)
}
