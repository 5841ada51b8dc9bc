//! The book is complete, links and paths to its pages resolve, and facts copied from the code are
//! still true. docs/tools/check_links.py checks the links of the built HTML.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Component, Path, PathBuf};

/// The folders of docs/ that hold the user's book.
const PARTS: [&str; 6] = ["start", "train", "federate", "understand", "evidence", "reference"];
/// To stay below these, leave out what the code or another page says. Do not compress sentences.
const MAX_BOOK_WORDS: usize = 50_000;
const MAX_INTERNALS_WORDS: usize = 86_000;

const GPU_TABLES: [&str; 2] = ["<!-- gpu_records.py writes", "<!-- to here"];
const INTERNALS: &str = "docs/internals";
const SUMMARY: &str = "docs/SUMMARY.md";

/// The folders with code, scripts and documentation. The root may also hold runs and datasets.
const SOURCE_DIRS: [&str; 12] = [
    ".github", "benches", "crates", "deploy", "docs", "examples", "kernels", "scripts", "slurm",
    "src", "tests", "xtask",
];

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    entries.map(|entry| normalize(&entry.unwrap().path()))
}

/// The files in the root and under [`SOURCE_DIRS`], except for build output and fuzzing corpora.
fn files() -> Vec<PathBuf> {
    let is_source = |path: &PathBuf| path.is_file() || SOURCE_DIRS.iter().any(|d| path == *d);
    let mut pending: Vec<_> = entries(Path::new(".")).filter(is_source).collect();
    let mut found = Vec::new();
    while let Some(path) = pending.pop() {
        if path.is_file() {
            found.push(path);
        } else if !path.ends_with("target") && !path.ends_with("corpus") {
            pending.extend(entries(&path));
        }
    }
    found.sort();
    found
}

fn is_markdown(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "md")
}

fn markdown_files() -> Vec<PathBuf> {
    files().into_iter().filter(|path| is_markdown(path)).collect()
}

/// The Markdown files under docs/, except for the tables of contents.
fn pages() -> Vec<PathBuf> {
    let mut pages = markdown_files();
    pages
        .retain(|path| path.starts_with("docs") && !path.ends_with("README.md") && path != SUMMARY);
    assert!(pages.len() > 30, "found only {} pages", pages.len());
    pages
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The path without `.` and `..`.
fn normalize(path: &Path) -> PathBuf {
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

/// The lines of a page that are not in a code block.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    let mut is_code = false;
    text.lines().filter(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    })
}

/// The anchor that both GitHub and mdBook derive from a heading.
fn slug(heading: &str) -> String {
    let heading = heading.trim_start_matches('#').trim().to_lowercase();
    let kept = heading.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect()
}

fn title(page: &Path) -> String {
    let text = read(page);
    let title = text.lines().next().and_then(|line| line.strip_prefix("# "));
    title.unwrap_or_else(|| panic!("{} does not begin with a title", page.display())).to_owned()
}

/// A file of the project, and a heading in it unless `anchor` is empty.
struct Link {
    file: PathBuf,
    anchor: String,
}

impl Link {
    /// Why the link is broken, if it is.
    fn problem(&self) -> Option<String> {
        if !self.file.exists() {
            return Some(format!("there is no {}", self.file.display()));
        }
        if self.anchor.is_empty() {
            return None;
        }
        let text = read(&self.file);
        let is_found = prose(&text).any(|line| line.starts_with('#') && slug(line) == self.anchor);
        (!is_found).then(|| format!("{} has no #{}", self.file.display(), self.anchor))
    }
}

/// The local links of a Markdown file.
fn links(page: &Path) -> Vec<Link> {
    let text = read(page);
    let targets = prose(&text).flat_map(|line| line.split("](").skip(1));
    let targets = targets.filter_map(|rest| rest.split_once(')').map(|(target, _)| target));
    let resolve = |target: &str| {
        let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
        let file = match file {
            "" => page.to_owned(),
            file => normalize(&page.parent().unwrap().join(file)),
        };
        Link { file, anchor: anchor.to_owned() }
    };
    targets.filter(|target| !target.contains("://")).map(resolve).collect()
}

/// The Markdown files under docs/ that a file names by their path from the root.
fn mentioned_pages(file: &Path) -> Vec<Link> {
    let bytes = fs::read(file).unwrap();
    let text = String::from_utf8_lossy(&bytes);
    let mut found = Vec::new();
    for word in text.split(|c: char| !c.is_alphanumeric() && !"/.#-_".contains(c)) {
        // What follows the colon of a URL begins with two slashes.
        let Some(start) = word.find("docs/").filter(|_| !word.starts_with("//")) else { continue };
        let mention = word[start..].trim_end_matches('.');
        let (path, anchor) = mention.split_once('#').unwrap_or((mention, ""));
        if is_markdown(Path::new(path)) {
            found.push(Link { file: path.into(), anchor: anchor.to_owned() });
        }
    }
    found
}

