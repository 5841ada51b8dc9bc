//! Detects a file's format from its contents. Its name counts only if they identify none.

use std::io::Read;
use std::path::Path;

use neuroshard_base::naming::named;

use super::bin::{TokenFormat, headerless_fault};
use super::encoding::SAVE_AS_UTF8;
use super::fields::JsonSample;
use super::megatron_index::MEGATRON_MAGIC;
use super::own_files::{is_report, secret_in};
use super::table_header::Header;
use super::{Compression, FileKind, NamedSplit, ReadOptions, decompress, encoding};
use crate::DataError;

/// The detected file type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Detected {
    /// Data that can be read.
    Data(FileKind, Compression),
    /// Another file type: a description, and how to make it readable.
    Other(String),
    /// Records that lack the text field or column, and the fields that they do have.
    WithoutText(String),
    /// The name suggests data, but the contents are invalid: the reason and the remedy.
    Damaged(String),
    /// A file with one of this program's secrets, and which one.
    Secret(&'static str),
    /// A report that this program wrote.
    Report,
}

/// Detects the file type of `path`.
pub fn detect(path: &Path, read_options: &ReadOptions<'_>) -> Result<Detected, DataError> {
    let start = read_start(path, Compression::Plain)?;
    let ending = FileEnding::new(path);
    if let Some(secret) = secret_in(path, &start) {
        return Ok(Detected::Secret(secret));
    }
    if is_report(path, &start) {
        return Ok(Detected::Report);
    }
    if start.starts_with(b"version https://git-lfs.github.com/spec/") {
        let reason = "a Git LFS pointer, not the file itself; get it with git lfs pull";
        return Ok(Detected::Damaged(reason.into()));
    }
    // Before the magic numbers: tokens may begin with any bytes.
    if let Some(detected) = detect_tokens(path, &start, &ending, read_options) {
        return Ok(detected);
    }
    let compression = compression_in(&start);
    match (compression, ending.compression) {
        (Compression::Plain, Compression::Plain) => {}
        (Compression::Plain, claimed) => {
            let format = if claimed == Compression::Gz { "gzip" } else { "zstd" };
            return Ok(Detected::Damaged(format!(
                "not {format}, despite its name; download it again, or rename it if it is not \
                 compressed"
            )));
        }
        // Corruption is reported when the whole file is read.
        (packed, _) => {
            let inner = read_start(path, packed).unwrap_or_default();
            if let Some(secret) = secret_in(path, &inner) {
                return Ok(Detected::Secret(secret));
            }
            return detect_contents(path, &inner, packed, read_options);
        }
    }
    detect_contents(path, &start, Compression::Plain, read_options)
}

/// Detects token files, and explains why a `.bin` is not one.
fn detect_tokens(
    path: &Path,
    start: &[u8],
    ending: &FileEnding,
    read_options: &ReadOptions<'_>,
) -> Option<Detected> {
    let tokens = |format| Some(Detected::Data(FileKind::Bin(format), Compression::Plain));
    if let Some(format) = TokenFormat::detect(path, start) {
        return tokens(format);
    }
    if start.starts_with(MEGATRON_MAGIC) {
        let reason =
            "a Megatron index without its tokens; put the .bin of the same name next to it";
        return Some(Detected::Damaged(reason.into()));
    }
    if ending.name != "bin" || ending.compression != Compression::Plain {
        return None;
    }
    let fault = match read_options.tokens {
        Some((_, vocab_size)) => headerless_fault(start, vocab_size),
        None => Some(format!("uint16 tokens without a header need {}", named("tokenizer"))),
    };
    let Some(fault) = fault else { return tokens(TokenFormat::Headerless) };
    let reason = format!(
        "not a token file: it has neither a header of llm.c nor a Megatron .idx next to it, and \
         {fault}; check the file and the tokenizer"
    );
    // Skipping `train.bin` or `val.bin` would lose a whole split.
    match NamedSplit::from_name(&path.file_name()?.to_string_lossy()) {
        Some(_) => Some(Detected::Damaged(reason)),
        None => Some(Detected::Other(reason)),
    }
}

