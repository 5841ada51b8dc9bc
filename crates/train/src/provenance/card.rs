//! The model card: a manifest in words, with the Hub's metadata in YAML before it.
//!
//! The format: <https://huggingface.co/docs/hub/model-cards>.

use neuroshard_base::crypto::Hash;
use neuroshard_base::error_chain::abbreviate;
use neuroshard_data::PrivacyUnit;

use super::manifest::percent;
use super::texts::is_same;
use super::{
    DatasetIdentity, ExportFormat, ExportManifest, FederationOrigin, HeldOutLoss, ModelOrigin,
    RunOrigin, Stage, public_name,
};

/// The card of an export. `parent_card` is empty if the model came without one.
pub(super) fn render(manifest: &ExportManifest, parent_card: &str) -> String {
    let (inherited, body) = split_card(parent_card);
    let mut parts = match &manifest.origin {
        ModelOrigin::Run(run) => describe_run(run),
        ModelOrigin::Federation(federation) => describe_federation(federation),
        ModelOrigin::Private { .. } => vec![TRAINED.to_owned(), describe_private(manifest)],
        ModelOrigin::Converted { .. } => vec![CONVERTED.to_owned()],
    };
    parts.extend(manifest.heldout.as_ref().map(describe_heldout));
    parts.extend(manifest.origin.parent().map(|name| format!("Its parent model is `{name}`.")));
    let lineage = &manifest.lineage;
    if let Some(privacy) = lineage.privacy {
        parts.push(format!(
            "{} a guarantee of differential privacy with epsilon {} and delta {:e}.",
            if lineage.has_private_work {
                "For its last run alone, its author states"
            } else {
                "Its author states"
            },
            privacy.epsilon.unwrap_or(f64::INFINITY),
            privacy.delta
        ));
        parts.extend(privacy.unit.map(|unit| describe_unit(unit).to_owned()));
    }
    if lineage.has_merged_adapter && manifest.export == ExportFormat::Adapter {
        parts.push("This adapter needs a base model that includes an earlier adapter.".to_owned());
    }
    parts.extend(lineage.has_private_work.then(|| PRIVATE_WORK.to_owned()));
    parts.extend(lineage.describe_budgets());
    parts.extend(lineage.volunteer_warning());
    parts.extend(manifest.inherited_warning().map(|text| format!("**Warning.** {text}")));
    parts.extend(describe_statement(manifest));
    parts.push(describe_checks(manifest));
    // Otherwise each conversion would add a layer to the card.
    let body = match body.trim_start().strip_prefix(CONVERTED) {
        Some(rest) => {
            let cards = rest.find("\n## The card of ").map_or("", |at| &rest[at..]);
            cards.strip_prefix(PARENT_HEADING).unwrap_or(cards)
        }
        None => body,
    };
    let body = without_file_names(body);
    let heading = if body.trim().is_empty() { "" } else { PARENT_HEADING };
    format!("---\n{}---\n\n{}\n{heading}{body}", metadata(manifest, inherited), parts.join("\n\n"))
}

/// A card with nothing but the license metadata of `card`.
pub fn license_metadata(card: &[u8]) -> Vec<u8> {
    let card = String::from_utf8_lossy(card);
    let license = filter_metadata(split_card(&card).0, |key| key.starts_with("license"));
    format!("---\n{license}---\n").into_bytes()
}

