//! Parses untrusted TOML without overflowing the stack.
//!
//! The toml crate limits the nesting of values and the parts of a dotted key separately, so the
//! limits multiply: 13 kB of text make a tree 6,000 levels deep. A stack overflow cannot be caught,
//! and every fraud proof contains TOML.

use std::cell::OnceCell;

use serde::de::{DeserializeOwned, Error as _};
use toml_parser::decoder::Encoding;
use toml_parser::parser::{EventReceiver, parse_document};
use toml_parser::{ErrorSink, Expected, ParseError, Source, Span};

/// A syntax error, or an exceeded limit.
#[derive(Debug, thiserror::Error)]
#[error("line {line}: {reason}")]
pub struct InvalidToml {
    /// Counted from 1.
    pub line: usize,
    pub reason: String,
}

/// Like [`toml::from_str`], after [`check`].
pub fn from_str<T: DeserializeOwned>(text: &str) -> Result<T, toml::de::Error> {
    check(text).map_err(toml::de::Error::custom)?;
    toml::from_str(text)
}

/// Checks that the toml crate can safely build a tree of `text`.
///
/// # Errors
/// If it exceeds a limit on depth, keys or values. Structural errors are rejected here too, because
/// the crate builds a tree even then, and its error recovery need not respect these limits.
pub fn check(text: &str) -> Result<(), InvalidToml> {
    let first_error = OnceCell::new();
    let keys_left = (text.len() / MIN_BYTES_PER_KEY).max(ALWAYS_ALLOWED_KEYS);
    let mut limits = Limits {
        first_error: &first_error,
        depth: 0,
        key_parts: 0,
        keys_left,
        values_left: keys_left,
    };
    let tokens = Source::new(text).lex().into_vec();
    parse_document(&tokens, &mut limits, &mut |error: ParseError| _ = first_error.set(error));
    let Some(error) = first_error.get() else { return Ok(()) };
    let before = text.bytes().take(error.unexpected().map_or(0, |span| span.start()));
    let line = 1 + before.filter(|&byte| byte == b'\n').count();
    Err(InvalidToml { line, reason: describe(error) })
}

/// Enforces the limits on the parser's events.
struct Limits<'a> {
    first_error: &'a OnceCell<ParseError>,
    /// The open arrays and inline tables.
    depth: i64,
    /// The parts of the current dotted key.
    key_parts: i64,
    keys_left: usize,
    /// Counted separately, because the elements of an array have no keys.
    values_left: usize,
}

impl Limits<'_> {
    fn reject(&self, span: Span, reason: String) {
        _ = self.first_error.set(ParseError::new(reason).with_unexpected(span));
    }

    fn count_value(&mut self, span: Span) {
        match self.values_left.checked_sub(1) {
            Some(left) => self.values_left = left,
            None => self.reject(span, "too many values for a file of this size".into()),
        }
    }

    /// Whether the parser may recurse. It never may after an error: recovery can close values that
    /// were never opened, which defeats any count of the depth, including the crate's own.
    fn enter(&mut self, span: Span) -> bool {
        self.count_value(span);
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            self.reject(span, format!("values may be nested at most {MAX_DEPTH} deep"));
        }
        self.first_error.get().is_none()
    }
}

