//! A paid server bills what it has computed, and reports what it has billed.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

use neuroshard::job::Model;
use neuroshard_node::serve::{AccessPolicy, ApiError, Billing, Charge, Server, ServerOptions};
use serde_json::{Value, json};

/// Returns the billed amounts of each request.
struct Bills(Sender<Receiver<u64>>);

impl Billing for Bills {
    fn check(&self, _: &str) -> Result<(), ApiError> {
        Ok(())
    }

    fn charge(self: Arc<Self>, _: &str, _: u64) -> Result<Charge, ApiError> {
        let (amounts, bill) = channel();
        self.0.send(bill).unwrap();
        Ok(Box::new(move |tokens| amounts.send(tokens).unwrap()))
    }

    fn describe(&self, _: &mut Value) {}
}

#[test]
fn a_client_that_never_reads_pays_the_reported_usage_too() {
    let model = Model::open("tests/golden/run-version-1").unwrap().load_served(256).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (sender, bills) = channel();
    let options = ServerOptions {
        max_completions: 128,
        cache_bytes: 1 << 28,
        prefix_cache_bytes: 1 << 28,
        access: AccessPolicy { host_names: Vec::new(), origins: Vec::new() },
        billing: Some(Arc::new(Bills(sender))),
        charge_all: true,
        key: None,
    };
    let address = listener.local_addr().unwrap();
    listener.set_nonblocking(true).unwrap();
    thread::spawn(|| Server::start(model, options).unwrap().run(listener, || false));
    let post = |body: &Value| {
        let mut stream = TcpStream::connect(address).unwrap();
        let body = body.to_string();
        let head = "POST /v1/completions HTTP/1.1\r\nHost: localhost\r\nConnection: close";
        write!(stream, "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
        stream.read_exact(&mut [0]).unwrap();
        (stream, bills.try_recv().expect("the request is accepted"))
    };
    // With these scores, the stream is longer than the buffers of a socket.
    let mut body = json!({
        "prompt": [[5, 6], [5, 6]], "n": 32, "max_tokens": 200, "seed": 1, "logprobs": 20,
        "logit_bias": { "0": -100 }, "stream": true,
    });
    let (unread, first_bill) = post(&body);
    // The same completions start later, so they also end later.
    body["stream"] = false.into();
    body["logprobs"] = Value::Null;
    let (read, second_bill) = post(&body);
    let response = std::io::read_to_string(read).unwrap();
    let response: Value = serde_json::from_str(response.lines().last().unwrap()).unwrap();
    drop(unread);
    for bill in [first_bill, second_bill] {
        assert_eq!(bill.iter().sum::<u64>(), response["usage"]["total_tokens"]);
    }
}
