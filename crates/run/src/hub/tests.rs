//! The client against a server on a real socket, which answers as the Hub does.

#[path = "../../../../tests/support/hub.rs"]
mod stand_in;

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, thread};

use neuroshard_base::files;
use neuroshard_formats::export::HfPart;
use stand_in::{COMMIT, StandInHub, sha256};

use super::environment::Environment;
use super::*;

/// A server with the model `a/b`, and a client's home.
struct TestHub {
    server: StandInHub,
    environment: Environment,
    temp: tempfile::TempDir,
}

impl TestHub {
    fn start() -> Self {
        let temp = tempfile::tempdir().unwrap();
        let server = StandInHub::start(&temp.path().join("served"));
        fs::write(temp.path().join("token"), "secret\n").unwrap();
        let environment = Environment::read(RepositoryKind::Model, &|variable| match variable {
            "HF_HOME" => Some(temp.path().display().to_string()),
            "HF_ENDPOINT" => Some(format!("{}/", server.endpoint)),
            _ => None,
        });
        let hub = Self { server, environment: environment.unwrap(), temp };
        hub.upload("a/b/config.json", b"{}");
        hub.upload("a/b/model.safetensors", &weights());
        hub
    }

    fn upload(&self, path: &str, bytes: &[u8]) {
        let path = self.temp.path().join("served").join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }

    fn remove(&self, path: &str) {
        fs::remove_file(self.temp.path().join("served").join(path)).unwrap();
    }

    fn open(&self, name: &str) -> Result<HubSnapshot, HubError> {
        HubSnapshot::open_in(self.environment.clone(), &HubName::parse(name).unwrap())
    }

    /// Downloads a model, and returns its weights.
    fn download(&self, name: &str) -> Result<Vec<u8>, HubError> {
        let snapshot = self.open(name)?;
        snapshot.download(&["model.safetensors".into()])?;
        Ok(fs::read(snapshot.dir().join("model.safetensors")).unwrap())
    }

    /// Downloads a dataset, and returns the contents of its files.
    fn download_dataset(&self, name: &str) -> Result<String, HubError> {
        let dataset =
            HubDataset::open_in(self.environment.clone(), &HubName::parse(name).unwrap())?;
        let files = Vec::from_iter(dataset.split(None, None)?.files.into_iter().map(|it| it.path));
        let paths = dataset.download(&files, None, |_| Ok::<_, HubError>(()))?;
        Ok(paths.iter().map(|path| fs::read_to_string(path).unwrap()).collect())
    }

    fn requests(&self, part: &str) -> Vec<String> {
        self.server.requests(part)
    }

    /// Makes it impossible to lock, and so to write, even for root.
    fn forbid_writing(&self) {
        let locks = self.environment.cache.join(".locks");
        fs::remove_dir_all(&locks).unwrap();
        fs::write(locks, "").unwrap();
    }
}

fn weights() -> Vec<u8> {
    (0..10_000u32).map(|index| (index % 251) as u8).collect()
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
    for path in wanted.into_iter().chain(["model.py", "old/LICENSE-X"]) {
        hub.upload(&format!("a/b/{path}"), path.as_bytes());
    }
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
    assert_eq!(hub.requests("/storage/"), ["GET /storage/a/b/model.safetensors  "]);
}

#[test]
fn only_the_owner_of_the_token_can_read_what_needs_it() {
    for (is_private, is_mirror, mode) in
        [(false, false, 0o755), (true, false, 0o700), (false, true, 0o700)]
    {
        let hub = TestHub::start();
        let folder = hub.environment.cache.join("models--a--b");
        fs::create_dir_all(&folder).unwrap();
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o755)).unwrap();
        hub.server.state().is_mirror = is_mirror;
        if is_private {
            hub.upload("a/b/.private", b"");
        }
        hub.download("a/b").unwrap();
        assert_eq!(fs::metadata(folder).unwrap().mode() & 0o777, mode);
    }
}

#[test]
fn a_download_continues_after_an_earlier_process_and_after_broken_connections() {
    let hub = TestHub::start();
    hub.open("a/b").unwrap();
    let blob = hub.environment.cache.join("models--a--b/blobs").join(sha256(&weights()));
    fs::write(files::draft_path(&blob), &weights()[..1000]).unwrap();
    hub.server.state().cut_after = Some(4000);
    assert_eq!(hub.download("a/b").unwrap(), weights());
    let ranges = hub.requests("/storage/");
    assert!(ranges[0].contains(" 1000- ") && ranges.len() >= 3, "{ranges:?}");
}

#[test]
fn corrupt_weights_never_enter_the_cache() {
    let hub = TestHub::start();
    hub.server.state().corrupts = true;
    assert!(hub.download("a/b").unwrap_err().to_string().contains("wrong size or hash"));
    hub.server.state().corrupts = false;
    assert_eq!(hub.download("a/b").unwrap(), weights());
}

