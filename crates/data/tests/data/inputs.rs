//! All input formats: the same documents give the same shards, and skipped input is reported.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::fs;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use neuroshard_base::crypto::{Hash, SigningKey};
use neuroshard_data::{
    Columns, Corpus, DataError, Manifest, MaxBadRecords, Options, Report, TextOptions, prepare,
};
use parquet::basic::Compression;
use parquet::data_type::{ByteArray, ByteArrayType, Int64Type};
use parquet::file::properties::{WriterProperties, WriterVersion};
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::parser::parse_message_type;
use ruzstd::encoding::{CompressionLevel, compress_to_vec};
use tempfile::TempDir;

/// Documents of many lengths. Some are empty, some occur twice, and one is longer than a piece.
fn documents() -> Vec<String> {
    let words =
        ["the", "whale", "sails", "round", "cape", "horn", "\u{e9}\u{65e5}", "\n\n", "never"];
    let document = |i: u64| {
        let length = if i == 50 { 30_000 } else { i * 7919 % 60 };
        let words = (0..length).map(|k| words[((i * 31 + k * k + k) % 9) as usize]);
        words.collect::<Vec<_>>().join(" ")
    };
    (0..600).map(|i| document(if i % 10 == 9 { i - 5 } else { i })).collect()
}

fn gz(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn zst(bytes: &[u8]) -> Vec<u8> {
    compress_to_vec(bytes, CompressionLevel::Fastest)
}

fn lines(documents: &[String]) -> Vec<u8> {
    let line = |(i, text): (usize, &String)| {
        format!("{}\n", serde_json::json!({"id": i, "meta": {"text": 1}, "text": text}))
    };
    documents.iter().enumerate().map(line).collect::<String>().into_bytes()
}

/// A table with the documents in a nullable column, in groups of 100 rows.
fn table(path: &Path, documents: &[String], compression: Compression, version: WriterVersion) {
    let schema = "message m { required int64 id; optional binary text (UTF8); }";
    let properties = WriterProperties::builder()
        .set_compression(compression)
        .set_writer_version(version)
        .set_data_page_size_limit(4096);
    let schema = Arc::new(parse_message_type(schema).unwrap());
    let file = File::create(path).unwrap();
    let mut writer = SerializedFileWriter::new(file, schema, Arc::new(properties.build())).unwrap();
    for group in documents.chunks(100) {
        let mut rows = writer.next_row_group().unwrap();
        let mut ids = rows.next_column().unwrap().unwrap();
        let numbers: Vec<_> = (0..group.len() as i64).collect();
        ids.typed::<Int64Type>().write_batch(&numbers, None, None).unwrap();
        ids.close().unwrap();
        let mut texts = rows.next_column().unwrap().unwrap();
        // Every second empty text is null.
        let null = |i: usize| group[i].is_empty() && i.is_multiple_of(2);
        let levels: Vec<_> = (0..group.len()).map(|i| i16::from(!null(i))).collect();
        let values: Vec<_> = (0..group.len())
            .filter(|&i| !null(i))
            .map(|i| ByteArray::from(&group[i][..]))
            .collect();
        texts.typed::<ByteArrayType>().write_batch(&values, Some(&levels), None).unwrap();
        texts.close().unwrap();
        rows.close().unwrap();
    }
    writer.close().unwrap();
}

fn options(tokenizer: Option<PathBuf>) -> Options {
    Options {
        vocab_size: 400,
        tokenizer,
        seq_len: 64,
        shard_tokens: 5000,
        heldout_one_in: 0,
        ..Options::default()
    }
}

/// Prepares a dataset from the documents as JSON Lines.
struct Base {
    dir: TempDir,
    manifest: Manifest,
}

impl Base {
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        fs::write(dir.path().join("a.jsonl"), lines(&documents())).unwrap();
        let manifest = prepare(
            &[dir.path().join("a.jsonl")],
            &dir.path().join("base"),
            &options(None),
            &|_| {},
        )
        .unwrap();
        Self { dir, manifest }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn tokenizer(&self) -> Option<PathBuf> {
        Some(self.path("base/tokenizer.json"))
    }

    fn prepare(&self, inputs: &[&str], out: &str) -> Result<Manifest, DataError> {
        let inputs: Vec<_> = inputs.iter().map(|name| self.path(name)).collect();
        prepare(&inputs, &self.path(out), &options(self.tokenizer()), &|_| {})
    }

    /// Prepares a directory of these files; returns the manifest and the report of skipped input.
    fn prepare_dir(&self, files: &[(&str, &[u8])]) -> Result<(Manifest, String), DataError> {
        let dir = TempDir::new_in(self.dir.path()).unwrap();
        let root = dir.path().join("in");
        for (name, bytes) in files {
            let path = root.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, bytes).unwrap();
        }
        let out = dir.path().join("out");
        let manifest = prepare(&[root], &out, &options(self.tokenizer()), &|_| {})?;
        let remarks = Report::load(&out, &manifest).remarks;
        Ok((manifest, remarks.iter().map(|it| format!("{}\n", it.text)).collect()))
    }

    /// Writes a file, prepares it, and returns the error. Nothing may be left behind.
    fn refused(&self, name: &str, bytes: &[u8]) -> String {
        fs::write(self.path(name), bytes).unwrap();
        let before = fs::read_dir(self.dir.path()).unwrap().count();
        let error = self.prepare(&[name], "refused").unwrap_err().to_string();
        assert_eq!(fs::read_dir(self.dir.path()).unwrap().count(), before, "{error}");
        assert!(error.contains(name), "{error}");
        error
    }
}

