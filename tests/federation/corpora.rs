//! Corpora through the public API: founding with several, offers, and federations without names.

use std::fs;
use std::path::{Path, PathBuf};

use neuroshard::job::federation::{
    Archiving, Changes, CorpusLabels, Founder, Node, NodeDir, OfferConfig, Visibility, VoteOutcome,
};
use neuroshard::job::{Error, StopSignal};
use neuroshard_diloco::genesis::Genesis;

use crate::library::{Founders, node_config, propose, start, vote, wait_until};

/// Writes a text of these words to the file `name`.
fn text(founders: &Founders, name: &str, words: [&str; 3]) -> PathBuf {
    let path = founders.path(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    let text: String = (0..9000).map(|i: usize| words[(i * i / 7 + i / 1000) % 3]).collect();
    fs::write(&path, text).unwrap();
    path
}

fn weighted(path: &Path, weight: &str) -> PathBuf {
    format!("{}={weight}", path.display()).into()
}

/// Founds a federation on `data`, in which only m0 and m1 vote, and starts its three nodes.
fn found(founders: &mut Founders, data: Vec<PathBuf>, edit: fn(&mut Genesis)) -> Vec<Node> {
    let file = founders.path("genesis.toml");
    let dir = founders.dirs[0].clone();
    founders.config.founder = Some(Founder { dir, name: None, addresses: Vec::new(), model: None });
    founders.config.data = data;
    founders.config.archiving = Some(Archiving::Off);
    founders.config.members[2].votes = 0;
    founders.config.create(&file, |_| ()).unwrap();
    let mut genesis = Genesis::parse(&fs::read_to_string(&file).unwrap()).unwrap();
    edit(&mut genesis);
    for path in [&file, &founders.dirs[0].path().join("genesis.toml")] {
        fs::write(path, genesis.to_toml()).unwrap();
    }
    founders.dirs.iter().map(|dir| start(node_config(dir).genesis(&file)).unwrap()).collect()
}

/// The owner, the name and the weight of each corpus.
fn listed(dir: &NodeDir) -> Vec<String> {
    let corpora = dir.agenda().unwrap().corpora.into_iter();
    corpora.map(|it| format!("{}/{}={}", it.owner_name, it.entry.name, it.entry.weight)).collect()
}

/// Both voters back the proposal, and all nodes learn the outcome.
#[track_caller]
fn accept(founders: &Founders, id: &str) {
    for voter in &founders.dirs[..2] {
        wait_until("it is proposed", || {
            voter.agenda().unwrap().proposals.iter().any(|it| it.id == id)
        });
        vote(voter, id).unwrap();
    }
    let is_open = |dir: &NodeDir| dir.agenda().unwrap().proposals.iter().any(|it| it.id == id);
    wait_until("it is accepted", || !founders.dirs.iter().any(is_open));
    wait_until("all have it", || {
        founders.dirs.iter().all(|it| listed(it) == listed(&founders.dirs[1]))
    });
}

#[track_caller]
fn assert_fails<T>(result: Result<T, Error>, words: &str) {
    let error = result.map(drop).unwrap_err().to_string();
    assert!(error.contains(words), "no `{words}` in: {error}");
}

#[test]
fn each_lab_brings_its_corpus_and_no_proposal_undoes_another() {
    let mut founders = Founders::new(3);
    let prose = text(&founders, "prose.txt", ["aaaa ", "aaaa ", "a "]);
    let code = text(&founders, "code.txt", ["bbbb ", "bbbb ", "b "]);
    founders.config.owners = vec!["code=m1".into()];
    founders.config.labels.names = vec!["prose=prose".into(), "code=code".into()];
    founders.config.labels.licenses = vec!["prose=CC0-1.0".into()];
    let data = vec![weighted(&prose, "0.7"), weighted(&code, "0.3")];
    let _nodes = found(&mut founders, data, |_| ());
    let jena = &founders.dirs[2];
    assert_eq!(listed(jena), ["m0/prose=0.7", "m1/code=0.3"]);
    for corpus in jena.agenda().unwrap().corpora {
        let size = corpus.entry.size.unwrap();
        assert!(size.bytes_per_token() > 2.0, "the tokenizer has not learned {corpus:?}");
        assert_eq!(corpus.entry.visibility, Visibility::Public);
    }

    // Two texts with the same file name, and a third that includes the first.
    let first = text(&founders, "a/data.txt", ["x ", "y ", "z "]);
    let second = text(&founders, "b/data.txt", ["u ", "v ", "w "]);
    let labels = CorpusLabels { licenses: vec!["MIT".into()], ..CorpusLabels::default() };
    let data = vec![weighted(&first, "1/2"), weighted(&second, "2")];
    let config = OfferConfig { data, labels, ..OfferConfig::default() };
    let offer = || jena.offer_corpora(&config, &StopSignal::new(), |_| ()).unwrap();
    let ids = |outcomes: &[VoteOutcome]| Vec::from_iter(outcomes.iter().map(|it| it.id.clone()));
    let offers = offer();
    assert_eq!(ids(&offer()), ids(&offers), "the same call continues");
    let shown = offers[0].open.clone().unwrap().corpus.unwrap();
    assert_eq!(
        (shown.entry.size.unwrap().text_bytes, shown.entry.license),
        (18_000, Some("MIT".into()))
    );
    assert!(shown.relative_tokens.unwrap() > 2.0);
    text(&founders, "a/more.txt", ["p ", "q ", "r "]);
    let overlapping = Changes { data: Some(founders.path("a")), ..Changes::default() };
    wait_until("the offers have arrived", || {
        founders.dirs[0].agenda().unwrap().proposals.len() == 2
    });
    vote(&founders.dirs[0], &offers[0].id).unwrap();
    assert!(matches!(propose(&founders.dirs[0], overlapping), Err(Error::Data(_))));

    for outcome in offers.iter().rev() {
        accept(&founders, &outcome.id);
    }
    assert_eq!(listed(jena)[2..], ["m2/text-2=2", "m2/text=0.5"]);
    assert_eq!(offer(), []);

    let change = |corpus: &str| Changes { corpus: Some(corpus.into()), ..Changes::default() };
    assert_fails(propose(jena, change("prose=0")), "has no votes");
    assert_fails(propose(jena, change("m0/text=1")), "no public corpus");
    assert_fails(propose(jena, change("text=-1")), "the weight of a corpus");
    let labels = CorpusLabels { names: vec!["prose".into()], ..CorpusLabels::default() };
    assert_fails(
        propose(&founders.dirs[0], Changes { labels: labels.clone(), ..change("text") }),
        "only the owner",
    );
    let renamed = propose(jena, Changes { labels, ..change("text") }).unwrap();
    let changes = renamed.open.unwrap().changes.join("\n");
    assert!(changes.contains("despite its name, it does not come from m0"), "{changes}");
    accept(&founders, &renamed.id);
    assert_fails(propose(jena, change("prose=0")), "several members");
    accept(&founders, &propose(jena, change("m2/prose=0")).unwrap().id);
    assert_eq!(listed(jena), ["m0/prose=0.7", "m1/code=0.3", "m2/text-2=2"]);
}

#[test]
fn a_federation_without_names_goes_on_proposing_whole_mixtures() {
    let mut founders = Founders::new(3);
    let prose = text(&founders, "prose.txt", ["a ", "b ", "c "]);
    let _nodes = found(&mut founders, vec![prose], |genesis| genesis.corpora.clear());
    let [code, plays] = [("code.txt", "x "), ("plays.txt", "y ")]
        .map(|(name, word)| text(&founders, name, [word, "u ", "v "]));
    let data = |path: PathBuf| Changes { data: Some(path), ..Changes::default() };
    let [bern, oslo, jena] = &founders.dirs[..] else { unreachable!() };
    assert_fails(propose(jena, data(code.clone())), "has no votes");
    assert_fails(propose(oslo, data(weighted(&code, "0.5"))), "no [[corpora]]");
    let older = propose(bern, data(weighted(&plays, "3"))).unwrap();
    let newer = propose(oslo, data(weighted(&code, "3"))).unwrap();
    assert!(newer.open.unwrap().changes[1].starts_with("3/4 of the data"));
    wait_until("it has arrived", || bern.agenda().unwrap().proposals.len() == 2);
    assert!(vote(bern, &newer.id).unwrap().is_accepted());
    wait_until("it is accepted", || listed(oslo).len() == 2);
    assert!(listed(oslo)[1].starts_with("m1/dataset-"));
    let ballot = oslo.draft_vote(&older.id, &StopSignal::new(), |_| ()).unwrap();
    assert_eq!(ballot.risks, ["removes a dataset or changes its weight or contributor"]);
}
