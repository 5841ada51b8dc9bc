//! The files and messages from untrusted sources, each with a valid example and its reader.
//! Whatever their bytes, a reader must not panic, hang or exhaust memory.
//! tests/fuzz/fuzz_targets/file.rs shares this.

mod checkpoints;
mod datasets;
pub mod federation;
mod models;
pub mod network;
mod runs;
pub mod volunteers;

use std::fs;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use neuroshard::config::{GenesisFile, load_genesis};
use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_data::{
    ChatMessage, ChatTemplate, Corpus, DataError, EvalData, MaxBadRecords, Subset, TextStream,
    Tokenizer, check_proof,
};
use neuroshard_diloco::dispute::FraudProof;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::Bundle;
use neuroshard_formats::export::HfDir;
use neuroshard_kernels::backend;
use neuroshard_kernels::ops::Kernels;
use neuroshard_pool::network::wire;

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// Examples that also freeze their formats.
pub const GOLDEN: &str = "tests/golden/formats";

static CPU: LazyLock<Arc<dyn Kernels>> = LazyLock::new(|| {
    backend::select(&backend::Config { threads: 1, ..backend::Config::cpu() }).unwrap()
});
static TOKENIZER: LazyLock<Tokenizer> = LazyLock::new(|| {
    Tokenizer::load_with_end("tests/golden/chat/tokenizer.json".as_ref(), "<|eos|>").unwrap()
});

/// One file of a directory that is otherwise valid.
pub struct Format {
    /// The directory, as [`write_examples`] names it, and the file.
    pub path: &'static str,
    pub read: fn(&Path) -> Outcome,
}