#[test]
fn split_weights_are_downloaded_but_cannot_leave_their_directory() {
    for (shard, is_safe) in [("part-1.safetensors", true), ("../part-1.safetensors", false)] {
        let hub = TestHub::start();
        let index = format!(r#"{{"weight_map": {{"a": "{shard}"}}}}"#).into_bytes();
        hub.remove("a/b/model.safetensors");
        hub.upload("a/b/model.safetensors.index.json", &index);
        hub.upload(&format!("a/b/{shard}"), &weights());
        let snapshot = hub.open("a/b").unwrap();
        let files = snapshot.listing().weight_files(HfPart::Model);
        assert_eq!(files.is_ok_and(|files| snapshot.download(&files).is_ok()), is_safe);
        assert_eq!(snapshot.dir().join(shard).exists(), is_safe);
    }
}

#[test]
fn a_failure_has_the_host_the_status_and_the_servers_reason() {
    let mut hub = TestHub::start();
    let error = |hub: &TestHub, name| hub.download(name).unwrap_err().to_string();
    let endpoint = hub.server.endpoint.clone();
    for (name, expected) in [
        ("a/gated", "401 Unauthorized: Access is restricted"),
        ("a/missing", "401 Unauthorized: Repository not found"),
        ("a/b@v9", "404 Not Found: RevisionNotFound"),
    ] {
        let error = error(&hub, name);
        assert!(error.contains(&format!("{endpoint} answers {expected};")), "{error}");
    }
    hub.server.state().failures = vec![("", "403 No\r\nx-error-message: é\t\u{9b}2J\u{202e}!")];
    assert!(error(&hub, "a/b").contains("403 Forbidden: é  2J !;"));
    hub.server.state().failures = vec![("GET /storage", "403 No")];
    let blocked = error(&hub, "a/b");
    assert!(blocked.contains("answers 403") && !blocked.contains(&endpoint), "{blocked}");
    hub.remove("a/b/model.safetensors");
    assert!(error(&hub, "a/b").contains("has no model.safetensors"));
    hub.environment.endpoint = "http://user:password@127.0.0.1:1/hub".parse().unwrap();
    assert!(error(&hub, "a/c").contains("the connection to http://127.0.0.1:1 failed"));
    hub.environment.offline = Some("HF_HUB_OFFLINE");
    assert!(error(&hub, "a/c").contains("HF_HUB_OFFLINE"));
}

#[test]
fn the_cache_serves_after_any_refusal() {
    let hub = TestHub::start();
    hub.upload("datasets/a/b/train.parquet", b"rows");
    hub.download("a/b").unwrap();
    hub.download_dataset("a/b").unwrap();
    for refusal in ["401 Expired", "403 No", "404 No\r\nx-error-code: RepoNotFound", "200 Sign in"]
    {
        hub.server.state().failures = vec![("", refusal); 100];
        assert_eq!(hub.download("a/b").unwrap(), weights(), "{refusal}");
        assert_eq!(hub.download_dataset("a/b").unwrap(), "rows", "{refusal}");
    }
    fs::remove_dir_all(hub.environment.cache.join("models--a--b/listings")).unwrap();
    hub.server.state().failures = vec![("", "401 Expired"); 100];
    assert_eq!(hub.download(&format!("a/b@{COMMIT}")).unwrap(), weights());
}

#[test]
fn a_cache_may_do_without_symbolic_links() {
    let mut hub = TestHub::start();
    hub.environment.uses_symlinks = false;
    assert_eq!(hub.download("a/b").unwrap(), weights());
    assert!(!hub.open("a/b").unwrap().dir().join("model.safetensors").is_symlink());
}

#[test]
fn a_mirror_that_lacks_a_file_for_a_while_does_not_spoil_the_cache() {
    let hub = TestHub::start();
    hub.server.state().is_mirror = true;
    hub.remove("a/b/model.safetensors");
    assert!(hub.download("a/b").is_err());
    hub.upload("a/b/model.safetensors", &weights());
    assert_eq!(hub.download("a/b").unwrap(), weights());
}

#[test]
fn a_pinned_commit_is_never_replaced() {
    let hub = TestHub::start();
    hub.server.state().ignores_revisions = true;
    let error = hub.download(&format!("a/b@{}", "a".repeat(40))).unwrap_err();
    assert!(error.to_string().contains("another commit"), "{error}");
}

#[test]
fn a_cached_model_needs_no_network() {
    let mut hub = TestHub::start();
    hub.download("a/b").unwrap();
    let before = hub.requests("").len();
    hub.environment.offline = Some("HF_HUB_OFFLINE");
    assert_eq!(hub.download("a/b").unwrap(), weights());
    assert_eq!(hub.requests("").len(), before);
    hub.environment.offline = None;
    hub.environment.endpoint = "http://127.0.0.1:1".parse().unwrap();
    assert_eq!(hub.download("a/b").unwrap(), weights());
}

#[test]
fn a_cache_that_python_has_filled_needs_neither_a_network_nor_write_access() {
    let mut hub = TestHub::start();
    hub.download("a/b").unwrap();
    fs::remove_dir_all(hub.environment.cache.join("models--a--b/listings")).unwrap();
    hub.upload("a/b/README.md", b"which Python does not download");
    hub.forbid_writing();
    assert_eq!(hub.download("a/b").unwrap(), weights());
    hub.environment.offline = Some("HF_HUB_OFFLINE");
    assert_eq!(hub.download("a/b").unwrap(), weights());
}

#[test]
fn a_read_only_cache_that_lacks_a_file_names_the_variable_to_set() {
    let hub = TestHub::start();
    hub.open("a/b").unwrap();
    hub.forbid_writing();
    assert!(hub.download("a/b").unwrap_err().to_string().contains("HF_HOME"));
}

#[test]
fn every_kind_of_request_is_repeated_while_the_server_is_busy() {
    let hub = TestHub::start();
    hub.upload("datasets/a/b/train.parquet", b"rows");
    hub.server.state().failures = vec![
        ("/revision/main", "429 Slow down\r\nratelimit: \"api\";r=0;t=2"),
        ("/tree/", "503 Busy\r\nretry-after: 1"),
        ("HEAD", ""),
        ("GET /storage", "502 Bad gateway"),
    ];
    let started = Instant::now();
    assert_eq!(hub.download_dataset("a/b").unwrap(), "rows");
    assert!(hub.server.state().failures.is_empty());
    assert!(started.elapsed() >= Duration::from_secs(2 + 1 + 1 + 1));
}

#[test]
fn waiting_for_a_busy_server_is_bounded_and_then_the_cache_serves() {
    let hub = TestHub::start();
    hub.server.state().failures = vec![("", "429 Slow down\r\nretry-after: 1"); 7];
    assert!(hub.download("a/b").unwrap_err().to_string().contains("answers 429"));
    hub.download("a/b").unwrap();
    hub.server.state().failures = vec![("", "503 Down for today\r\nretry-after: 86400")];
    assert_eq!(hub.download("a/b").unwrap(), weights());
}

#[test]
fn a_dataset_is_listed_over_pages_and_then_needs_only_its_cache() {
    let mut hub = TestHub::start();
    for index in 0..10 {
        hub.upload(&format!("datasets/a/b/data/part #{index}?.txt"), index.to_string().as_bytes());
    }
    assert_eq!(hub.download_dataset("a/b").unwrap(), "0123456789");
    assert_eq!(hub.requests("/tree/").len(), 3);
    hub.forbid_writing();
    let before = hub.requests("").len();
    assert_eq!(hub.download_dataset(&format!("a/b@{COMMIT}")).unwrap(), "0123456789");
    assert_eq!(hub.requests("").len(), before);
    hub.environment.endpoint = "http://127.0.0.1:1".parse().unwrap();
    assert_eq!(hub.download_dataset("a/b").unwrap(), "0123456789");
}

#[test]
fn a_recipe_finds_the_files_of_its_release_but_none_that_its_author_picks() {
    let hub = TestHub::start();
    for file in ["train/a.json", "train/b.json", "train_sample.json", "heldout.json", "test/a.json"]
    {
        hub.upload(&format!("datasets/a/b/{file}"), b"rows");
    }
    let dataset = HubDataset::open_in(hub.environment.clone(), &HubName::parse("a/b").unwrap());
    let dataset = dataset.unwrap();
    let current = "train/a.json train/b.json";
    let earlier = "train/a.json train/b.json train_sample.json";
    for (split, recorded, expected) in [
        ("train", "train/a.json", current),
        ("train", earlier, earlier),
        ("validation", "heldout.json", "heldout.json"),
        ("train", "train/a.json train_sample.json", current),
        ("train", "test/a.json", current),
    ] {
        let source = neuroshard_data::HubSource {
            repository: "a/b".into(),
            commit: COMMIT.into(),
            subset: "default".into(),
            split: split.into(),
            files: neuroshard_data::HubFiles::new(&Vec::from_iter(
                recorded.split(' ').map(str::to_owned),
            )),
        };
        let files = dataset.recorded_split(&source, &[]).unwrap().files;
        assert_eq!(Vec::from_iter(files.into_iter().map(|file| file.path)).join(" "), expected);
    }
}
