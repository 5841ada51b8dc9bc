//! `neuroshard status --out`: saves a page as HTML or as an SVG picture, or the results as CSV.

use std::path::{Path, PathBuf};

use neuroshard_base::files::StagedFile;
use neuroshard_base::shell::quote;
use neuroshard_page::Page;
use neuroshard_view::report;
use neuroshard_view::report::ResultsTable;
use serde_json::json;

use crate::cli::next::next_commands;
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure, federation};
use crate::job::PathKind;

pub fn write(
    dirs: &[PathBuf],
    file: &Path,
    is_json: bool,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    for dir in dirs {
        let kind = PathKind::detect(dir)?;
        // The runs of a sweep may be deeper than a directory is listed.
        let containers = [PathKind::Runs, PathKind::Demo, PathKind::Directory];
        if kind != PathKind::Run && kind != PathKind::Member && !containers.contains(&kind) {
            let problem = "but --out plots only runs and members";
            return Err(kind.refuse(dir, problem));
        }
    }
    let name = file.display();
    let render: Option<fn(&Page) -> String> = match file.extension().and_then(|it| it.to_str()) {
        _ if file.is_dir() => {
            let example = quote(file.join("report.html"));
            return Err(
                format!("--out: {name} is a directory; name a file, such as {example}").into()
            );
        }
        Some("html") => Some(Page::render),
        Some("svg") => Some(Page::render_svg),
        Some("csv") => None,
        _ => return Err(format!("--out: {name} must end in .html, .svg or .csv").into()),
    };
    let member_page = match dirs {
        [dir] if render.is_some() => federation::status::page(dir, PathKind::detect(dir)?)?,
        _ => None,
    };
    let is_own = if render.is_some() { is_page } else { ResultsTable::is_csv };
    let staged = StagedFile::replacing(file, is_own)?;
    // A member's node may not have logged a round yet.
    let runs = if member_page.is_some() { Vec::new() } else { report::read_runs(dirs)? };
    let text = match render {
        Some(render) => render(&member_page.unwrap_or_else(|| report::page(&runs, &title(dirs)))),
        None => ResultsTable::from_runs(&runs).to_csv(),
    };
    staged.write(text.as_bytes())?;
    let findings = report::problems(&runs);
    if is_json {
        out.json(&json!({ "kind": "report", "path": name.to_string(), "warnings": findings }))?;
        return Ok(CommandStatus::Done);
    }
    out.line(format_args!("report       {name} ({} kB)", text.len().div_ceil(1000)))?;
    for what in findings.iter().take(MAX_FINDINGS) {
        out.line(format_args!("warning      {what}"))?;
    }
    next_commands(out, &[("open it", format!("xdg-open {}", quote(file)))])?;
    Ok(CommandStatus::Done)
}

/// Whether a file begins as this program's pages and pictures do.
fn is_page(start: &[u8]) -> bool {
    let html = "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\n\
                <meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none';";
    let svg = "<svg xmlns=\"http://www.w3.org/2000/svg\" class=\"figure\" role=\"img\" ";
    [html, svg].iter().any(|head| start.starts_with(head.as_bytes()))
}

/// The name of the directory, if there is only one.
fn title(dirs: &[PathBuf]) -> String {
    let dir = if let [dir] = dirs { std::path::absolute(dir).ok() } else { None };
    let name = dir.as_deref().and_then(Path::file_name);
    name.map_or("NeuroShard runs".into(), |name| name.to_string_lossy().into_owned())
}

/// The number of findings to print. The HTML page lists all of them.
const MAX_FINDINGS: usize = 10;
