//! The table of the datasets that a run trains on.

use std::collections::BTreeSet;

use neuroshard_base::units::format_si;
use neuroshard_data::Manifest;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::History;
use neuroshard_node::NodeStatus;
use neuroshard_page::Table;
use neuroshard_protocol::DataSource;

use super::content::NOT_STATED;

/// One row for each dataset of the mixture `sources`, or for that of the genesis file if there is
/// no mixture. It quotes what their creators have stated, and never the names of their files.
pub(super) fn dataset_table(
    genesis: &Genesis,
    history: &History,
    status: &NodeStatus,
    sources: &[DataSource],
) -> Table {
    let total: f64 = sources.iter().map(|source| f64::from(source.weight)).sum();
    let mut rows = Vec::new();
    for source in sources {
        let member = status.members.iter().find(|member| member.seat == source.contributor);
        let name = match member {
            _ if Some(source.bundle) == genesis.federation.data_bundle => FIRST.to_owned(),
            Some(member) => format!("Contributed by {}", member.name),
            None => "Contributed by a former member".to_owned(),
        };
        let manifest = Manifest::load(&history.bundle_dir(source.bundle)).ok();
        rows.push(row(name, f64::from(source.weight) / total, manifest.as_ref()));
    }
    if sources.is_empty() {
        let bundle = genesis.federation.data_bundle.map(|id| history.bundle_dir(id));
        let manifest =
            bundle.iter().chain(&genesis.data.dir).find_map(|it| Manifest::load(it).ok());
        rows.push(row(FIRST.to_owned(), 1.0, manifest.as_ref()));
    }
    Table {
        head: ["Dataset", "Share", "Tokens", "Source", "License"].map(String::from).into(),
        rows,
    }
}

fn row(name: String, share: f64, manifest: Option<&Manifest>) -> Vec<String> {
    let share = format!("{:.0}%", 100.0 * share);
    let Some(manifest) = manifest else {
        return vec![name, share, UNKNOWN.into(), UNKNOWN.into(), UNKNOWN.into()];
    };
    let stated = || manifest.recipe.attributions.iter();
    let covered = stated().map(|it| it.files).fold(0, u64::saturating_add);
    let gap = (covered < manifest.recipe.inputs.files.into()).then_some("");
    let sources = list(stated().map(|it| it.source.as_str()).chain(gap));
    let licenses = list(stated().map(|it| it.licence.as_str()).chain(gap));
    vec![name, share, format_si(manifest.tokens as f64, ""), sources, licenses]
}

/// The distinct statements about the inputs of a dataset, of which it can have thousands.
fn list<'a>(statements: impl Iterator<Item = &'a str>) -> String {
    let mut distinct: BTreeSet<_> = statements.map(str::trim).collect();
    let has_gaps = distinct.remove("");
    let mut parts: Vec<_> = distinct.iter().take(MAX_LISTED).map(|it| it.to_string()).collect();
    if distinct.len() > MAX_LISTED {
        parts.push(format!("{} more", distinct.len() - MAX_LISTED));
    }
    if parts.is_empty() {
        return NOT_STATED.to_owned();
    }
    if has_gaps {
        parts.push(format!("{NOT_STATED} for the rest"));
    }
    parts.join("; ")
}

const FIRST: &str = "The founders' dataset";
/// For a dataset that this node has not downloaded yet.
pub(super) const UNKNOWN: &str = "unknown";
const MAX_LISTED: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_license_is_not_claimed_for_inputs_that_have_none() {
        assert_eq!(list(["", " "].into_iter()), "not stated");
        assert_eq!(list(["MIT", "MIT"].into_iter()), "MIT");
        assert_eq!(list(["MIT", ""].into_iter()), "MIT; not stated for the rest");
        assert_eq!(list("a b c d e f".split(' ')), "a; b; c; d; 2 more");
    }
}
