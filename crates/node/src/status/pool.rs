//! The human-readable status of the member's pool.

use neuroshard_base::units::{format_bytes, format_si};
use neuroshard_diloco::spool::{NextSize, PoolMachine, PoolStatus};

use super::NodeStatus;
use super::overview::{Fact, Severity, Topic};

impl NodeStatus {
    /// The pool's machines and capacity, if the trainer is a pool.
    #[doc(hidden)]
    pub fn pool_topic(&self) -> Option<Topic> {
        let pool = self.pool.as_ref()?;
        let facts = pool.machines.iter().map(machine).chain(capacity(pool)).collect();
        let title = if self.has_trainer { "Pool" } else { "Pool, as last seen" };
        Some(Topic { title, facts })
    }
}

/// What a machine holds and offers.
fn machine(machine: &PoolMachine) -> Fact {
    let PoolMachine { name, memory_bytes, layers, round_trip_ms } = machine;
    let held = match layers.len() {
        0 => "spare".to_owned(),
        1 => format!("layer {}", layers.start),
        _ => format!("layers {} to {}", layers.start, layers.end - 1),
    };
    // Another machine chose the name, so it must not forge a line.
    Fact::new(name.replace(char::is_control, "\u{fffd}"), held)
        .detail(format!("{}, {round_trip_ms:.0} ms round trip", format_bytes(*memory_bytes)))
}

/// The largest model that fits, and what the next size lacks.
fn capacity(pool: &PoolStatus) -> Vec<Fact> {
    let parameters = |count: u64| format!("{} parameters", format_si(count as f64, ""));
    let missing = pool.next.map(|NextSize { missing_bytes, .. }| match missing_bytes {
        Some(0) => "fits from the next span on".to_owned(),
        Some(bytes) => format!("needs another machine with {}", format_bytes(bytes)),
        None => "needs more memory on the pool's machines; another one would not help".to_owned(),
    });
    let Some(largest) = pool.largest_parameters else {
        let missing = missing.as_deref().unwrap_or("does not fit");
        let detail = format!("the model of {} {missing}", parameters(pool.parameters));
        let fact = Fact::new("capacity", "waiting for memory").detail(detail);
        return vec![fact.with_severity(Severity::Warning)];
    };
    let current = format!("the model has {}", parameters(pool.parameters));
    let next = match pool.next.zip(missing) {
        Some((next, missing)) => {
            Fact::new("next size", parameters(next.parameters)).detail(missing)
        }
        None => Fact::new("next size", "none").detail("every size of this federation fits"),
    };
    vec![Fact::new("capacity", parameters(largest)).detail(current), next]
}
