//! Small Parquet files that would take unbounded time, memory or stack to decode.
//!
//! No writer produces these, so they are assembled in Thrift's compact protocol. The field ids and
//! constants are those of `parquet.thrift`.

use std::fs::{self, File};
use std::io::Read;
use std::process::Stdio;

use crate::chat_data::prepare_chats;
use crate::process::{Ran, shell};
use crate::program::program;
use crate::starts::run_in;
use crate::transcript::Transcript;

const MAX_COUNT: u64 = i32::MAX as u64;
const REQUIRED: u64 = 0;
const OPTIONAL: u64 = 1;
const BYTE_ARRAY: u64 = 6;
const PLAIN: u64 = 0;
const RLE: u64 = 3;
const DELTA_LENGTH_BYTE_ARRAY: u64 = 6;

/// A Thrift value: its wire type and its encoding.
#[derive(Clone)]
struct Thrift(u8, Vec<u8>);

fn varint(n: u64) -> Vec<u8> {
    if n < 128 { vec![n as u8] } else { [vec![n as u8 | 128], varint(n >> 7)].concat() }
}

fn int(n: u64) -> Thrift {
    Thrift(5, varint(2 * n))
}

fn long(n: u64) -> Thrift {
    Thrift(6, varint(2 * n))
}

fn string(text: &str) -> Thrift {
    Thrift(8, [varint(text.len() as u64), text.into()].concat())
}

fn list_header(element_type: u8, len: u64) -> Thrift {
    Thrift(9, [vec![0xf0 | element_type], varint(len)].concat())
}

fn list(items: &[Thrift]) -> Thrift {
    let mut list = list_header(items[0].0, items.len() as u64);
    list.1.extend(items.iter().flat_map(|item| &item.1));
    list
}

fn record<const N: usize>(fields: [(u64, Thrift); N]) -> Thrift {
    let fields = fields.map(|(id, value)| [vec![value.0], varint(2 * id), value.1].concat());
    Thrift(12, [fields.concat(), vec![0]].concat())
}

fn length_prefixed(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_le_bytes(), bytes].concat()
}

fn group() -> Thrift {
    record([(3, int(REQUIRED)), (4, string("g")), (5, int(1))])
}

fn text_column(repetition: u64) -> Thrift {
    record([(1, int(BYTE_ARRAY)), (3, int(repetition)), (4, string("text"))])
}

fn data_page(values: u64, encoding: u64, body: Vec<u8>) -> Vec<u8> {
    let size = || int(body.len() as u64);
    let header = record([(1, int(values)), (2, int(encoding)), (3, int(RLE)), (4, int(RLE))]);
    [record([(1, int(0)), (2, size()), (3, size()), (5, header)]).1, body].concat()
}

fn file(pages: &[u8], footer: Thrift) -> Vec<u8> {
    [b"PAR1", pages, &footer.1, &(footer.1.len() as u32).to_le_bytes(), b"PAR1"].concat()
}

/// A table with one uncompressed column, whose path in the schema is `path`.
fn table(path: &[Thrift], rows: u64, pages: &[u8]) -> Vec<u8> {
    let size = || long(pages.len() as u64);
    let column = record([
        (1, int(BYTE_ARRAY)),
        (2, list(&[int(PLAIN)])),
        (3, list(&[string("text")])),
        (4, int(0)),
        (5, long(rows)),
        (6, size()),
        (7, size()),
        (9, long(4)),
    ]);
    let chunks = list(&[record([(2, long(4)), (3, column)])]);
    let row_groups = list(&[record([(1, chunks), (2, size()), (3, long(rows))])]);
    let schema = list(&[&[group()], path].concat());
    file(pages, record([(1, int(1)), (2, schema), (3, long(rows)), (4, row_groups)]))
}

/// Prepares `bomb` together with a valid table.
fn prepare(bomb: &[u8], max_bad_records: &str) -> Ran {
    let dir = tempfile::tempdir().unwrap();
    let texts = (0..2000).flat_map(|i| length_prefixed(format!("row {i}").as_bytes()));
    let valid = table(&[text_column(REQUIRED)], 2000, &data_page(2000, PLAIN, texts.collect()));
    fs::write(dir.path().join("intact.parquet"), valid).unwrap();
    fs::write(dir.path().join("bomb.parquet"), bomb).unwrap();
    let command = ["prepare", "bomb.parquet", "intact.parquet", "--out=out"];
    let options = ["--vocab-size=260", "--seq-len=64", "--max-bad-records", max_bad_records];
    run_in(dir.path(), &[&command[..], &options].concat())
}

/// Before parquet 60.3, skipping these lists looped without consuming input.
#[test]
fn unknown_fields_with_huge_lists_are_skippable_corruption() {
    let _transcript = Transcript::start();
    let bool_lists = list(&vec![list_header(1, MAX_COUNT); 100]);
    let page_header = record([(20, list_header(7, MAX_COUNT))]);
    let in_footer = file(&[], record([(20, bool_lists)]));
    for bomb in [in_footer, table(&[text_column(REQUIRED)], 1, &page_header.1)] {
        prepare(&bomb, "0").refused(1);
        prepare(&bomb, "1").ok();
    }
}

