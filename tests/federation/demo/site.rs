//! Checks of a host's public site, which the tests with volunteers and with a fraud share.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::{Federation, Signal, ok};

impl Federation {
    /// The directory in which the first member publishes.
    pub(super) fn site(&self) -> PathBuf {
        self.temp.path().join("site")
    }

    /// The flag that makes a node publish there.
    pub(super) fn publish_flag(&self) -> String {
        format!("--publish={}", self.site().display())
    }

    /// Waits until the public page satisfies `is_so`, and returns it.
    #[track_caller]
    pub(super) fn wait_for_page(&self, what: &str, is_so: impl Fn(&str) -> bool) -> String {
        let read = || fs::read_to_string(self.site().join("index.html")).unwrap_or_default();
        self.wait(what, |_| is_so(&read()));
        read()
    }

    /// Downloads the final weights as a visitor would, and checks that they are the files of
    /// `export`. Returns their directory.
    #[track_caller]
    pub(super) fn check_final_weights(&self, export: &Path) -> PathBuf {
        let page = self.wait_for_page("the final weights", |page| page.contains("final weights"));
        let download = self.temp.path().join("download");
        fs::create_dir(&download).unwrap();
        let list = linked_files(&self.site(), &page, "weights/").remove(0);
        for file in linked_files(list.parent().unwrap(), &fs::read_to_string(&list).unwrap(), "") {
            fs::copy(&file, download.join(file.file_name().unwrap())).unwrap();
        }
        for entry in fs::read_dir(export).unwrap() {
            let name = entry.unwrap().file_name();
            // A site's manifest says that it is one, and later audits change the counts.
            if name == "provenance.json" || name == "README.md" {
                continue;
            }
            let [exported, published] = [export, &download].map(|dir| fs::read(dir.join(&name)));
            assert!(exported.unwrap() == published.unwrap(), "{name:?} differs");
        }
        ok(&["verify", download.to_str().unwrap()]);
        download
    }

    /// Checks that a visitor can verify the proof against `cheater`, and finds no way to join.
    #[track_caller]
    pub(super) fn check_public_proof(&self, cheater: &str) {
        let page = self.wait_for_page("the public proof", |page| page.contains("proofs/"));
        let proof = linked_files(&self.site(), &page, "proofs/").remove(0);
        assert!(ok(&["verify", proof.to_str().unwrap()]).contains(cheater));
        assert!(!page.contains("neuroshard join"), "{page}");
        // The files must not change during the scan.
        let node = self.nodes[0].as_ref().unwrap();
        node.signal(Signal::STOP);
        self.check_site(None, &[]);
        node.signal(Signal::CONT);
    }

    /// Checks that everybody can read the site, and that no file has a member's address, a local
    /// path or one of the `secrets`, except within the `join_address`. The site must not change.
    #[track_caller]
    pub(super) fn check_site(&self, join_address: Option<&str>, secrets: &[&str]) {
        let addresses = (0..self.keys.len()).map(|index| self.address(index));
        let mut forbidden: Vec<_> =
            addresses.map(|it| it.split(':').next().unwrap().into()).collect();
        let temp = self.temp.path().file_name().unwrap().to_str().unwrap();
        let local = [temp, "127.0.0.1", env!("CARGO_BIN_EXE_neuroshard")];
        forbidden.extend(local.iter().chain(secrets).map(|it| it.to_string()));
        for entry in walkdir::WalkDir::new(self.site()) {
            let entry = entry.unwrap();
            let path = entry.path();
            let mode = entry.path().symlink_metadata().unwrap().permissions().mode() & 0o777;
            // Nothing links to the drafts of a node that was interrupted.
            let is_draft = path.strip_prefix(self.site()).unwrap().to_str().unwrap().contains("/.")
                || entry.file_name() == ".draft";
            let expected = if path.is_dir() { 0o755 } else { 0o644 };
            assert!(is_draft || mode == expected, "{} has mode {mode:o}", path.display());
            let bytes = if path.is_dir() { Vec::new() } else { fs::read(path).unwrap() };
            let mut text = String::from_utf8_lossy(&bytes).into_owned();
            if let Some(address) = join_address {
                text = text.replace(address, "");
            }
            for secret in &forbidden {
                assert!(!text.contains::<&str>(secret), "{} has {secret}", path.display());
            }
        }
    }
}

/// The files under `folder` that a page of `site` links to.
fn linked_files(site: &Path, page: &str, folder: &str) -> Vec<PathBuf> {
    let targets = page.split("href=\"").skip(1).map(|rest| rest.split('"').next().unwrap());
    let targets = targets.map(|target| target.trim_start_matches("./"));
    let targets = targets.filter(|target| !target.contains([':', '#']));
    targets.filter(|target| target.starts_with(folder)).map(|target| site.join(target)).collect()
}
