//! JSON input: JSON Lines, multi-line objects, or one array of objects. One field of each object
//! holds the document's text.
//!
//! An unreadable object is reported, and reading continues with the next.

use std::io::{BufRead, BufReader, Cursor, Read};
use std::path::Path;

use serde::de::IgnoredAny;

use super::json_field::{extract_field, parse_record};
use super::{BadRecord, Visit, end_at_damage, read_start, visit_document};
use crate::DataError;

/// Reads the texts of `field`.
pub fn read(
    path: &Path,
    source: impl Read,
    field: &str,
    visit: Visit<'_>,
) -> Result<(), DataError> {
    read_records(path, source, &mut |record| {
        let text = record.and_then(|(number, record)| {
            extract_field(record, field).map_err(|e| BadRecord::new("line", number, e.to_string()))
        });
        match text {
            Ok(text) => visit_document(path, text, visit),
            Err(bad) => visit(Err(bad)),
        }
    })
}

/// Receives the line number and the JSON text of each record. An error ends the reading.
type VisitRecord<'a> = &'a mut dyn FnMut(Result<(u64, &str), BadRecord>) -> Result<(), DataError>;

/// Splits the input into records, without parsing them.
pub fn read_records(
    path: &Path,
    mut source: impl Read,
    visit: VisitRecord<'_>,
) -> Result<(), DataError> {
    let start = read_start(path, &mut source, START_BYTES)?;
    let text = start.trim_ascii_start();
    let first_line = text.split(|&b| b == b'\n' || b == b'\r').next().unwrap_or_default();
    let is_spread = text.starts_with(b"[") || first_line.trim_ascii_end() == b"{";
    // Old Macs end a line with a carriage return alone.
    let end = match start.iter().find(|&&b| b == b'\n' || b == b'\r') {
        Some(b'\r') if !start.contains(&b'\n') => b'\r',
        _ => b'\n',
    };
    let source = BufReader::with_capacity(256 << 10, Cursor::new(start).chain(source));
    if is_spread { read_values(path, source, visit) } else { read_lines(path, source, end, visit) }
}

/// Reads an object from every line. Skips empty lines. Lines end with `end`.
fn read_lines(
    path: &Path,
    mut source: impl BufRead,
    end: u8,
    visit: VisitRecord<'_>,
) -> Result<(), DataError> {
    let mut line = Vec::new();
    for number in 1.. {
        line.clear();
        let mut read_part =
            |line: &mut Vec<u8>| source.by_ref().take(MAX_RECORD_BYTES + 1).read_until(end, line);
        match read_part(&mut line) {
            Ok(0) => return Ok(()),
            Ok(_) => {}
            Err(e) => return end_at_damage(path, number, e, visit),
        }
        let bad = |reason| BadRecord::new("line", number, reason);
        if line.len() as u64 > MAX_RECORD_BYTES {
            while !line.ends_with(&[end]) {
                line.clear();
                // Corruption is reported by the next read.
                if read_part(&mut line).unwrap_or(0) == 0 {
                    break;
                }
            }
            visit(Err(bad(format!("longer than {MAX_RECORD_BYTES} bytes; split its text"))))?;
            continue;
        }
        let text = match std::str::from_utf8(&line) {
            Ok(text) => text,
            Err(e) => {
                let at = e.valid_up_to();
                visit(Err(bad(format!("not UTF-8: invalid byte at offset {at} of the line"))))?;
                continue;
            }
        };
        // A JSON string cannot contain a carriage return, so it ends a line too.
        for text in text.split('\r') {
            visit_record(number, text, visit)?;
        }
    }
    Ok(())
}

/// Visits a record, unless it is blank.
fn visit_record(number: u64, record: &str, visit: VisitRecord<'_>) -> Result<(), DataError> {
    let record = trim(record);
    if record.is_empty() { Ok(()) } else { visit(Ok((number, record))) }
}

/// Concatenated files may have a byte order mark in the middle.
fn trim(record: &str) -> &str {
    record.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}')
}