#[test]
fn every_input_format_gives_the_same_shards() {
    let base = Base::new();
    let documents = documents();
    let lines = lines(&documents);
    let half = lines.len() / 2;
    fs::write(base.path("b.jsonl.gz"), [gz(&lines[..half]), gz(&lines[half..])].concat()).unwrap();
    fs::write(base.path("c.jsonl.zst"), [zst(&lines[..half]), zst(&lines[half..])].concat())
        .unwrap();
    let forms = [
        ("d.parquet", Compression::UNCOMPRESSED, WriterVersion::PARQUET_1_0),
        ("e.parquet", Compression::SNAPPY, WriterVersion::PARQUET_1_0),
        ("f.parquet", Compression::SNAPPY, WriterVersion::PARQUET_2_0),
        ("g.parquet", Compression::GZIP(Default::default()), WriterVersion::PARQUET_2_0),
        ("h.parquet", Compression::LZ4_RAW, WriterVersion::PARQUET_2_0),
        ("i.parquet", Compression::LZ4, WriterVersion::PARQUET_1_0),
        ("j.parquet", Compression::BROTLI(Default::default()), WriterVersion::PARQUET_1_0),
    ];
    for (name, compression, version) in forms {
        table(&base.path(name), &documents, compression, version);
    }
    let names = forms.map(|(name, ..)| name);
    for name in ["b.jsonl.gz", "c.jsonl.zst"].iter().chain(&names) {
        let manifest = base.prepare(&[name], &format!("out-{name}")).unwrap();
        assert_eq!(manifest.shards, base.manifest.shards, "{name}");
        assert_eq!(manifest.filters, base.manifest.filters, "{name}");
        assert_eq!(manifest.dataset_hash(), base.manifest.dataset_hash());
    }
    let shards = &base.manifest.shards;
    assert!(shards.len() > 3, "the test needs several shards");
}