/// Checks the links that `find` extracts from `files`, of which there must be at least `minimum`.
fn assert_resolve(files: &[PathBuf], find: fn(&Path) -> Vec<Link>, minimum: usize) {
    let mut checked = 0;
    let mut broken = Vec::new();
    for file in files {
        for link in find(file) {
            checked += 1;
            if let Some(problem) = link.problem() {
                broken.push(format!("{}: {problem}", file.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
    assert!(checked >= minimum, "found only {checked} links");
}

#[test]
fn markdown_links_resolve() {
    assert_resolve(&markdown_files(), links, 400);
}

/// Comments, error messages, `--help` and scripts refer the reader to pages and their sections.
#[test]
fn pages_named_in_source_files_exist() {
    assert_resolve(&files(), mentioned_pages, 200);
}

#[test]
fn pages_are_filed_by_reader_and_named_after_their_titles() {
    for page in pages() {
        let name = format!("{}.md", slug(&title(&page)));
        let is_filed = page == Path::new(INTERNALS).join(&name)
            || PARTS.iter().any(|part| page == Path::new("docs").join(part).join(&name));
        assert!(is_filed, "{} should be {name}, in {INTERNALS} or {PARTS:?}", page.display());
    }
}

/// mdBook renders only the pages in the summary.
#[test]
fn the_table_of_contents_lists_every_page_by_its_title() {
    let text = read(Path::new(SUMMARY));
    for page in pages() {
        let link = format!("[{}]({})", title(&page), page.strip_prefix("docs").unwrap().display());
        assert!(text.contains(&link), "{SUMMARY} lacks {link}");
    }
}

#[test]
fn the_docs_stay_short() {
    let (internals, book): (Vec<_>, Vec<_>) =
        pages().into_iter().partition(|page| page.starts_with(INTERNALS));
    // A comment supplies the inputs of a test, and no reader sees it.
    let words = |page: &PathBuf| -> usize {
        let mut text = read(page);
        // Whoever adds the record of a GPU need not shorten the book for its tables.
        if let [Some(start), Some(end)] = GPU_TABLES.map(|mark| text.find(mark)) {
            text.replace_range(start..end, "");
        }
        let visible = text.lines().filter(|line| !line.starts_with("<!--"));
        visible.flat_map(str::split_whitespace).count()
    };
    let [internals, book] = [internals, book].map(|pages| pages.iter().map(words).sum::<usize>());
    assert!(book <= MAX_BOOK_WORDS, "the book has {book} words");
    assert!(internals <= MAX_INTERNALS_WORDS, "the internals have {internals} words");
}

#[test]
fn every_markdown_file_is_reachable_from_the_readme() {
    let mut reached = BTreeSet::new();
    let mut pending = vec![PathBuf::from("README.md")];
    while let Some(page) = pending.pop() {
        if is_markdown(&page) && reached.insert(page.clone()) {
            pending.extend(links(&page).into_iter().map(|link| link.file));
        }
    }
    let mut unreachable = markdown_files();
    unreachable.retain(|file| !reached.contains(file));
    assert_eq!(unreachable, [Path::new(SUMMARY)]);
}

/// A second implementation would connect with the documented version.
#[test]
fn the_documented_network_version_matches_the_code() {
    let code = read(Path::new("crates/node/src/p2p/endpoint.rs"));
    let version = code.split("const VERSION: u32 = ").nth(1).and_then(|rest| rest.split_once(';'));
    let version = version.expect("the constant has another name").0;
    let page = read(Path::new("docs/internals/network.md"));
    assert!(page.contains(&format!("version {version}.")), "the page has another version");
    for protocol in ["messages", "blobs", "requests"] {
        let name = format!("`neuroshard/{protocol}/{version}/GENESIS`");
        assert!(page.contains(&name), "the page does not have {name}");
    }
}

#[test]
fn the_backup_guide_has_the_lasting_state_of_each_directory() {
    use neuroshard::job::DirectoryKind::{Member, Pool, Run, Volunteer};
    let guide = fs::read_to_string("docs/start/back-up.md").unwrap();
    let kinds = [("run", Run), ("pool", Pool), ("member", Member), ("volunteer", Volunteer)];
    for (title, kind) in kinds {
        let section = guide.split("\n## A ").find(|text| text.starts_with(title)).unwrap();
        let mut documented = BTreeSet::new();
        for row in section.lines().filter(|line| line.starts_with("| `")) {
            let paths = row.split('|').nth(1).unwrap().split('`').skip(1).step_by(2);
            documented.extend(paths.map(|path| (path, row.ends_with("| yes |"))));
        }
        let listed = kind.lasting().iter().map(|it| (it.path, kind == Member && it.is_inherited()));
        assert_eq!(documented, BTreeSet::from_iter(listed), "{title}");
    }
}
