//! An error and its causes as text.

use std::error::Error;

/// An error and its causes, root cause last.
pub fn links<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// The messages of an error and its causes, root cause last. Many errors, also those of other
/// libraries, repeat their cause in their own message, and such a cause is left out.
pub fn messages(error: &dyn Error) -> Vec<String> {
    let causes = std::iter::successors(Some(error), |&error| <dyn Error>::source(error));
    let mut messages: Vec<String> = Vec::new();
    for message in causes.map(ToString::to_string) {
        if !messages.iter().any(|earlier| earlier.contains(&message)) {
            messages.push(message);
        }
    }
    messages
}

/// The messages on one line.
pub fn one_line(error: &dyn Error) -> String {
    messages(error).join(": ")
}

/// Bounds a message that quotes untrusted input: keeps `max_chars` characters, half from each end.
pub fn abbreviate(text: &str, max_chars: usize) -> String {
    if text.chars().nth(max_chars).is_none() {
        return text.into();
    }
    let head: usize = text.chars().take(max_chars / 2).map(char::len_utf8).sum();
    let tail: usize = text.chars().rev().take(max_chars / 2).map(char::len_utf8).sum();
    format!("{}...{}", &text[..head], &text[text.len() - tail..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{text}")]
    struct Link {
        text: &'static str,
        source: Option<Box<Self>>,
    }

    #[test]
    fn repeated_causes_are_printed_once() {
        let chain = ["no space", "cannot write a: no space", "step 3"];
        let error =
            chain.into_iter().fold(None, |source, text| Some(Box::new(Link { text, source })));
        assert_eq!(one_line(&error.unwrap()), "step 3: cannot write a: no space");
    }

    #[test]
    fn abbreviation_keeps_both_ends() {
        assert_eq!(["aé日b", "aéxyzw日b"].map(|text| abbreviate(text, 4)), ["aé日b", "aé...日b"]);
    }
}