/// Written by pyarrow 26 (tests/golden/README.md): `text` has "row 0 " * 0, "row 1 " * 1 and so on.
#[test]
fn zstd_parquet_pages_are_read() {
    let base = Base::new();
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden");
    let texts: Vec<_> = (0..400).map(|i| format!("row {i} ").repeat(i % 40)).collect();
    fs::write(base.path("x.jsonl"), lines(&texts)).unwrap();
    let want = base.prepare(&["x.jsonl"], "want").unwrap();
    for name in ["zstd-1.parquet", "zstd-2.parquet"] {
        fs::copy(golden.join(name), base.path(name)).unwrap();
        let manifest = base.prepare(&[name], &format!("out-{name}")).unwrap();
        assert_eq!(manifest.shards, want.shards, "{name}");
        assert_eq!(manifest.filters, want.filters, "{name}");
    }
}

#[test]
fn duplicate_and_empty_documents_are_skipped_and_counted() {
    let base = Base::new();
    let documents = documents();
    let mut distinct = Vec::new();
    let mut empty = 0;
    let mut copies = 0;
    for document in &documents {
        match document {
            d if d.is_empty() => empty += 1,
            d if distinct.contains(d) => copies += 1,
            d => distinct.push(d.clone()),
        }
    }
    assert!(empty > 3 && copies > 30);
    let filters = &base.manifest.filters;
    let counts: Vec<_> = filters.iter().map(|f| (&f.name[..], f.version, f.dropped)).collect();
    assert_eq!(counts, [("empty", 1, empty), ("exact-duplicate", 1, copies)]);
    assert_eq!(base.manifest.documents, distinct.len() as u64);
    // The tokens are those of the distinct documents, in order.
    let corpus = Corpus::open(&base.path("base")).unwrap();
    let mut tokens = Vec::new();
    for shard in corpus.shards() {
        let mut part = vec![0; shard.tokens() as usize];
        shard.read(0, &mut part, 400).unwrap();
        tokens.extend(part);
    }
    let end = corpus.tokenizer().end_of_text();
    let texts = tokens.split(|&t| t == end).map(|t| corpus.tokenizer().decode(t).unwrap());
    assert_eq!(texts.collect::<Vec<_>>(), [&distinct[..], &[String::new()]].concat());
    // Also across inputs: the second file adds nothing.
    fs::copy(base.path("a.jsonl"), base.path("b.jsonl")).unwrap();
    let both = base.prepare(&["a.jsonl", "b.jsonl"], "both").unwrap();
    assert_eq!(both.shards, base.manifest.shards);
    assert_eq!(Report::load(&base.path("both"), &both).inputs[1].documents, Some(0));
}

#[test]
fn output_is_independent_of_thread_count() {
    let base = Base::new();
    table(
        &base.path("d.parquet"),
        &documents()[..50],
        Compression::SNAPPY,
        WriterVersion::PARQUET_1_0,
    );
    let inputs = ["a.jsonl", "d.parquet"].map(|name| base.path(name));
    let root = |threads: usize| {
        let pool = rayon::ThreadPoolBuilder::new().num_threads(threads).build().unwrap();
        let out = base.path(&format!("threads-{threads}"));
        pool.install(|| prepare(&inputs, &out, &options(None), &|_| {})).unwrap().root
    };
    let roots: Vec<Hash> = [1, 2, 3, 8].map(root).to_vec();
    assert!(roots.windows(2).all(|pair| pair[0] == pair[1]), "{roots:?}");
}

