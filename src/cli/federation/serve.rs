//! The flags of `serve` that need a federation: a signing key, encryption and payments.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use neuroshard_base::crypto::SigningKey;
use neuroshard_base::shell::quote;
use neuroshard_node::customers::SellerAccount;
use neuroshard_node::p2p::PeerAddress;
use neuroshard_node::{self as node, KEY_FILE};
use neuroshard_protocol::Amount;
use neuroshard_serve::billing::{FindPayments, Sales};
use neuroshard_serve::tunnel::EncryptedServer;
use neuroshard_serve::{Server, ServerOptions};

use crate::cli::Failure;
use crate::cli::output::Stdout;

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Remote clients and payments")]
pub struct ServeArgs {
    /// The UDP address for encrypted connections from `neuroshard proxy` on other machines. Without
    /// --price, anyone who can reach the port can use the model.
    #[arg(long, value_name = "ADDRESS:PORT")]
    encrypted: Option<SocketAddr>,
    /// A member's directory, or one with a key from `neuroshard key`. The key signs completion
    /// receipts, which makes a false completion evidence of fraud, and identifies the server with
    /// --encrypted. Default: unsigned receipts, and a new key at each start.
    #[arg(long, value_name = "DIR")]
    key: Option<PathBuf>,
    /// The price for remote clients, in NEURO per 1000 prompt or completion tokens.
    #[arg(long, value_name = "AMOUNT", requires = "key")]
    price: Option<Amount>,
    /// Charge local clients too, as needed behind a reverse proxy.
    #[arg(long, requires = "price")]
    charge_all: bool,
}

impl ServeArgs {
    /// Adds the key that signs receipts, and the billing state.
    pub fn configure(&self, mut options: ServerOptions) -> Result<ServerOptions, Failure> {
        let Some(dir) = &self.key else { return Ok(options) };
        let seller = options.key.insert(SigningKey::load(&dir.join(KEY_FILE))?).public_key();
        let Some(price) = self.price else { return Ok(options) };
        if price.0 == 0 {
            return Err("--price 0: omit --price to serve for free".into());
        }
        let node_dir = dir.clone();
        let find: FindPayments =
            Box::new(move || Ok(SellerAccount::find(&node::read_ledger(&node_dir)?, &seller)));
        options.billing = Some(Arc::new(Sales::open(&dir.join("sales"), seller, price, find)?));
        Ok(ServerOptions { charge_all: self.charge_all, ..options })
    }

    /// Opens the encrypted port, and prints how others pay and connect.
    pub fn expose(&self, server: Server, out: &mut Stdout) -> Result<EncryptedServer, Failure> {
        if let (Some(price), Some(dir)) = (self.price, &self.key) {
            let seller = SigningKey::load(&dir.join(KEY_FILE))?.public_key();
            out.line(format_args!("price    {price} NEURO for 1000 tokens, paid to {seller}"))?;
        }
        let server = EncryptedServer::bind(server, self.encrypted)?;
        if let Some(PeerAddress { peer, addresses }) = server.address() {
            for address in addresses {
                let server = quote(format!("{peer}@{address}"));
                out.line(format_args!("others   neuroshard proxy {server}"))?;
            }
        }
        Ok(server)
    }
}
