//! The content security policy of a page.

/// Returns the value of the `Content-Security-Policy` header with which a server sends a page.
pub fn content_security_policy() -> &'static str {
    "default-src 'none'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
}