#[test]
fn invalid_inputs_are_reported() {
    let base = Base::new();
    let good = lines(&documents());
    let check = |name: &str, bytes: &[u8], words: &[&str]| {
        let error = base.refused(name, bytes);
        for word in words {
            assert!(error.contains(word), "no `{word}` in: {error}");
        }
    };
    check("f1.jsonl", b"{\"txt\": \"a\"}\n", &["line 1", "\"text\"", "\"txt\"", "`Columns::Text`"]);
    check("f2.jsonl", &b"{\"text\": \"caf\xe9\"}\n".repeat(11), &["line 1", "UTF-8", "13"]);
    let many = [&good[..], &b"{\"text\": \"cut\n".repeat(11)].concat();
    check("f3.jsonl", &many, &["11 of 611 records", "line 601: truncated", "max_bad_records=11"]);
    check("f4.jsonl", b"", &["empty"]);
    check("f5.csv", b"id,txt\n1,a", &["a table", "\"id\", \"txt\"", "did you mean \"txt\""]);
    check("f6.txt", b"%PDF-1.4", &["pdftotext"]);
    let packed = gz(&good);
    check("g1.jsonl.gz", &packed[..packed.len() - 9], &["gzip", "truncated"]);
    check("g2.txt.gz", b"not gzip at all", &["gzip"]);
    let packed = zst(&good);
    check("z1.jsonl.zst", &packed[..packed.len() - 20], &["zstd", "truncated"]);
    check("z2.txt.zst", b"no zstd", &["zstd"]);
    let path = base.path("good.parquet");
    table(&path, &documents(), Compression::SNAPPY, WriterVersion::PARQUET_1_0);
    let whole = fs::read(&path).unwrap();
    check("p1.parquet", &whole[..whole.len() / 2], &["truncated"]);
    check("p2.parquet", b"PAR1", &["truncated"]);
    let reading = |name: &str| {
        let text = TextOptions { columns: Some(Columns::from_field(name)), keep_duplicates: false };
        Options { text, ..options(base.tokenizer()) }
    };
    let column = reading("body");
    let error = prepare(std::slice::from_ref(&path), &base.path("o"), &column, &|_| {})
        .unwrap_err()
        .to_string();
    assert!(error.contains("\"body\"") && error.contains("\"id\", \"text\""), "{error}");
    let column = reading("id");
    let error = prepare(&[path], &base.path("o"), &column, &|_| {}).unwrap_err().to_string();
    assert!(error.contains("\"id\" is not a string column"), "{error}");
}

/// The same documents, as C4, Dolma, Spark, pandas, Windows and a browser store them.
#[test]
fn file_types_are_detected_from_contents() {
    let base = Base::new();
    let documents = documents();
    let lines = lines(&documents);
    let values: Vec<serde_json::Value> =
        lines.split(|&b| b == b'\n').filter_map(|line| serde_json::from_slice(line).ok()).collect();
    let text = std::str::from_utf8(&lines).unwrap();
    let utf16 = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    table(&base.path("t"), &documents, Compression::SNAPPY, WriterVersion::PARQUET_1_0);
    let row = |(i, text): (usize, &String)| format!("{i};\"{}\"\r\n", text.replace('"', "\"\""));
    let rows: String = documents.iter().enumerate().map(row).collect();
    let forms: [(&str, Vec<u8>); 13] = [
        ("excel.csv", format!("\u{feff}id;text\r\n{rows}").into_bytes()),
        ("c4-train.00000-of-00001.json.gz", gz(&lines)),
        ("dolma.JSON.ZST", zst(&lines)),
        ("a.ndjson", lines.clone()),
        ("packed.jsonl", gz(&lines)),
        ("array.json", serde_json::to_vec(&values).unwrap()),
        ("indented.json", serde_json::to_vec_pretty(&values).unwrap()),
        ("part-00000", lines.clone()),
        ("marked.jsonl", [b"\xef\xbb\xbf", &lines[..]].concat()),
        ("windows.txt", utf16),
        ("crlf.jsonl", text.replace('\n', "\r\n").into_bytes()),
        ("mac.jsonl", text.trim_end().replace('\n', "\r").into_bytes()),
        ("0a1b2c", fs::read(base.path("t")).unwrap()),
    ];
    for (name, bytes) in forms {
        let (manifest, said) = base.prepare_dir(&[(name, &bytes)]).unwrap();
        assert_eq!(manifest.shards, base.manifest.shards, "{name}");
        assert_eq!(said.lines().count(), 2, "only empty and duplicate documents: {name}: {said}");
    }
}

