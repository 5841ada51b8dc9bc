//! Readers of what arrives over the network.

use std::fs::{self, File};
use std::future::ready;
use std::io;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard::job::{Model, PoolTask};
use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::PeerId;
use neuroshard_collective::Mailbox;
use neuroshard_collective::socket::handshake;
use neuroshard_collective::socket::handshake::{Hello, Introduction, Nonce, Proven, Reply};
use neuroshard_data::{ChatTemplate, DataError};
use neuroshard_node::invitation::PoolInvitation;
use neuroshard_node::p2p::{
    NodeIdentity, RangeRequest, RelayPass, Switch, VerifiedFile, read_proxy_response,
};
use neuroshard_node::{
    AdmissionProgress, AdmissionRefusal, Invitation, NodeRequest, Readiness, SignedContact, Welcome,
};
use neuroshard_pool::network as pool;
use neuroshard_pool::network::{FileAccess, FileFailure, wire};
use neuroshard_serve::billing::CustomerKey;
use neuroshard_serve::tunnel::ServerDescription;
use neuroshard_serve::{
    AccessPolicy, ApiEndpoint, CompletionRequest, SavedCompletion, ServedModel, load_served, verify,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::runtime::{Builder, Runtime};

use super::federation::{FEDERATION, GENESIS, SETUP};
use super::{GOLDEN, Outcome, dir_of, ensure};

pub type FileAnswer = Result<u64, FileFailure>;

static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_current_thread().enable_time().build().unwrap());
pub static MODEL: LazyLock<Arc<ServedModel>> = LazyLock::new(|| {
    Arc::new(load_served(&Model::open("tests/golden/text-run").unwrap(), 64).unwrap())
});

/// Signatures cover encodings, so a value must have only one.
pub fn decode<T: BorshDeserialize + BorshSerialize>(bytes: &[u8]) -> io::Result<T> {
    borsh::from_slice(bytes).inspect(|value| assert_eq!(borsh::to_vec(value).unwrap(), bytes))
}

/// Reads a file of messages, each after its length as a `u32`.
fn for_each_message(path: &Path, read: impl Fn(&[u8]) -> Outcome) -> Outcome {
    let mut bytes = &fs::read(path)?[..];
    while !bytes.is_empty() {
        read(&Vec::deserialize(&mut bytes)?)?;
    }
    Ok(())
}

fn check_contacts(contacts: &[SignedContact]) -> Outcome {
    ensure(contacts.iter().all(|contact| contact.is_valid(*FEDERATION)))
}

pub fn contacts(path: &Path) -> Outcome {
    check_contacts(&decode::<Vec<_>>(&fs::read(path)?)?)
}

pub fn node_requests(path: &Path) -> Outcome {
    for_each_message(path, |bytes| {
        assert_eq!(NodeRequest::decode(bytes).ok_or("malformed")?.encode(), bytes);
        Ok(())
    })
}

pub fn admissions(path: &Path) -> Outcome {
    for_each_message(path, |bytes| {
        _ = decode::<Result<AdmissionProgress, AdmissionRefusal>>(bytes)?
            .map_err(|e| e.to_string());
        Ok(())
    })
}

pub fn welcome(path: &Path) -> Outcome {
    let welcome = decode::<Result<Welcome, AdmissionRefusal>>(&fs::read(path)?)??;
    Readiness::of_clock(welcome.time);
    Readiness::of_disk(dir_of(path), &GENESIS, SETUP.format(), welcome.model_size as usize)?;
    check_contacts(&welcome.contacts)
}

pub fn node_invitation(path: &Path) -> Outcome {
    ensure(Invitation::from_text(&fs::read_to_string(path)?)?.0.federation == *FEDERATION)
}

pub fn addresses(path: &Path) -> Outcome {
    fs::read_to_string(path)?.lines().try_for_each(|line| {
        let address: NodeAddress = line.parse()?;
        assert_eq!(decode::<NodeAddress>(&borsh::to_vec(&address)?).unwrap(), address);
        ensure(address.to_string() == line)
    })
}

