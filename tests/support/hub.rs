//! A stand-in for the Hugging Face Hub, which serves a directory over HTTP.
//!
//! ```text
//! OWNER/MODEL/FILE                  a model
//! datasets/OWNER/NAME/FILE          a dataset
//! datasets/OWNER/NAME/.card.json    the YAML of its card, as JSON
//! .../.commit                       the commit of `main`, if it is not `COMMIT`
//! .../.history                      the earlier commits of `main`; any other is a pull request
//! ```
//!
//! As on the Hub, listings have pages, and weights and Parquet files redirect to a storage server.
//! A repository named `gated` is gated.

#![allow(dead_code, reason = "each user needs a part")]

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::{fs, thread};

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

pub const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";
const PAGE_ENTRIES: usize = 4;

pub struct StandInHub {
    pub endpoint: String,
    state: Arc<Mutex<HubState>>,
}

/// How the server misbehaves, and what it was asked.
#[derive(Default)]
pub struct HubState {
    /// Each answers the next request that contains its first part: with this status and these
    /// headers, or by closing the connection if there are none.
    pub failures: Vec<(&'static str, &'static str)>,
    /// The storage server closes each connection after this many bytes.
    pub cut_after: Option<usize>,
    /// The storage server flips a bit.
    pub corrupts: bool,
    /// Serves only files, without the Hub's API and error codes.
    pub is_mirror: bool,
    /// Answers for `main`, whichever commit is requested.
    pub ignores_revisions: bool,
    /// Request lines, each followed by its range and its token, if any.
    log: Vec<String>,
}

impl StandInHub {
    pub fn start(root: &Path) -> Self {
        Self::start_at(root, "127.0.0.1:0")
    }

    pub fn start_at(root: &Path, address: &str) -> Self {
        let front = TcpListener::bind(address).unwrap();
        let address = front.local_addr().unwrap();
        let storage = TcpListener::bind((address.ip(), 0)).unwrap();
        let storage_port = storage.local_addr().unwrap().port();
        let state = Arc::default();
        for listener in [front, storage] {
            let site = Site { root: root.to_owned(), storage_port, state: Arc::clone(&state) };
            thread::spawn(move || listener.incoming().flatten().for_each(|it| site.serve(it)));
        }
        Self { endpoint: format!("http://{address}"), state }
    }

    pub fn state(&self) -> MutexGuard<'_, HubState> {
        self.state.lock().unwrap()
    }

    /// The requests so far that contain `part`.
    pub fn requests(&self, part: &str) -> Vec<String> {
        self.state().log.iter().filter(|line| line.contains(part)).cloned().collect()
    }
}

struct Site {
    root: PathBuf,
    storage_port: u16,
    state: Arc<Mutex<HubState>>,
}

struct Request<'a> {
    /// The segments of the path, decoded.
    path: Vec<&'a str>,
    query: &'a str,
    host: &'a str,
    offset: usize,
}

/// The status with the headers, and the body.
type Answer = (String, Vec<u8>);

impl Site {
    fn serve(&self, mut stream: TcpStream) {
        let lines = BufReader::new(&stream).lines().map_while(Result::ok);
        let lines = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
        let header = |name| lines.iter().find_map(|it| it.strip_prefix(name)).unwrap_or_default();
        let Some(first) = lines.first() else { return };
        let (method, target) = first.trim_end_matches(" HTTP/1.1").split_once(' ').unwrap();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let path = Vec::from_iter(path.split('/').skip(1).map(decode));
        let range = header("range: bytes=");
        let request = Request {
            path: path.iter().map(String::as_str).collect(),
            query,
            host: header("host: ").split(':').next().unwrap(),
            offset: range.trim_end_matches('-').parse().unwrap_or(0),
        };
        let line = format!("{method} {target} {range} {}", header("authorization: "));
        let mut state = self.state.lock().unwrap();
        let failure = state.failures.iter().position(|(part, _)| line.contains(part));
        state.log.push(line);
        let (head, mut body) = match failure.map(|at| state.failures.remove(at).1) {
            Some("") => return,
            Some(head) => (head.to_owned(), Vec::new()),
            None => self.answer(&request, &state),
        };
        let length = body.len();
        if request.path[0] == "storage" && length > 0 {
            body[0] ^= u8::from(state.corrupts);
            body.truncate(state.cut_after.unwrap_or(usize::MAX));
        }
        drop(state);
        _ = write!(stream, "HTTP/1.1 {head}\r\n");
        _ = write!(stream, "content-length: {length}\r\nconnection: close\r\n\r\n");
        if method == "GET" {
            _ = stream.write_all(&body);
        }
    }

