//! A copy is no more readable than its source.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use crate::process::{Ran, shell};

/// A directory that everybody can read, with `text.txt` and `other.txt`.
struct Site(tempfile::TempDir);

impl Site {
    fn new() -> Self {
        // TMPDIR may be private.
        let site = Self(tempfile::tempdir_in("/tmp").unwrap());
        site.set_mode(".", 0o755);
        for (name, step) in [("text.txt", 7), ("other.txt", 11)] {
            let words = (0..6000).map(|index| format!("w{} ", index * index / step % 97));
            fs::write(site.0.path().join(name), String::from_iter(words)).unwrap();
            site.set_mode(name, 0o644);
        }
        site
    }

    /// Runs a script with the usual umask. `n` is the program, and `train` takes a few tiny steps.
    #[track_caller]
    fn run(&self, script: &str) -> Ran {
        let start = r#"set -e; cd "$1"; umask 022; n() { "$PROGRAM" "$@"; }
            train() { n train --steps 2 --set device.threads=1 "$@"; }"#;
        shell(&format!("{start}; {script}"), &[self.0.path().to_str().unwrap()]).ok()
    }

    fn set_mode(&self, name: &str, mode: u32) {
        fs::set_permissions(self.0.path().join(name), Permissions::from_mode(mode)).unwrap();
    }

    fn mode(&self, name: impl AsRef<Path>) -> u32 {
        fs::metadata(self.0.path().join(name)).unwrap().mode() & 0o777
    }
}

const TINY: &str = "--set model.layers=1 --set model.width=16 --set model.heads=2 --set \
    model.kv_heads=1 --set model.ffn=16 --set model.vocab=264 --set train.seq_len=8 --set \
    train.batch_sequences=2 --set train.eval_sequences=2";

#[test]
fn a_dataset_follows_its_strictest_input_also_when_it_is_reused() {
    let site = Site::new();
    site.run("mkdir -m 750 group; cp other.txt group; n prepare text.txt --out open");
    site.run("n prepare text.txt group --out mixed; chmod 600 open/tokenizer.json");
    site.run("n prepare text.txt --tokenizer open --out learned");
    assert_eq!(["open", "mixed", "learned"].map(|name| site.mode(name)), [0o755, 0o750, 0o700]);

    let cached = site.run(&format!("train text.txt --out a {TINY} >&2; ls -d .datasets/*")).stdout;
    assert_eq!([cached.trim(), "a"].map(|name| site.mode(name)), [0o755; 2]);
    site.set_mode("text.txt", 0o600);
    site.run(&format!("train text.txt --out b {TINY}"));
    assert_eq!([cached.trim(), "b"].map(|name| site.mode(name)), [0o700; 2]);
}

#[test]
fn a_run_follows_its_dataset_and_its_parent_but_an_export_the_umask() {
    let site = Site::new();
    site.run("n prepare text.txt --out data --vocab-size 264");
    site.run(&format!("train data --out open {TINY}; n export open hf; chmod 750 data"));
    site.run(&format!("train data --out group {TINY}; chmod 755 data; chmod 600 hf/*tensors"));
    site.run("train data --out of-run --from group; train data --out of-model --from hf");
    site.run("n export of-model published");
    let names = ["open", "group", "of-run", "of-model", "published"];
    assert_eq!(names.map(|name| site.mode(name)), [0o755, 0o750, 0o750, 0o700, 0o755]);

    site.run("chmod 700 data; n train --resume open");
    assert_eq!(site.mode("open"), 0o700);
}

#[test]
fn a_private_run_is_closed_even_on_a_public_text() {
    let site = Site::new();
    site.run(&format!("train text.txt --out public {TINY}"));
    site.run("split -b 200 other.txt letter-; mkdir letters private; mv letter-* letters");
    site.run("train letters --out private --from public --set privacy.epsilon=8");
    assert_eq!(["public", "private"].map(|name| site.mode(name)), [0o755, 0o700]);
}

#[test]
fn a_member_stays_closed_to_a_project_that_cannot_read_its_text() {
    let site = Site::new();
    site.run("n prepare text.txt --out data --vocab-size 264; mkdir -m 2775 project");
    let found = |name: &str| {
        format!("n federation create data --dir project/{name} --out {name}.toml {TINY}")
    };
    site.run(&found("open"));
    site.set_mode("data", 0o700);
    site.run(&found("closed"));
    site.run("n join closed.toml --dir project/closed --no-start");
    assert_eq!(["project/open", "project/closed"].map(|name| site.mode(name)), [0o755, 0o700]);
}
