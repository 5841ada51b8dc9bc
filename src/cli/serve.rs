//! `neuroshard serve`: answers the clients of OpenAI's interface with a model.

use std::net::SocketAddr;
use std::path::PathBuf;

use super::node::KEY_FILE;
use super::output::{Stdout, print_to_stderr};
use super::model_args::ModelArgs;
use super::{CommandStatus, Failure, error_text};
use crate::crypto::SigningKey;
use crate::http;
use crate::job::{MAX_TOKENS, free_bytes};
use crate::node;
use crate::p2p::PeerAddress;
use crate::parallel::available_bytes;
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
    /// Address and port. With 127.0.0.1, only programs on this machine can ask.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:8000")]
    address: SocketAddr,
    /// Address and UDP port for clients on other machines. They come through `neuroshard proxy`, and nobody on the way can
    /// read what they ask. Without --price, everybody who reaches the port can use the model.
    #[arg(long, value_name = "ADDRESS:PORT")]
    encrypted: Option<SocketAddr>,
    /// The name by which clients ask for the model. Default: that of its folder.
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// The most tokens of a prompt and its answer together. Default: the sequence length that the model has
    /// learnt, but at most 4096.
    #[arg(long, value_name = "N")]
    context: Option<usize>,
    /// The most answers that are in work or wait. Who wants more gets the code 429 and may try again.
    #[arg(long, value_name = "N", default_value_t = 128, value_parser = clap::value_parser!(u32).range(1..=65536))]
    max_answers: u32,
    /// A name by which clients may call this machine, beside its addresses. Can be repeated.
    #[arg(long = "host-name", value_name = "NAME")]
    host_names: Vec<String>,
    /// The folder of a federation's node, or of a key that `neuroshard node key` has made. It signs the answers, so that a
    /// false one is evidence. With --encrypted, clients know the server by this key; without it, by a new one at each start.
    #[arg(long, value_name = "DIR")]
    node: Option<PathBuf>,
    /// What clients on other machines pay for a thousand tokens that the model reads or writes, in NEURO.
    #[arg(long, value_name = "AMOUNT", requires = "node")]
    price: Option<Amount>,
    /// Clients on this machine pay too: for a proxy through which others come.
    #[arg(long, requires = "price")]
    charge_all: bool,
}

const EXAMPLE: &str = "\
Examples:
  neuroshard serve runs/books
  curl http://127.0.0.1:8000/v1/completions -d '{\"prompt\": \"It was\", \"max_tokens\": 40}'

`neuroshard audit completion` computes a saved answer again. docs/SERVE.md says more.";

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
    // Before the work of reading the model.
    let listener = http::listen(args.address)
        .map_err(|error| format!("--address {}: {error}; choose another port", args.address))?;
    let (listener, address) = listener;
    let mut model = saved.load_served(context)?;
    if let Some(name) = &args.name {
        model.name.clone_from(name);
    }
    let (key, sales) = args.seller()?;
    if !address.ip().is_loopback() {
        let who =
            if sales.is_none() { "; everybody who reaches it can use this model" } else { "" };
        print_to_stderr(format_args!(
            "warning: {address} is NOT ENCRYPTED: everybody on the way can read the prompts and answers{who}. Use \
             --encrypted instead of --address\n"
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
        max_answers: args.max_answers as usize,
        // Other programs need some too.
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
    /// The key that signs answers, and what is sold.
    fn seller(&self) -> Result<(Option<SigningKey>, Option<Sales>), Failure> {
        let Some(dir) = &self.node else { return Ok((None, None)) };
        let key = SigningKey::load(&dir.join(KEY_FILE))?;
        let seller = key.public_key();
        let sales = self.price.map(|price| {
            let folder = dir.clone();
            let find: FindPayments = Box::new(move |after| {
                let found = node::read_received_transfers(&folder, seller, after);
                let found = found.map_err(|error| error_text(&error))?;
                Ok((found.height, found.amounts))
            });
            if price.0 == 0 {
                return Err("--price 0: leave it out, and nobody pays".to_owned());
            }
            Sales::open(&dir.join("sales"), seller, price, find)
        });
        Ok((Some(key), sales.transpose()?))
    }
}

/// The longest context without --context. Longer ones take more memory for each answer.
const MAX_DEFAULT_CONTEXT: usize = 4096;
