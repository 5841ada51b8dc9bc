//! The default of `numerics.profile`.

use neuroshard_kernels::backend::cuda::BF16_HEAD_DIMS;
use neuroshard_train::defaults::Choice;
use neuroshard_train::train::Profile;
use serde::{Deserialize, Serialize};

use super::Derivation;

/// What the ranks of a run compute on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Devices {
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
    pub(super) fn derive_arithmetic(&mut self) {
        let parent = self.parent().map(|parent| parent.config.numerics.profile);
        let choice =
            profile_of_plain_run(self.context.hardware.devices, self.dims.head_dim, parent);
        self.choices.apply("numerics.profile", &mut self.config.numerics.profile, choice);
    }
}

fn profile_of_plain_run(
    devices: Devices,
    head_dim: usize,
    parent: Option<Profile>,
) -> Choice<Profile> {
    match devices {
        Devices::GpusOfOneKind if BF16_HEAD_DIMS.contains(&head_dim) => {
            Choice::new(Profile::Bf16, "It is the fastest on GPUs of one kind.")
        }
        Devices::GpusOfOneKind => {
            Choice::new(Profile::Grid, "bf16 has no kernels for attention heads of this size.")
        }
        Devices::Cpus if parent == Some(Profile::F32) => {
            Choice::new(Profile::F32, "It is the parent's.")
        }
        Devices::Cpus | Devices::Mixed => {
            Choice::new(Profile::Grid, "It gives the same bits on CPUs and GPUs.")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{GivenSettings, Hardware};

    #[test]
    fn only_a_plain_run_on_gpus_of_one_kind_defaults_to_bf16() {
        let profile = |devices, set: &str| {
            let given = GivenSettings::load(None, &[set.to_owned()]).unwrap();
            let derived = given.preview(Hardware { devices, ..Hardware::default() }).unwrap();
            derived.config.numerics.profile
        };
        assert_eq!(profile(Devices::GpusOfOneKind, "model.head_dim=64"), Profile::Bf16);
        for (devices, set) in [
            (Devices::Cpus, "model.head_dim=64"),
            (Devices::Mixed, "model.head_dim=64"),
            (Devices::GpusOfOneKind, "model.head_dim=96"),
        ] {
            assert_eq!(profile(devices, set), Profile::Grid, "{devices:?}, {set}");
        }
    }
}
