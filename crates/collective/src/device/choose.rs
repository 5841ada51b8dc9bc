//! Chooses the transport for device tensors: GPU to GPU, or staged through host memory.

use std::sync::Arc;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_kernels::backend::cuda::Cuda;
use neuroshard_kernels::ops::Kernels;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{DeviceCommunicator, new_device_group};
use crate::{Communicator, Error, merge_outcomes, nccl};

/// How ranks exchange tensors that are in device memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum DeviceTransport {
    /// NCCL if every rank has a GPU and its first transfer works, else host memory.
    #[default]
    Auto,
    /// NCCL; an error if that is not possible.
    Nccl,
    /// Through host memory.
    Host,
}

/// How the ranks exchange tensors of their devices.
#[derive(Clone, Debug, Default)]
pub struct DeviceConnection {
    /// Collectives in device memory. `None` if tensors go through host memory, or are there
    /// already.
    pub group: Option<Arc<dyn DeviceCommunicator>>,
    /// A text for logs, if there is something to report.
    pub description: Option<String>,
    /// Why NCCL is not used although the devices are GPUs, with the remedy.
    pub nccl_failure: Option<String>,
}

impl DeviceTransport {
    /// The connection of GPUs on which NCCL has failed, or an error if it is required.
    pub fn fall_back(self, failure: String) -> Result<DeviceConnection, Error> {
        self.allow_host(&failure)?;
        let description = Some("through host memory".into());
        Ok(DeviceConnection { group: None, description, nccl_failure: Some(failure) })
    }

    fn allow_host(self, why: &str) -> Result<(), Error> {
        if self == Self::Nccl {
            let what = format!("parallel.device_link = \"nccl\" is not possible: {why}");
            return Err(Error::Group { what });
        }
        Ok(())
    }
}

/// Connects the devices of the ranks if `transport` and the hardware allow it. Collective: all
/// ranks get a device group, or none does. `name` is this rank's number in errors.
pub fn connect_devices(
    comm: &dyn Communicator,
    kernels: &dyn Kernels,
    transport: DeviceTransport,
    name: usize,
) -> Result<DeviceConnection, Error> {
    if comm.size() == 1 {
        return Ok(DeviceConnection::default());
    }
    let cuda = Cuda::from_kernels(kernels);
    let reason = match (cuda, transport) {
        (_, DeviceTransport::Host) => Some("parallel.device_link = \"host\"".to_owned()),
        (None, _) => Some(format!("rank {name} computes on {}", kernels.describe())),
        _ => None,
    };
    // The tree of outcomes would wait far longer for a rank that hangs.
    comm.barrier()?;
    let first = |a: Option<String>, b| Ok(a.or(b));
    let reason = merge_outcomes::<_, Diagnostic>(comm, Ok(reason), first).map_err(|lost| {
        let what = "choosing the link between devices".into();
        Error::Transport { what, cause: lost.to_string() }
    })?;
    let (Some(cuda), None) = (cuda, &reason) else {
        let why = reason.unwrap_or_default();
        transport.allow_host(&why)?;
        let description = cuda.map(|_| format!("through host memory ({why})"));
        return Ok(DeviceConnection { description, ..DeviceConnection::default() });
    };
    match nccl::connect(comm, cuda.device(), name) {
        Ok(link) => {
            let group = new_device_group(comm, cuda, link, name)?;
            let description = Some(format!("{} from device to device", group.describe()));
            Ok(DeviceConnection { group: Some(group), description, nccl_failure: None })
        }
        Err(error) => transport.fall_back(error.to_string()),
    }
}
