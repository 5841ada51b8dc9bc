//! Links in the docs resolve, and facts copied from the code are still true.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Component, Path, PathBuf};

/// All Markdown files in the root and under docs/.
fn pages() -> Vec<PathBuf> {
    let mut found = Vec::new();
    for dir in [".", "docs", "docs/protocol", "docs/results"] {
        let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        let is_page = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "md");
        found.extend(entries.filter(is_page).map(|path| normal(&path)));
    }
    found
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The path without `.` and `..`.
fn normal(path: &Path) -> PathBuf {
    let mut parts = PathBuf::new();
    for part in path.components() {
        match part {
            Component::CurDir => {}
            Component::ParentDir => assert!(parts.pop(), "{} leaves the project", path.display()),
            part => parts.push(part),
        }
    }
    parts
}

/// The lines of a page that are not in a block of code.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    let mut is_code = false;
    text.lines().filter(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    })
}

/// The anchors of a page, as GitHub derives them from the headings.
fn anchors(text: &str) -> BTreeSet<String> {
    let headings = prose(text).filter(|line| line.starts_with('#'));
    let anchor = |line: &str| {
        let heading = line.trim_start_matches('#').trim().to_lowercase();
        let kept = heading.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
        kept.map(|c| if c == ' ' { '-' } else { c }).collect()
    };
    headings.map(anchor).collect()
}

/// The targets of a page's local links: a file and an optional anchor.
fn links(page: &Path) -> Vec<(PathBuf, String)> {
    let text = read(page);
    let targets = prose(&text).flat_map(|line| line.split("](").skip(1));
    let targets = targets.filter_map(|rest| rest.split_once(')').map(|(target, _)| target));
    let target = |target: &str| {
        let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
        let file = match file {
            "" => page.to_owned(),
            file => normal(&page.parent().unwrap().join(file)),
        };
        (file, anchor.to_owned())
    };
    targets.filter(|target| !target.contains("://")).map(target).collect()
}

#[test]
fn every_link_leads_somewhere() {
    let (mut seen, mut wrong) = (0, Vec::new());
    for page in pages() {
        for (file, anchor) in links(&page) {
            seen += 1;
            if !file.exists() {
                wrong.push(format!("{}: there is no {}", page.display(), file.display()));
            } else if !anchor.is_empty() && !anchors(&read(&file)).contains(&anchor) {
                wrong.push(format!("{}: {} has no #{anchor}", page.display(), file.display()));
            }
        }
    }
    assert!(wrong.is_empty() && seen > 200, "{seen} links; wrong:\n{}", wrong.join("\n"));
}

/// A page that no other page links to is never read.
#[test]
fn every_page_can_be_reached_from_the_readme() {
    let mut reached = BTreeSet::new();
    let mut next = vec![PathBuf::from("README.md")];
    while let Some(page) = next.pop() {
        if page.extension().is_some_and(|extension| extension == "md")
            && reached.insert(page.clone())
        {
            next.extend(links(&page).into_iter().map(|(file, _)| file));
        }
    }
    let lost: Vec<_> = pages().into_iter().filter(|page| !reached.contains(page)).collect();
    assert_eq!(lost, [Path::new("CHANGELOG.md")]);
}

/// A second implementation would connect with the documented version.
#[test]
fn the_version_of_the_network_is_that_of_the_code() {
    let code = read(Path::new("src/p2p/endpoint.rs"));
    let version = code.split("const VERSION: u32 = ").nth(1).and_then(|rest| rest.split_once(';'));
    let version = version.expect("the constant was renamed").0;
    let page = read(Path::new("docs/protocol/NETWORK.md"));
    assert!(
        page.contains(&format!("version {version}.")),
        "the page documents a different version"
    );
    for protocol in ["messages", "blobs", "requests"] {
        let name = format!("`neuroshard/{protocol}/{version}/GENESIS`");
        assert!(page.contains(&name), "the page does not have {name}");
    }
}
