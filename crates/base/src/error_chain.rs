//! An error and its causes as text.

use std::error::Error;

/// The messages of an error and its causes, root cause last, without repetitions.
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
    fn nothing_is_said_twice() {
        let chain = ["no space", "cannot write a: no space", "step 3"];
        let error =
            chain.into_iter().fold(None, |source, text| Some(Box::new(Link { text, source })));
        assert_eq!(one_line(&error.unwrap()), "step 3: cannot write a: no space");
    }
}
