//! `neuroshard serve`: an OpenAI-compatible inference server.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::thread;
use std::time::Duration;

use neuroshard_base::shell::quote;
use neuroshard_http as http;
use neuroshard_run::job::{DEFAULT_CONTEXT, MAX_TOKENS, ModelStore, free_bytes};
use neuroshard_serve::{AccessPolicy, ServedModel, Server, ServerOptions, parse_origin};
use neuroshard_train::StopSignal;
use serde_json::json;

use super::model_args::ModelArgs;
use super::output::{Stdout, print_to_stderr};
use super::values::parse_size;
use super::{CommandStatus, Failure};
use crate::job::Model;

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLE)]
pub struct Args {
    #[command(flatten)]
    model: ModelArgs,
    /// The address to listen on. With 127.0.0.1, only local clients can connect.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:8000")]
    address: SocketAddr,
    /// The model name that clients request. Default: its directory's name, or its name on the Hub.
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Context length: the maximum number of prompt plus completion tokens. Default: the sequence
    /// length that the model was trained on, up to 4096.
    #[arg(long, value_name = "N")]
    context: Option<usize>,
    /// Limit of running and queued completions. A client beyond its share then gets HTTP 429.
    #[arg(long, value_name = "N", default_value_t = 128, help_heading = "Advanced",
          value_parser = clap::value_parser!(u32).range(1..=65536))]
    max_answers: u32,
    /// The most memory for the prefix cache, which spares a chat from computing its earlier turns
    /// again. Clients never share entries, and completions are unaffected. 0 turns it off.
    #[arg(long, value_name = "SIZE", default_value = "4GiB", value_parser = parse_cache_size,
          help_heading = "Advanced")]
    prefix_cache: u64,
    /// A host name that clients may use, besides IP addresses. Can be repeated.
    #[arg(long = "host-name", value_name = "NAME", help_heading = "Advanced")]
    host_names: Vec<String>,
    /// Let web pages from this origin, such as http://localhost:5173, use the server (CORS). Can be
    /// repeated.
    #[arg(long = "allow-origin", value_name = "ORIGIN", value_parser = parse_origin,
          help_heading = "Advanced")]
    origins: Vec<String>,
    #[command(flatten)]
    federation: super::federation::ServeArgs,
}

const EXAMPLE: &str = "\
Examples:
  neuroshard serve runs/book
  curl http://127.0.0.1:8000/v1/completions -d '{\"prompt\": \"It was\", \"max_tokens\": 40}'

`neuroshard audit` verifies a saved response by replay.
See docs/train/serve-a-model.md.";

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let (saved, context) = args.open_model()?;
    let listener = args.listen()?;
    let stop = StopSignal::with_signal_handlers()?;
    let model = neuroshard_serve::load_served(&saved, context)?;
    // Leave memory for other programs.
    let cache_bytes = free_bytes(model.kernels.as_ref()) / 2;
    serve(args, &saved, model, cache_bytes, listener, &stop, out)
}

/// Serves with the model's layers and KV cache spread over a pool.
#[cfg(feature = "federation")]
pub fn lead_pool(
    args: &Args,
    pool: &super::federation::LeaderArgs,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    let (saved, context) = args.open_model()?;
    saved.check_is_grid("pools")?;
    let listener = args.listen()?;
    let stop = StopSignal::with_signal_handlers()?;
    // The leader must offer the device that the model was opened on.
    let device = args.model.device.model_options()?.device;
    let device = if saved.is_on_gpu() { device } else { device.with_gpu(None) };
    let leader = pool.start("serving-pool".as_ref(), device, &stop, out)?;
    let (pool, model) = neuroshard_pool::ServingPool::open(leader, &saved, context)?;
    thread::scope(|scope| {
        let stages = scope.spawn(|| pool.run().inspect_err(|_| stop.request()));
        let served = serve(args, &saved, model, pool.cache_bytes, listener, &stop, out);
        stop.request();
        stages.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        served
    })
}

