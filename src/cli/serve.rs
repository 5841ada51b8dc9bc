//! `neuroshard serve`: an OpenAI-compatible inference server.

use std::net::{SocketAddr, TcpListener};

use neuroshard_serve::{AccessPolicy, ServedModel, Server, ServerOptions, http, parse_origin};
use neuroshard_train::train::StopSignal;

use super::model_args::ModelArgs;
use super::output::{Stdout, print_to_stderr};
use super::values::parse_size;
use super::{CommandStatus, Failure};
use crate::job::{MAX_TOKENS, Model, free_bytes};

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLE)]
pub struct Args {
    #[command(flatten)]
    model: ModelArgs,
    /// The address to listen on. With 127.0.0.1, only local clients can connect.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:8000")]
    address: SocketAddr,
    /// The model name that clients request. Default: the name of its directory.
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Context length: the maximum number of prompt plus completion tokens. Default: the sequence
    /// length that the model was trained on, up to 4096.
    #[arg(long, value_name = "N")]
    context: Option<usize>,
    /// Maximum number of running and queued completions. Further requests get HTTP 429.
    #[arg(long, value_name = "N", default_value_t = 128,
          value_parser = clap::value_parser!(u32).range(1..=65536))]
    max_answers: u32,
    /// The most memory for the prefix cache, which spares a chat from computing its earlier turns
    /// again. Clients never share entries, and completions are unaffected. 0 turns it off.
    #[arg(long, value_name = "SIZE", default_value = "4GiB", value_parser = parse_cache_size)]
    prefix_cache: u64,
    /// A host name that clients may use, besides IP addresses. Can be repeated.
    #[arg(long = "host-name", value_name = "NAME")]
    host_names: Vec<String>,
    /// Let web pages from this origin, such as http://localhost:5173, use the server (CORS). Can be
    /// repeated.
    #[arg(long = "allow-origin", value_name = "ORIGIN", value_parser = parse_origin)]
    origins: Vec<String>,
    #[cfg(feature = "federation")]
    #[command(flatten)]
    federation: super::federation::ServeArgs,
    #[cfg(feature = "federation")]
    #[command(flatten)]
    pool: super::federation::ServingArgs,
}

const EXAMPLE: &str = "\
Examples:
  neuroshard serve runs/books
  curl http://127.0.0.1:8000/v1/completions -d '{\"prompt\": \"It was\", \"max_tokens\": 40}'

`neuroshard audit` verifies a saved response by replay.
See docs/how-to/serve-a-model.md.";

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let saved = args.model.open(args.context)?;
    let context = match args.context {
        Some(context) => context,
        None => saved.context_length()?.min(MAX_DEFAULT_CONTEXT),
    };
    if !(2..=MAX_TOKENS).contains(&context) {
        return Err(format!("--context {context}: from 2 to {MAX_TOKENS}").into());
    }
    // Fail early, before loading the weights.
    let listener = http::listen(args.address)
        .map_err(|error| format!("--address {}: {error}; choose another port", args.address))?;
    let (listener, _) = listener;
    let stop = StopSignal::with_signal_handlers()?;
    #[cfg(feature = "federation")]
    if let Some(leader) = args.pool.start(pool_device(args, &saved), &stop, out)? {
        let (pool, model) = crate::job::federation::ServingPool::open(leader, &saved, context)?;
        return std::thread::scope(|scope| {
            let stages = scope.spawn(|| pool.run().inspect_err(|_| stop.request()));
            let served = serve(args, &saved, model, pool.cache_bytes, listener, &stop, out);
            stop.request();
            stages.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            served
        });
    }
    let model = saved.load_served(context)?;
    // Leave memory for other programs.
    let cache_bytes = free_bytes(model.kernels.as_ref()) / 2;
    serve(args, &saved, model, cache_bytes, listener, &stop, out)
}

/// A pool's leader must offer the device that the model was opened on.
#[cfg(feature = "federation")]
fn pool_device(args: &Args, model: &Model) -> neuroshard_kernels::backend::Config {
    let device = args.model.device.model_options().device;
    if model.is_on_gpu() { device } else { device.with_gpu(None) }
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
    if let Some(name) = &args.name {
        model.name.clone_from(name);
    }
    let options = ServerOptions {
        max_completions: args.max_answers as usize,
        cache_bytes,
        prefix_cache_bytes: args.prefix_cache,
        access: AccessPolicy { host_names: args.host_names.clone(), origins: args.origins.clone() },
        billing: None,
        charge_all: false,
        key: None,
    };
    #[cfg(feature = "federation")]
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
    #[cfg(feature = "federation")]
    let server = args.federation.expose(server, out)?;
    out.line(format_args!("serves   http://{address}/v1"))?;
    server.run(listener, || stop.is_requested())?;
    Ok(CommandStatus::Done)
}

fn parse_cache_size(text: &str) -> Result<u64, &'static str> {
    if text == "0" { Ok(0) } else { parse_size(text).ok_or("use a size such as 512MiB, or 0") }
}

/// The longest default context. Longer ones need a larger KV cache per completion.
const MAX_DEFAULT_CONTEXT: usize = 4096;
