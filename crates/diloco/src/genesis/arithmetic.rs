//! The meaning of the ledger's arithmetic ids: a numerics profile with its tensor-core model.
//!
//! Updates are bytes and the outer step is the same everywhere, so each member can train in the
//! arithmetic that its hardware computes natively. An audit replays a span in its author's.

use neuroshard_base::crypto::Hash;
use neuroshard_base::validation::ValidationErrors;
use neuroshard_kernels::ops::{Kernels, TensorCore};
use neuroshard_protocol::{ArithmeticId, ArithmeticSet};
use neuroshard_train::train::{self, Numerics, Plan, PlanSections, Profile};

use super::Genesis;

/// The id of the arithmetic that `numerics` describe.
pub fn arithmetic_id(numerics: &Numerics) -> ArithmeticId {
    let found = all().find(|(_, other)| other.precision() == numerics.precision());
    found.map_or_else(ArithmeticId::default, |(id, _)| id)
}

/// The arithmetic with this id. `None` if this version does not know it.
pub fn arithmetic_numerics(id: ArithmeticId) -> Option<Numerics> {
    let (profile, tensor_core) = match id.name() {
        "bf16" => (Profile::Bf16, TensorCore::Hopper),
        "f32" => (Profile::F32, TensorCore::Hopper),
        "hopper" => (Profile::Tc, TensorCore::Hopper),
        "ampere" => (Profile::Tc, TensorCore::Ampere),
        "amx" => (Profile::Tc, TensorCore::Amx),
        "grid" => (Profile::Grid, TensorCore::Hopper),
        _ => return None,
    };
    Some(Numerics { profile, tensor_core })
}

/// The arithmetics that a device can replay. A CPU emulates every tensor core, whereas a GPU has
/// only its own.
pub fn replayable_arithmetics(kernels: &dyn Kernels) -> ArithmeticSet {
    all().filter(|(_, it)| kernels.supports(it.precision())).map(|(id, _)| id).collect()
}

fn all() -> impl Iterator<Item = (ArithmeticId, Numerics)> {
    (0..).map(ArithmeticId).map_while(|id| Some((id, arithmetic_numerics(id)?)))
}

impl Genesis {
    /// The federation's default arithmetic.
    pub fn arithmetic(&self) -> ArithmeticId {
        arithmetic_id(&self.numerics)
    }

    /// Like [`Self::plan`], for a member that trains with other `numerics`.
    pub fn plan_in(&self, numerics: &Numerics, dataset: Hash) -> Result<Plan, ValidationErrors> {
        let run = train::Run { dir: "federation".into(), seed: self.federation.seed };
        Plan::new(&PlanSections { numerics, ..self.parts(&run) }, dataset)
    }

    /// The plan of a public member in `arithmetic`, after `size` growths. A member's own differs
    /// only in settings that cannot affect results, and in the dataset that its hash covers.
    pub fn member_plan(
        &self,
        arithmetic: ArithmeticId,
        size: u8,
    ) -> Result<Plan, ValidationErrors> {
        let unknown = || ValidationErrors::single("numerics", "is unknown to this version");
        let numerics = arithmetic_numerics(arithmetic).ok_or_else(unknown)?;
        let grown = Self { model: self.model_at(size)?, ..self.clone() };
        grown.plan_in(&numerics, self.federation.dataset.unwrap_or(Hash([0; 32])))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_arithmetic_has_its_own_id() {
        for profile in [Profile::F32, Profile::Bf16, Profile::Tc, Profile::Grid] {
            for tensor_core in [TensorCore::Hopper, TensorCore::Ampere, TensorCore::Amx] {
                let numerics = Numerics { profile, tensor_core };
                let found = arithmetic_numerics(arithmetic_id(&numerics)).unwrap();
                assert_eq!(found.precision(), numerics.precision());
            }
        }
        assert_eq!(all().count(), ArithmeticId::COUNT);
        assert_eq!(arithmetic_numerics(ArithmeticId(31)), None);
    }
}
