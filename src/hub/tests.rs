//! The client against a server on a real socket, which answers as the Hub does.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::{fs, thread};

use sha2::{Digest, Sha256};

use super::*;

const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";

/// What the server has, how it misbehaves, and what it was asked.
#[derive(Default)]
struct ServerState {
    files: BTreeMap<&'static str, Vec<u8>>,
    /// Closes each connection after this many bytes of weights.
    cut_after: Option<usize>,
    corrupts: bool,
    /// Answers for missing files without the error code of the Hub, as a proxy does.
    is_proxy: bool,
    /// Request lines, each followed by its range and its token, if any.
    log: Vec<String>,
}

struct TestHub {
    state: Arc<Mutex<ServerState>>,
    environment: Environment,
    _home: tempfile::TempDir,
}

impl TestHub {
    fn start() -> Self {
        let files = [("config.json", b"{}".to_vec()), ("model.safetensors", weights())].into();
        let state = Arc::new(Mutex::new(ServerState { files, ..ServerState::default() }));
        let storage = listen(&state, None);
        let endpoint = listen(&state, Some(storage));
        let home = tempfile::tempdir().unwrap();
        fs::write(home.path().join("token"), "secret\n").unwrap();
        let environment = Environment::read(|variable| match variable {
            "HF_HOME" => Some(home.path().display().to_string()),
            "HF_ENDPOINT" => Some(format!("{endpoint}/")),
            _ => None,
        });
        Self { state, environment: environment.unwrap(), _home: home }
    }

    fn open(&self, name: &str) -> Result<HubSnapshot, HubError> {
        HubSnapshot::open_in(self.environment.clone(), &HubName::parse(name).unwrap())
    }

    /// Downloads a model, and returns its weights.
    fn download(&self, name: &str) -> Result<Vec<u8>, HubError> {
        let snapshot = self.open(name)?;
        snapshot.download_weights()?;
        Ok(fs::read(snapshot.dir().join("model.safetensors")).unwrap())
    }

    fn requests(&self, part: &str) -> Vec<String> {
        self.state.lock().unwrap().log.iter().filter(|line| line.contains(part)).cloned().collect()
    }
}

fn weights() -> Vec<u8> {
    (0..10_000u32).map(|index| (index % 251) as u8).collect()
}

fn sha256(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Starts a server that redirects weights to `storage`, or the storage server. Returns its URL.
fn listen(state: &Arc<Mutex<ServerState>>, storage: Option<String>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let state = Arc::clone(state);
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            answer(stream, &mut state.lock().unwrap(), storage.as_deref());
        }
    });
    url
}

fn answer(mut stream: TcpStream, state: &mut ServerState, storage: Option<&str>) {
    let lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let lines: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    let header = |name| lines.iter().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
    let range = header("range: bytes=");
    let Some(request) = lines.first() else { return };
    let (method, path) = request.trim_end_matches(" HTTP/1.1").split_once(' ').unwrap();
    state.log.push(format!("{method} {path} {range} {}", header("authorization: ")));
    let file = path.rsplit('/').next().unwrap();
    let mut body = Vec::new();
    let refusal = |status, code| format!("{status} No\r\nx-error-code: {code}");
    let head = match (state.files.get(file), storage) {
        _ if path.contains("/gated/") => refusal(401, "GatedRepo"),
        _ if path.contains("/missing/") => refusal(401, "RepoNotFound"),
        _ if path.contains("/resolve/v9/") => refusal(404, "RevisionNotFound"),
        (None, _) if state.is_proxy => "404 Not Found".to_owned(),
        (None, _) => refusal(404, "EntryNotFound"),
        (Some(bytes), Some(storage)) if file.ends_with(".safetensors") => format!(
            "302 Found\r\nlocation: {storage}/storage/{file}\r\nx-repo-commit: {COMMIT}\r\n\
             x-linked-etag: \"{}\"\r\nx-linked-size: {}",
            sha256(bytes),
            bytes.len()
        ),
        (Some(bytes), _) => {
            let offset = range.trim_end_matches('-').parse().unwrap_or(0);
            body = bytes[offset..].to_vec();
            let status = if offset > 0 { 206 } else { 200 };
            let etag = &sha256(bytes)[..40];
            format!("{status} OK\r\nx-repo-commit: {COMMIT}\r\netag: W/\"{etag}\"")
        }
    };
    _ = write!(stream, "HTTP/1.1 {head}\r\n");
    _ = write!(stream, "content-length: {}\r\nconnection: close\r\n\r\n", body.len());
    if storage.is_none() {
        body[0] ^= u8::from(state.corrupts);
        body.truncate(state.cut_after.unwrap_or(usize::MAX));
    }
    if method == "GET" {
        _ = stream.write_all(&body);
    }
}

#[test]
fn weights_arrive_only_when_asked_for_and_only_once() {
    let hub = TestHub::start();
    assert_eq!(hub.open("a/b").unwrap().pinned_name().to_string(), format!("a/b@{COMMIT}"));
    assert_eq!(hub.requests("/model.safetensors "), [""; 0]);
    thread::scope(|ranks| {
        for _ in 0..4 {
            ranks.spawn(|| assert_eq!(hub.download("a/b").unwrap(), weights()));
        }
    });
    assert_eq!(hub.requests("GET /storage").len(), 1);
    let before = hub.requests("").len();
    hub.download(&format!("a/b@{COMMIT}")).unwrap();
    assert_eq!(hub.requests("").len(), before, "a cached commit needs no request");
}

