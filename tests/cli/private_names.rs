//! An export has no name of an input and no local path, and quotes what a user wrote as text.

use std::fs;
use std::path::Path;

use neuroshard_data::{InputList, Manifest};
use neuroshard_formats::checkpoint::SavedCheckpoint;
use neuroshard_train::provenance::TrainingTexts;

use crate::lora::run;
use crate::stored_files::{TINY, with_book};

#[track_caller]
fn check_has_no_names(dir: &Path, export: &str) {
    let own = dir.file_name().unwrap().to_str().unwrap();
    for file in fs::read_dir(dir.join(export)).unwrap().map(|entry| entry.unwrap().path()) {
        let text = String::from_utf8_lossy(&fs::read(&file).unwrap()).into_owned();
        assert!(!text.contains("keller") && !text.contains(own), "{file:?}");
    }
}

#[test]
fn descendants_know_the_hashes_of_the_inputs_and_none_has_their_names() {
    let temp = with_book(2000);
    let dir = temp.path();
    let book = fs::read_to_string(dir.join("book.txt")).unwrap();
    let notes = "notes`\n#x<img>";
    fs::create_dir(dir.join(notes)).unwrap();
    fs::write(dir.join(notes).join("anna-keller.txt"), &book[..5000]).unwrap();
    fs::write(dir.join(notes).join("ben-keller.txt"), &book[5000..]).unwrap();
    fs::write(dir.join("info.toml"), "['*']\nlicence = 'MIT'\nsource = '[a](b)'").unwrap();
    let options = ["--out", "data", "--vocab-size", "264", "--inputs-info", "info.toml"];
    crate::starts::run_in(dir, &[&["prepare", notes][..], &options].concat()).ok();
    run(dir, &format!("train data --out first --steps 1 {TINY}")).ok();
    let list =
        InputList::load(&dir.join("data"), &Manifest::load(&dir.join("data")).unwrap().recipe);
    fs::remove_dir_all(dir.join("data")).unwrap();
    run(dir, "export first models/base").ok();
    run(dir, "export first gguf/a.gguf").ok();
    let card = fs::read_to_string(dir.join("models/base/README.md")).unwrap();
    assert!(card.contains("the corpus notes&#96; &#35;x&#60;img&#62; of 2 files"), "{card}");
    assert!(card.contains("2 files: license `MIT`, source &#91;a&#93;&#40;b&#41;"), "{card}");

    let short = "--steps 1 --batch 2 --seq-len 8";
    run(dir, &format!("train book.txt --from models/base --lora 2 --out second {short}")).ok();
    run(dir, "export second models/adapter --format adapter").ok();
    for export in ["models/base", "gguf", "models/adapter"] {
        check_has_no_names(dir, export);
    }
    // The adapter finds its base beside it.
    run(dir, &format!("train book.txt --from models/adapter --out third {short}")).ok();
    let saved = SavedCheckpoint::open(&dir.join("third/checkpoints/00000001")).unwrap();
    let texts = TrainingTexts::from_checkpoint(&saved).unwrap();
    let shared = texts.sharing_inputs(&list.unwrap()).unwrap();
    assert_eq!(Vec::from_iter(shared.iter().map(|it| it.inputs.len())), [2]);

    fs::write(dir.join("models/base/inputs.jsonl"), "").unwrap();
    run(dir, "verify ./models/base").exited(1);
}
