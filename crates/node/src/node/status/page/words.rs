//! Small pieces of English for the pages.

/// Starts a remark with a capital, and ends it with a full stop. It must not start with a name.
pub(super) fn sentence(remark: &str) -> String {
    let mut letters = remark.chars();
    let Some(first) = letters.next() else { return String::new() };
    let stop = if remark.ends_with(['.', '!', '?']) { "" } else { "." };
    format!("{}{}{stop}", first.to_uppercase(), letters.as_str())
}

/// A share from 0 to 1 as a percentage. It is rounded down, so that "100%" means all of it.
pub(super) fn percent(share: f64) -> String {
    // In binary, 100 × 0.29 is just below 29.
    let percent = 100.0 * share + 1e-9;
    if share > 0.0 && percent < 0.1 {
        "less than 0.1%".into()
    } else if share > 0.0 && percent < 1.0 {
        format!("{:.1}%", (10.0 * percent).floor() / 10.0)
    } else {
        format!("{}%", percent.floor())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_is_never_rounded_up_or_to_nothing() {
        let shown = [0.0, 1e-6, 0.0059, 0.29, 0.9999, 1.0].map(percent);
        assert_eq!(shown, ["0%", "less than 0.1%", "0.5%", "29%", "99%", "100%"]);
    }
}