/// Reads objects wherever they are: over several lines, and in arrays.
fn read_values(
    path: &Path,
    mut source: impl BufRead,
    visit: VisitRecord<'_>,
) -> Result<(), DataError> {
    let mut finder = ValueFinder::default();
    let mut longest = 0;
    loop {
        let bytes = match source.fill_buf() {
            Ok(bytes) => bytes,
            Err(e) => return end_at_damage(path, finder.place(), e, visit),
        };
        let length = bytes.len();
        if length == 0 {
            break;
        }
        for &byte in bytes {
            if !finder.push(byte) {
                continue;
            }
            let value = std::mem::take(&mut finder.value);
            let number = finder.first_line;
            let bad = |reason| BadRecord::new("line", number, reason);
            // Two stray quotes join all records between them.
            if value.len() > MAX_SKIPPED_BYTES.max(2 * longest)
                && let Err(e) = parse_record::<IgnoredAny>(trim(&String::from_utf8_lossy(&value)))
            {
                let reason = format!("{e}; the value extends to line {}", finder.line);
                visit(Err(BadRecord { loses_rest: true, ..bad(reason) }))?;
                continue;
            }
            longest = longest.max(value.len());
            match std::str::from_utf8(&value) {
                Ok(text) => visit_record(number, text, visit)?,
                Err(e) => {
                    let at = e.valid_up_to();
                    visit(Err(bad(format!("not UTF-8: invalid byte {at} bytes later"))))?;
                }
            }
        }
        if finder.value.len() as u64 > MAX_RECORD_BYTES {
            break;
        }
        source.consume(length);
    }
    let reason = match finder.value.len() {
        0 if finder.open_arrays <= 0 => return Ok(()),
        0 => "truncated: the array does not end",
        _ => "truncated, or a quote or bracket is missing: the value that begins here does not end",
    };
    let bad = BadRecord::new("line", finder.place(), reason);
    // Only short junk after complete values, such as a semicolon, hides no records.
    let loses_rest = finder.open_arrays > 0 || finder.depth > 0 || finder.value.len() > longest;
    visit(Err(BadRecord { loses_rest, ..bad }))
}

/// Finds the values in a stream of JSON, looking only at quotes and brackets.
#[derive(Default)]
struct ValueFinder {
    /// The current value, as far as it was read.
    value: Vec<u8>,
    /// The line where it begins, from 1.
    first_line: u64,
    line: u64,
    /// Objects and arrays within the value that are open.
    depth: u32,
    in_string: bool,
    escaped: bool,
    /// Arrays around the values that are open.
    open_arrays: i64,
}

impl ValueFinder {
    /// The line of the unfinished record.
    fn place(&self) -> u64 {
        if self.value.is_empty() { self.line } else { self.first_line }
    }

    /// Takes the next byte. Returns true if it ends a value.
    fn push(&mut self, byte: u8) -> bool {
        self.line = self.line.max(1) + u64::from(byte == b'\n');
        if self.value.is_empty() {
            match byte {
                b'[' => self.open_arrays += 1,
                b']' => self.open_arrays -= 1,
                b',' | b' ' | b'\t' | b'\r' | b'\n' => {}
                _ => self.first_line = self.line,
            }
            if b"[], \t\r\n".contains(&byte) {
                return false;
            }
        }
        self.value.push(byte);
        if self.in_string {
            self.in_string = self.escaped || byte != b'"';
            self.escaped = !self.escaped && byte == b'\\';
            return !self.in_string && self.depth == 0;
        }
        match byte {
            b'"' => self.in_string = true,
            b'{' | b'[' => self.depth += 1,
            // The end of a number or a word, and of the array around it.
            b']' if self.depth == 0 => {
                self.open_arrays -= 1;
                return true;
            }
            b',' | b'\n' => return self.depth == 0,
            b'}' | b']' => self.depth = self.depth.saturating_sub(1),
            _ => return false,
        }
        self.depth == 0 && !self.in_string
    }
}

/// The longest record in bytes. A record is kept in memory.
pub(super) const MAX_RECORD_BYTES: u64 = 64 << 20;
/// A malformed value of up to this size counts as one record, however short the others are.
const MAX_SKIPPED_BYTES: usize = 1024;
/// Bytes sampled to detect the layout of the objects.
const START_BYTES: u64 = 4096;

#[cfg(test)]
mod tests {
    use super::super::Item;
    use super::*;

    /// The texts, and the records that cannot be read.
    fn read_all(bytes: &[u8]) -> Result<(Vec<String>, Vec<BadRecord>), DataError> {
        let mut texts = vec![String::new()];
        let mut bad = Vec::new();
        read(Path::new("x.jsonl"), bytes, "text", &mut |item| {
            match item {
                Ok(Item::Text(text)) => texts.last_mut().unwrap().push_str(&text),
                Ok(Item::Tokens(_)) => unreachable!(),
                Ok(Item::End) => texts.push(String::new()),
                Err(record) => bad.push(record),
            }
            Ok(())
        })?;
        texts.pop();
        Ok((texts, bad))
    }

    fn texts(bytes: &[u8]) -> Vec<String> {
        let (texts, bad) = read_all(bytes).unwrap();
        assert!(bad.is_empty(), "{bad:?}");
        texts
    }

