//! Reads the [`Statement`] for some weights from the ledger.

use std::path::Path;

use neuroshard_base::crypto::PeerId;
use neuroshard_base::shell::quote;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::History;
use neuroshard_protocol::{ATOMS_PER_NEURO, BlobRef, Ledger, Seat, Totals, Visibility};
use neuroshard_train::provenance::{
    Contribution, CorpusCredit, MemberCredit, Statement, TokenCounts,
};

use crate::{NodeStatus, StartCommands};

/// The statement for the weights before `round`, without losses. `None` if the ledger no longer has
/// their totals. `name` gives the name of a member that is no founder.
pub fn read_statement(
    ledger: &Ledger,
    genesis: &Genesis,
    round: u64,
    name: &dyn Fn(&PeerId) -> String,
) -> Option<Statement> {
    let totals = match ledger.credits() {
        Some(credits) => Some(credits.before_round(round)?),
        None => None,
    };
    let seated = match totals {
        Some(totals) => Vec::from_iter(totals.members.iter().map(|(seat, it)| (*seat, it.key))),
        None => Vec::from_iter(ledger.members().invited().map(|it| (it.seat, it.key))),
    };
    let name_of = |seat: Seat| {
        let founder = genesis.members.get(seat.0 as usize).map(|founder| founder.name.clone());
        let other = || seated.iter().find(|it| it.0 == seat).map(|(_, key)| name(key));
        founder.or_else(other).unwrap_or_else(|| "a former member".to_owned())
    };
    let members = seated.iter().map(|&(seat, key)| MemberCredit {
        name: name_of(seat),
        key,
        contribution: totals.and_then(|totals| contribution(totals, seat)),
    });
    let is_final = ledger.is_finished() && round == ledger.open_round();
    Some(Statement {
        rounds: round,
        awaits_audits: is_final && ledger.credits().is_some_and(|it| !it.is_settled()),
        tokens: totals.map(count_tokens),
        members: members.collect(),
        volunteers: totals.filter(|it| it.volunteer_tokens > 0).map(|totals| Contribution {
            trained_tokens: totals.volunteer_tokens,
            ..earnings(totals, totals.volunteer_pay)
        }),
        corpora: corpora(ledger, genesis, totals, &name_of),
    })
}

fn contribution(totals: &Totals, seat: Seat) -> Option<Contribution> {
    let member = totals.members.get(&seat)?;
    let own = totals.datasets.iter().filter(|dataset| dataset.contributor == seat);
    Some(Contribution {
        trained_tokens: member.trained_tokens,
        audited_tokens: member.audited_tokens,
        supplied_tokens: sum(own.map(|dataset| dataset.tokens)),
        private_tokens: member.private_tokens,
        ..earnings(totals, member.earned)
    })
}

fn earnings(totals: &Totals, atoms: u64) -> Contribution {
    let all = sum(totals.members.values().map(|it| it.earned).chain([totals.volunteer_pay]));
    Contribution {
        neuro: atoms as f64 / ATOMS_PER_NEURO as f64,
        neuro_share: atoms as f64 / all.max(1) as f64,
        ..Contribution::default()
    }
}

fn count_tokens(totals: &Totals) -> TokenCounts {
    let members = || totals.members.values();
    let total = sum(members().map(|it| it.trained_tokens).chain([totals.volunteer_tokens]));
    TokenCounts {
        total,
        replayed: totals.replayed_tokens.min(total),
        private: sum(members().map(|member| member.private_tokens)),
        volunteers: totals.volunteer_tokens,
        anonymous: totals.anonymous_tokens,
    }
}