#[test]
fn huge_allocations_are_errors_that_cannot_be_skipped() {
    let _transcript = Transcript::start();
    // 8 GiB, which many machines would grant.
    let entries = record([(1, int(1 << 28)), (2, int(PLAIN))]);
    let dictionary = record([(1, int(2)), (2, int(0)), (3, int(0)), (7, entries)]).1;
    // Block size, miniblocks, count and first value.
    let lengths = [128, 1, 1 << 40, 0].map(varint).concat();
    for pages in [dictionary, data_page(1, DELTA_LENGTH_BYTE_ARRAY, lengths)] {
        prepare(&table(&[text_column(REQUIRED)], 1, &pages), "1").refused(1);
    }
}

/// A file whose column names cannot be read must not pass for one without chats.
#[test]
fn stack_overflow_in_the_schema_stops_format_detection() {
    let _transcript = Transcript::start();
    let dir = tempfile::tempdir().unwrap();
    let path = [vec![group(); 50_000], vec![text_column(REQUIRED)]].concat();
    fs::write(dir.path().join("bomb.parquet"), table(&path, 1, &[])).unwrap();
    let chats = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/chats.parquet");
    let script = r#"ulimit -s 8192; cd "$1"; "$PROGRAM" prepare bomb.parquet "$2" --out=out"#;
    shell(script, &[dir.path().to_str().unwrap(), chats]).refused(1);
}

/// The CPU limit of a worker that has decoded half of `rows` rows of 1 kB, in seconds.
fn cpu_limit_halfway(rows: u64) -> u64 {
    let input = tempfile::NamedTempFile::new().unwrap();
    let page = data_page(rows, PLAIN, length_prefixed(&[b'a'; 1000]).repeat(rows as usize));
    fs::write(&input, table(&[text_column(REQUIRED)], rows, &page)).unwrap();
    let mut command = program(&["--parquet-worker", r#"{"Texts":"text"}"#]);
    command.stdin(File::open(&input).unwrap()).stdout(Stdio::piped());
    let mut worker = command.spawn().unwrap();
    worker.stdout.as_mut().unwrap().read_exact(&mut vec![0; 500 * rows as usize]).unwrap();
    let limits = fs::read_to_string(format!("/proc/{}/limits", worker.id())).unwrap();
    assert!(worker.wait_with_output().unwrap().status.success());
    let limit = limits.split_once("Max cpu time").unwrap().1.split_whitespace().next().unwrap();
    limit.parse().unwrap()
}

#[test]
fn cpu_limit_grows_with_the_decoded_bytes_but_cannot_be_saved_up() {
    // 55 s for the file, and about 25 s for the first half of its records.
    assert!((79..105).contains(&cpu_limit_halfway(1000)));
    assert!((120..130).contains(&cpu_limit_halfway(4000)));
}

#[test]
fn row_counts_and_page_checksums_are_verified() {
    let _transcript = Transcript::start();
    let body = length_prefixed(b"text").repeat(300);
    let size = || int(body.len() as u64);
    let header = record([(1, int(300)), (2, int(PLAIN)), (3, int(RLE)), (4, int(RLE))]);
    let header = record([(1, int(0)), (2, size()), (3, size()), (4, int(1)), (5, header)]);
    let wrong_crc = table(&[text_column(REQUIRED)], 300, &[header.1, body.clone()].concat());
    prepare(&wrong_crc, "0").refused(1);
    let extra_rows = table(&[text_column(REQUIRED)], 256, &data_page(300, PLAIN, body));
    prepare(&extra_rows, "0").refused(1);
}

#[test]
fn billions_of_nulls_are_rejected() {
    let _transcript = Transcript::start();
    let levels = length_prefixed(&[varint(2 * MAX_COUNT), vec![0]].concat());
    let bomb = table(&[text_column(OPTIONAL)], MAX_COUNT, &data_page(MAX_COUNT, PLAIN, levels));
    prepare(&bomb, "0").refused(1);
}

/// Formatting a decimal takes time quadratic in its scale.
#[test]
fn decoder_is_stopped_at_its_cpu_limit() {
    let _transcript = Transcript::start();
    let decimal = record([
        (1, int(BYTE_ARRAY)),
        (3, int(REQUIRED)),
        (4, string("messages")),
        (6, int(5)),
        (7, int(MAX_COUNT - 1)),
        (8, int(MAX_COUNT)),
    ]);
    let bomb = table(&[decimal], 1, &data_page(1, PLAIN, length_prefixed(&[1])));
    let dir = tempfile::tempdir().unwrap();
    prepare_chats(dir.path());
    fs::write(dir.path().join("bomb.parquet"), bomb).unwrap();
    let args = ["prepare", "bomb.parquet", "--out=out", "--tokenizer=model/tokenizer.json"];
    run_in(dir.path(), &args).refused(1);
}
