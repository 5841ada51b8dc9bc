//! How a member of a federation lies, as its command line says it.

use crate::member::TrainingLie;
use crate::simulate::attack::AttackKind;

/// A lie, to test a federation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lie {
    /// The member trains as it should, and sends another update.
    Update(AttackKind),
    /// The trainer itself lies.
    Training(TrainingLie),
}

impl Lie {
    /// Its name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Update(kind) => kind.name(),
            Self::Training(lie) => lie.name(),
        }
    }

    /// The lie with this name.
    pub fn parse(name: &str) -> Result<Self, String> {
        let updates = AttackKind::ALL.into_iter().filter(|kind| kind.is_possible_alone());
        let all = updates.map(Self::Update).chain(TrainingLie::ALL.map(Self::Training));
        let all: Vec<Self> = all.collect();
        let found = all.iter().find(|lie| lie.name() == name).copied();
        let names: Vec<_> = all.into_iter().map(Self::name).collect();
        found.ok_or_else(|| format!("one of {}", names.join(", ")))
    }
}
