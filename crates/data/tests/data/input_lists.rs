//! A dataset names no file, lists its inputs once, and is identified by what it has stored.

use std::fs;
use std::path::{Path, PathBuf};

use neuroshard_data::{
    Corpus, DatasetIdentity, InputList, InputLists, Manifest, Options, Preparation, Recipe, Report,
    prepare,
};
use serde_json::{Value, json};
use tempfile::TempDir;

fn write_notes(dir: &Path, count: usize) -> PathBuf {
    let notes = dir.join("notes");
    fs::create_dir_all(&notes).unwrap();
    for index in 0..count {
        // Every fourth file is a copy.
        let text = format!("note {} has a few words", index - usize::from(index % 4 == 1));
        fs::write(notes.join(format!("anna-keller-{index}.txt")), text).unwrap();
    }
    notes
}

fn options() -> Options {
    Options { vocab_size: 257, ..Options::default() }
}

#[test]
fn only_the_report_has_names_and_only_the_list_grows() {
    let sizes = [200, 800].map(|count| {
        let temp = TempDir::new().unwrap();
        let out = temp.path().join("out");
        let paths = [write_notes(temp.path(), count)];
        let manifest = prepare(&paths, &out, &options(), &|_| {}).unwrap();
        assert_eq!((&*manifest.recipe.name, manifest.recipe.inputs.files), ("notes", count as u32));
        for file in fs::read_dir(&out).unwrap().map(|entry| entry.unwrap().path()) {
            let has_name = String::from_utf8_lossy(&fs::read(&file).unwrap()).contains("keller");
            assert_eq!(has_name, file.ends_with(Report::FILE), "{file:?}");
        }
        let list = InputList::load(&out, &manifest.recipe).unwrap();
        let again = Preparation::from_recipe(&manifest.recipe, &list, &paths, None, None, &|_| {});
        let again = again.unwrap().write(&temp.path().join("again"), &|_| {}).unwrap();
        assert_eq!(again.root, manifest.root);
        fs::metadata(out.join(Manifest::FILE)).unwrap().len()
    });
    assert!(sizes[1] < sizes[0] + 50, "{sizes:?}");
}

#[test]
fn a_corpus_has_the_last_part_of_its_one_path_as_its_name() {
    let temp = TempDir::new().unwrap();
    let notes = write_notes(temp.path(), 3);
    let name = |paths: &[PathBuf]| {
        Preparation::new(paths, &options(), &|_| {}).unwrap().recipe().name.clone()
    };
    let files = [0, 2].map(|index| notes.join(format!("anna-keller-{index}.txt")));
    assert_eq!(name(&files[..1]), "anna-keller-0");
    assert_eq!(name(&files), "");
    assert_eq!(name(&[notes.join("..")]), "");
}

#[test]
fn a_recipe_keeps_the_identity_of_its_stored_json() {
    let temp = TempDir::new().unwrap();
    let paths = [write_notes(temp.path(), 3)];
    let recipe = Preparation::new(&paths, &options(), &|_| {}).unwrap().recipe().clone();
    let mut stored = json!(recipe);
    stored.sort_all_objects();
    assert_eq!(serde_json::from_value::<Recipe>(stored.clone()).unwrap().hash(), recipe.hash());
    // As a release without this option would have written it.
    stored["options"].as_object_mut().unwrap().remove("rows").unwrap();
    let earlier: Recipe = serde_json::from_value(stored.clone()).unwrap();
    assert_eq!((&*earlier, json!(earlier)), (&*recipe, stored));
    assert_ne!(earlier.hash(), recipe.hash());
}

#[test]
fn version_3_gives_the_same_tokens_without_its_names() {
    let temp = TempDir::new().unwrap();
    let path = |name: &str| temp.path().join(name);
    let paths = [write_notes(temp.path(), 200)];
    let preparation = Preparation::new(&paths, &options(), &|_| {}).unwrap();
    let old = preparation.into_version_3().write(&path("old"), &|_| {}).unwrap();
    assert_eq!((old.version, &old), (3, &Manifest::load(&path("old")).unwrap()));
    let [named, public] = [DatasetIdentity::new(&old), DatasetIdentity::new(&old).without_names()];
    let [named, text] = [named, public].map(|it| serde_json::to_string(&it).unwrap());
    assert!(named.contains("keller") && !text.contains("keller"), "{text}");

    let DatasetIdentity { recipe, root, .. } = serde_json::from_str(&text).unwrap();
    assert_eq!((&*recipe.name, root), ("notes", None));
    let mut lists = InputLists::default();
    lists.add_from(&path("old"), &old.recipe).unwrap();
    let lists = InputLists::from_bytes(lists.bytes().to_vec());
    let list = lists.parse(&recipe, "any".as_ref()).unwrap().unwrap();
    let again = Preparation::from_recipe(&recipe, &list, &paths, None, None, &|_| {}).unwrap();
    assert_eq!(again.write(&path("again"), &|_| {}).unwrap().dataset_hash(), old.dataset_hash());
}

#[test]
fn a_run_remembers_every_dataset_of_its_mixture() {
    let temp = TempDir::new().unwrap();
    let run = temp.path();
    let corpora = [200, 210].map(|count| {
        let dir = run.join(count.to_string());
        prepare(&[write_notes(&dir, count)], &dir.join("out"), &options(), &|_| {}).unwrap();
        Corpus::open(&dir.join("out")).unwrap()
    });
    DatasetIdentity::save_all(&corpora.each_ref(), run).unwrap();
    let datasets = DatasetIdentity::load_all(run).unwrap();
    assert_eq!(datasets, corpora.each_ref().map(|it| DatasetIdentity::new(it.manifest())));
    let lists = Vec::from_iter(datasets.iter().map(|it| InputList::load(run, &it.recipe).unwrap()));
    assert_eq!([lists[0].entries().len(), lists[1].entries().len()], [200, 210]);
    assert!(InputList::check_mixture(&lists).is_err());

    // A stranger's recipe may describe its list falsely.
    let mut forged: Value = json!(datasets[0].recipe);
    forged["inputs"]["chats"] = true.into();
    assert!(InputList::load(run, &serde_json::from_value(forged).unwrap()).is_err());
}
