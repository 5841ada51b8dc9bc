//! `neuroshard serve`: an OpenAI-compatible inference server.

use std::net::SocketAddr;
use std::path::PathBuf;

use super::model_args::ModelArgs;
use super::node::KEY_FILE;
use super::output::{Stdout, print_to_stderr};
use super::{CommandStatus, Failure};
use crate::crypto::SigningKey;
use crate::http;
use crate::job::{MAX_TOKENS, free_bytes};
use crate::node;
use crate::p2p::PeerAddress;
use crate::protocol::Amount;
use crate::serve::FindPayments;
use crate::serve::Sales;
use crate::serve::Server;
use crate::serve::ServerOptions;
use crate::train::StopSignal;

/// Arguments of `serve`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLE)]
pub struct Args {
    #[command(flatten)]
    model: ModelArgs,
    /// The address to listen on. With 127.0.0.1, only local clients can connect.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:8000")]
    address: SocketAddr,
    /// The UDP address for encrypted connections from `neuroshard proxy` on other machines. Without
    /// --price, anyone who can reach the port can use the model.
    #[arg(long, value_name = "ADDRESS:PORT")]
    encrypted: Option<SocketAddr>,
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
    /// A host name that clients may use, besides IP addresses. Can be repeated.
    #[arg(long = "host-name", value_name = "NAME")]
    host_names: Vec<String>,
    /// The directory of a node, or of a key from `neuroshard node key`. The key signs completion
    /// receipts, which makes a false completion evidence of fraud, and identifies the server with
    /// --encrypted. Default: unsigned receipts, and a new key at each start.
    #[arg(long, value_name = "DIR")]
    node: Option<PathBuf>,
    /// The price for remote clients, in NEURO per 1000 prompt or completion tokens.
    #[arg(long, value_name = "AMOUNT", requires = "node")]
    price: Option<Amount>,
    /// Charge local clients too, as needed behind a reverse proxy.
    #[arg(long, requires = "price")]
    charge_all: bool,
}

const EXAMPLE: &str = "\
Examples:
  neuroshard serve runs/books
  curl http://127.0.0.1:8000/v1/completions -d '{\"prompt\": \"It was\", \"max_tokens\": 40}'

`neuroshard audit completion` verifies a saved response by replay. See docs/SERVE.md.";

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let saved = args.model.open()?;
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
    let (listener, address) = listener;
    let mut model = saved.load_served(context)?;
    if let Some(name) = &args.name {
        model.name.clone_from(name);
    }
    let (key, sales) = args.seller()?;
    if !address.ip().is_loopback() {
        let who = if sales.is_none() { "; anyone who can reach it can use this model" } else { "" };
        print_to_stderr(format_args!(
            "warning: {address} is NOT ENCRYPTED: anyone on the network path can read prompts and \
             completions{who}. Use --encrypted instead of --address\n"
        ));
    }
    let stop = StopSignal::with_signal_handlers()?;
    out.line(format_args!("model    {}, {} tokens of context", model.name, model.context))?;
    out.line(format_args!("hash     {}", model.hash))?;
    out.line(format_args!("profile  {} on {}", saved.profile(), saved.device()))?;
    if let Some(sales) = &sales {
        let (price, seller) = (sales.price(), sales.seller());
        out.line(format_args!("price    {price} NEURO for 1000 tokens, paid to {seller}"))?;
    }
    let options = ServerOptions {
        max_completions: args.max_answers as usize,
        // Leave memory for other programs.
        cache_bytes: free_bytes(model.kernels.as_ref()) / 2,
        host_names: args.host_names.clone(),
        encrypted: args.encrypted,
        sales,
        charge_all: args.charge_all,
        key,
    };
    let server = Server::start(model, options)?;
    if let Some(PeerAddress { peer, sockets }) = server.encrypted_address() {
        for socket in sockets {
            out.line(format_args!("others   neuroshard proxy {peer}@{socket}"))?;
        }
    }
    out.line(format_args!("serves   http://{address}/v1"))?;
    server.run(listener, || stop.is_requested())?;
    Ok(CommandStatus::Done)
}

impl Args {
    /// The key that signs receipts, and the billing state.
    fn seller(&self) -> Result<(Option<SigningKey>, Option<Sales>), Failure> {
        let Some(dir) = &self.node else { return Ok((None, None)) };
        let key = SigningKey::load(&dir.join(KEY_FILE))?;
        let Some(price) = self.price else { return Ok((Some(key), None)) };
        if price.0 == 0 {
            return Err("--price 0: omit --price to serve for free".into());
        }
        let (seller, node_dir) = (key.public_key(), dir.clone());
        let find: FindPayments = Box::new(move |after| {
            let found = node::read_received_transfers(&node_dir, seller, after)?;
            Ok((found.height, found.amounts))
        });
        Ok((Some(key), Some(Sales::open(&dir.join("sales"), seller, price, find)?)))
    }
}

/// The longest default context. Longer ones need a larger KV cache per completion.
const MAX_DEFAULT_CONTEXT: usize = 4096;