pub const FORMATS: &[Format] = &[
    Format { path: "adapter/adapter_config.json", read: models::adapter },
    Format { path: "adapter/adapter_model.safetensors", read: models::adapter },
    Format { path: "chat-config/tokenizer_config.json", read: chat_template },
    Format { path: "chat-tools/answer.txt", read: models::tool_calls },
    Format { path: "chat-tools/chat_template.jinja", read: models::tool_call_format },
    Format { path: "chat/chat_template.jinja", read: chat_template },
    Format { path: "checkpoint/manifest.json", read: checkpoints::manifest },
    Format { path: "checkpoint/weights.safetensors", read: checkpoints::weights },
    Format { path: "cluster/handshake", read: network::cluster_handshake },
    Format { path: "dataset-chats/tokens", read: datasets::chat_tokens },
    Format { path: "dataset/manifest.json", read: datasets::manifest },
    Format { path: "dataset/shard-000000.tokens", read: datasets::shard },
    Format { path: "dataset/tokenizer.json", read: tokenizer },
    Format { path: "dispute/initial-opening", read: federation::initial_opening },
    Format { path: "dispute/outer-opening", read: federation::outer_opening },
    Format { path: "dispute/sequence-opening", read: datasets::sequence_opening },
    Format { path: "dispute/transcript", read: federation::transcript },
    Format { path: "hf-added/tokenizer.json", read: models::side_files },
    Format { path: "hf-added/tokenizer_config.json", read: models::side_files },
    Format { path: "hf-export/config.json", read: models::export_again },
    Format { path: "hf-export/tokenizer.json", read: models::export_gguf },
    Format { path: "hf-export/tokenizer_config.json", read: models::export_again },
    Format { path: "hf-legacy/added_tokens.json", read: models::side_files },
    Format { path: "hf-legacy/generation_config.json", read: models::generation_config },
    Format { path: "hf-legacy/special_tokens_map.json", read: models::side_files },
    Format { path: "hf-shards/model.safetensors.index.json", read: hugging_face },
    Format { path: "hf/config.json", read: hugging_face },
    Format { path: "hf/model.safetensors", read: hugging_face },
    Format { path: "history/rounds/000000000002", read: federation::round },
    Format { path: "history/snapshots/000000000002", read: federation::snapshot },
    Format { path: "history/step", read: federation::step },
    Format { path: "history/update", read: federation::update },
    Format { path: "input/chat-layouts.json", read: input },
    Format { path: "input/chats.jsonl", read: input },
    Format { path: "input/chats.parquet", read: input },
    Format { path: "input/llmc.bin", read: input },
    Format { path: "input/megatron.idx", read: |path| input(&path.with_extension("bin")) },
    Format { path: "input/text.csv", read: input },
    Format { path: "input/text.json", read: input },
    Format { path: "input/text.jsonl.gz", read: input },
    Format { path: "input/text.parquet", read: input },
    Format { path: "input/text.txt.zst", read: input },
    Format { path: "input/utf-16.txt", read: input },
    Format { path: "node/admissions", read: network::admissions },
    Format { path: "node/chain", read: federation::chain },
    Format { path: "node/contacts", read: network::contacts },
    Format { path: "node/invitation", read: network::node_invitation },
    Format { path: "node/ledger", read: federation::ledger },
    Format { path: "node/requests", read: network::node_requests },
    Format { path: "node/statements", read: federation::statements },
    Format { path: "node/welcome", read: network::welcome },
    Format { path: "p2p/addresses", read: network::addresses },
    Format { path: "p2p/blob-range", read: network::blob_range },
    Format { path: "p2p/identity", read: network::identity },
    Format { path: "p2p/proxy-response", read: network::proxy_response },
    Format { path: "p2p/relay", read: network::relay },
    Format { path: "peer/bundle", read: |path| Ok(Bundle::parse(&fs::read(path)?).map(drop)?) },
    Format { path: "peer/data.proof", read: |path| Ok(check_proof(&fs::read(path)?).map(drop)?) },
    Format { path: "peer/fraud.proof", read: fraud_proof },
    Format { path: "peer/genesis.toml", read: federation::genesis },
    Format { path: "pool/batches.json", read: models::stage_batches },
    Format { path: "pool/commands.jsonl", read: network::pool_messages::<wire::Command> },
    Format { path: "pool/file-answers.jsonl", read: network::pool_messages::<network::FileAnswer> },
    Format { path: "pool/file-requests.jsonl", read: network::file_requests },
    Format { path: "pool/invitation", read: network::pool_invitation },
    Format { path: "pool/link", read: network::pool_link },
    Format { path: "pool/openings.jsonl", read: network::pool_messages::<wire::Opening> },
    Format { path: "pool/reports.jsonl", read: network::pool_messages::<wire::MachineReport> },
    Format { path: "pool/task.json", read: network::pool_task },
    Format { path: "pool/version.jsonl", read: network::pool_messages::<wire::Version> },
    Format { path: "pretrained/weights.f32", read: federation::initial_weights },
    Format { path: "run-export/provenance.json", read: runs::export_manifest },
    Format { path: "run/config.toml", read: runs::config },
    Format { path: "run/metrics.jsonl", read: runs::report },
    Format { path: "run/receipts.jsonl", read: runs::receipts },
    Format { path: "serve/chat-request.json", read: network::chat_request },
    Format { path: "serve/chat.sse", read: network::saved_completion },
    Format { path: "serve/completion-request.json", read: network::completion_request },
    Format { path: "serve/completion.json", read: network::saved_completion },
    Format { path: "serve/customer-key", read: network::customer_key },
    Format { path: "serve/headers", read: network::headers },
    Format { path: "serve/model.json", read: network::server_description },
    Format { path: "serve/tool-request.json", read: network::tool_request },
    Format { path: "volunteer/address", read: volunteers::address },
    Format { path: "volunteer/application", read: volunteers::application },
    Format { path: "volunteer/progress", read: volunteers::progress },
    Format { path: "volunteer/line", read: volunteers::line },
];