fn describe_run(run: &RunOrigin) -> Vec<String> {
    let planned = |key| run.planned(key);
    let kind = match run.parent_rounds {
        Some(rounds) => format!("a federation's model after {rounds} rounds,"),
        None => "a parent model".to_owned(),
    };
    let start = match run.parent_state() {
        Some(parent) => format!("{kind} with the state hash `{}`", parent.state),
        None => "random weights".to_owned(),
    };
    let mut facts = vec![
        format!("Model: {} layers of width {}", planned("model.layers"), planned("model.width")),
        format!("Start: {start}"),
    ];
    let stages = run.stages();
    for (index, stage) in stages.iter().enumerate() {
        facts.push(describe_stage(stage, (stages.len() > 1).then_some(index + 1)));
        if stage.datasets.is_empty() {
            facts.push(format!("Dataset hash: {}", quote(stage.planned("data"))));
        }
    }
    let (datasets, amounts): (Vec<_>, Vec<_>) = read_datasets(&stages).into_iter().unzip();
    facts.extend(describe_shares(datasets.iter().map(describe_dataset).zip(amounts).collect()));
    facts.extend(describe_attributions(&datasets));
    if let Some(last) = run.log.segments.last() {
        facts.push(format!("Training loss: {:.4} at step {}", last.loss, last.step));
    }
    let machines = match planned("numerics.profile") {
        "grid" => "any CPU or supported GPU",
        "f32" => "any CPU",
        _ => "only the same kind of GPU",
    };
    facts.push(format!("Arithmetic: `{}`, which {machines} repeats", planned("numerics.profile")));
    facts.push(format!("Last hash of the log: `{}`", run.log.chain()));
    vec![TRAINED.to_owned(), format!("* {}", facts.join("\n* "))]
}

fn describe_heldout(HeldOutLoss { loss, tokens, .. }: &HeldOutLoss) -> String {
    format!(
        "Its held-out loss is {loss:.4} nats per token, over {tokens} tokens that the manifest \
         identifies. To compute it again without training:\n\n\
         ```sh\nneuroshard eval EXPORT TEXT --reproduce\n```"
    )
}

/// Its length and, if it has a `number` among several, its model and its schedule.
fn describe_stage(stage: &Stage, number: Option<usize>) -> String {
    // The record of an earlier stage may be a stranger's.
    let count = |key| stage.planned(key).parse::<u64>().unwrap_or(0);
    let steps = format!(
        "{} steps of {} sequences with {} tokens each",
        stage.step.saturating_sub(stage.first_step()),
        count("train.batch_sequences"),
        count("train.seq_len")
    );
    let Some(number) = number else { return format!("Training: {steps}") };
    let [layers, width] = ["model.layers", "model.width"].map(count);
    let schedule = quote(stage.planned("optim.schedule").trim_matches('"'));
    format!("Stage {number}: {steps}, {layers} layers of width {width}, schedule {schedule}")
}

/// Each dataset of `stages` as the last one knows it, with its part of the training.
fn read_datasets(stages: &[Stage]) -> Vec<(DatasetIdentity, u64)> {
    let mut all: Vec<(DatasetIdentity, u64)> = Vec::new();
    for stage in stages {
        // A single stage has its weights, even before its first step.
        let amounts = match stages {
            [only] => only.dataset_weights.iter().copied().map(u64::from).collect(),
            _ => stage.dataset_tokens(),
        };
        for (dataset, amount) in stage.datasets.iter().zip(amounts) {
            match all.iter_mut().find(|(known, _)| is_same(known, dataset)) {
                Some(known) => *known = (dataset.clone(), known.1.saturating_add(amount)),
                None => all.push((dataset.clone(), amount)),
            }
        }
    }
    all
}

