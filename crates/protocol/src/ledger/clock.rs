//! The ledger's two clocks. A clock ticks when more than two thirds of the stake state that a full
//! tick has passed, so no coalition can hurry it, and it stands still while the chain is halted.

use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use serde::{Deserialize, Serialize};

use super::member::Seats;
use super::{Ledger, MemberStanding, RefusalReason, SpanPhase};
use crate::protocol::Rules;

/// A period that a span must outlast before it is paid.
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
    pub(super) fn ticks(self) -> u32 {
        match self {
            Self::Draw => 1,
            Self::Audit => 4,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct Clock {
    pub epoch: u64,
    /// The members that have stated the next tick.
    pub ticked: Seats,
}

impl Ledger {
    /// How often a window's clock has ticked.
    pub fn epoch(&self, window: Window) -> u64 {
        self.clock(window).epoch
    }

    /// Whether anything waits for a window's clock. An idle federation produces no blocks.
    pub fn needs_tick(&self, window: Window) -> bool {
        let mut spans = self.spans.values();
        match window {
            Window::Draw => spans.any(|span| match span.phase {
                SpanPhase::Drawing { until, .. } => until > self.epoch(window),
                _ => false,
            }),
            Window::Audit => {
                spans.any(|span| !span.draws.is_empty())
                    || self.members.values().any(|member| {
                        matches!(
                            member.standing,
                            MemberStanding::Invited | MemberStanding::Newcomer
                        ) || (self.rules.is_open && member.earned > 0)
                    })
            }
        }
    }

    /// The epoch at which a window that opens now has ended. The current tick is partly over, so it
    /// does not count.
    pub(super) fn deadline(&self, window: Window) -> u64 {
        self.epoch(window).saturating_add(u64::from(window.ticks()) + 1)
    }

    pub(super) fn examine_tick(
        &self,
        seat: u32,
        window: Window,
        epoch: u64,
    ) -> Result<(), RefusalReason> {
        let clock = self.clock(window);
        RefusalReason::unless_current("epoch", epoch, clock.epoch)?;
        if clock.ticked.contains(&seat) { Err(RefusalReason::Repeated) } else { Ok(()) }
    }

    /// Advances a clock if enough members have stated its tick. Returns whether it did.
    pub(super) fn advance_clock(&mut self, window: Window) -> bool {
        let ticks = self.has_two_thirds(&self.clock(window).ticked);
        if ticks {
            let epoch = self.epoch(window).saturating_add(1);
            *self.clock_mut(window) = Clock { epoch, ticked: Seats::new() };
        }
        ticks
    }

    fn clock(&self, window: Window) -> &Clock {
        match window {
            Window::Draw => &self.clocks.0,
            Window::Audit => &self.clocks.1,
        }
    }

    pub(super) fn clock_mut(&mut self, window: Window) -> &mut Clock {
        match window {
            Window::Draw => &mut self.clocks.0,
            Window::Audit => &mut self.clocks.1,
        }
    }
}