/// How the file `path` is compressed, by its contents.
pub fn detect_compression(path: &Path) -> Result<Compression, DataError> {
    Ok(compression_in(&read_start(path, Compression::Plain)?))
}

fn compression_in(start: &[u8]) -> Compression {
    match start {
        [0x1f, 0x8b, ..] => Compression::Gz,
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Compression::Zst,
        _ => Compression::Plain,
    }
}

/// The first bytes of the contents.
fn read_start(path: &Path, compression: Compression) -> Result<Vec<u8>, DataError> {
    let mut start = Vec::new();
    let mut source = decompress::open(path, compression)?.take(START_BYTES);
    match source.read_to_end(&mut start) {
        // For a corrupt stream, the intact prefix is enough.
        Err(e) if start.is_empty() => Err(DataError::read(path)(e)),
        _ => Ok(start),
    }
}

/// Detects the type of the uncompressed contents that begin with `start`.
fn detect_contents(
    path: &Path,
    start: &[u8],
    compression: Compression,
    read_options: &ReadOptions<'_>,
) -> Result<Detected, DataError> {
    let ending = FileEnding::new(path);
    if let Some(what) = describe_known(start) {
        return Ok(Detected::Other(what.into()));
    }
    // A text may begin with these letters, too.
    let is_parquet = start.starts_with(b"PAR1") && start.contains(&0);
    if compression != Compression::Plain && (is_parquet || ending.name == "bin") {
        return Ok(Detected::Other("compressed as a whole; unpack it first".into()));
    }
    let data = |kind| Ok(Detected::Data(kind, compression));
    if is_parquet {
        return data(FileKind::Parquet);
    }
    let text = decode_start(start);
    let named = read_options.named;
    let json = if ending.name == "json" || has_json_object(&text) {
        let source = encoding::decode(decompress::open(path, compression)?);
        source.map(|it| JsonSample::new(it, read_options.field())).unwrap_or_default()
    } else {
        JsonSample::default()
    };
    let are_records = json.objects > json.others;
    if are_records && json.has_columns(named) {
        return data(FileKind::Json);
    }
    if Header::is_evident(&text, named) {
        return data(FileKind::Csv);
    }
    let without_text = format!("JSON: {}", json.fault.as_deref().unwrap_or_default());
    let not_text = format!("not text; if it is, {SAVE_AS_UTF8}");
    let is_wide = text.iter().take(4).any(|&byte| byte == 0);
    Ok(match &ending.name[..] {
        "parquet" if compression == Compression::Plain => return data(FileKind::Parquet),
        "jsonl" | "ndjson" | "json" | "csv" | "tsv" | "tab" | "psv" if is_wide => {
            Detected::Damaged(not_text)
        }
        "jsonl" | "ndjson" => return data(FileKind::Json),
        "json" if json.has_columns(named) || json.fault.is_none() => return data(FileKind::Json),
        // One object is usually a config file.
        "json" if json.objects < 2 && named.is_none() => Detected::Other(without_text),
        "json" => Detected::WithoutText(without_text),
        _ if are_records && json.objects > 1 => Detected::WithoutText(without_text),
        "csv" | "tsv" | "tab" | "psv" => match Header::find(&text, named) {
            Ok(_) => return data(FileKind::Csv),
            Err(likely) => Detected::WithoutText(likely.describe_missing(named)),
        },
        name if (name.is_empty() || !ending.is_prose()) && is_binary(&text) => {
            Detected::Other(not_text)
        }
        // Text in another encoding is an error when it is read, since skipping it would lose it.
        _ => return data(FileKind::Txt),
    })
}

/// What a file is that begins with the magic number of a format that is not read.
fn describe_known(start: &[u8]) -> Option<&'static str> {
    if start.get(257..262) == Some(b"ustar") && start.contains(&0) {
        return Some("a tar archive; unpack it first");
    }
    KNOWN.iter().find(|(magic, _)| start.starts_with(magic)).map(|(_, what)| *what)
}

