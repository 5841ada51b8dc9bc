//! Parses a list or a dictionary in a cell of a table. pandas and `datasets` write them into CSV
//! files as Python and NumPy print them: `['a', "b's"]`, `['a' 'b']`, `{'k': array(['a'])}`.

use serde_json::Value;

/// The value that `text` spells in JSON or in Python.
pub(super) fn parse(text: &str) -> Option<Value> {
    serde_json::from_str(text).ok().or_else(|| {
        let mut parser = Parser { rest: text };
        parser.value(MAX_DEPTH).filter(|_| parser.rest.trim().is_empty())
    })
}

struct Parser<'a> {
    rest: &'a str,
}

impl Parser<'_> {
    /// Skips white space, and then `start` if it follows.
    fn take(&mut self, start: &str) -> bool {
        self.rest = self.rest.trim_start();
        let after = self.rest.strip_prefix(start);
        self.rest = after.unwrap_or(self.rest);
        after.is_some()
    }

    fn next_char(&mut self) -> Option<char> {
        let next = self.rest.chars().next()?;
        self.rest = &self.rest[next.len_utf8()..];
        Some(next)
    }

    fn value(&mut self, depth: usize) -> Option<Value> {
        let depth = depth.checked_sub(1)?;
        if self.take("array(") {
            let list = self.value(depth)?;
            self.rest = self.rest.split_once(')')?.1;
            Some(list)
        } else if self.take("[") {
            let mut list = Vec::new();
            while !self.take("]") {
                list.push(self.value(depth)?);
                self.take(",");
            }
            Some(list.into())
        } else if self.take("{") {
            let mut fields = serde_json::Map::new();
            while !self.take("}") {
                let key = self.string().filter(|_| self.take(":"))?;
                fields.insert(key, self.value(depth)?);
                self.take(",");
            }
            Some(fields.into())
        } else if self.rest.starts_with(['\'', '"']) {
            self.string().map(Value::String)
        } else {
            let end = self.rest.find(|it: char| !it.is_ascii_digit())?;
            let number: u64 = self.rest[..end].parse().ok()?;
            self.rest = &self.rest[end..];
            Some(number.into())
        }
    }

    fn string(&mut self) -> Option<String> {
        let quote = self.next_char().filter(|it| ['\'', '"'].contains(it))?;
        let mut text = String::new();
        loop {
            match self.next_char()? {
                '\\' => text.push(self.escaped()?),
                end if end == quote => return Some(text),
                other => text.push(other),
            }
        }
    }

    /// The character that the escape after a backslash stands for.
    fn escaped(&mut self) -> Option<char> {
        let digits = match self.next_char()? {
            'n' => return Some('\n'),
            'r' => return Some('\r'),
            't' => return Some('\t'),
            same @ ('\\' | '\'' | '"') => return Some(same),
            'x' => 2,
            'u' => 4,
            'U' => 8,
            _ => return None,
        };
        let (code, rest) = self.rest.split_at_checked(digits)?;
        self.rest = rest;
        char::from_u32(u32::from_str_radix(code, 16).ok()?)
    }
}

const MAX_DEPTH: usize = 8;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn lists_are_read_as_python_and_numpy_print_them() {
        for text in [r#"["a", "b's"]"#, r#"['a', "b's"]"#, "['a'\n \"b's\"]", r"['\x61' 'b\'s']"] {
            assert_eq!(parse(text), Some(json!(["a", "b's"])), "{text}");
        }
        let text = "{'text': array(['(a)', 'é\\n'],\n dtype=object), 'label': array([1, 2])}";
        assert_eq!(parse(text), Some(json!({"text": ["(a)", "é\n"], "label": [1, 2]})));
        for bad in ["", "a, b", "['a'", "['a' ... 'z']", "['a'] b", r"['\xé']", &"[".repeat(999)] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }
}
