//! Links, which can only lead to something beside the page or inside it.

use data_encoding::BASE64;

use crate::PageLink;
use crate::text::{self, MEDIUM, SHORT};

/// Renders the links of one page, and bounds the bytes that they embed.
#[derive(Debug, Default)]
pub(super) struct LinkWriter {
    embedded_bytes: usize,
}

impl LinkWriter {
    /// Returns an anchor, or only its text if the target is not allowed.
    pub fn render(&mut self, link: &PageLink) -> String {
        match link {
            PageLink::Relative { text, path } => {
                let text = text::line(text, MEDIUM);
                match relative_url(path) {
                    Some(url) => format!("<a href=\"{url}\">{text}</a>"),
                    None => text,
                }
            }
            PageLink::Embedded { text, file_name, bytes } => {
                let text = text::line(text, MEDIUM);
                if self.embedded_bytes + bytes.len() > MAX_EMBEDDED_BYTES {
                    return format!("{text} (too large to include in this page)");
                }
                self.embedded_bytes += bytes.len();
                let safe = |c| if is_unreserved(c) { c } else { '_' };
                let file_name: String = file_name.chars().take(SHORT).map(safe).collect();
                format!(
                    "<a download=\"{file_name}\" \
                     href=\"data:application/octet-stream;base64,{}\">{text}</a>",
                    BASE64.encode(bytes)
                )
            }
        }
    }
}

/// Percent-encodes a path, so that no part of it can be a scheme, a host or a query. Returns `None`
/// if it could leave the page's directory.
fn relative_url(path: &str) -> Option<String> {
    let mut segments = path.strip_suffix('/').unwrap_or(path).split('/');
    let leaves = segments.any(|segment| ["", ".", ".."].contains(&segment));
    if leaves || path.contains('\\') || path.len() > MEDIUM {
        return None;
    }
    let encode = |byte: u8| match char::from(byte) {
        c if c == '/' || is_unreserved(c) => c.to_string(),
        _ => format!("%{byte:02X}"),
    };
    Some(path.bytes().map(encode).collect())
}

fn is_unreserved(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-._".contains(c)
}

const MAX_EMBEDDED_BYTES: usize = 4 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_stay_beside_the_page() {
        for path in ["", "/etc", "//host/x", "../x", "a/../../x", "\\\\host", "https://host", "/"] {
            assert_eq!(relative_url(path), None, "{path}");
        }
        for (path, url) in [
            ("proofs/david-round-2.proof", "proofs/david-round-2.proof"),
            ("model/", "model/"),
            ("javascript:alert(1)", "javascript%3Aalert%281%29"),
            ("%2e%2e/x", "%252e%252e/x"),
            (".\t./\"?#ä", ".%09./%22%3F%23%C3%A4"),
        ] {
            assert_eq!(relative_url(path).unwrap(), url);
        }
    }

    #[test]
    fn embedded_files_share_a_budget() {
        let link =
            |bytes| PageLink::Embedded { text: "it".into(), file_name: "../\"a".into(), bytes };
        let mut writer = LinkWriter::default();
        assert_eq!(
            writer.render(&link(b"abc".to_vec())),
            "<a download=\"..__a\" href=\"data:application/octet-stream;base64,YWJj\">it</a>"
        );
        assert!(writer.render(&link(vec![0; MAX_EMBEDDED_BYTES])).starts_with("it (too large"));
    }
}
