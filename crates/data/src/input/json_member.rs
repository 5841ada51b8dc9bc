//! Unpacks the records that a JSON object has in one of its members, as in `{"data": [...]}`.

use std::cell::Cell;
use std::fmt;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::Path;

use neuroshard_base::files;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

use super::detect::FileEnding;
use super::json::MAX_RECORD_BYTES;
use super::{decompress, encoding, max_records};
use crate::DataError;

/// Writes the list `member` of the JSON object in `source` to `target`, as JSON Lines. Recipes hash
/// these bytes, so they must never change.
pub fn unpack_records(source: &Path, member: &str, target: &Path) -> Result<(), DataError> {
    let file_bytes = files::metadata(source).map_err(DataError::read(source))?.len();
    let text = decompress::open(source, FileEnding::new(source).compression)?;
    let text = encoding::decode(text).map_err(DataError::read(source))?;
    let allowance = Cell::new(MAX_RECORD_BYTES);
    let text = BufReader::new(Limited { text, allowance: &allowance });
    let draft = files::draft_path(target);
    let file = File::create(&draft).map_err(DataError::write(target))?;
    let mut unpacker = Unpacker {
        member,
        allowance: &allowance,
        max_records: max_records(file_bytes),
        lines: BufWriter::new(&file),
        written: Ok(()),
    };
    let mut reader = serde_json::Deserializer::from_reader(text);
    let read = reader.deserialize_map(Object(&mut unpacker)).and_then(|()| reader.end());
    let Unpacker { mut lines, written, .. } = unpacker;
    let written = written.and_then(|()| lines.flush()).map_err(DataError::write(target));
    let read = read.map_err(|error| DataError::Input {
        path: source.to_owned(),
        reason: format!("cannot read the records in its field {member:?}: {error}"),
    });
    written.and(read).inspect_err(|_| _ = files::remove_file(&draft))?;
    Ok(files::publish_file(&file, &draft, target)?)
}

/// Bounds the text of one record, which is kept in memory.
struct Limited<'a, R> {
    text: R,
    allowance: &'a Cell<u64>,
}

impl<R: Read> Read for Limited<'_, R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let length = self.text.read(out)?;
        let rest = self.allowance.get().checked_sub(length as u64);
        let too_long = || format!("a record is longer than {MAX_RECORD_BYTES} bytes");
        self.allowance.set(rest.ok_or_else(|| io::Error::other(too_long()))?);
        Ok(length)
    }
}

struct Unpacker<'a> {
    member: &'a str,
    allowance: &'a Cell<u64>,
    max_records: u64,
    lines: BufWriter<&'a File>,
    written: io::Result<()>,
}

struct Object<'a, 'b>(&'a mut Unpacker<'b>);

impl<'de> Visitor<'de> for Object<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("one object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        let Self(unpacker) = self;
        let mut count = 0;
        while let Some(name) = members.next_key::<String>()? {
            if name == unpacker.member {
                count += 1;
                members.next_value_seed(&mut *unpacker)?;
            } else {
                unpacker.allowance.set(u64::MAX);
                members.next_value::<IgnoredAny>()?;
            }
            unpacker.allowance.set(MAX_RECORD_BYTES);
        }
        if count != 1 {
            return Err(Error::custom(format_args!("the object has {count} such fields")));
        }
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for &mut Unpacker<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<(), D::Error> {
        reader.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for &mut Unpacker<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of records")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut records: A) -> Result<(), A::Error> {
        for _ in 0..=self.max_records {
            self.allowance.set(MAX_RECORD_BYTES);
            let Some(record) = records.next_element::<Value>()? else { return Ok(()) };
            self.written = writeln!(self.lines, "{record}");
            self.written.as_ref().map_err(Error::custom)?;
        }
        Err(Error::custom("it has too many records for its size"))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn unpack(json: &str) -> Result<String, DataError> {
        let dir = tempfile::tempdir().unwrap();
        let [source, target] = ["a.json", "a.jsonl"].map(|name| dir.path().join(name));
        fs::write(&source, json).unwrap();
        let unpacked = unpack_records(&source, "data", &target);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1 + usize::from(unpacked.is_ok()));
        unpacked.map(|()| fs::read_to_string(target).unwrap())
    }

    #[test]
    fn the_lines_have_fixed_bytes() {
        let json =
            "{\"v\": [1], \"data\": [\n{\"z\": \"\\u00e9\\n\",\n \"a\": [1.50, null]}, \"b\"]}";
        assert_eq!(unpack(json).unwrap(), "{\"z\":\"é\\n\",\"a\":[1.5,null]}\n\"b\"\n");
    }

    #[test]
    fn any_other_layout_is_refused() {
        for (json, expected) in [
            (r#"{"rows": []}"#, "has 0 such fields"),
            (r#"{"data": [], "data": []}"#, "has 2 such fields"),
            (r#"{"data": {"text": []}}"#, "a list of records"),
            (r#"[{"data": []}]"#, "one object"),
            (r#"{"data": []} {"data": []}"#, "trailing"),
            (r#"{"data": ["a""#, "EOF"),
        ] {
            let error = unpack(json).unwrap_err().to_string();
            assert!(error.contains(expected), "{json}: {error}");
        }
    }
}
