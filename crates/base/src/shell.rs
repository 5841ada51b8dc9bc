//! Quotes words for shell scripts, and for the commands that messages suggest.

use std::ffi::OsStr;

/// Quotes `word` for a POSIX shell. Words without special characters stay as they are.
pub fn quote(word: impl AsRef<OsStr>) -> String {
    let word = word.as_ref().to_string_lossy();
    let plain = |c: char| c.is_ascii_alphanumeric() || "_-+=./:,@%".contains(c);
    if !word.is_empty() && word.chars().all(plain) && !word.starts_with('=') {
        return word.into_owned();
    }
    // A single quote is written as: end of quotes, escaped quote, start of quotes.
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::quote;

    #[test]
    fn quoting_round_trips_through_a_shell() {
        let words = [
            "plain",
            "",
            "two words",
            "$HOME",
            "`id`",
            "$(id)",
            "it's",
            "''",
            "\"",
            "a\\b",
            "*",
            "line\nbreak",
            "~",
            "=ls",
            "a;b",
            "ümläut",
            "-n",
            "#no",
            "!!",
            "{a,b}",
            "a=b",
            "'",
        ];
        let quoted: Vec<_> = words.iter().map(quote).collect();
        let script = format!("for word in {}; do printf '%s\\0' \"$word\"; done", quoted.join(" "));
        let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
        let read = String::from_utf8(output.stdout).unwrap();
        let read: Vec<_> = read.split_terminator('\0').collect();
        assert_eq!(read, words);
    }
}
