//! A recipe of version 3 gives the root that the release 831b7421 gave it.

use std::fs;
use std::path::Path;

use neuroshard_data::{InputList, Manifest, Preparation};

#[test]
fn stored_recipes_keep_their_roots() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden");
    let tokenizer = golden.join("chat/tokenizer.json");
    let mut checked = 0;
    for entry in fs::read_dir(golden.join("recipes")).unwrap() {
        let dir = entry.unwrap().path();
        let stored = Manifest::load(&dir).unwrap();
        let list = InputList::load(&dir, &stored.recipe).unwrap();
        let files = [dir.join("in")];
        let again = Preparation::from_recipe(
            &stored.recipe,
            &list,
            &files,
            Some(&tokenizer),
            None,
            &|_| {},
        );
        let out = tempfile::tempdir().unwrap();
        let out = out.path().join("dataset");
        let written = again.and_then(|again| again.write(&out, &|_| {}));
        assert_eq!(written.unwrap().root, stored.root, "{}", dir.display());
        assert_eq!(Manifest::load(&out).unwrap().version, 3);
        checked += 1;
    }
    assert_eq!(checked, 6);
}