/// The corpora in the `totals`, and then the other public ones of the ledger.
fn corpora(
    ledger: &Ledger,
    genesis: &Genesis,
    totals: Option<&Totals>,
    name_of: &dyn Fn(Seat) -> String,
) -> Vec<CorpusCredit> {
    let mut entries = ledger.corpora();
    entries.retain(|entry| entry.visibility == Visibility::Public);
    let credit = |bundle: Option<BlobRef>, owner: Seat, name: &str, tokens| {
        let entry = entries.iter().find(|it| (it.bundle, it.owner) == (bundle, owner));
        CorpusCredit {
            name: entry.map_or(name, |entry| &entry.name).to_owned(),
            owner: name_of(owner),
            hash: bundle.map_or_else(|| genesis.first_corpus_hash(), |bundle| bundle.hash),
            bundle_bytes: bundle.map(|bundle| bundle.size_bytes),
            license: entry.and_then(|entry| entry.license.clone()),
            is_in_use: entry.is_some() || bundle.is_none(),
            tokens,
            heldout: None,
        }
    };
    let read = totals.map_or(&[][..], |totals| &totals.datasets);
    let unread = entries.iter().filter(|entry| {
        read.iter().all(|it| (it.bundle, it.contributor) != (entry.bundle, entry.owner))
    });
    let read = read.iter().map(|it| credit(it.bundle, it.contributor, &it.name, Some(it.tokens)));
    read.chain(unread.map(|it| credit(it.bundle, it.owner, &it.name, totals.map(|_| 0)))).collect()
}

fn sum(amounts: impl Iterator<Item = u64>) -> u64 {
    amounts.fold(0, u64::saturating_add)
}

/// The bundle of a corpus, if nodes share it.
pub fn corpus_bundle(corpus: &CorpusCredit) -> Option<BlobRef> {
    corpus.bundle_bytes.map(|size_bytes| BlobRef { hash: corpus.hash, size_bytes })
}

impl NodeStatus {
    /// The `commands` as this member must type them: a private one names its `private_text` when
    /// it starts a trainer. A page knows no such path, so it has a placeholder.
    pub fn own_commands(
        &self,
        commands: &StartCommands,
        private_text: Option<&Path>,
    ) -> StartCommands {
        let mut own = commands.clone();
        if self.own().is_some_and(|member| member.is_private) {
            let text = private_text.map_or_else(|| "YOUR_TEXT".into(), quote);
            for command in [&mut own.node, &mut own.trainer, &mut own.pool] {
                command.push_str(&format!(" --private-text {text}"));
            }
        }
        own
    }

    /// Whether an update of a private member has counted, or one is a member and may have.
    pub fn has_private_work(&self) -> bool {
        let totals = self.statement.as_ref().and_then(|statement| statement.tokens);
        self.work.private_tokens > 0
            || totals.is_some_and(|tokens| tokens.private > 0)
            // The weights on the disk can be a round ahead of this status.
            || self.members.iter().any(|member| member.is_private)
    }

    /// The sentence and the command with which a statement ends: it adapts the model to this
    /// member's `private_text`, or else to its public corpora. Without any, it has a placeholder.
    pub fn adaptation(&self, commands: &StartCommands, private_text: Option<&Path>) -> [String; 2] {
        let history = History::new(Path::new(&commands.history));
        let statement = self.statement.as_ref();
        let own = statement.and_then(|it| it.members.iter().find(|it| it.key == self.member));
        let corpora = statement.into_iter().flat_map(|statement| &statement.corpora);
        let corpora =
            corpora.filter(|it| it.is_in_use && own.is_some_and(|own| own.name == it.owner));
        let bundles = corpora.filter_map(corpus_bundle).filter(|id| history.has_bundle(*id));
        let texts = match private_text {
            Some(dir) => vec![quote(dir)],
            None => bundles.map(|id| quote(history.bundle_dir(id))).collect(),
        };
        // The run would be named after the bundle's hash.
        let out = if private_text.is_none() { " --out runs/adapted" } else { "" };
        // Several prepared datasets are a mixture, which needs weights.
        let weight = if texts.len() > 1 { "=1" } else { "" };
        let texts = Vec::from_iter(texts.iter().map(|text| format!("{text}{weight}")));
        match texts.is_empty() {
            true => [
                "To adapt the model to your own text, name its file or directory as TEXT:".into(),
                format!("{} TEXT", commands.adapt),
            ],
            false => [
                "To adapt the model to your own text:".into(),
                format!("{} {}{out}", commands.adapt, texts.join(" ")),
            ],
        }
    }
}
