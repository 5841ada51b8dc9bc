//! Files as people, editors and spreadsheets save them give the dataset of the clean file, or a
//! message that names the cause. Folders are read as what most of their bytes are.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::sync::Arc;

use neuroshard_base::crypto::Hash;
use neuroshard_data::{DataError, Manifest, Options, decode_text, prepare};
use parquet::data_type::{ByteArray, ByteArrayType};
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::parser::parse_message_type;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};
use tempfile::TempDir;

/// A directory with inputs.
struct Folder(TempDir);

impl Folder {
    fn new() -> Self {
        Self(TempDir::new().unwrap())
    }

    fn write(&self, name: &str, bytes: impl AsRef<[u8]>) -> PathBuf {
        let path = self.0.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, bytes).unwrap();
        path
    }

    /// Every byte is a token.
    fn prepare(&self, names: &[&str]) -> Result<Manifest, DataError> {
        let paths: Vec<_> = names.iter().map(|name| self.0.path().join(name)).collect();
        let out = TempDir::new().unwrap();
        let options = Options { vocab_size: 260, ..Options::default() };
        prepare(&paths, &out.path().join("out"), &options, &|_| {})
    }
}

fn prepared(name: &str, bytes: impl AsRef<[u8]>) -> Result<Hash, String> {
    let folder = Folder::new();
    folder.write(name, bytes);
    folder.prepare(&[name]).map(|it| it.dataset_hash()).map_err(|error| error.to_string())
}

#[track_caller]
fn assert_refused(name: &str, bytes: impl AsRef<[u8]>, words: &str) {
    let error = prepared(name, bytes).unwrap_err();
    assert!(error.contains(words), "{error}");
}

/// Questions and answers with everything that needs quotes.
fn pairs() -> Vec<[String; 2]> {
    let answer = |i: usize| match i % 4 {
        0 => format!("It is {i}, or so; who | knows"),
        1 => format!("Two lines,\n\nabout \"{i}\"\tand caf\u{e9}s"),
        _ => format!("Plainly {i} \u{1f600} is the whole answer to that"),
    };
    (0..24).map(|i| [format!("What is number {i}?"), answer(i)]).collect()
}

fn json_lines(record: impl Fn(&str, &str) -> Value) -> String {
    pairs().iter().map(|[question, answer]| format!("{}\n", record(question, answer))).collect()
}

fn chat(question: &str, answer: &str) -> Value {
    json!({"messages": [
        {"role": "user", "content": question},
        {"role": "assistant", "content": answer},
    ]})
}

fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(unit).collect()
}

/// How an editor stores a text.
#[derive(Clone, Debug)]
struct Storage {
    line_end: &'static str,
    encoding: u8,
    name: &'static str,
}

impl Storage {
    fn any(names: &'static [&'static str]) -> impl Strategy<Value = Self> {
        let line_ends = prop::sample::select(&["\n", "\r\n", "\r"][..]);
        (line_ends, 0..4u8, prop::sample::select(names))
            .prop_map(|(line_end, encoding, name)| Self { line_end, encoding, name })
    }

    fn prepare(&self, text: &str) -> Result<Hash, String> {
        let text = text.replace('\n', self.line_end);
        let marked = format!("\u{feff}{text}");
        let bytes = match self.encoding {
            0 => text.into(),
            1 => marked.into(),
            2 => utf16(&marked, u16::to_le_bytes),
            _ => utf16(&marked, u16::to_be_bytes),
        };
        prepared(self.name, bytes)
    }
}