    #[test]
    fn texts_round_trip() {
        let long = "word ".repeat(50_000);
        let lines = format!(
            "{{\"id\": [1, {{}}], \"text\": \"a\\u00e9\\n\\ud83d\\ude00\"}}\r\n\n  \n\
             {{\"text\":null}}\n{}",
            serde_json::json!({"text": long, "n": 1.5e300})
        );
        assert_eq!(texts(lines.as_bytes()), ["a\u{e9}\n\u{1f600}", "", &long]);
        assert!(texts(b"").is_empty());
    }

    #[test]
    fn all_layouts_and_line_endings_are_read() {
        let want = ["a, [b", "c\"}", ""];
        let records =
            [r#"{"text": "a, [b", "x": [{}]}"#, r#"{"text": "c\"}"}"#, r#"{"text": null}"#];
        for end in ["\n", "\r\n", "\r", "\n\n\r", "\n\u{feff}"] {
            assert_eq!(texts(records.join(end).as_bytes()), want, "{end:?}");
            assert_eq!(texts((records.join(end) + end).as_bytes()), want, "{end:?}");
        }
        let array = format!("[{}]", records.join(", "));
        let pretty: serde_json::Value = serde_json::from_str(&array).unwrap();
        let apart: String =
            pretty.as_array().unwrap().iter().map(|value| format!("{value:#}\n")).collect();
        for text in [array.clone(), format!(" {pretty:#}\n"), apart, array.clone() + &array[..0]] {
            assert_eq!(texts(text.as_bytes()), want, "{text}");
        }
        assert_eq!(texts(br#"["one", "t\\", "three"]"#), ["one", "t\\", "three"]);
        assert!(texts(b"[]").is_empty());
    }

    #[test]
    fn malformed_records_are_reported_and_skipped() {
        let check = |bytes: &[u8], want: &str, number: u64| {
            let (texts, bad) = read_all(bytes).unwrap();
            assert_eq!(texts.concat(), "good", "{}", bytes.escape_ascii());
            assert_eq!(bad.len(), 1, "{bad:?}");
            assert_eq!(bad[0].number, number, "{bad:?}");
            assert!(bad[0].reason.contains(want), "{bad:?}");
        };
        let good = br#"{"text": "good"}"#;
        for (line, want) in [
            (&b"{\"text\": \"caf\xe9\"}"[..], "invalid byte at offset 13"),
            (b"{\"text\": \"a\"", "truncated"),
            (b"{\"text\": [\"a\"]}", "field \"text\""),
            (b"[\"text\"]", "an object"),
            (b"\0\0\0", "not JSON"),
        ] {
            check(&[&good[..], line].join(&b'\n'), want, 2);
            check(&[&good[..], b"", line, b"", b""].join(&b'\n'), want, 3);
        }
        check(&[b"{\"a\": {}}", &good[..]].join(&b'\n'), "no field", 1);
        check(&[b"[\n", &good[..], b",\n{\"text\": tru}]"].concat(), "not JSON", 3);
        check(&[b"[3,\n", &good[..], b"]"].concat(), "an object", 1);
        check(&[b"[\n", &good[..], b",\n{\"text\": \"caf\xe9\"}]"].concat(), "UTF-8", 3);
        check(&[b"[", &good[..], b",\n{\"text\": \"a"].concat(), "truncated", 2);
        check(&[b"[", &good[..], b",\n\n"].concat(), "the array does not end", 3);
    }

    #[test]
    fn missing_quote_does_not_swallow_later_records() {
        let rest = "{\"text\": \"good\"},\n".repeat(50);
        let (texts, bad) = read_all(format!("[\n{{\"text\": \"a}},\n{rest}]").as_bytes()).unwrap();
        let loses_rest = bad.iter().any(|bad| bad.loses_rest && bad.number == 2);
        assert!(loses_rest || texts.len() + bad.len() > 40, "{bad:?}");
    }

    #[test]
    fn only_the_overlong_line_is_skipped() {
        let long = "a".repeat(MAX_RECORD_BYTES as usize);
        let (texts, bad) =
            read_all(format!("{{\"text\": \"{long}\"}}\n{{\"text\": \"b\"}}").as_bytes()).unwrap();
        assert_eq!((&texts[..], bad.len()), (&["b".to_owned()][..], 1));
        assert!(bad[0].reason.contains("longer than"), "{bad:?}");
    }

    #[test]
    fn byte_order_marks_and_trailing_junk_lose_no_records() {
        let record = |len| format!("{{\n\"text\": \"{}\"}}", "a".repeat(len));
        let (texts, bad) =
            read_all(format!("{}\u{feff}{};", record(1), record(5000)).as_bytes()).unwrap();
        assert!(texts.len() == 2 && bad.len() == 1 && !bad[0].loses_rest, "{bad:?}");
    }
}
