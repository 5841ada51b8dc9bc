//! The ledger's two clocks. A clock ticks when more than two thirds of the votes state that a full
//! tick has passed, so no coalition can hurry it, and it stands still while the chain is halted.

use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use serde::{Deserialize, Serialize};

use crate::{Members, Rules, Seat, Seats};

/// A period that a span must outlast before it settles.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
)]
pub enum Window {
    /// Minutes, in which always-on nodes post their draws.
    Draw,
    /// Days, in which an auditor's trainer may wait in a batch queue.
    Audit,
}

impl Window {
    /// Both windows.
    pub const ALL: [Self; 2] = [Self::Draw, Self::Audit];

    /// The duration of one tick of its clock.
    pub fn tick(self, rules: &Rules) -> Duration {
        let seconds = match self {
            Self::Draw => rules.draw_window_s,
            Self::Audit => rules.audit_window_s,
        };
        Duration::from_secs(seconds) / self.ticks()
    }

    /// The full ticks in a window.
    fn ticks(self) -> u32 {
        match self {
            Self::Draw => 1,
            Self::Audit => 4,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
struct Clock {
    ticks: u64,
    /// The validators that have stated the next tick.
    stated: Seats,
}

/// The clock of each [`Window`].
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Clocks {
    draw: Clock,
    audit: Clock,
}

impl Clocks {
    /// How often a window's clock has ticked.
    pub fn ticks(&self, window: Window) -> u64 {
        self.clock(window).ticks
    }

    /// The tick at which a window that opens now has ended. The current tick is partly over, so it
    /// does not count.
    pub fn deadline(&self, window: Window) -> u64 {
        self.ticks(window).saturating_add(u64::from(window.ticks()) + 1)
    }

    /// Whether a validator has stated the next tick.
    pub fn has_stated(&self, window: Window, seat: Seat) -> bool {
        self.clock(window).stated.contains(&seat)
    }

    pub(crate) fn state(&mut self, window: Window, seat: Seat) {
        self.clock_mut(window).stated.insert(seat);
    }

    pub(crate) fn withdraw_ticks(&mut self, seat: Seat) {
        self.draw.stated.remove(&seat);
        self.audit.stated.remove(&seat);
    }

    /// Advances a clock if enough validators have stated its tick. Returns whether it did.
    pub(crate) fn advance(&mut self, window: Window, members: &Members) -> bool {
        let clock = self.clock_mut(window);
        let is_due = members.has_two_thirds(|member| clock.stated.contains(&member.seat));
        if is_due {
            *clock = Clock { ticks: clock.ticks.saturating_add(1), stated: Seats::new() };
        }
        is_due
    }

    /// With both clocks at 0.
    pub(crate) fn projected(&self) -> Self {
        let mut clocks = self.clone();
        clocks.draw.ticks = 0;
        clocks.audit.ticks = 0;
        clocks
    }

    fn clock(&self, window: Window) -> &Clock {
        match window {
            Window::Draw => &self.draw,
            Window::Audit => &self.audit,
        }
    }

    fn clock_mut(&mut self, window: Window) -> &mut Clock {
        match window {
            Window::Draw => &mut self.draw,
            Window::Audit => &mut self.audit,
        }
    }
}