/// Writes a valid file of each format below `root`. Must run in the project's directory.
pub fn write_examples(root: &Path) {
    let golden = Path::new("tests/golden");
    let write = |path: &str, bytes: &[u8]| {
        fs::create_dir_all(dir_of(&root.join(path))).unwrap();
        fs::write(root.join(path), bytes).unwrap();
    };
    let copy = |from: &str, to: &str| write(to, &fs::read(golden.join(from)).unwrap());
    for (from, to) in [
        ("formats", ""),
        ("muon-run/checkpoints/00000004", "checkpoint"),
        ("dataset", "dataset"),
        ("hf-architectures/llama3", "hf"),
        ("hf-architectures/llama3", "hf-export"),
        ("muon-run", "run"),
        ("dataset", "dataset-chats"),
        ("hf-folder", "hf-shards"),
    ] {
        copy_dir(&golden.join(from), &root.join(to));
    }
    copy("dataset/tokenizer.json", "hf-export/tokenizer.json");
    copy("chat/headers.jinja", "chat/chat_template.jinja");
    let config = br#"{"eos_token": {"content": "<|end|>"}, "chat_template": [{"name": "default",
        "template": "{% for m in messages %}{{ m.content | tojson + eos_token }}{% endfor %}"}]}"#;
    write("chat/tokenizer_config.json", config);
    write("chat-config/tokenizer_config.json", config);
    copy("chats.parquet", "input/chats.parquet");
    copy("zstd-2.parquet", "input/text.parquet");
    write_input_examples(&write);

    let corpus = Corpus::open(&root.join("dataset")).unwrap();
    write(
        "peer/bundle",
        &Bundle::from_dataset(corpus.dir(), corpus.manifest()).unwrap().to_bytes(),
    );
    write("peer/data.proof", &corpus.prove(Subset::Training, 0, 8).unwrap());
    let proof = fs::read(golden.join("fraud.proof")).unwrap();
    write("peer/fraud.proof", &proof[..proof.len() - size_of::<Hash>()]);
    write("peer/genesis.toml", federation::PROOF.genesis.to_toml().as_bytes());
    write("dispute/transcript", &borsh::to_vec(&federation::PROOF.transcript).unwrap());
    write("node/ledger", &federation::example_ledger());
    write(
        "dispute/initial-opening",
        &federation::example_initial_opening(&root.join("pretrained")),
    );
    federation::write_example_step(&root.join("history"));
    write("p2p/identity", b"1.0.0 1 0123abcd");
    write("serve/headers", b"host:[::1]:80\norigin:http://page\naccess-control-request-headers:a");
    checkpoints::add_parent(&root.join("checkpoint"));
    write_model_examples(root, &write);
    let examples = volunteers::examples().into_iter().chain(datasets::examples());
    for (path, bytes) in examples.chain(federation::examples()) {
        write(path, &bytes);
    }
}

fn write_input_examples(write: &dyn Fn(&str, &[u8])) {
    let chat =
        br#"{"messages":[{"role":"user","content":"a"},{"role":"assistant","content":"b"}]}"#;
    write("input/chats.jsonl", chat);
    write("input/text.csv", b"id,text\n1,\"a, \"\"b\"\"\"\n2,c\n");
    write("input/text.json", br#"[{"text":"a\u00e4"},{"text":"b","meta":[1]}]"#);
    write("input/text.txt.zst", b"\x28\xb5\x2f\xfd\x20\x05\x29\0\0words");
    let header = [20240520, 1, 2].map(i32::to_le_bytes).concat();
    write("input/llmc.bin", &[&header[..], &[0; 1012], b"a\0b\0"].concat());
    write("input/megatron.bin", b"a\0b\0");
    let [zero, one, two] = [0, 1, 2].map(u64::to_le_bytes);
    let index = [&b"MMIDIDX\0\0"[..], &one, &[8], &one, &two, &two[..4], &zero, &zero, &one];
    write("input/megatron.idx", &index.concat());
    let gzip = [
        &b"\x1f\x8b\x08\0\0\0\0\0\x04\x03\x01\x0c\0\xf3\xff"[..],
        br#"{"text":"a"}"#,
        b"\x8e\xc3\xe4\x15\x0c\0\0\0",
    ];
    write("input/text.jsonl.gz", &gzip.concat());
    write("input/utf-16.txt", b"\xff\xfea\0\r\0\n\0\x3d\xd8\0\xde");
}

fn write_model_examples(root: &Path, write: &dyn Fn(&str, &[u8])) {
    runs::write_example_export(&root.join("run-export"));
    models::write_example_adapter(&root.join("adapter"));
    for (path, text) in models::EXAMPLES {
        write(path, text.as_bytes());
    }
    for (from, to) in [
        ("tools.jinja", "chat-tools/chat_template.jinja"),
        ("tokenizer.json", "hf-added/tokenizer.json"),
        ("tokenizer.json", "hf-legacy/tokenizer.json"),
    ] {
        write(to, &fs::read(Path::new("tests/golden/chat").join(from)).unwrap());
    }
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let from = entry.path();
        let to = to.join(entry.file_name());
        match from.is_dir() {
            true => copy_dir(&from, &to),
            false => fs::write(to, fs::read(from).unwrap()).unwrap(),
        }
    }
}