/// A request, followed by the range that answers it.
pub fn blob_range(path: &Path) -> Outcome {
    let mut bytes = &fs::read(path)?[..];
    let request = RangeRequest::deserialize(&mut bytes)?;
    let range = request.range().ok_or("no range")?;
    let sink = || File::create("/dev/null");
    let RangeRequest { hash, size_bytes, .. } = request;
    // A node fetches no blob above `max_store_bytes`.
    ensure(size_bytes < 1 << 50)?;
    Ok(VerifiedFile { hash, size_bytes, data: sink()?, tree: sink()? }.decode(&range, bytes)?)
}

/// What a client sends to a relay after the TLS handshake.
pub fn relay(path: &Path) -> Outcome {
    let mut bytes = &fs::read(path)?[..];
    // With more packets, the link would wait until some are taken.
    ensure(bytes.len() <= 8192)?;
    let (switch, mut packets) = Switch::new(PeerId([1; 32]));
    let client = PeerId([2; 32]);
    switch.set_members([client].into());
    let pass = RUNTIME.block_on(RelayPass::read(&mut bytes, *FEDERATION))?;
    let stream = tokio::io::join(bytes, tokio::io::sink());
    RUNTIME.block_on(switch.run_client(client, [127, 0, 0, 1].into(), pass.clone(), stream));
    ensure(pass.is_some() && packets.try_recv()?.1 == b"packet")
}

/// What a peer says about its release. The operator's terminal shows the result.
pub fn identity(path: &Path) -> Outcome {
    let shown = NodeIdentity::new(*FEDERATION)
        .compare(&fs::read_to_string(path)?)
        .ok_or("malformed")?
        .to_string();
    assert!(!shown.contains(char::is_control));
    Ok(())
}

/// The headers of an HTTP request, one per line.
pub fn headers(path: &Path) -> Outcome {
    let mut request = hyper::Request::builder();
    for line in fs::read_to_string(path)?.lines() {
        let (name, value) = line.split_once(':').ok_or("no colon")?;
        request = request.header(name, value);
    }
    let request = request.body(())?;
    let policy =
        AccessPolicy { host_names: vec!["lab".into()], origins: vec!["http://page".into()] };
    let cors = policy.cors_headers(request.headers());
    assert!(cors.get("access-control-allow-origin").is_none_or(|origin| origin == "http://page"));
    ensure(policy.intercept(&request).is_none() && !cors.is_empty())
}

pub fn proxy_response(path: &Path) -> Outcome {
    let mut bytes = &fs::read(path)?[..];
    RUNTIME.block_on(read_proxy_response(&mut bytes))?;
    ensure(bytes == b"tunnel")
}

/// The messages of both sides up to the hello, followed by a welcome and a refusal.
pub fn cluster_handshake(path: &Path) -> Outcome {
    fn copy<T: BorshDeserialize + BorshSerialize>(from: &mut &[u8], to: &mut Vec<u8>) -> Outcome {
        Ok(handshake::send(to, &handshake::receive::<T>(from, handshake::MAX_GREETING)?)?)
    }
    let bytes = fs::read(path)?;
    let mut sent = Vec::new();
    let stream = &mut &bytes[..];
    copy::<Nonce>(stream, &mut sent)?;
    copy::<(Nonce, Proven<Introduction>)>(stream, &mut sent)?;
    copy::<Proven<Hello>>(stream, &mut sent)?;
    for _ in 0..2 {
        copy::<Reply>(stream, &mut sent)?;
    }
    assert!(bytes.starts_with(&sent));
    Ok(())
}

pub fn pool_task(path: &Path) -> Outcome {
    Ok(serde_json::from_slice::<PoolTask>(&fs::read(path)?).map(drop)?)
}

pub fn server_description(path: &Path) -> Outcome {
    let model: ServerDescription = serde_json::from_slice(&fs::read(path)?)?;
    ensure(model.neuro_per_1000_tokens.is_some_and(|price| price.to_string() == "0.25"))
}

pub fn pool_invitation(path: &Path) -> Outcome {
    let invitation = PoolInvitation::from_text(&fs::read_to_string(path)?)?;
    ensure(invitation.to_string() == fs::read_to_string(path)?.trim())
}