/// Whether one of the first lines begins a JSON object, or a list of them.
fn has_json_object(text: &[u8]) -> bool {
    let mut rest = text;
    (0..FIRST_LINES).any(|_| {
        let line = rest.trim_ascii_start();
        rest = line.splitn(2, |&byte| byte == b'\n').nth(1).unwrap_or_default();
        let object = line.strip_prefix(b"[").unwrap_or(line).trim_ascii_start();
        object.strip_prefix(b"{").is_some_and(|it| it.trim_ascii_start().starts_with(b"\""))
    })
}

/// Whether `start` is not text in any encoding of single bytes. A text may have a stray NUL.
fn is_binary(start: &[u8]) -> bool {
    // The start may end within a character.
    let is_utf8 = std::str::from_utf8(start).err().is_none_or(|e| e.error_len().is_none());
    let is_control = |byte: &&u8| **byte < 0x20 && !b"\t\n\x0c\x1b".contains(byte);
    (!is_utf8 || start.contains(&0))
        && start.iter().filter(is_control).count() > 1 + start.len() / 1024
}

/// The start as text.
fn decode_start(start: &[u8]) -> Vec<u8> {
    let mut text = Vec::new();
    let source = Box::new(std::io::Cursor::new(start.to_vec()));
    // The start may end within a character.
    let _ = encoding::decode(source).and_then(|mut source| source.read_to_end(&mut text));
    text
}

/// The format implied by a file's extension.
pub struct FileEnding {
    /// The lowercase extension, ignoring a compression suffix. Empty if there is none, or only a
    /// number.
    pub name: String,
    pub compression: Compression,
}

impl FileEnding {
    pub fn new(path: &Path) -> Self {
        let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        let (stem, compression) = match name.rsplit_once('.') {
            Some((stem, "gz" | "gzip")) => (stem, Compression::Gz),
            Some((stem, "zst" | "zstd")) => (stem, Compression::Zst),
            _ => (&name[..], Compression::Plain),
        };
        let ending = stem.rsplit_once('.').map_or("", |(_, ending)| ending);
        let is_number = ending.bytes().all(|b| b.is_ascii_digit());
        Self { name: if is_number { String::new() } else { ending.into() }, compression }
    }

    /// Whether it is that of prose, such as documentation, or there is none.
    pub fn is_prose(&self) -> bool {
        ["", "txt", "text", "md", "markdown", "rst", "tex", "html"].contains(&&self.name[..])
    }

    /// Whether it is that of source code.
    pub fn is_source(&self) -> bool {
        SOURCE_ENDINGS.split(' ').any(|ending| ending == self.name)
    }
}

/// The number of bytes used for detection.
const START_BYTES: u64 = 64 << 10;

/// Records may follow a title or a comment.
const FIRST_LINES: usize = 3;
const SOURCE_ENDINGS: &str = "py pyi pyx ipynb rs go c h cc cpp cxx hh hpp hxx cu cuh cs java kt \
    kts scala groovy gradle swift m mm js mjs cjs jsx ts tsx vue svelte css scss php rb pl pm lua \
    r jl sh bash zsh fish ps1 bat sql hs ml mli fs ex exs erl clj lisp scm elm dart zig nim d v \
    sv vhd sol asm s f f90 f95 pas ada adb vb tcl lean proto tf cmake nix glsl wgsl";

/// Magic numbers of files often found among data, with a remedy for each.
const KNOWN: [(&[u8], &str); 18] = [
    (b"BZh9", "compressed with bzip2; unpack it, or compress it with gzip or zstd"),
    (b"\xfd7zXZ\0", "compressed with xz; unpack it, or compress it with gzip or zstd"),
    (b"\x04\"M\x18", "compressed with lz4; unpack it, or compress it with gzip or zstd"),
    (b"PK\x03\x04", "a ZIP archive, or an office document; unpack it, or save it as text"),
    (b"7z\xbc\xaf\x27\x1c", "a 7z archive; unpack it first"),
    (b"Rar!\x1a", "a RAR archive; unpack it first"),
    (b"%PDF-", "a PDF; convert it, for instance with pdftotext"),
    (b"{\\rtf", "rich text (RTF); save it as plain text"),
    (b"\xd0\xcf\x11\xe0", "an office document; save it as text"),
    (b"ARROW1\0", "an Arrow file; write it as Parquet (in datasets: to_parquet)"),
    (b"\xff\xff\xff\xff", "an Arrow stream; write it as Parquet (in datasets: to_parquet)"),
    (b"SQLite format 3\0", "an SQLite database; write its texts as JSON lines"),
    (b"\x93NUMPY", "a NumPy array"),
    (b"\x89HDF", "an HDF5 file; write its texts as JSON lines"),
    (b"Obj\x01", "an Avro file; write it as Parquet"),
    (b"\x89PNG", "a picture"),
    (b"\xff\xd8\xff", "a picture"),
    (b"GIF8", "a picture"),
];

