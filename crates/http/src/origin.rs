//! Origin and host checks against cross-site requests and DNS rebinding.

use std::net::IpAddr;

use hyper::header::{HeaderMap, ORIGIN};

/// Whether a host, with or without a port, is an IP address or localhost. Unlike other names, these
/// cannot be rebound to this machine by an attacker.
pub fn is_address(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let name = name.strip_prefix('[').and_then(|name| name.strip_suffix(']')).unwrap_or(name);
    name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok()
}

/// Whether a request that triggers work comes from a page of `host`, or not from a browser.
/// Browsers always send the origin of such requests.
pub fn is_same_origin(headers: &HeaderMap, host: &str) -> bool {
    headers.get(ORIGIN).is_none_or(|origin| {
        let origin = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
        origin.is_some_and(|(_, origin)| origin == host)
    })
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;

    use super::*;

    #[test]
    fn rebindable_host_names_are_not_addresses() {
        for host in ["127.0.0.1:4920", "127.0.0.1", "localhost:1", "LOCALHOST", "[::1]:4920"] {
            assert!(is_address(host), "{host}");
        }
        for host in
            ["evil.example:4920", "127.0.0.1.evil.example", "localhost.evil", "", ":1", "[x]"]
        {
            assert!(!is_address(host), "{host}");
        }
    }

    #[test]
    fn cross_origin_requests_are_rejected() {
        let from = |origin: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(ORIGIN, HeaderValue::from_static(origin));
            is_same_origin(&headers, "127.0.0.1:4920")
        };
        assert!(
            is_same_origin(&HeaderMap::new(), "127.0.0.1:4920") && from("http://127.0.0.1:4920")
        );
        for origin in ["null", "http://evil.example", "http://127.0.0.1:1", "http://127.0.0.1"] {
            assert!(!from(origin), "{origin}");
        }
    }
}
