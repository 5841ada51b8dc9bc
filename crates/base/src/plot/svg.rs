//! SVG elements.

use std::fmt::Write;

/// Escapes text for HTML or SVG, also for attributes in double quotes.
pub fn escape_html(words: &str) -> String {
    let mut out = String::with_capacity(words.len());
    for c in words.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\'' => out.push_str("&#39;"),
            // No document may contain control characters except line breaks and tabs.
            c if c.is_control() && !"\n\r\t".contains(c) => out.push('\u{fffd}'),
            c => out.push(c),
        }
    }
    out
}

/// A straight line. `more` contains further attributes.
pub(super) fn line(out: &mut String, a: (f64, f64), b: (f64, f64), more: &str) {
    let _ = writeln!(
        out,
        "<line x1=\"{:.1}\" y1=\"{:.1}\" x2=\"{:.1}\" y2=\"{:.1}\" {more}/>",
        a.0, a.1, b.0, b.1
    );
}

/// Text at a position, escaped. `more` contains further attributes.
pub(super) fn text(out: &mut String, at: (f64, f64), anchor: &str, more: &str, words: &str) {
    let words = escape_html(words);
    let (x, y) = at;
    let _ = writeln!(
        out,
        "<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\" {more}>{words}</text>"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_escapes() {
        let evil = "</text><script>alert('x' & \"y\")</script>\u{0}\u{1b}";
        let safe = escape_html(evil);
        assert!(!safe.contains(['<', '>', '"', '\'', '\u{0}', '\u{1b}']));
        assert_eq!(escape_html("a < b && c"), "a &lt; b &amp;&amp; c");
        assert_eq!(escape_html("l1\nl2\tä"), "l1\nl2\tä");
    }
}
