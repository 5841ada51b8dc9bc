//! Which known name an unknown one was probably meant to be.

/// The candidate with the fewest edits to `name`, if they are few for its length.
pub fn nearest<'a>(name: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let bound = 1 + name.chars().count() / 3;
    candidates
        .into_iter()
        .map(|candidate| (strsim::levenshtein(name, candidate), candidate))
        .filter(|(edits, _)| *edits <= bound)
        .min()
        .map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn far_names_are_not_suggested() {
        let names = ["steps", "seq_len", "stop_after"];
        assert_eq!(nearest("step", names), Some("steps"));
        assert_eq!(nearest("seqlen", names), Some("seq_len"));
        assert_eq!(nearest("colour", names), None);
    }
}