/// Text files with any extension give the same tokens, and byte order marks are stripped.
#[test]
fn text_files_are_read_regardless_of_extension() {
    let base = Base::new();
    let text = documents().join("\n");
    let want = base.prepare_dir(&[("a.txt", text.as_bytes())]).unwrap().0;
    let packed = gz(text.as_bytes());
    let marked = ["\u{feff}", &text].concat();
    for (name, bytes) in [
        ("B.TXT", text.as_bytes()),
        ("a.md", text.as_bytes()),
        ("chapter", text.as_bytes()),
        ("a.txt.gz", &packed),
        ("notepad.txt", marked.as_bytes()),
    ] {
        let (manifest, _) = base.prepare_dir(&[(name, bytes)]).unwrap();
        assert_eq!(manifest.shards, want.shards, "{name}");
    }
}

#[test]
fn non_data_files_are_skipped_and_listed() {
    let base = Base::new();
    let lines = lines(&documents());
    let data = ("part-0.jsonl", &lines[..]);
    let alone = base.prepare_dir(&[data]).unwrap().0;
    // Incidental OS files do not change the root.
    let left =
        [data, ("._part-0.jsonl", b"\0\x05\x16\x07"), ("_SUCCESS", b""), ("part-1.jsonl", b"")];
    let (manifest, said) = base.prepare_dir(&left).unwrap();
    assert_eq!(manifest.root, alone.root);
    for words in ["2 files (a hidden", "in/._part-0.jsonl, in/_SUCCESS", "1 file (empty)"] {
        assert!(said.contains(words), "no `{words}` in: {said}");
    }
    let beside = [data, ("README", b"About"), ("x/get.py", b"import os"), ("a.pdf", b"%PDF-1.4")];
    let (manifest, said) = base.prepare_dir(&beside).unwrap();
    assert_eq!(manifest.shards, alone.shards);
    for words in ["in/README", "get.py", "a.pdf", "metadata of the dataset", "pdftotext"] {
        assert!(said.contains(words), "no `{words}` in: {said}");
    }
    assert_eq!(manifest.root, alone.root);
    let error = base.prepare_dir(&[("a.pdf", b"%PDF-1.4"), ("b.txt", b"")]).unwrap_err();
    let error = error.to_string();
    assert!(error.contains("a.pdf: a PDF") && error.contains("b.txt: empty"), "{error}");
}

#[test]
fn malformed_records_are_counted_up_to_a_limit() {
    let base = Base::new();
    let good = lines(&documents());
    let bad = b"{\"text\": \"caf\xe9\"}\n{\"txt\": 1}\n{\"text\": [\"a\"]}\n{\"text\": \"cut o";
    let mixed = [&b"{\"score\": NaN, \"text\": \"\"}\n"[..], &good, bad].concat();
    let (manifest, said) = base.prepare_dir(&[("a.jsonl", &mixed)]).unwrap();
    assert_eq!(manifest.shards, base.manifest.shards);
    let filter = &manifest.filters[2];
    assert_eq!((filter.version, filter.dropped), (1, 4));
    for words in ["4 records", "line 602: not UTF-8", "line 603: no field", "line 605: truncated"] {
        assert!(said.contains(words), "no `{words}` in: {said}");
    }
    fs::write(base.path("b.jsonl"), &mixed).unwrap();
    let run = |max: &str| {
        let max_bad_records = max.parse().unwrap();
        let options = Options { max_bad_records, ..options(base.tokenizer()) };
        prepare(&[base.path("b.jsonl")], &base.path(&format!("max-{max}")), &options, &|_| {})
    };
    assert!(run("4").is_ok() && run("1%").is_ok());
    for max in ["3", "0", "0.5%"] {
        let error = run(max).unwrap_err().to_string();
        assert!(error.contains("4 of 605 records") && error.contains("line 603"), "{error}");
    }
    // A whole text is skipped only on request.
    fs::write(base.path("latin1.txt"), b"caf\xe9").unwrap();
    let paths = ["a.jsonl", "latin1.txt"].map(|name| base.path(name));
    let run = |max_bad_records, out: &str| {
        let options = Options { max_bad_records, ..options(base.tokenizer()) };
        prepare(&paths, &base.path(out), &options, &|_| {})
    };
    let error = run(MaxBadRecords::Few, "few").unwrap_err().to_string();
    assert!(error.contains("latin1.txt: not UTF-8"), "{error}");
    let manifest = run(MaxBadRecords::Count(1), "one").unwrap();
    let documents = Report::load(&base.path("one"), &manifest).inputs[1].documents;
    assert_eq!((documents, &manifest.shards), (Some(0), &base.manifest.shards));
}