impl EventReceiver for Limits<'_> {
    fn array_open(&mut self, span: Span, _: &mut dyn ErrorSink) -> bool {
        self.enter(span)
    }
    fn inline_table_open(&mut self, span: Span, _: &mut dyn ErrorSink) -> bool {
        self.enter(span)
    }
    fn array_close(&mut self, _: Span, _: &mut dyn ErrorSink) {
        self.depth -= 1;
    }
    fn inline_table_close(&mut self, _: Span, _: &mut dyn ErrorSink) {
        self.depth -= 1;
    }
    fn simple_key(&mut self, span: Span, _: Option<Encoding>, _: &mut dyn ErrorSink) {
        match self.keys_left.checked_sub(1) {
            // The parser invents this key, and may then omit the end of its table header.
            _ if span.is_empty() => self.reject(span, "a key is missing".into()),
            Some(left) => self.keys_left = left,
            None => self.reject(span, "too many keys for a file of this size".into()),
        }
        self.key_parts += 1;
        if self.key_parts > MAX_DEPTH || span.len() > MAX_KEY_BYTES {
            let reason =
                format!("a key may have at most {MAX_DEPTH} parts of {MAX_KEY_BYTES} bytes");
            self.reject(span, reason);
        }
    }
    fn scalar(&mut self, span: Span, _: Option<Encoding>, _: &mut dyn ErrorSink) {
        self.count_value(span);
    }
    fn key_val_sep(&mut self, _: Span, _: &mut dyn ErrorSink) {
        self.key_parts = 0;
    }
    fn std_table_close(&mut self, _: Span, _: &mut dyn ErrorSink) {
        self.key_parts = 0;
    }
    fn array_table_close(&mut self, _: Span, _: &mut dyn ErrorSink) {
        self.key_parts = 0;
    }
}

fn describe(error: &ParseError) -> String {
    let name = |expected: &Expected| match expected {
        Expected::Literal("\n") => Some("newline".into()),
        Expected::Literal(text) => Some(format!("`{text}`")),
        Expected::Description(text) => Some(text.to_string()),
        _ => None,
    };
    let expected: Vec<_> = error.expected().unwrap_or_default().iter().filter_map(name).collect();
    if expected.is_empty() {
        return error.description().into();
    }
    format!("{}, expected {}", error.description(), expected.join(", "))
}

/// For nested values, and for the parts of a key. Together they allow fewer than 100 levels.
const MAX_DEPTH: i64 = 8;
/// The name of a table is copied for each of its keys.
const MAX_KEY_BYTES: usize = 512;
/// Each part of a key can allocate a table of 1 kB. The largest genesis file has under 20,000.
const ALWAYS_ALLOWED_KEYS: usize = 1 << 16;
const MIN_BYTES_PER_KEY: usize = 12;

#[cfg(test)]
mod tests {
    use super::*;

    fn nested(parts: usize, tables: usize) -> String {
        let key = vec!["a"; parts].join(" . ");
        format!("# comment\n{}{}", format!("{key}={{").repeat(tables), "}".repeat(tables))
    }

    #[test]
    fn depth_and_key_length_are_bounded() {
        from_str::<toml::Table>(&nested(8, 8)).unwrap();
        let long_key = format!("\n[{}]", "a".repeat(513));
        for text in [nested(9, 1), nested(1, 9), nested(79, 79), nested(1, 100_000), long_key] {
            assert_eq!(check(&text).unwrap_err().line, 2);
        }
    }

    #[test]
    fn strings_comments_and_floats_do_not_count() {
        let deep = nested(9, 9);
        check(&format!("a = '''{deep}'''\n# {deep:?}\nb = {:?}", [0.5; 20])).unwrap();
    }

    #[test]
    fn syntax_errors_match_those_of_the_toml_crate() {
        for text in ["[a", "a = [1", "a = { b = 1", "a", "[a] b"] {
            let expected = text.parse::<toml::Table>().unwrap_err();
            assert_eq!(check(text).unwrap_err().reason, expected.message());
        }
    }

    #[test]
    fn error_recovery_cannot_raise_the_depth_limit() {
        assert!(
            check(&format!("a={{{}}}\nb={}", "[]".repeat(50_000), "[".repeat(50_000))).is_err()
        );
    }

    #[test]
    fn missing_and_dense_keys_are_rejected() {
        assert!(check("[").is_err() && check("'' = 1").is_ok());
        assert!(check(&format!("a=[{}]", "{a.a.a.a.a.a.a.a=1},".repeat(9000))).is_err());
    }

    #[test]
    fn dense_arrays_are_rejected() {
        for element in ["1,", "{},", "[],"] {
            let array = |len| format!("a=[{}]", element.repeat(len));
            check(&array(60_000)).unwrap();
            assert!(check(&array(70_000)).unwrap_err().reason.contains("too many values"));
        }
    }
}
