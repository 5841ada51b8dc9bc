//! A paid server bills what it has computed, and reports what it has billed.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

use neuroshard::job::Model;
use neuroshard_kernels::ops::Profile;
use neuroshard_kernels::tensor::{DType, Tensor};
use neuroshard_model::{ModelError, PackedModel};
use neuroshard_serve::{
    AccessPolicy, ApiError, Billing, Charge, SavedCompletion, ServedModel, Server, ServerOptions,
    load_served, verify,
};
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

fn start_server(model: ServedModel) -> (SocketAddr, Receiver<Receiver<u64>>) {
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
    (address, bills)
}

fn send_request(address: SocketAddr, body: &Value) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    let body = body.to_string();
    let head = "POST /v1/completions HTTP/1.1\r\nHost: localhost\r\nConnection: close";
    write!(stream, "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    stream
}

#[test]
fn a_client_that_never_reads_pays_the_reported_usage_too() {
    let model = load_served(&Model::open("tests/golden/text-run").unwrap(), 256).unwrap();
    let (address, bills) = start_server(model);
    let post = |body: &Value| {
        let mut stream = send_request(address, body);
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

#[test]
fn a_schema_is_billed_only_if_it_is_enforced() {
    let load = || load_served(&Model::open("tests/golden/text-run").unwrap(), 64).unwrap();
    let (address, bills) = start_server(load());
    let post = |schema: Value| {
        let body = json!({ "response_format": { "type": "json_object", "schema": schema } });
        std::io::read_to_string(send_request(address, &body)).unwrap()
    };
    assert!(post(json!({ "not": {} })).starts_with("HTTP/1.1 400") && bills.try_recv().is_err());
    let response = post(json!({ "type": "boolean" }));
    let body = response.lines().last().unwrap();
    let usage = serde_json::from_str::<Value>(body).unwrap()["usage"].take();
    assert_eq!(bills.recv().unwrap().iter().sum::<u64>(), usage["total_tokens"]);
    assert_eq!(verify(&SavedCompletion::parse(body).unwrap(), &Arc::new(load())).unwrap(), None);
}

#[test]
fn a_pool_without_its_layers_bills_nothing() {
    let model = Model::open("tests/golden/text-run").unwrap();
    let mut served = load_served(&model, 8).unwrap();
    let read = |_: &str, shape: &[usize]| Ok::<_, ModelError>(Tensor::zeros(DType::F32, shape));
    let kernels = served.kernels.as_ref();
    served.packed =
        PackedModel::with_pipeline(kernels, *model.dims(), Profile::F32, 8, &read).unwrap();
    let (address, bills) = start_server(served);
    // A stream that was accepted would send its status without waiting for the pool.
    let body = json!({ "prompt": "a", "max_tokens": 1, "echo": true, "stream": true });
    let mut status = [0; 12];
    send_request(address, &body).read_exact(&mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 503");
    assert!(bills.try_recv().is_err());
}
