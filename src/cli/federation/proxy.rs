//! `neuroshard proxy`: a local endpoint for a remote server, over an encrypted connection.

use std::net::SocketAddr;
use std::path::PathBuf;

use neuroshard_base::shell::quote;
use neuroshard_http as http;
use neuroshard_node::p2p::PeerAddress;
use neuroshard_serve::tunnel::{Payer, Proxy};
use neuroshard_serve::{AccessPolicy, parse_origin};
use neuroshard_train::StopSignal;

use crate::cli::output::{Stdout, print_to_stderr};
use crate::cli::{CommandStatus, Failure};

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLE)]
pub struct Args {
    /// The server's key and address, as printed by `neuroshard serve --encrypted`.
    #[arg(value_name = "KEY@HOST:PORT")]
    server: String,
    /// The address to listen on. With 127.0.0.1, only local clients can connect.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:8000")]
    address: SocketAddr,
    /// The directory with your account's key. Completions are charged to what this account has
    /// transferred to the server. Clients must send the contents of DIR/proxy-secret as their API
    /// key.
    #[arg(long, value_name = "DIR", value_parser = crate::cli::volunteer_dir::path_or_volunteer())]
    key: Option<PathBuf>,
    /// Let web pages from this origin, such as http://localhost:5173, use the proxy (CORS). Can be
    /// repeated.
    #[arg(long = "allow-origin", value_name = "ORIGIN", value_parser = parse_origin)]
    origins: Vec<String>,
}

const EXAMPLE: &str = "\
Examples:
  neuroshard proxy $KEY@server.example:8000
  curl http://127.0.0.1:8000/v1/completions -d '{\"prompt\": \"It was\", \"max_tokens\": 40}'

The server must run with --encrypted. docs/train/serve-a-model.md says who can read what.";

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let server = parse_server(&args.server)?;
    let payer = args.key.as_deref().map(Payer::open).transpose()?;
    let pays = payer.is_some();
    let (listener, address) = http::listen(args.address)
        .map_err(|error| format!("--address {}: {error}; choose another port", args.address))?;
    if !address.ip().is_loopback() {
        let who = if pays { "overhears its secret" } else { "can reach it" };
        print_to_stderr(format_args!(
            "warning: connections to {address} are NOT ENCRYPTED, and anyone who {who} can use \
             this proxy\n"
        ));
    }
    let stop = StopSignal::with_signal_handlers()?;
    let proxy = Proxy::new(&server, payer)?;
    let model = proxy.describe_server().map_err(|error| format!("{}: {error}", args.server))?;
    // The name is untrusted.
    let name = model.id.escape_debug();
    out.line(format_args!("model    {name}, {} tokens of context", model.context_length))?;
    out.line(format_args!("hash     {}", model.hash))?;
    if let Some(price) = model.neuro_per_1000_tokens {
        let who =
            if pays { "" } else { "; name your account with --key, or give clients an API key" };
        out.line(format_args!("price    {price} NEURO for 1000 tokens{who}"))?;
    }
    if let Some(dir) = &args.key {
        let file = quote(Payer::secret_file(dir));
        out.line(format_args!("clients  export OPENAI_API_KEY=\"$(cat {file})\""))?;
    }
    out.line(format_args!("serves   http://{address}/v1"))?;
    let access = AccessPolicy { host_names: Vec::new(), origins: args.origins.clone() };
    proxy.run(listener, access, || stop.is_requested())?;
    Ok(CommandStatus::Done)
}

/// Parses `KEY@HOST:PORT`.
fn parse_server(text: &str) -> Result<PeerAddress, Failure> {
    let parts = text.split_once('@');
    let parts = parts.and_then(|(key, place)| Some((key.parse().ok()?, place)));
    let (peer, place) = parts.ok_or_else(|| {
        format!("{text:?}: expected KEY@HOST:PORT, as printed by `serve --encrypted`")
    })?;
    Ok(PeerAddress { peer, addresses: vec![place.parse()?] })
}
