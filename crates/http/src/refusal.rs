//! Answers a connection for which there is no room with status 429.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, sink};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::slots::ConnectionSlot;

/// Sends the answer, and discards the request while `slot` lasts: closing a socket with unread data
/// resets the connection, and the client might then never see the answer.
pub async fn refuse(mut stream: TcpStream, slot: ConnectionSlot) {
    let mut is_sent = false;
    let linger = async {
        // Some clients take an answer that precedes their request for an error.
        _ = timeout(REQUEST_TIMEOUT, stream.readable()).await;
        is_sent = true;
        send_refusal(&mut stream).await?;
        copy(&mut (&mut stream).take(MAX_DISCARDED_BYTES), &mut sink()).await
    };
    slot.run(timeout(LINGER_TIMEOUT, linger)).await;
    if !is_sent {
        _ = send_refusal(&mut stream).await;
    }
}

/// It never waits for the client, because the answer fits the socket's buffer.
async fn send_refusal(stream: &mut TcpStream) -> io::Result<()> {
    let response = format!(
        "HTTP/1.1 429 Too Many Requests\r\ncontent-type: application/json\r\n\
         cache-control: no-store\r\nretry-after: 1\r\nconnection: close\r\n\
         content-length: {}\r\n\r\n{BODY}",
        BODY.len()
    );
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await
}

/// The refused connections that stay open. With those that are served, they stay below the usual
/// limit of 1,024 open files.
pub const MAX_REFUSALS: usize = 512;
/// An error in OpenAI's format.
const BODY: &str = concat!(
    r#"{"error":{"message":"the server has too many connections; try again in a moment","#,
    r#""type":"rate_limit_error","param":null,"code":"rate_limit_exceeded"}}"#
);
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
const LINGER_TIMEOUT: Duration = Duration::from_secs(10);
/// More than any request that would have been accepted.
const MAX_DISCARDED_BYTES: u64 = 8 << 20;