fn describe_federation(federation: &FederationOrigin) -> Vec<String> {
    let mut facts = vec![
        format!("Federation: `{}`", federation.hash),
        match federation.initial_weights {
            Some(hash) => format!("Start: a parent model whose weights have the hash `{hash}`"),
            None => "Start: random weights".to_owned(),
        },
        format!("Rounds: {}", federation.rounds),
    ];
    let chain = federation.chain.as_ref();
    let statement = chain.and_then(|chain| chain.statement.as_ref());
    // The chain's own counts depend on how much of it this member has kept.
    match (statement.and_then(|statement| statement.tokens), chain) {
        (Some(tokens), _) => {
            facts.push(format!("Tokens: {tokens}"));
            let corpora = statement.into_iter().flat_map(|statement| &statement.corpora);
            facts.extend(corpora.map(|it| format!("Corpus {}: `{}`", quote(&it.name), it.hash)));
        }
        (None, Some(chain)) => {
            facts.push(format!("Tokens since round {}: {}", chain.first_round, chain.tokens));
            let datasets = chain.datasets.iter().map(|it| (format!("`{}`", it.hash), it.tokens));
            facts.extend(describe_shares(datasets.collect()));
        }
        (None, None) => {
            facts.push("Tokens and datasets: unknown, because the chain was not at hand".into())
        }
    }
    if let Some(it) = federation.chain.as_ref().and_then(|chain| chain.snapshot) {
        facts.push(format!("Agreed snapshot: `{}`, before round {}", it.state, it.round));
    }
    let caveat = "Members replay only a sample of each other's work, so a false update can go \
                  unnoticed. Nobody can replay private tokens.";
    let mut parts = vec![TRAINED.to_owned(), format!("* {}", facts.join("\n* "))];
    parts.extend(federation.conviction_warning().map(|text| format!("**Warning.** {text}")));
    parts.push(caveat.to_owned());
    parts
}

/// The section with the statement of a federation's model.
fn describe_statement(manifest: &ExportManifest) -> Option<String> {
    let ModelOrigin::Federation(federation) = &manifest.origin else { return None };
    let statement = federation.chain.as_ref()?.statement.as_ref()?;
    let mut parts = vec![format!("## {}", statement.title())];
    parts.extend(statement.tables().iter().map(|table| render_table(table)));
    parts.push(statement.notes().join(" "));
    // Only these can be the start of a run.
    if matches!(manifest.export, ExportFormat::HuggingFace { .. }) {
        parts.push("To adapt the model to your own text:".to_owned());
        parts.push("```sh\nneuroshard train TEXT --from EXPORT\n```".to_owned());
    }
    Some(parts.join("\n\n"))
}

/// A Markdown table, whose first row has the headings. A cell may be a member's text.
fn render_table(table: &[Vec<String>]) -> String {
    let is_plain = |cell: &str| {
        // GitHub makes a link of a word that begins with "www.".
        let has_link = cell.contains('.') && cell.contains("www");
        !has_link && cell.chars().all(|c| c.is_ascii_alphanumeric() || " .%+-".contains(c))
    };
    let row = |cells: &Vec<String>| {
        let cells = cells.iter().map(|it| if is_plain(it) { it.clone() } else { quote(it) });
        format!("| {} |", Vec::from_iter(cells).join(" | "))
    };
    let mut rows = Vec::from_iter(table.iter().map(row));
    rows.insert(1, format!("|{}", "---|".repeat(table[0].len())));
    rows.join("\n")
}

/// Its repository on the Hub or the name of its corpus, and its root.
fn describe_dataset(dataset: &DatasetIdentity) -> String {
    let recipe = &dataset.recipe;
    let files = count_files(recipe.inputs.files.into());
    let name = match &recipe.options.hub {
        Some(hub) => quote(&format!("{}@{}", hub.repository, hub.commit)),
        None if recipe.name.is_empty() => format!("a corpus of {files}"),
        None => format!("the corpus {} of {files}", quote(&recipe.name)),
    };
    match dataset.root {
        Some(root) => format!("{name}, with the root `{root}`"),
        None => name,
    }
}

/// One line for each licence and source that the creators of `datasets` have stated.
fn describe_attributions(datasets: &[DatasetIdentity]) -> Vec<String> {
    let all = || datasets.iter().flat_map(|dataset| &dataset.recipe.attributions);
    let mut lines = Vec::new();
    for stated in all().take(MAX_ATTRIBUTIONS) {
        let parts = [("license", &stated.licence), ("source", &stated.source)].into_iter();
        let parts = parts.filter(|(_, text)| !text.is_empty());
        let parts = Vec::from_iter(parts.map(|(what, text)| format!("{what} {}", quote(text))));
        lines.push(format!("Stated for {}: {}", count_files(stated.files), parts.join(", ")));
    }
    let more = all().count() - lines.len();
    lines.extend((more > 0).then(|| format!("{more} more statements are in the manifest")));
    lines
}