/// A condition that holds for the example, but need not for its mutations.
#[track_caller]
fn ensure(holds: bool) -> Outcome {
    if holds { Ok(()) } else { Err(std::panic::Location::caller().to_string().into()) }
}

fn dir_of(path: &Path) -> &Path {
    path.parent().unwrap()
}

fn tokenizer(path: &Path) -> Outcome {
    let tokenizer = Tokenizer::load(path)?;
    let tokens = tokenizer.encode_special("It was 3 °C.<|endoftext|>\n")?;
    tokenizer.decode(&tokens)?;
    let mut stream = TextStream::new(&tokenizer, &tokens)?;
    // A model can sample any token.
    for token in tokens.into_iter().chain((0..257).step_by(16)) {
        tokenizer.token_bytes(token);
        stream.push(&tokenizer, token)?;
    }
    Ok(())
}

fn hugging_face(path: &Path) -> Outcome {
    let model = HfDir::open(dir_of(path))?;
    for weight in model.weights() {
        model.read(weight, &mut vec![0.0; weight.shape.iter().product()])?;
    }
    Ok(())
}

fn input(path: &Path) -> Outcome {
    static MODEL: LazyLock<(Tokenizer, Option<ChatTemplate>)> = LazyLock::new(|| {
        let path = Path::new("tests/golden/chat/tokenizer.json");
        let source = b"{% for m in messages %}{{ m.role }}:{{ m.content }}<|end|>{% endfor %}\
            {% if add_generation_prompt %}assistant:{% endif %}";
        let read = |name: &str| Ok::<_, DataError>(name.ends_with(".jinja").then(|| source.into()));
        (
            Tokenizer::load_with_end(path, "<|eos|>").unwrap(),
            ChatTemplate::from_files(path, read).unwrap(),
        )
    });
    let (tokenizer, template) = &*MODEL;
    // Reading goes on after a bad record, such as the example with calls that this template lacks.
    let limit = MaxBadRecords::Count(10);
    let paths = [path.to_owned()];
    let data = EvalData::from_files(&paths, None, tokenizer, template.clone(), None, limit)?;
    Ok(data.read::<DataError>(64, 4, |_, _| Ok(())).map(drop)?)
}

/// Runs without the worker process, so that the fuzzer sees the template engine.
fn chat_template(path: &Path) -> Outcome {
    let message = |role: &str| ChatMessage::new(role, "ä <|end|>");
    let template = ChatTemplate::next_to(path)?.ok_or("no template")?;
    let chat = Vec::from(["user", "assistant"].map(message)).into();
    Ok(template.examples(&TOKENIZER, &chat, usize::MAX).map(drop)?)
}

/// The file lacks the checksum.
fn fraud_proof(path: &Path) -> Outcome {
    federation::sign_and_verify(FraudProof::from_bytes(&with_checksum(&fs::read(path)?))?)
}

/// An attacker can compute the checksum of a dispute's file too.
fn with_checksum(body: &[u8]) -> Vec<u8> {
    [body, &Hash::digest(Domain::Dispute, body).0].concat()
}

fn read_genesis(path: &Path) -> Outcome<Genesis> {
    Ok(load_genesis(&GenesisFile::from_text("genesis", &fs::read_to_string(path)?), &[])?)
}