#[cfg(test)]
mod tests {
    use super::*;

    fn detected(name: &str, bytes: &[u8]) -> Detected {
        let dir = tempfile::TempDir::new().unwrap();
        let path = dir.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        detect(&path, &ReadOptions::default()).unwrap()
    }

    #[test]
    fn contents_take_precedence_over_file_names() {
        let check = |name: &str, bytes: &[u8], kind: FileKind| {
            assert_eq!(detected(name, bytes), Detected::Data(kind, Compression::Plain), "{name}");
        };
        let line = b"{\"id\": 1, \"text\": \"a\"}\n";
        for name in ["a.jsonl", "a.NDJSON", "a.json", "a.txt", "part-00000", "x.log"] {
            check(name, line, FileKind::Json);
            check(name, b"\xef\xbb\xbf[\n {\n  \"text\": \"a\"\n }\n]", FileKind::Json);
        }
        check("a.json", &[b"{\"text\": \"cut\n", &line[..]].concat(), FileKind::Json);
        check("a.jsonl", b"{\"content\": \"a\"}", FileKind::Json);
        for text in
            [&b"plain"[..], b"\"Quoted.\"\nSaid she.", b"[1] a note", b"{ a set }", b"\xff\xfea\0"]
        {
            for name in ["a.TXT", "a.md", "a", "a.2024", ".txt"] {
                check(name, text, FileKind::Txt);
            }
        }
        check("a.txt", b"caf\xe9", FileKind::Txt);
        check("a.md", b"caf\xe9", FileKind::Txt);
        check("blob", b"PAR1\0.", FileKind::Parquet);
        check("a.csv", b"id,text\n1,a\n", FileKind::Csv);
        check("a.TSV", b"\xef\xbb\xbftext\turl\na\tb\n", FileKind::Csv);
        check("x.bin", &20_240_520_u32.to_le_bytes(), FileKind::Bin(TokenFormat::LlmC));
        // A first record longer than the detection window.
        let long = format!("{{\"text\": \"{}\"}}", "a".repeat(100_000));
        check("part-1", long.as_bytes(), FileKind::Json);
    }

    #[test]
    fn non_data_files_are_identified() {
        let check = |name: &str, bytes: &[u8], want: &str| match detected(name, bytes) {
            Detected::Data(..) | Detected::Secret(_) | Detected::Report => panic!("{name}"),
            Detected::Other(what) | Detected::WithoutText(what) | Detected::Damaged(what) => {
                assert!(what.contains(want), "{name}: {what}");
            }
        };
        check("a.pdf", b"%PDF-1.4", "PDF");
        check("a.txt", b"PK\x03\x04", "ZIP");
        check("info.json", b"{\"version\": 1}", "no field \"text\"; it has \"version\"");
        let many = b"{\"body\": \"a\"}\n".repeat(10_000);
        check("large.json", &many, "no field \"text\"; it has \"body\"");
        check("a.csv", b"id,body\n1,a\n", "no column \"text\"; it has \"id\", \"body\"");
        check("model.bin", b"\0\0\x01", "token file");
        check("a", b"a\0b\0c\0", "save it as UTF-8");
        check("a", b"\x01\x02\xff\0\0abc", "not text");
        check("a.txt.gz", b"<html>not found</html>", "gzip");
        check("a.jsonl.zst", b"{}", "zstd");
        check("a.parquet", b"version https://git-lfs.github.com/spec/v1\n", "git lfs pull");
    }
}