    fn answer(&self, request: &Request<'_>, state: &HubState) -> Answer {
        let refusal = |status, code| {
            let reason = match code {
                "GatedRepo" => "Access is restricted.",
                "RepoNotFound" => "Repository not found",
                _ => "",
            };
            let head = format!("{status} No\r\nx-error-code: {code}\r\nx-error-message: {reason}");
            (if state.is_mirror { "404 Not Found".to_owned() } else { head }, Vec::new())
        };
        let path = match &request.path[..] {
            ["storage", file @ ..] => {
                return contents(&fs::read(self.root.join(file.join("/"))).unwrap(), request, "");
            }
            ["api", ..] if state.is_mirror => return refusal(404, ""),
            ["api", "models", path @ ..] | ["api", path @ ..] | path => path,
        };
        let name_length = if path[0] == "datasets" { 3 } else { 2 };
        let path = if path.ends_with(&["refs"]) { &[path, &["main"]].concat() } else { path };
        let Some((name, [action, revision, file @ ..])) = path.split_at_checked(name_length) else {
            return refusal(404, "");
        };
        let dir = self.root.join(name.join("/"));
        let main = fs::read_to_string(dir.join(".commit")).unwrap_or_else(|_| COMMIT.to_owned());
        let commit =
            if revision.len() == 40 && !state.ignores_revisions { revision } else { &*main };
        match *action {
            _ if name.ends_with(&["gated"]) => refusal(401, "GatedRepo"),
            _ if !dir.is_dir() => refusal(401, "RepoNotFound"),
            _ if revision.len() != 40 && *revision != "main" => refusal(404, "RevisionNotFound"),
            "revision" => {
                let card = fs::read(dir.join(".card.json")).unwrap_or_else(|_| b"{}".to_vec());
                let card: Value = serde_json::from_slice(&card).unwrap();
                let private = dir.join(".private").exists();
                let info =
                    json!({ "sha": commit, "cardData": card, "private": private, "gated": false });
                ("200 OK".to_owned(), info.to_string().into())
            }
            "tree" => page(&list(&dir), request),
            "refs" => {
                let branches = [json!({ "ref": "refs/heads/main", "targetCommit": main })];
                (
                    "200 OK".to_owned(),
                    json!({ "branches": branches, "tags": [] }).to_string().into(),
                )
            }
            "commits" => {
                let earlier = fs::read_to_string(dir.join(".history")).unwrap_or_default();
                let commits = [commit].into_iter().chain(earlier.lines());
                page(&Vec::from_iter(commits.map(|id| json!({ "id": id }))), request)
            }
            _ => match fs::read(dir.join(file.join("/"))) {
                Ok(bytes) => self.file(&[name, file].concat().join("/"), &bytes, commit, request),
                Err(_) => refusal(404, "EntryNotFound"),
            },
        }
    }

    fn file(&self, path: &str, bytes: &[u8], commit: &str, request: &Request<'_>) -> Answer {
        let hash = sha256(bytes);
        if !path.ends_with(".safetensors") && !path.ends_with(".parquet") {
            let headers = format!("\r\nx-repo-commit: {commit}\r\netag: W/\"{}\"", &hash[..40]);
            return contents(bytes, request, &headers);
        }
        let head = format!(
            "302 Found\r\nlocation: http://{}:{}/storage/{path}\r\nx-repo-commit: {commit}\r\n\
             x-linked-etag: \"{hash}\"\r\nx-linked-size: {}",
            request.host,
            self.storage_port,
            bytes.len()
        );
        (head, Vec::new())
    }
}

fn contents(bytes: &[u8], request: &Request<'_>, headers: &str) -> Answer {
    let status = if request.offset > 0 { 206 } else { 200 };
    (format!("{status} OK{headers}"), bytes[request.offset..].to_vec())
}

/// The files and directories below `dir`.
fn list(dir: &Path) -> Vec<Value> {
    let describe = |entry: walkdir::DirEntry| {
        let found = fs::metadata(entry.path()).unwrap();
        let kind = if found.is_dir() { "directory" } else { "file" };
        let path = entry.path().strip_prefix(dir).unwrap();
        json!({ "type": kind, "size": found.len(), "path": path })
    };
    let walk = walkdir::WalkDir::new(dir).min_depth(1).sort_by_file_name();
    walk.into_iter().flatten().map(describe).collect()
}

fn page(entries: &[Value], request: &Request<'_>) -> Answer {
    let start = request.query.split_once("cursor=").map_or(0, |(_, it)| it.parse().unwrap());
    let end = entries.len().min(start + PAGE_ENTRIES);
    let mut head = "200 OK".to_owned();
    if end < entries.len() {
        let url = format!("https://huggingface.invalid/{}", request.path.join("/"));
        head += &format!("\r\nlink: <{url}?recursive=true&cursor={end}>; rel=\"next\"");
    }
    (head, json!(entries[start..end]).to_string().into())
}

pub fn sha256(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Undoes the percent-encoding of ASCII.
fn decode(segment: &str) -> String {
    let mut parts = segment.split('%');
    let start = parts.next().unwrap_or_default().to_owned();
    parts.fold(start, |text, part| {
        format!("{text}{}{}", char::from(u8::from_str_radix(&part[..2], 16).unwrap()), &part[2..])
    })
}
