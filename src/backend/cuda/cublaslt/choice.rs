//! Decides once for each shape whether cuBLASLt or our kernel computes a matmul, and records why.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use super::error::Error;
use super::library::Library;
use super::plan::MatmulPlan;
use super::probe::Probe;
use super::session::Session;
use super::shape::GemmShape;
use crate::backend::cuda::Cuda;
use crate::backend::cuda::buffer::Buffer;
use crate::backend::cuda::device::LibraryCall;
use crate::backend::cuda::matmul::Gemm;
use crate::backend::tuning::GemmProvider;
use crate::ops::OpError;

/// The decisions for one device.
#[derive(Debug, Default)]
pub(in crate::backend::cuda) struct Plans {
    /// An injected library, which disables the search.
    given: Option<Library>,
    /// Opened for the first matmul. `None` if cuBLASLt is not available.
    opened: OnceLock<Option<Opened>>,
    /// Keyed by the shape's text, so that the records are sorted.
    decisions: Mutex<BTreeMap<String, Decision>>,
}

#[derive(Debug)]
struct Opened {
    session: Arc<Session>,
    /// Shared by all plans, because they run one after the other.
    workspace: Buffer,
}

/// How a shape is computed.
#[derive(Clone, Debug)]
enum Decision {
    /// With our kernels, for this reason.
    Ours(String),
    /// With the faster one. `took` has the times of our kernel and of the plan.
    Either { plan: Arc<MatmulPlan>, took: [Duration; 2] },
}

impl Decision {
    /// The plan, if it should be used.
    fn plan(&self, preference: GemmProvider) -> Option<&Arc<MatmulPlan>> {
        match self {
            Self::Either { plan, took: [ours, theirs] } => match preference {
                GemmProvider::Ours => None,
                GemmProvider::Cublaslt => Some(plan),
                GemmProvider::Auto => (theirs < ours).then_some(plan),
            },
            Self::Ours(_) => None,
        }
    }

    /// The text for the records.
    fn describe_choice(&self, preference: GemmProvider) -> String {
        match self {
            Self::Ours(why) => format!("ours ({why})"),
            Self::Either { plan, took: [ours, theirs] } => {
                let name = if self.plan(preference).is_some() { "cublaslt" } else { "ours" };
                let [ours, theirs] = [ours, theirs].map(|took| took.as_secs_f64() * 1e6);
                format!("{name} ({plan}: bits equal; {theirs:.1} us, ours {ours:.1} us)")
            }
        }
    }
}

impl Plans {
    #[cfg(test)]
    pub(super) fn given(lt: Library) -> Self {
        Self { given: Some(lt), ..Self::default() }
    }

    fn opened(&self, cuda: &Cuda) -> Option<&Opened> {
        let opened = self.opened.get_or_init(|| match self.open(cuda) {
            Ok(opened) => Some(opened),
            Err(error) => {
                tracing::info!("matmuls of the tc profile use the built-in kernels: {error}");
                None
            }
        });
        opened.as_ref()
    }

    fn open(&self, cuda: &Cuda) -> Result<Opened, Error> {
        if cuda.device.stream().is_none() {
            return Err(Error::NoStream { device: cuda.device.describe() });
        }
        let lt = self.given.clone().map_or_else(Library::load, Ok)?;
        let session = Session::open(lt, cuda.device.as_ref())?;
        let workspace = Buffer::new(cuda.device.clone(), cuda.device.alloc(WORKSPACE_BYTES)?);
        Ok(Opened { session, workspace })
    }

    fn decisions(&self) -> MutexGuard<'_, BTreeMap<String, Decision>> {
        // Entries are inserted as a whole, so the map is valid even after a panic.
        self.decisions.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// The decisions so far, one line for each shape.
    pub fn lines(&self, preference: GemmProvider) -> Vec<String> {
        let decisions = self.decisions();
        decisions
            .iter()
            .map(|(shape, decision)| format!("{shape}: {}", decision.describe_choice(preference)))
            .collect()
    }
}

impl Cuda {
    /// The cuBLASLt call for `gemm`, if it should be used. All operands must consist of whole,
    /// aligned 16-byte runs.
    pub(in crate::backend::cuda) fn cublaslt_call(
        &self,
        op: &'static str,
        gemm: &Gemm,
    ) -> Result<Option<LibraryCall>, OpError> {
        let preference = self.launches.product;
        if preference == GemmProvider::Ours || !gemm.out.0.is_multiple_of(16) {
            return Ok(None);
        }
        let Some(opened) = self.plans.opened(self) else { return Ok(None) };
        let shape = GemmShape::from_gemm(gemm);
        let mut decisions = self.plans.decisions();
        let name = shape.to_string();
        let decision = match decisions.get(&name) {
            Some(decision) => decision.clone(),
            None => {
                let decision = self.decide(op, shape, opened)?;
                tracing::info!("{name}: {}", decision.describe_choice(preference));
                decisions.insert(name, decision.clone());
                decision
            }
        };
        let Gemm { out, a, b, .. } = *gemm;
        let addresses = [out, a, b, opened.workspace.address()];
        Ok(decision.plan(preference).map(|plan| LibraryCall { work: plan.clone(), addresses }))
    }

    /// Tests the algorithms of cuBLASLt for `shape`. It returns an error only if the device fails.
    fn decide(
        &self,
        op: &'static str,
        shape: GemmShape,
        opened: &Opened,
    ) -> Result<Decision, OpError> {
        // The library uses the device of the calling thread for its heuristics.
        self.device.bind_thread().map_err(|error| self.op_error(op, error))?;
        let plans = match MatmulPlan::candidates(&opened.session, &shape, WORKSPACE_BYTES) {
            Ok(plans) => plans,
            Err(error) => return Ok(Decision::Ours(error.to_string())),
        };
        let workspace = opened.workspace.address();
        let Some(probe) = Probe::new(self, op, shape, workspace)? else {
            return Ok(Decision::Ours("not enough memory to test cuBLASLt".into()));
        };
        let tried = probe.run(plans)?;
        for why in &tried.refused {
            tracing::info!("{shape}: refused: {why}");
        }
        match tried.plan {
            Some(plan) => {
                let took = probe.times(&plan)?;
                Ok(Decision::Either { plan, took })
            }
            None => Ok(Decision::Ours(tried.refused.join("; "))),
        }
    }
}

/// Workspace that plans may use. NVIDIA recommends this size for Hopper.
pub(in crate::backend::cuda) const WORKSPACE_BYTES: usize = 32 << 20;
