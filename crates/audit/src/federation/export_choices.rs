//! Lists what the founders and the members of a federation were free to choose for its model.

use neuroshard_diloco::genesis::{Genesis, GenesisMember};
use neuroshard_run::job::ModelWork;
use neuroshard_train::provenance::describe_rounds;
use serde_json::{Value, json};

use super::export::ArchivedExport;
use crate::{AuditReport, changed_values};

impl ArchivedExport<'_> {
    /// Reports the settings, and the history of the model. All of it comes from the genesis file
    /// and from the whole chain, whatever the manifest has left out.
    pub(super) fn report_choices(&self, work: &ModelWork, report: &mut AuditReport) {
        let Self { genesis, origin, .. } = *self;
        let founders = Vec::from_iter(genesis.members.iter().map(describe_founder));
        report.fact("founders", founders.join(", "));
        report_settings(genesis, report);
        for (round, changes) in &work.amendments {
            report.fact("amendment", format!("from round {round}: {changes}"));
        }
        let mut rounds = work.rounds();
        rounds.retain(|range| !range.is_empty());
        let rounds =
            if rounds.is_empty() { "no round".to_owned() } else { describe_rounds(&rounds) };
        report.fact("round", format!("exported before {}; it has {rounds}", origin.rounds));
        let all = work.updates().count();
        let late = work.updates().filter(|update| update.is_late).count();
        let scaled = work.updates().filter(|update| update.is_scaled).count();
        let text = format!("{all} chosen by the validators, {late} late and {scaled} scaled down");
        report.fact("updates", text);
        let summary = work.summarize(0, u64::MAX);
        report.fact("tokens", summary.tokens.to_string());
        for work in &summary.convictions {
            report.fact("convicted", work.describe(&genesis.member_name(&work.author)));
        }
        if let Some(warning) = self.export.manifest.lineage.volunteer_warning() {
            report.fact("volunteers", warning);
        }
        let chosen = self.mixture(work);
        let usual = origin.rounds.checked_sub(1).and_then(|last| work.mixture_in(last));
        if chosen.as_ref().map(|it| &it.sources) != usual.as_ref().map(|it| &it.sources) {
            let source = chosen.map_or("dataset 1".to_owned(), |it| format!("round {}", it.round));
            report.fact("template", format!("that of {source}, and not that of the last round"));
        }
        if origin.is_from_site {
            report.fact("left out", "what a host's public site does not publish of the parent");
        }
    }
}

fn describe_founder(founder: &GenesisMember) -> String {
    let GenesisMember { name, key, votes, shares, private, addresses: _ } = founder;
    let private = if *private { ", private" } else { "" };
    format!("{name} (key {:.8}, votes={votes}, shares={shares}{private})", key.to_string())
}

/// Reports all settings that `federation create` fits to the model or the text, and the others
/// unless they have their default.
fn report_settings(genesis: &Genesis, report: &mut AuditReport) {
    // Other lines tell the members, the datasets and the parent. Balances do not affect the model.
    let mut shown =
        Genesis { members: Vec::new(), balances: Default::default(), ..genesis.clone() };
    let mut default = Genesis::default();
    shown.data = default.data.clone();
    default.federation.name.clone_from(&shown.federation.name);
    default.federation.dataset = shown.federation.dataset;
    default.federation.data_bundle = shown.federation.data_bundle;
    default.federation.initial_weights = shown.federation.initial_weights;
    default.federation.initial_adapter = shown.federation.initial_adapter;
    default.federation.model_files = shown.federation.model_files;
    // Through text, which gives an f32 its shortest digits.
    let [shown, mut default] = [shown, default].map(|it| {
        let text = toml::to_string(&it).unwrap_or_default();
        let Ok(tables) = text.parse::<toml::Table>() else { unreachable!("it is TOML") };
        json!(tables)
    });
    for pointer in ALWAYS_SHOWN {
        if let Some(value) = default.pointer_mut(pointer) {
            *value = Value::Null;
        }
    }
    let mut changed = changed_values(&shown, &default);
    for (label, section) in [("model", "model."), ("optimizer", "optim.")] {
        let settings = Vec::from_iter(changed.extract_if(.., |it| it.starts_with(section)));
        report.fact(label, settings.join(", "));
    }
    report.fact("settings", changed.join(", "));
}

const ALWAYS_SHOWN: [&str; 7] = [
    "/model",
    "/optim",
    "/outer",
    "/codec",
    "/train/steps",
    "/train/seq_len",
    "/train/batch_sequences",
];
