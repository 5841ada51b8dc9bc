//! [`Changes`]: an amendment in the terms of the genesis file and the members' names.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::naming::named;
use neuroshard_data::TextOptions;
use neuroshard_protocol::{
    Amendment, ByzantineFraction, DataChange, Economy, LearningRate, Ledger, MemberChange, Seat,
};
use neuroshard_run::job::Error;

use super::agenda::LedgerView;
use super::names::Names;
use super::offer::{OfferConfig, OfferedText, change_of_listed};
use crate::corpora::CorpusLabels;

/// What an amendment changes: the arguments of `neuroshard federation propose`. All parts take
/// effect together. A member is given by its name, by its public key, or as `seat:N`.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    /// Settings as `section.key=value`: `optim.lr`, `federation.tokens`, `outer.inner_steps`,
    /// `federation.audit_percent`, `federation.byzantine_fraction`, `volunteers.percent`, and all
    /// of `[economy]`.
    pub settings: Vec<String>,
    /// Changes to the grants and keys of members. A member may occur several times.
    pub members: Vec<(String, MemberChange)>,
    /// Members that must leave. They keep their earnings.
    pub remove: Vec<String>,
    /// Slashed members whose suspension ends.
    pub reinstate: Vec<String>,
    /// Slashed members whose work stays in the model, and is no longer in doubt.
    pub keep: Vec<String>,
    /// Whether the model grows to its next size.
    pub grow: bool,
    /// Continues from the newest restore point at or before this round.
    pub rollback: Option<u64>,
    /// A text that this member offers, named as for a run: `TEXT` or `TEXT=WEIGHT`. All members can
    /// then read it. If the federation has it already, this changes its weight, and 0 removes it.
    pub data: Option<PathBuf>,
    /// How the raw files of `data` are read.
    pub text: TextOptions,
    /// Instead of `data`, a corpus that the federation has: `[OWNER/]NAME=WEIGHT`, where 0 removes
    /// it, or `[OWNER/]NAME` with new `labels`.
    pub corpus: Option<String>,
    /// The name and the license of `data` or `corpus`.
    pub labels: CorpusLabels,
}

impl Changes {
    /// Changes the setting `key`, such as `optim.lr`.
    /// [`NodeDir::draft_proposal`](crate::NodeDir::draft_proposal) validates it.
    #[must_use]
    pub fn set(mut self, key: &str, value: impl Display) -> Self {
        self.settings.push(format!("{key}={value}"));
        self
    }

    /// Changes the grant or the key of `member`.
    #[must_use]
    pub fn member(mut self, member: &str, change: MemberChange) -> Self {
        self.members.push((member.to_owned(), change));
        self
    }

    /// The text that it offers, if any.
    pub(super) fn locate_text(&self, ledger: &Ledger) -> Result<Option<OfferedText>, Error> {
        let Some(path) = self.data.clone() else { return Ok(None) };
        let text = self.text.clone();
        let labels = self.labels.clone();
        let config = OfferConfig { data: vec![path], text, labels, ..OfferConfig::default() };
        OfferedText::locate(config, ledger).map(Some)
    }

    /// What it does to a corpus that the federation has, by its name.
    fn resolve_corpus(&self, view: &LedgerView<'_>) -> Result<DataChange, Error> {
        let either = format!("{} or {}", named("data"), named("corpus"));
        match (&self.data, &self.corpus) {
            (Some(_), Some(_)) => Err(Error::invalid(&either, "a proposal has only one of them")),
            (None, _) if self.text != TextOptions::default() => {
                Err(Error::invalid(&named("data"), "name the raw files that the options are for"))
            }
            (None, Some(corpus)) => change_of_listed(view, corpus, &self.labels),
            (None, None) if self.labels != CorpusLabels::default() => {
                Err(Error::invalid(&either, "say which corpus gets the name or the license"))
            }
            _ => Ok(DataChange::None),
        }
    }