/// The table of [`pairs`] with these `names`, and the `habits` of its author.
fn table(names: [&str; 2], delimiter: &str, habits: [bool; 9]) -> String {
    let [hint, title, capitals, spaces, quotes, trailing, gaps, repeats, short] = habits;
    let line = |cells: &[&str]| {
        let cell = |cell: &&str| {
            let is_quoted = quotes || cell.contains(['"', '\n']) || cell.contains(delimiter);
            if is_quoted { format!("\"{}\"", cell.replace('"', "\"\"")) } else { (*cell).into() }
        };
        let between = format!("{delimiter}{}", if spaces { " " } else { "" });
        let end = if trailing { delimiter } else { "" };
        format!("{}{end}\n", Vec::from_iter(cells.iter().map(cell)).join(&between))
    };
    let [first, second] =
        names.map(|it| if capitals { it.to_uppercase() + " " } else { it.into() });
    let mut top = if title { line(&["Our library", "", ""]) + "\n" } else { String::new() };
    top += &line(&[&first, &second, "note"]);
    let mut text = if hint { format!("sep={delimiter}\n") } else { String::new() } + &top;
    for (index, [question, answer]) in pairs().iter().enumerate() {
        text += &line(&[question, answer, ""][..if short && index % 5 == 0 { 2 } else { 3 }]);
        if gaps && index % 7 == 0 {
            text += &(line(&["", "", ""]) + "\n  \n");
        }
        if repeats && index == 9 {
            text += &top;
        }
    }
    text
}

fn seeded(cases: u32) -> ProptestConfig {
    let rng_seed = RngSeed::Fixed(128);
    ProptestConfig { cases, rng_seed, failure_persistence: None, ..ProptestConfig::default() }
}

proptest! {
    #![proptest_config(seeded(24))]

    #[test]
    fn tables_give_the_dataset_of_their_records(
        storage in Storage::any(&["a.csv", "a.TSV", "a.txt", "a", "a.jsonl"]),
        delimiter in prop::sample::select(&[",", ";", "\t"][..]),
        habits in any::<[bool; 9]>(),
        are_chats in any::<bool>(),
    ) {
        let (names, clean) = if are_chats {
            (["question", "answer"], json_lines(chat))
        } else {
            (["id", "text"], json_lines(|_, answer| json!({ "text": answer })))
        };
        let want = prepared("a.jsonl", clean).unwrap();
        prop_assert_eq!(storage.prepare(&table(names, delimiter, habits)), Ok(want));
    }
}

proptest! {
    #![proptest_config(seeded(10))]

    #[test]
    fn json_lines_give_the_same_dataset_however_they_are_saved(
        storage in Storage::any(&["a.JSONL", "a.json", "a.txt", "a.jl", "a", "a.csv"]),
        capitals in any::<bool>(),
        gap in prop::sample::select(&["", "\n", " \n"][..]),
        layout in 0..3,
    ) {
        let clean = json_lines(|question, answer| match layout {
            0 => chat(question, answer),
            1 => json!({ "prompt": question, "completion": answer }),
            _ => json!({ "text": answer }),
        });
        let mut text = clean.replace('\n', &format!("\n{gap}"));
        for key in ["messages", "role", "content", "prompt", "text"].iter().filter(|_| capitals) {
            text = text.replace(&format!("\"{key}\":"), &format!("\"{}\":", key.to_uppercase()));
        }
        prop_assert_eq!(storage.prepare(&text), Ok(prepared("a.jsonl", clean).unwrap()));
    }

    /// The lengths put line ends and pairs of surrogates on the edges of the buffers.
    #[test]
    fn texts_give_the_same_dataset_however_they_are_saved(
        storage in Storage::any(&["a.txt", "a.MD", "a", "a.py"]),
        line in "[ab \u{e9}\u{1f600}]{0,3}\n{1,2}",
    ) {
        let text = format!("Question, answer\n{}", line.repeat(12_000 / line.len()));
        prop_assert_eq!(storage.prepare(&text), Ok(prepared("a.txt", &text).unwrap()));
    }
}