/// The records of a truncated download are used only on request.
#[test]
fn records_before_corruption_are_usable() {
    let base = Base::new();
    let documents = documents();
    let all = lines(&documents);
    let packed = gz(&all);
    let more = lines(&[documents[0].clone(), "another text".into()]);
    for (name, bytes) in [("cut.jsonl.gz", &packed[..packed.len() / 2]), ("x.parquet", b"PAR1..")] {
        fs::write(base.path(name), bytes).unwrap();
        fs::write(base.path("more.jsonl"), &more).unwrap();
        let paths = ["a.jsonl", name, "more.jsonl"].map(|name| base.path(name));
        let run = |max: &str| {
            let options =
                Options { max_bad_records: max.parse().unwrap(), ..options(base.tokenizer()) };
            prepare(&paths, &base.path(&format!("{name}-{max}")), &options, &|_| {})
        };
        let error = run("50%").unwrap_err().to_string();
        for words in [name, "truncated", "max_bad_records=1"] {
            assert!(error.contains(words), "no `{words}` in: {error}");
        }
        let manifest = run("1").unwrap();
        assert_eq!(manifest.documents, base.manifest.documents + 1);
        assert_eq!(manifest.filters[2].dropped, 1);
    }
    // Alone, the file gives the records before the damage.
    let options = Options { max_bad_records: MaxBadRecords::Count(1), ..options(base.tokenizer()) };
    let manifest =
        prepare(&[base.path("cut.jsonl.gz")], &base.path("alone"), &options, &|_| {}).unwrap();
    assert!((10..base.manifest.documents).contains(&manifest.documents), "{}", manifest.documents);
}

#[test]
fn corruption_that_hides_many_records_is_not_skipped_by_default() {
    let base = Base::new();
    let rows: String = (0..500).map(|i| format!("row {i},note\n")).collect();
    let lines: String = (0..500).map(|i| format!("{{\"text\": \"row {i}\"}}\n")).collect();
    let items = lines.replace('\n', ",\n");
    let stray = r#"{"text": "5" tall"}"#;
    let hole = "\0".repeat(4096);
    for (name, text, reason) in [
        ("open.csv", format!("text,note\n{rows}a,\"b\n{rows}"), "line 502: truncated, or a quote"),
        ("stray.csv", format!("text,note\n{rows}a,\"b\n{rows}c,\"d\"\n"), "line 502: a quote"),
        ("inch.csv", format!("text,note\n{rows}\"a,b\n{rows}c,5\"\n"), "line 502: 1 values"),
        ("cut.json", format!("[{items}{{\"te"), "line 501: truncated"),
        ("stray.json", format!("[{items}{stray},{items}{stray}]"), "extends to line 1001"),
        ("hole.jsonl", format!("{}{hole}{lines}", lines.repeat(10)), "line 5001: a block of NUL"),
        ("hole.csv", format!("text,note\n{}{hole}", rows.repeat(20)), "a block of NUL"),
    ] {
        let error = base.refused(name, text.as_bytes());
        assert!(error.contains(reason) && error.contains("max_bad_records=1"), "{error}");
    }
}

#[test]
fn compressed_records_are_limited_in_number() {
    let frame = zst(&b"{\"text\":\"\"}\n".repeat(1_100_000));
    assert!(Base::new().refused("bomb.jsonl.zst", &frame).contains("decompression bomb"));
}

