//! Hands a member's lasting state on to its directory in a successor.

use std::path::Path;

use neuroshard_base::files;
use neuroshard_node::{self as node, customers};
use neuroshard_protocol::Ledger;
use neuroshard_run::job::{DirectoryKind, Error, Inheritance};

use crate::node_dir::NodeDir;

impl NodeDir {
    /// Takes the key of the node in `old`, and all else that a successor inherits. It replaces
    /// nothing, and does nothing if this directory has another key or belongs to a federation.
    pub(crate) fn inherit_from(&self, old: &NodeDir) -> Result<(), Error> {
        let has_key = files::exists(&self.path().join(node::KEY_FILE));
        if has_key && self.has_genesis() {
            return Ok(());
        }
        self.open_for_writing()?;
        node::check_directory(self.path(), None)?;
        let key = old.signing_key()?.public_key();
        if has_key && self.signing_key()?.public_key() != key {
            return Ok(());
        }
        node::access::create(self.path())?;
        // Without it, the files themselves are nearly current.
        let ledger = old.ledger().ok();
        let seller = ledger.as_ref().and_then(|it| customers::SellerAccount::find(it, &key));
        let source = Source { ledger: ledger.as_ref(), seller: seller.as_ref() };
        source.hand_on(DirectoryKind::Member, old.path(), self.path())
    }
}

/// What the old federation last agreed on.
struct Source<'a> {
    ledger: Option<&'a Ledger>,
    seller: Option<&'a customers::SellerAccount>,
}

impl Source<'_> {
    fn hand_on(&self, kind: DirectoryKind, old: &Path, new: &Path) -> Result<(), Error> {
        for entry in kind.lasting() {
            let [from, to] = [old, new].map(|dir| dir.join(entry.path));
            match entry.inheritance.filter(|_| files::exists(&from)) {
                None => {}
                Some(Inheritance::Copy) => copy(&from, &to)?,
                Some(Inheritance::Credit) => customers::inherit_credit(&from, &to, self.seller)?,
                Some(Inheritance::Checks) => node::inherit_checks(&from, &to, self.ledger)?,
                // A colleague's account may lead it. A new pool admits no machine of the old one.
                Some(Inheritance::Pool) if files::list_names(&from).is_err() => {
                    tracing::warn!("{} cannot be read, so the pool begins anew", from.display());
                }
                Some(Inheritance::Pool) => {
                    files::create_dir(&to, 0o700)?;
                    self.hand_on(DirectoryKind::Pool, &from, &to)?;
                }
            }
        }
        Ok(())
    }
}

/// Copies a small file, or a folder of such files. All of them may be secret.
fn copy(from: &Path, to: &Path) -> Result<(), Error> {
    if files::is_dir(from) {
        files::create_dir(to, 0o700)?;
        for name in files::list_names(from)? {
            copy(&from.join(&name), &to.join(&name))?;
        }
    } else if let Some(bytes) = files::read(from)?.filter(|_| !files::exists(to)) {
        files::create_dir(to.parent().unwrap_or(to), 0o700)?;
        files::replace_private(to, &bytes)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_successor_gets_what_the_list_says_and_loses_nothing_of_its_own() {
        let temp = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| NodeDir::new(temp.path().join(name)));
        let key = old.create_key().unwrap();
        let write = |dir: &NodeDir, name: &str, text: &str| {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        let read = |name: &str| fs::read_to_string(new.path().join(name)).ok();
        let limit = "trainer/epsilon-limit.json";
        let copied = ["codes/alice.code", "trainer/pool/key", "trainer/pool/access.json", limit];
        let left = ["network.toml", "trainer/privacy-rounds.json"];
        for name in copied.iter().chain(&left).chain(&["line"]) {
            write(&old, name, "old");
        }
        write(&new, "line", "new");
        write(&old, "sales/customers.json", "damaged");
        assert!(new.inherit_from(&old).is_err() && read("key").is_none());

        let book = r#"{"version":2,"seat":0,"customers":{"ada":{"paid":9,"used":1}}}"#;
        write(&old, "sales/customers.json", book);
        new.inherit_from(&old).unwrap();
        assert_eq!(new.signing_key().unwrap().public_key(), key);
        assert!(read("sales/customers.json").unwrap().contains("ada"));
        assert!(copied.iter().all(|name| read(name).unwrap() == "old"));
        assert_eq!((left.map(read), read("line").unwrap()), ([None, None], "new".into()));
    }
}