/// One message per line, because few mutations would keep a length prefix right.
pub fn pool_messages<T: Serialize + DeserializeOwned>(path: &Path) -> Outcome {
    let receive = |mut bytes: &[u8]| RUNTIME.block_on(wire::receive(&mut bytes, wire::MAX_BYTES));
    _ = receive(&fs::read(path)?);
    fs::read_to_string(path)?.lines().try_for_each(|line| {
        let frame = borsh::to_vec(line)?;
        let mut sent = Vec::new();
        let message: T = receive(&frame)?;
        RUNTIME.block_on(wire::send(&mut sent, &message))?;
        ensure(sent == frame)
    })
}

pub fn file_requests(path: &Path) -> Outcome {
    fs::read_to_string(path)?.lines().try_for_each(|line| {
        let request = borsh::to_vec(&(line, [0u8; 16]))?;
        let mut answer = Vec::new();
        let access = FileAccess { readable: vec![GOLDEN.into()], checkpoints: None };
        let stream = tokio::io::join(&request[..], &mut answer);
        RUNTIME.block_on(pool::answer_file_request(stream, access.into()))?;
        ensure(answer[4..].starts_with(br#"{"Ok":"#))
    })
}

/// The streams from another rank, separated by newlines.
pub fn pool_link(path: &Path) -> Outcome {
    let bytes = fs::read(path)?;
    let mailbox = Mailbox::new(0);
    receive_streams(bytes.split(|byte| *byte == b'\n'), &mailbox);
    mailbox.close();
    ensure(mailbox.receive(5, 3).wait(Default::default())? == b"abc")
}

/// Returns why a rank with 2 MiB of memory has stopped reading.
pub fn receive_streams<'a>(
    mut streams: impl Iterator<Item = &'a [u8]>,
    mailbox: &Mailbox,
) -> io::Error {
    let accept = || ready(streams.next().ok_or(io::ErrorKind::NotConnected.into()));
    RUNTIME.block_on(pool::read_messages(accept, mailbox, 2 << 20)).unwrap_err()
}

pub fn completion_request(path: &Path) -> Outcome {
    Ok(CompletionRequest::parse(ApiEndpoint::Completions, &fs::read(path)?, &MODEL, 8).map(drop)?)
}

pub fn chat_request(path: &Path) -> Outcome {
    let body = fs::read(path)?;
    Ok(CompletionRequest::parse(ApiEndpoint::ChatCompletions, &body, &MODEL, 8).map(drop)?)
}

/// A request to a model with a chat template.
pub fn tool_request(path: &Path) -> Outcome {
    static CHAT_MODEL: LazyLock<ServedModel> = LazyLock::new(|| {
        let source = b"{{ tools | tojson if tools }}{% for m in messages %}{{ m.role }}:\
            {{ m.reasoning_content }}{{ m.content }}{% for c in m.tool_calls %}\
            <call>{{ c.function | tojson }}</call>{% endfor %}<|endoftext|>{% endfor %}\
            {% if add_generation_prompt %}assistant:{{ suffix }}{% endif %}";
        let read = |name: &str| Ok::<_, DataError>(name.ends_with(".jinja").then(|| source.into()));
        let run = Path::new("tests/golden/text-run");
        let chat = ChatTemplate::from_files(run, read).unwrap();
        ServedModel { chat, ..load_served(&Model::open(run).unwrap(), 512).unwrap() }
    });
    let body = fs::read(path)?;
    Ok(CompletionRequest::parse(ApiEndpoint::ChatCompletions, &body, &CHAT_MODEL, 8).map(drop)?)
}

/// The signature is checked last, because an attacker can sign too.
pub fn saved_completion(path: &Path) -> Outcome {
    let saved = SavedCompletion::parse(&fs::read_to_string(path)?)?;
    ensure(saved.positions() <= MODEL.context)?;
    ensure(verify(&saved, &MODEL)?.is_none() && saved.receipt.signer().is_some())
}

pub fn customer_key(path: &Path) -> Outcome {
    let [seller, payer] = [0, 1].map(|member| GENESIS.members[member].key);
    ensure(CustomerKey::payer(&fs::read_to_string(path)?, seller, 0)? == payer)
}