#[test]
fn the_header_is_told_from_titles_and_from_data() {
    let rows: String = (0..40).map(|i| format!("{i},the words of row {i}\n")).collect();
    let want = prepared("a.csv", format!("id,text\n{rows}")).unwrap();
    for title in ["Report,2024", "Text,", "# From: a\n# To: b", "5\" disks", "\"Two\nlines\","] {
        assert_eq!(prepared("a.csv", format!("{title}\nid,text\n{rows}")), Ok(want), "{title}");
    }
    let swapped: String = (20..40).map(|i| format!("the words of row {i},{i}\n")).collect();
    let half = &rows[..rows.find("20,").unwrap()];
    assert_eq!(prepared("a.csv", format!("id,text\n{half}Text,ID\n{swapped}")), Ok(want));
    let kinds = rows.replace(',', ",text,");
    assert_refused("a.csv", format!("id,kind,body\n{kinds}"), "line 1 has no column \"text\"");
    assert_refused("a.csv", format!("Title\n\nid,txt\n{rows}"), "line 3 has no column \"text\"");
    assert_refused("a.csv", format!("text,text\n{rows}"), "twice");
    // A table within a text is a part of it.
    let markdown = format!("id | text\n--- | ---\n{}", rows.replace(',', " | "));
    let record = json!({ "text": markdown }).to_string();
    assert_eq!(prepared("a.md", &markdown), Ok(prepared("a.jsonl", record).unwrap()));
}

#[test]
fn unreadable_rows_are_named_by_their_true_lines() {
    let good: String = (0..97).map(|i| format!("Why {i}?,Hence\n")).collect();
    for end in ["\n", "\r\n", "\r"] {
        let text = format!("Title\n\nquestion,answer\na,\"b\n\nc\"\n\n,d\n,\ne\n{good}");
        let error = prepared("a.csv", text.replace('\n', end)).unwrap_err();
        for words in ["2 of 100 records", "line 8: field \"question\"", "line 10: field \"answer\""]
        {
            assert!(error.contains(words), "{end:?}: {error}");
        }
    }
    let blank =
        json_lines(|question, answer| chat(&question.replace("What is number 3?", " "), answer));
    assert_refused("a.jsonl", blank, "line 4: field \"messages\": the question is empty");
}

#[test]
fn no_encoding_is_guessed_and_no_byte_is_replaced() {
    let text = "id,text\n".to_owned() + &"1,some words\n".repeat(50);
    for name in ["a.txt", "a.md", "a", "a.csv"] {
        assert_refused(name, [text.as_bytes(), b"2,caf\xe9\n"].concat(), "save it as UTF-8");
        assert_refused(name, utf16(&text, u16::to_le_bytes), "save it as UTF-8");
        // Half of a pair of surrogates, and half of a code unit.
        for damage in [&b"\x00\xd8a\x00"[..], b"a"] {
            let marked = utf16(&format!("\u{feff}{text}"), u16::to_le_bytes);
            assert_refused(name, [&marked, damage].concat(), "invalid UTF-16");
        }
    }
    let config = "\u{feff}[run]\r\ndir = 'caf\u{e9}'\r\n";
    for bytes in [config.into(), utf16(config, u16::to_be_bytes)] {
        assert_eq!(decode_text(&bytes).unwrap(), config[3..]);
    }
    let error = decode_text(b"[run]\ndir = 'caf\xe9'").unwrap_err().to_string();
    assert!(error.contains("line 2 is not UTF-8"), "{error}");
}

