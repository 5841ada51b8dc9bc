//! The style sheet and the script of a page, and the policy that allows nothing else.

use std::sync::LazyLock;

use data_encoding::BASE64;
use sha2::{Digest, Sha256};

use crate::{figure, theme};

/// The style sheet of every page.
pub(crate) static STYLE: LazyLock<String> = LazyLock::new(|| {
    theme::with_variables(&[figure::STYLE, include_str!("html/page.css")].concat())
});

/// The script of a page that refreshes itself.
pub(crate) const SCRIPT: &str = include_str!("html/page.js");

/// The policy in the page's own `<meta>` tag, which also holds in a file or on any web server.
pub(crate) static POLICY: LazyLock<String> = LazyLock::new(|| {
    let hash = |text: &str| BASE64.encode(&Sha256::digest(text));
    format!(
        "default-src 'none'; style-src 'sha256-{}'; script-src 'sha256-{}'; connect-src 'self'; \
         img-src data:; base-uri 'none'; form-action 'none'",
        hash(&STYLE),
        hash(SCRIPT)
    )
});

/// Returns the value of the `Content-Security-Policy` header with which a server sends a page.
///
/// It adds what a `<meta>` tag cannot say: no other site may show the page in a frame.
pub fn content_security_policy() -> &'static str {
    static HEADER: LazyLock<String> =
        LazyLock::new(|| format!("{}; frame-ancestors 'none'", *POLICY));
    &HEADER
}