    /// The amendment for all changes but [`Self::data`].
    pub(super) fn resolve(&self, view: &LedgerView<'_>) -> Result<Amendment, Error> {
        let ledger = &view.ledger;
        let seat = |name: &String| view.names.member(ledger, name).map(|member| member.seat);
        let mut amendment = Amendment {
            remove: self.remove.iter().map(seat).collect::<Result<_, _>>()?,
            reinstate: self.reinstate.iter().map(seat).collect::<Result<_, _>>()?,
            model_size: self.grow.then(|| next_size(ledger)).transpose()?,
            rollback: self.rollback.map(|round| restore_point(view, round)).transpose()?,
            keep: self.keep.iter().map(|it| doubted_work(view, it)).collect::<Result<_, _>>()?,
            data: self.resolve_corpus(view)?,
            ..Amendment::default()
        };
        for setting in &self.settings {
            add_setting(&mut amendment, setting, ledger)?;
        }
        for (name, change) in &self.members {
            let merged = amendment.members.entry(seat(name)?).or_default();
            *merged = MemberChange {
                key: change.key.or(merged.key),
                votes: change.votes.or(merged.votes),
                shares: change.shares.or(merged.shares),
                is_private: change.is_private.or(merged.is_private),
                places: change.places.or(merged.places),
            };
        }
        // Places need f = 1/3.
        if amendment.members.values().any(|change| change.places > Some(0))
            && ledger.charter().byzantine_fraction != ByzantineFraction::THIRD
        {
            amendment.byzantine_fraction.get_or_insert(ByzantineFraction::THIRD);
        }
        Ok(amendment)
    }
}

/// The seat of the slashed `member`, whose record may be gone, and the end of its doubted work.
fn doubted_work(view: &LedgerView<'_>, member: &str) -> Result<(Seat, u64), Error> {
    let Some(history) = view.ledger.model_history() else {
        let reason = "the genesis file lacks federation.model_history, so only a rollback or a \
                      reinstatement ends a doubt";
        return Err(Error::invalid(&named("keep"), reason));
    };
    let seat = match Names::parse_seat(member) {
        Some(seat) => Some(seat),
        None => {
            let key = view.names.find(member)?;
            history.doubts.iter().rfind(|doubt| doubt.author == key).map(|doubt| doubt.seat)
        }
    };
    let work = seat.and_then(|seat| Some((seat, view.ledger.doubted_until(seat)?)));
    let reason = format!("the model has no work of {member} that is in doubt");
    work.ok_or_else(|| Error::invalid(&named("keep"), reason))
}

fn next_size(ledger: &Ledger) -> Result<u8, Error> {
    let size = ledger.charter().model_size.saturating_add(1);
    if usize::from(size) >= ledger.rules().growth.sizes.len() {
        let reason = "federation.max_growths in the genesis file allows no further growth";
        return Err(Error::invalid(&named("grow"), reason));
    }
    Ok(size)
}

/// The newest restore point at or before `round` whose file this node can serve.
fn restore_point(view: &LedgerView<'_>, round: u64) -> Result<u64, Error> {
    let open = view.ledger.open_round();
    if round > open {
        let reason = format!("round {round} is in the future; this node is in round {open}");
        return Err(Error::invalid(&named("rollback"), reason));
    }
    let points = view.stored_restore_points();
    choose_restore_point(&points, round, view.ledger.rules().snapshot_rounds)
}

/// The initial weights stand in only for the rounds before the first snapshot. Otherwise, asking
/// for a point that is no longer kept would undo all training.
fn choose_restore_point(points: &[u64], round: u64, snapshot_rounds: u64) -> Result<u64, Error> {
    let mut snapshots = points.iter().copied().filter(|point| *point > 0);
    let found = snapshots.clone().rfind(|point| *point <= round);
    found.or((round < snapshot_rounds).then_some(0)).ok_or_else(|| {
        let oldest =
            snapshots.next().map(|it| format!("its oldest is {} {it}, and ", named("rollback")));
        let message = format!("this node has no snapshot from round {round} or earlier");
        let remedy = format!(
            "{}{rollback} undoes all training",
            oldest.unwrap_or_default(),
            rollback = named("rollback").with(0)
        );
        Diagnostic::new(message).with_remedy(remedy).into()
    })
}

