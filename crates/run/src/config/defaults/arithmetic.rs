//! The default of `numerics.profile`.

use neuroshard_kernels::ops::Profile;
use neuroshard_train::defaults::Choice;
use serde::{Deserialize, Serialize};

use super::Derivation;

/// What the ranks of a run compute on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Devices {
    /// No rank has a GPU.
    #[default]
    Cpus,
    /// Every rank has a GPU, and all have the same compute capability.
    GpusOfOneKind,
    /// GPUs of several kinds, or GPUs and CPUs.
    Mixed,
}

impl Devices {
    /// Whether any rank computes on a GPU.
    pub fn has_gpus(self) -> bool {
        self != Self::Cpus
    }
}

impl Derivation<'_> {
    /// No run gets `bf16` unasked, because hardly anybody could audit it.
    pub(super) fn derive_arithmetic(&mut self) {
        let choice = match self.parent().map(|parent| parent.config.numerics.profile) {
            Some(parent) if !parent.is_exact() => Choice::announced(
                Profile::default(),
                "The parent's bf16 repeats only on one kind of GPU, so it is not inherited.",
            ),
            Some(parent) if !parent.is_portable() => Choice::new(parent, "It is the parent's."),
            parent => {
                Choice::new(parent.unwrap_or_default(), "It gives the same bits on CPUs and GPUs.")
            }
        };
        self.choices.apply("numerics.profile", &mut self.config.numerics.profile, choice);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{GivenSettings, Hardware};

    #[test]
    fn a_new_run_takes_grid_on_any_devices_and_stores_it() {
        for devices in [Devices::Cpus, Devices::GpusOfOneKind, Devices::Mixed] {
            let given = GivenSettings::load(None, &["model.head_dim=64".to_owned()]).unwrap();
            let derived = given.preview(Hardware { devices, ..Hardware::default() }).unwrap();
            let stored = derived.config.to_toml().unwrap();
            assert!(stored.contains("profile = \"grid\""), "{devices:?}: {stored}");
        }
    }
}