fn count_files(count: u64) -> String {
    format!("{count} file{}", if count == 1 { "" } else { "s" })
}

/// Markdown that shows `text` within a line, and cannot become anything else.
fn quote(text: &str) -> String {
    // The second kind changes the direction of the text around it.
    let is_invisible =
        |c: char| c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let text = abbreviate(&text.replace(is_invisible, " "), MAX_QUOTED_CHARS);
    if !text.contains(['`', '<', '[', '|']) {
        return format!("`{text}`");
    }
    let escape = |c: char| match c.is_ascii_punctuation() {
        true => format!("&#{};", u32::from(c)),
        false => c.to_string(),
    };
    text.chars().map(escape).collect()
}

/// The text of a parent's card. One from an export of version 3 or 4 has the name of a file.
fn without_file_names(body: &str) -> String {
    let mut kept = String::new();
    for line in body.split_inclusive('\n') {
        let parts = line.split_once(OF_THE_TRAINING).filter(|_| line.starts_with("* Dataset for "));
        let names_file = |rest: &str| match rest.strip_prefix('`') {
            Some(quoted) => {
                let name = quoted.split('`').next().unwrap_or_default();
                public_name(name).is_none() && name.parse::<Hash>().is_err()
            }
            None => rest.contains(" files, such as `") || rest.starts_with("the corpus "),
        };
        match parts {
            Some((start, rest)) if names_file(rest) => {
                kept.extend([start, OF_THE_TRAINING, "a corpus of its author's\n"]);
            }
            _ => kept.push_str(line),
        }
    }
    kept
}

/// One line for each dataset, with its part of the sum of their amounts.
fn describe_shares(datasets: Vec<(String, u64)>) -> impl Iterator<Item = String> {
    let total = datasets.iter().map(|(_, amount)| *amount).fold(0, u64::saturating_add);
    datasets.into_iter().map(move |(name, amount)| {
        format!("Dataset for {:.1}{OF_THE_TRAINING}{name}", percent(amount, total))
    })
}

fn describe_checks(manifest: &ExportManifest) -> String {
    let purpose = if manifest.has_private_members() {
        "No audit of this model can pass, because nobody can replay the work of its private \
         members. To replay the others' work"
    } else {
        "To compute these files again, and compare them bit for bit"
    };
    let audit = manifest.audit_arguments().map_or_else(String::new, |arguments| {
        format!(
            "\n\n{purpose}:\n\n\
             ```sh\n{}\n```\n\n\
             That shows which inputs and choices made the model, and not that it is harmless.",
            [&["neuroshard", "audit", "EXPORT"], &arguments[..]].concat().join(" ")
        )
    });
    format!(
        "## Check this model\n\nThis card is no evidence: its author may edit it, and nothing \
         checks it. `neuroshard verify EXPORT` checks that the other files match the manifest, \
         `provenance.json`, but not that its claims are true.{audit}"
    )
}

impl ExportManifest {
    /// The arguments that its audit needs, with placeholders. `None` if it cannot be audited.
    pub fn audit_arguments(&self) -> Option<Vec<&'static str>> {
        let (mut arguments, has_parent) = match &self.origin {
            ModelOrigin::Run(run) => {
                let is_whole = run.earlier_stages.iter().all(Stage::is_replayable);
                (vec!["--data", "TEXT"], run.parent_state().is_some() || !is_whole)
            }
            ModelOrigin::Converted { .. } => (Vec::new(), true),
            ModelOrigin::Federation(federation) => (
                vec!["--data", "ARCHIVE", "TEXT", "--trust", "GENESIS_FILE"],
                federation.initial_weights.is_some(),
            ),
            ModelOrigin::Private { .. } => return None,
        };
        if has_parent {
            arguments.extend(["--from", "PARENT"]);
        }
        Some(arguments)
    }
}