/// Text without whitespace takes no longer than other text, and `tokenizer.json` is self-contained:
/// the `tokenizers` crate yields the same tokens.
#[test]
fn long_runs_without_spaces_take_linear_time() {
    let base = Base::new();
    let letter = |i: u32| char::from(b"ACGT"[(i.wrapping_mul(2_654_435_761) >> 13) as usize % 4]);
    let text: String = (0..300_000).map(letter).collect();
    fs::write(base.path("dna.txt"), &text).unwrap();
    let begun = Instant::now();
    prepare(&[base.path("dna.txt")], &base.path("dna"), &options(None), &|_| {}).unwrap();
    // This used to take over a minute in an optimized build.
    assert!(begun.elapsed().as_secs() < 60, "{:?}", begun.elapsed());
    let corpus = Corpus::open(&base.path("dna")).unwrap();
    let theirs = tokenizers::Tokenizer::from_bytes(corpus.tokenizer().json()).unwrap();
    let want = theirs.encode_fast(text.as_str(), false).unwrap();
    assert_eq!(corpus.tokenizer().encode(&text).unwrap(), want.get_ids());
    assert!(want.len() < text.len() / 3, "{} tokens", want.len());
}

/// Tables are parsed by a large crate: after any bit flip, the file is either read or rejected.
#[test]
fn parquet_bit_flips_never_panic() {
    let base = Base::new();
    let few: Vec<_> = documents().into_iter().skip(60).take(30).collect();
    for (k, (compression, version)) in [
        (Compression::UNCOMPRESSED, WriterVersion::PARQUET_1_0),
        (Compression::SNAPPY, WriterVersion::PARQUET_2_0),
        (Compression::GZIP(Default::default()), WriterVersion::PARQUET_1_0),
        (Compression::SNAPPY, WriterVersion::PARQUET_1_0),
    ]
    .into_iter()
    .enumerate()
    {
        let path = base.path("t.parquet");
        table(&path, &few, compression, version);
        let whole = fs::read(&path).unwrap();
        let mut read = 0;
        // A stride without common factors with the number of bits, so it reaches all of them.
        for i in 0..FLIPS {
            let bit = (i * 104_729 + k) % (8 * whole.len());
            let mut bytes = whole.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, bytes).unwrap();
            match base.prepare(&["t.parquet"], "out") {
                Ok(_) => {
                    read += 1;
                    fs::remove_dir_all(base.path("out")).unwrap();
                }
                // Rows can be lost too, until there are too few.
                Err(error) => {
                    let error = error.to_string();
                    let is_told =
                        ["t.parquet", "training text has"].iter().any(|w| error.contains(w));
                    assert!(is_told, "{bit}: {error}");
                }
            }
        }
        assert!(0 < read && read < FLIPS, "{read}");
    }
}

/// Number of changes per table. These few are fast. Of 4,000, about five cause an assertion in the
/// crate.
const FLIPS: usize = 60;

#[test]
fn length_that_trips_a_parquet_assertion_is_an_error() {
    let base = Base::new();
    let texts = ["first ".repeat(20), "second ".repeat(20)];
    let path = base.path("t.parquet");
    table(&path, &texts, Compression::UNCOMPRESSED, WriterVersion::PARQUET_1_0);
    let mut bytes = fs::read(&path).unwrap();
    let at = bytes.windows(120).position(|w| w == texts[0].as_bytes()).unwrap();
    // The first text now includes the second one except for two bytes, which are too few for
    // another length.
    let length = (texts[0].len() + 4 + texts[1].len() - 2) as u32;
    bytes[at - 4..at].copy_from_slice(&length.to_le_bytes());
    let error = base.refused("t2.parquet", &bytes);
    assert!(error.contains("lengths are inconsistent"), "{error}");
}