#[test]
fn the_cache_has_the_layout_of_python() {
    let hub = TestHub::start();
    hub.download("a/b").unwrap();
    let model = hub.environment.cache.join("models--a--b");
    assert_eq!(fs::read_to_string(model.join("refs/main")).unwrap(), COMMIT);
    let link = fs::read_link(model.join("snapshots").join(COMMIT).join("model.safetensors"));
    assert_eq!(link.unwrap(), Path::new("../../blobs").join(sha256(&weights())));
}

#[test]
fn listed_licenses_and_templates_are_downloaded_but_no_code() {
    let hub = TestHub::start();
    let wanted = ["README.md", "LICENSE-MODEL", "additional_chat_templates/rag.jinja"];
    let others = ["model.py", "a/../../LICENSE-X", "additional_chat_templates/../b.jinja"];
    let paths = [wanted, others].concat();
    let siblings = Vec::from_iter(paths.iter().map(|it| serde_json::json!({ "rfilename": it })));
    let list = serde_json::json!({ "siblings": siblings }).to_string();
    let files = paths.iter().map(|&path| (path.rsplit('/').next().unwrap(), Vec::from(path)));
    hub.state.lock().unwrap().files.extend(files.chain([(COMMIT, list.into_bytes())]));
    let snapshot = hub.open("a/b").unwrap();
    for path in wanted {
        assert_eq!(fs::read_to_string(snapshot.dir().join(path)).unwrap(), path);
    }
    assert_eq!(hub.requests("GET /a/b/").len(), 1 + wanted.len());
}

#[test]
fn the_token_goes_to_the_hub_and_not_to_its_storage() {
    let hub = TestHub::start();
    hub.download("a/b").unwrap();
    assert!(hub.requests("/resolve/").iter().all(|line| line.ends_with("Bearer secret")));
    assert_eq!(hub.requests("/storage/"), ["GET /storage/model.safetensors  "]);
}

#[test]
fn a_download_continues_after_an_earlier_process_and_after_broken_connections() {
    let hub = TestHub::start();
    let blob = hub.open("a/b").unwrap().cache.blob(&sha256(&weights())).unwrap();
    fs::write(blob.with_extension("incomplete"), &weights()[..1000]).unwrap();
    hub.state.lock().unwrap().cut_after = Some(4000);
    assert_eq!(hub.download("a/b").unwrap(), weights());
    let ranges = hub.requests("/storage/");
    assert!(ranges[0].contains(" 1000- ") && ranges.len() >= 3, "{ranges:?}");
}

#[test]
fn corrupt_weights_never_enter_the_cache() {
    let hub = TestHub::start();
    hub.state.lock().unwrap().corrupts = true;
    assert!(hub.download("a/b").unwrap_err().to_string().contains("wrong size or hash"));
    hub.state.lock().unwrap().corrupts = false;
    assert_eq!(hub.download("a/b").unwrap(), weights());
}

#[test]
fn split_weights_are_downloaded_but_cannot_leave_their_directory() {
    for (shard, is_safe) in [("part-1.safetensors", true), ("../part-1.safetensors", false)] {
        let hub = TestHub::start();
        let index = format!(r#"{{"weight_map": {{"a": "{shard}"}}}}"#).into_bytes();
        let files = [(INDEX_FILE, index), ("part-1.safetensors", weights())];
        hub.state.lock().unwrap().files.extend(files);
        let snapshot = hub.open("a/b").unwrap();
        assert_eq!(snapshot.download_weights().is_ok(), is_safe);
        assert_eq!(snapshot.dir().join(shard).exists(), is_safe);
    }
}

#[test]
fn each_failure_has_its_own_advice() {
    let mut hub = TestHub::start();
    let advice = |hub: &TestHub, name| hub.download(name).unwrap_err().to_string();
    assert!(advice(&hub, "a/gated").contains("accept its terms"));
    assert!(advice(&hub, "a/missing").contains("check the spelling"));
    assert!(advice(&hub, "a/b@v9").contains("no such revision"));
    hub.state.lock().unwrap().files.remove("model.safetensors");
    assert!(advice(&hub, "a/b").contains("has no model.safetensors"));
    hub.environment.endpoint = "http://127.0.0.1:1".to_owned();
    assert!(advice(&hub, "a/b").contains("HTTPS_PROXY"));
    hub.environment.is_offline = true;
    assert!(advice(&hub, "a/c").contains("HF_HUB_OFFLINE"));
}

#[test]
fn a_proxy_that_lacks_a_file_for_a_while_does_not_spoil_the_cache() {
    let hub = TestHub::start();
    hub.state.lock().unwrap().is_proxy = true;
    hub.state.lock().unwrap().files.remove("model.safetensors");
    assert!(hub.download("a/b").is_err());
    hub.state.lock().unwrap().files.insert("model.safetensors", weights());
    assert_eq!(hub.download("a/b").unwrap(), weights());
}

#[test]
fn a_pinned_commit_is_never_replaced() {
    let error = TestHub::start().download(&format!("a/b@{}", "a".repeat(40))).unwrap_err();
    assert!(error.to_string().contains("another commit"), "{error}");
}

#[test]
fn a_cached_model_needs_no_network() {
    let mut hub = TestHub::start();
    hub.download("a/b").unwrap();
    let before = hub.requests("").len();
    hub.environment.is_offline = true;
    assert_eq!(hub.download("a/b").unwrap(), weights());
    assert_eq!(hub.requests("").len(), before);
    hub.environment.is_offline = false;
    hub.environment.endpoint = "http://127.0.0.1:1".to_owned();
    assert_eq!(hub.download("a/b").unwrap(), weights());
}