/// The parent's metadata, without what is no longer true, and with this export's own.
fn metadata(manifest: &ExportManifest, inherited: &str) -> String {
    let is_converted = matches!(manifest.origin, ModelOrigin::Converted { .. });
    let base = manifest.origin.parent().and_then(|name| name.split('@').next());
    let mut yaml = filter_metadata(inherited, |key| match key {
        "library_name" => false,
        "base_model" | "base_model_relation" => is_converted && base.is_none(),
        "model-index" | "new_version" => is_converted,
        _ => true,
    });
    if let Some(base) = base {
        yaml += &format!("base_model: {base}\n");
    }
    yaml + match manifest.export {
        ExportFormat::HuggingFace { .. } => "library_name: transformers\n",
        ExportFormat::Gguf(_) => "library_name: gguf\n",
        ExportFormat::Adapter => "library_name: peft\n",
    }
}

/// The top-level entries of `yaml` whose keys are wanted, verbatim.
fn filter_metadata(yaml: &str, is_wanted: impl Fn(&str) -> bool) -> String {
    let mut kept = String::new();
    let mut is_kept = false;
    for line in yaml.lines() {
        if !line.starts_with([' ', '\t', '-', '#'])
            && let Some((key, _)) = line.split_once(':')
        {
            is_kept = is_wanted(key.trim_matches(['"', '\'', ' ']));
        }
        if is_kept {
            kept.extend([line, "\n"]);
        }
    }
    kept
}

/// The metadata of a card, and its text.
fn split_card(card: &str) -> (&str, &str) {
    let rest = card.trim_start_matches('\u{feff}').trim_start().strip_prefix("---");
    match rest.and_then(|rest| rest.split_once("\n---")) {
        Some((yaml, rest)) => (yaml, rest.split_once('\n').map_or("", |(_, body)| body)),
        None => ("", card),
    }
}

const OF_THE_TRAINING: &str = "% of the training: ";
const MAX_ATTRIBUTIONS: usize = 100;
const MAX_QUOTED_CHARS: usize = 1000;
fn describe_private(manifest: &ExportManifest) -> String {
    let covered = match manifest.lineage.privacy.and_then(|privacy| privacy.unit) {
        Some(PrivacyUnit::Document) => "all of its files",
        _ => "the weights, but not a tokenizer that was learned from the same data",
    };
    format!("{PRIVATE} Differential privacy covers {covered}.")
}

fn describe_unit(unit: PrivacyUnit) -> &'static str {
    match unit {
        PrivacyUnit::Document => "The unit of privacy is one document: a file, a record or a chat.",
        PrivacyUnit::Sequence => {
            "The unit of privacy is one training sequence or one chat, and not a whole document."
        }
    }
}

const TRAINED: &str = "# A language model trained with NeuroShard";
const CONVERTED: &str = "# A language model converted with NeuroShard, without training";
const PRIVATE_WORK: &str = "Private members of a federation may have trained this model, or \
    one that it comes from. Nobody can replay their work.";
const PRIVATE: &str = "It was trained on private data. To protect that data, nothing about the \
                       run is published, so nobody can audit it.";
const PARENT_HEADING: &str = "\n## The card of the parent model\n\n";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_members_text_stays_text_in_its_cell() {
        let table = [["a", "b"], ["1.2 k", "x|<b>\n"], ["_a_", "www.a.org"]];
        let text = render_table(&table.map(|row| row.map(str::to_owned).into()));
        let rows = ["| 1.2 k | x&#124;&#60;b&#62;  |", "| `_a_` | `www.a.org` |"];
        assert_eq!(Vec::from_iter(text.lines().skip(2)), rows);
    }
}
