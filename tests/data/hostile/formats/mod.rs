//! The files that come from other people, each with a valid example and its reader. Whatever their
//! bytes, a reader must not panic, hang or exhaust memory. fuzz/fuzz_targets/file.rs shares this.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use neuroshard::backend;
use neuroshard::checkpoint::{SavedCheckpoint, UNSEALED, seal};
use neuroshard::config::{ScenarioFile, load_genesis};
use neuroshard::crypto::{Domain, Hash};
use neuroshard::data::{
    ChatTemplate, Corpus, DataError, EvalData, MaxBadRecords, Subset, Tokenizer, check_proof,
};
use neuroshard::dispute::FraudProof;
use neuroshard::export::HfDir;
use neuroshard::history::Bundle;

type Outcome = Result<(), Box<dyn std::error::Error>>;

/// One file of a directory that is otherwise valid.
pub struct Format {
    /// The directory, as [`write_examples`] names it, and the file.
    pub path: &'static str,
    pub read: fn(&Path) -> Outcome,
}

pub const FORMATS: &[Format] = &[
    Format { path: "checkpoint/manifest.json", read: checkpoint },
    Format { path: "checkpoint/weights.safetensors", read: checkpoint },
    Format { path: "dataset/manifest.json", read: dataset },
    Format { path: "dataset/shard-000000.tokens", read: dataset },
    Format { path: "dataset/tokenizer.json", read: tokenizer },
    Format { path: "hf/config.json", read: hugging_face },
    Format { path: "hf/model.safetensors", read: hugging_face },
    Format { path: "hf-shards/model.safetensors.index.json", read: hugging_face },
    Format { path: "input/chats.jsonl", read: input },
    Format { path: "input/chats.parquet", read: input },
    Format { path: "input/llmc.bin", read: input },
    Format { path: "input/megatron.idx", read: |path| input(&path.with_extension("bin")) },
    Format { path: "input/text.csv", read: input },
    Format { path: "input/text.json", read: input },
    Format { path: "input/text.parquet", read: input },
    Format { path: "input/text.txt.zst", read: input },
    Format { path: "peer/bundle", read: |path| Ok(Bundle::parse(&fs::read(path)?).map(drop)?) },
    Format { path: "peer/data.proof", read: |path| Ok(check_proof(&fs::read(path)?).map(drop)?) },
    Format { path: "peer/fraud.proof", read: fraud_proof },
    Format { path: "peer/genesis.toml", read: genesis },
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
        ("muon-version-2/checkpoints/00000004", "checkpoint"),
        ("run-version-1/data", "dataset"),
        ("hf-architectures/llama3", "hf"),
        ("hf-folder", "hf-shards"),
    ] {
        for entry in fs::read_dir(golden.join(from)).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            copy(&format!("{from}/{name}"), &format!("{to}/{name}"));
        }
    }
    copy("chats.parquet", "input/chats.parquet");
    copy("zstd-2.parquet", "input/text.parquet");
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

    let corpus = Corpus::open(&root.join("dataset")).unwrap();
    write(
        "peer/bundle",
        &Bundle::from_dataset(corpus.dir(), corpus.manifest()).unwrap().to_bytes(),
    );
    write("peer/data.proof", &corpus.prove(Subset::Training, 0, 8).unwrap());
    let proof = fs::read(golden.join("fraud.proof")).unwrap();
    write("peer/fraud.proof", &proof[..proof.len() - size_of::<Hash>()]);
    write(
        "peer/genesis.toml",
        FraudProof::from_bytes(&proof).unwrap().genesis.to_toml().as_bytes(),
    );
}

fn dir_of(path: &Path) -> &Path {
    path.parent().unwrap()
}

/// An attacker can compute a seal too.
fn checkpoint(path: &Path) -> Outcome {
    let manifest = path.with_file_name("manifest.json");
    let text = fs::read_to_string(&manifest)?;
    let old = text.split('"').skip_while(|word| *word != "seal").nth(2).ok_or("no seal")?;
    fs::write(&manifest, seal(&text.replacen(old, UNSEALED, 1)))?;
    Ok(SavedCheckpoint::open(dir_of(path))?.verify_open()?)
}

fn dataset(path: &Path) -> Outcome {
    let corpus = Corpus::open(dir_of(path))?;
    corpus.verify(&|_| ())?;
    Ok(corpus.prove(Subset::Training, 0, 8).map(drop)?)
}

fn tokenizer(path: &Path) -> Outcome {
    let tokenizer = Tokenizer::load(path)?;
    Ok(tokenizer.decode(&tokenizer.encode_special("It was 3 °C.<|endoftext|>\n")?).map(drop)?)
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
    let data =
        EvalData::from_files(path, None, tokenizer, template.clone(), "text", MaxBadRecords::Few)?;
    Ok(data.read::<DataError>(64, 4, |_| Ok(())).map(drop)?)
}

/// The file lacks the checksum, which an attacker can compute too.
fn fraud_proof(path: &Path) -> Outcome {
    let mut bytes = fs::read(path)?;
    bytes.extend(Hash::digest(Domain::Dispute, &bytes).0);
    let proof = FraudProof::from_bytes(&bytes)?;
    let cpu = backend::select(&backend::Config { threads: 1, ..backend::Config::cpu() })?;
    Ok(proof.verify(cpu).map(drop)?)
}

fn genesis(path: &Path) -> Outcome {
    let file = ScenarioFile::from_text("genesis", &fs::read_to_string(path)?);
    Ok(load_genesis(&file, &[]).map(drop)?)
}