impl Args {
    /// The model, whose weights are not loaded yet, and the context to serve it with.
    fn open_model(&self) -> Result<(Model, usize), Failure> {
        let saved = self.model.open(self.context)?;
        saved.check_can_serve()?;
        let context = match self.context {
            Some(context) => context,
            None => saved.context_length()?.min(DEFAULT_CONTEXT),
        };
        if !(2..=MAX_TOKENS).contains(&context) {
            return Err(format!("--context {context}: from 2 to {MAX_TOKENS}").into());
        }
        Ok((saved, context))
    }

    fn listen(&self) -> Result<TcpListener, Failure> {
        let (listener, _) = http::listen(self.address)
            .map_err(|error| format!("--address {}: {error}; choose another port", self.address))?;
        Ok(listener)
    }
}

fn serve(
    args: &Args,
    saved: &Model,
    mut model: ServedModel,
    cache_bytes: u64,
    listener: TcpListener,
    stop: &StopSignal,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    let address = listener.local_addr()?;
    model.name = args.name.clone().unwrap_or(model.name);
    let example = example_request(&model, address);
    let options = ServerOptions {
        max_completions: args.max_answers as usize,
        cache_bytes,
        prefix_cache_bytes: args.prefix_cache,
        access: AccessPolicy { host_names: args.host_names.clone(), origins: args.origins.clone() },
        billing: None,
        charge_all: false,
        key: None,
    };
    let options = args.federation.configure(options)?;
    if options.key.is_some() {
        saved.check_is_grid("signed receipts")?;
    }
    if !address.ip().is_loopback() {
        let who = if options.billing.is_none() {
            "; anyone who can reach it can use this model"
        } else {
            ""
        };
        print_to_stderr(format_args!(
            "warning: {address} is NOT ENCRYPTED: anyone on the network path can read prompts and \
             completions{who}. Use --encrypted instead of --address\n"
        ));
    }

    out.line(format_args!("model    {}, {} tokens of context", model.name, model.context))?;
    out.line(format_args!("hash     {}", model.hash))?;
    out.line(format_args!("profile  {} on {}", saved.profile(), saved.device()))?;
    let server = Server::start(model, options)?;
    let server = args.federation.expose(server, out)?;
    // In one write, because a script may close the pipe once it has the address.
    out.line(format_args!("serves   http://{address}/v1\ntry      {example}"))?;
    let store = saved.store();
    thread::scope(|scope| {
        let watch = scope.spawn(|| stop_when_in_doubt(store, stop));
        let served = server.run(listener, || stop.is_requested());
        stop.request();
        watch.thread().unpark();
        watch.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        served?;
        Ok(CommandStatus::Done)
    })
}

/// Requests a `stop` and fails, once a conviction has put the weights in doubt.
fn stop_when_in_doubt(model: &ModelStore, stop: &StopSignal) -> Result<(), Failure> {
    while !stop.is_requested() {
        model.check_still_clean().inspect_err(|_| stop.request())?;
        thread::park_timeout(Duration::from_secs(1));
    }
    Ok(())
}

/// A `curl` command that `model` can answer.
fn example_request(model: &ServedModel, mut address: SocketAddr) -> String {
    if address.ip().is_unspecified() {
        let is_v4 = address.is_ipv4();
        address.set_ip(if is_v4 { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
    }
    let (path, body) = if model.chat.is_some() {
        ("chat/completions", json!({ "messages": [{ "role": "user", "content": "Hello!" }] }))
    } else {
        ("completions", json!({ "prompt": "It was", "max_tokens": (model.context / 2).min(40) }))
    };
    format!("curl {} -d '{body}'", quote(format!("http://{address}/v1/{path}")))
}

fn parse_cache_size(text: &str) -> Result<u64, &'static str> {
    if text == "0" { Ok(0) } else { parse_size(text).ok_or("use a size such as 512MiB, or 0") }
}