/// Adds `key=value` to an amendment.
fn add_setting(amendment: &mut Amendment, setting: &str, ledger: &Ledger) -> Result<(), Error> {
    let Some((key, text)) = setting.split_once('=') else {
        return Err(Error::invalid(setting, "expected KEY=VALUE"));
    };
    let setting = Setting { key, text };
    match key {
        "optim.lr" => amendment.lr = Some(LearningRate::new(setting.number(LearningRate::RANGE)?)),
        "federation.tokens" => {
            let batches = setting.number(1.0..=1e18)? / ledger.rules().batch_tokens as f64;
            amendment.total_batches = Some(batches.ceil() as u64);
        }
        "outer.inner_steps" => amendment.inner_steps = Some(setting.parse("a whole number")?),
        "federation.audit_percent" => amendment.audit_percent = Some(setting.parse("0 to 100")?),
        "federation.byzantine_fraction" => {
            let units = setting.number(0.0..=0.3334)? * f64::from(ByzantineFraction::ONE);
            amendment.byzantine_fraction = Some(ByzantineFraction(units.round() as u16));
        }
        "volunteers.percent" => amendment.volunteer_percent = Some(setting.parse("10 to 90")?),
        "train.steps" | "train.tokens" => {
            let reason = "the length of a running federation is federation.tokens";
            return Err(Error::invalid(key, reason));
        }
        _ => {
            let economy = amendment.economy.unwrap_or(ledger.charter().economy);
            amendment.economy = Some(setting.apply_to(economy)?);
        }
    }
    Ok(())
}

struct Setting<'a> {
    key: &'a str,
    text: &'a str,
}

impl Setting<'_> {
    fn parse<T: FromStr>(&self, expected: &str) -> Result<T, Error> {
        self.text.parse().map_err(|_| self.expected(expected))
    }

    fn number(&self, range: RangeInclusive<f64>) -> Result<f64, Error> {
        match self.text.parse() {
            Ok(number) if range.contains(&number) => Ok(number),
            _ => Err(self.expected(&format!(
                "a number from {:?} to {:?}",
                range.start(),
                range.end()
            ))),
        }
    }

    fn expected(&self, what: &str) -> Error {
        Error::invalid(self.key, format!("expected {what}, not {:?}", self.text))
    }

    fn apply_to(&self, economy: Economy) -> Result<Economy, Error> {
        let invalid = |error: serde_json::Error| Error::invalid(self.key, error);
        let mut values = serde_json::to_value(economy).map_err(invalid)?;
        let field = self.key.strip_prefix("economy.").and_then(|key| values.get_mut(key));
        let Some(field) = field else {
            let keys = economy.values().map(|(key, _)| format!("economy.{key}")).join(", ");
            let reason = format!(
                "only these can be amended: optim.lr, federation.tokens, outer.inner_steps, \
                 federation.audit_percent, federation.byzantine_fraction, volunteers.percent, \
                 {keys}"
            );
            return Err(Error::invalid(self.key, reason));
        };
        *field =
            if field.is_number() { self.parse::<u8>("0 to 50")?.into() } else { self.text.into() };
        serde_json::from_value(values).map_err(invalid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_that_is_gone_is_not_replaced_by_the_initial_weights() {
        let choose = |round| choose_restore_point(&[0, 900, 960], round, 12).ok();
        assert_eq!([0, 11, 12, 880, 950].map(choose), [Some(0), Some(0), None, None, Some(900)]);
    }
}