/// A token file of llm.c.
fn token_file(tokens: &[u16]) -> Vec<u8> {
    let mut header = [0i32; 256];
    header[..3].copy_from_slice(&[20_240_520, 1, tokens.len() as i32]);
    let header = header.iter().flat_map(|w| w.to_le_bytes());
    header.chain(tokens.iter().flat_map(|t| t.to_le_bytes())).collect()
}

#[test]
fn token_files_are_imported_unchanged() {
    let base = Base::new();
    let corpus = Corpus::open(&base.path("base")).unwrap();
    let mut tokens = Vec::new();
    for shard in corpus.shards() {
        let mut part = vec![0; shard.tokens() as usize];
        shard.read(0, &mut part, 400).unwrap();
        tokens.extend(part.iter().map(|&t| t as u16));
    }
    // The programs that write these files put the separator before a document.
    let end = corpus.tokenizer().end_of_text() as u16;
    let before = [&[end], &tokens[..tokens.len() - 1]].concat();
    fs::write(base.path("t.bin"), token_file(&before)).unwrap();
    let manifest = base.prepare(&["t.bin"], "out-bin").unwrap();
    assert_eq!(manifest.shards, base.manifest.shards);
    assert_eq!(manifest.documents, base.manifest.documents);

    let error =
        prepare(&[base.path("t.bin")], &base.path("o"), &options(None), &|_| {}).unwrap_err();
    assert!(error.to_string().contains("`tokenizer`"), "{error}");
    let bad = |bytes: &[u8], word: &str| {
        let error = base.refused("bad.bin", bytes);
        assert!(error.contains(word), "{error}");
    };
    let good = token_file(&before);
    bad(&good[..good.len() - 2], "its header says");
    bad(&good[..500], "truncated");
    bad(&token_file(&[5, 6, 60_000]), "token 60000 at 2");
    bad(&[&[1, 0, 0, 0], &good[4..]].concat(), "not a token file");
}

#[test]
fn attributions_and_signatures_are_in_the_manifest() {
    let base = Base::new();
    let info = "['a.jsonl']\nsource = 'made up'\n['*']\nlicence = 'CC0-1.0'\n";
    fs::write(base.path("info.toml"), info).unwrap();
    let key = SigningKey::create(&base.path("key")).unwrap();
    let mut options = options(base.tokenizer());
    options.inputs_info = Some(base.path("info.toml"));
    options.sign = Some(base.path("key"));
    let out = base.path("signed");
    let manifest = prepare(&[base.path("a.jsonl")], &out, &options, &|_| {}).unwrap();
    let input = &manifest.recipe.attributions[0];
    assert_eq!((&input.licence[..], &input.source[..]), ("CC0-1.0", "made up"));
    assert_ne!(manifest.root, base.manifest.root);
    assert_eq!(manifest.dataset_hash(), base.manifest.dataset_hash());
    manifest.expect_maker(&out, &key.public_key()).unwrap();
    let other = SigningKey::generate().unwrap();
    let error = manifest.expect_maker(&out, &other.public_key()).unwrap_err().to_string();
    assert!(error.contains("not by"), "{error}");
    let error = base.manifest.expect_maker(&out, &key.public_key()).unwrap_err().to_string();
    assert!(error.contains("not signed"), "{error}");
    // A different key's signature for this root, or this signature with a different root.
    let file = out.join(Manifest::FILE);
    let mut forged = manifest.clone();
    forged.signed.as_mut().unwrap().signer = other.public_key();
    fs::write(&file, serde_json::to_vec(&forged).unwrap()).unwrap();
    let error = Manifest::load(&out).unwrap_err().to_string();
    assert!(error.contains("did not sign"), "{error}");
    let mut forged = manifest;
    let mut contents = (*forged.recipe).clone();
    contents.attributions[0].licence = "MIT".into();
    forged.recipe = neuroshard_data::Recipe::new(contents);
    forged.seal();
    fs::write(&file, serde_json::to_vec(&forged).unwrap()).unwrap();
    assert!(Manifest::load(&out).unwrap_err().to_string().contains("did not sign"));
}