#[test]
fn json_columns_of_parquet_are_parsed() {
    let write = |schema: &str, values: Vec<String>, levels: [Option<&[i16]>; 2]| {
        let folder = Folder::new();
        let file = File::create(folder.write("a", "")).unwrap();
        let schema = Arc::new(parse_message_type(&format!("message m {{ {schema} }}")).unwrap());
        let mut writer = SerializedFileWriter::new(file, schema, Arc::default()).unwrap();
        let mut rows = writer.next_row_group().unwrap();
        let mut column = rows.next_column().unwrap().unwrap();
        let values: Vec<_> = values.iter().map(|it| ByteArray::from(&it[..])).collect();
        column.typed::<ByteArrayType>().write_batch(&values, levels[0], levels[1]).unwrap();
        column.close().unwrap();
        rows.close().unwrap();
        writer.close().unwrap();
        folder.prepare(&["a"]).unwrap().dataset_hash()
    };
    let messages = |[q, a]: [String; 2]| [0, 1].map(|i| chat(&q, &a)["messages"][i].to_string());
    let list = "required group Messages (LIST) { repeated group list { \
                required binary element (JSON); } }";
    let levels = [Some(&[1; 48][..]), Some(&[0, 1].repeat(24)[..])];
    let found = write(list, pairs().into_iter().flat_map(messages).collect(), levels);
    assert_eq!(Ok(found), prepared("a.jsonl", json_lines(chat)));
    let texts = pairs().iter().map(|[_, answer]| json!(answer).to_string()).collect();
    let found = write("required binary Text (JSON);", texts, [None; 2]);
    assert_eq!(Ok(found), prepared("a.jsonl", json_lines(|_, it| json!({ "text": it }))));
}

#[test]
fn a_folder_of_code_stays_code() {
    let code = |i: usize| format!("def f{i}(question, answer):\n    return {i}\n").repeat(80);
    let plain = Folder::new();
    let project = Folder::new();
    let names = ["_success.py", "authors.py", "dev/a.py", "eval.py", "test/b.py", "test_c.py"];
    for (i, name) in names.iter().enumerate() {
        plain.write(&format!("in/{i}.py"), code(i));
        project.write(&format!("in/{name}"), code(i));
    }
    plain.write("in/z.md", "Run the tests.");
    project.write("in/testing.md", "Run the tests.");
    project.write("in/a.jsonl", "{\"text\": \"hello\"}\n{broken\n");
    project.write("in/chats.txt", chat("Why?", "Hence.").to_string());
    project.write("in/cut.gz", "not gzip");
    let want = plain.prepare(&["in"]).unwrap().dataset_hash();
    assert_eq!(project.prepare(&["in"]).unwrap().dataset_hash(), want);

    // Neither kind is small, so both are read.
    plain.write("in/a.jsonl", json!({ "text": "word ".repeat(4000) }).to_string());
    assert_eq!(plain.prepare(&["in"]).unwrap().documents, 8);
    plain.write("in/b.csv", "id,body\n".to_owned() + &"1,words\n".repeat(9000));
    let error = plain.prepare(&["in"]).unwrap_err().to_string();
    assert!(error.contains("b.csv") && error.contains("\"body\""), "{error}");
}

#[test]
fn a_link_leaves_its_folder_only_for_a_named_path_or_a_cache() {
    let folder = Folder::new();
    let text = |name: &str| folder.write(name, format!("{name} has words. ").repeat(100));
    let link = folder.0.path().join("in/link.txt");
    let relink = |target: &PathBuf| {
        _ = fs::remove_file(&link);
        symlink(target, &link).unwrap();
    };
    text("in/a.txt");
    let secret = text("home/diary.txt");
    // Nor can the folder pose as a cache.
    fs::create_dir_all(folder.0.path().join("in/.hub/snapshots")).unwrap();
    let through = folder.0.path().join("in/.hub/blobs");
    symlink(secret.parent().unwrap(), &through).unwrap();
    for target in [&secret, &through.join("diary.txt"), &through] {
        relink(target);
        let error = folder.prepare(&["in"]).unwrap_err().to_string();
        assert!(error.contains("link.txt: a link that leaves the folder"), "{error}");
    }
    let both = folder.prepare(&["in", "home"]).unwrap().dataset_hash();
    assert_eq!(folder.prepare(&["in", "in/link.txt"]).unwrap().dataset_hash(), both);
    text("hub/datasets--a--b/snapshots/1/README.md");
    for name in ["hub/datasets--a--b/blobs/abc", ".git/annex/objects/a/b/KEY/KEY"] {
        relink(&folder.write(name, fs::read(&secret).unwrap()));
        assert_eq!(folder.prepare(&["in"]).unwrap().dataset_hash(), both, "{name}");
    }
}
