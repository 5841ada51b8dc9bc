//! Point-to-point traffic between pipeline stages: activations forward, their gradients back.
//!
//! With a direct link, they go from device to device. Otherwise they pass through host memory, and
//! stages that meet at a cut exchange the packed form of [`cut`], which loses nothing more.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use neuroshard_collective::{Communicator, Request};
use neuroshard_kernels::ops::{Kernels, OpError, cut, elementwise};
use neuroshard_kernels::tensor::{DType, HostBuffer, Mem, MemMut, Tensor, View, ViewMut};

use super::stage_channel::{ChannelEnd, StageChannel};
use crate::Error;
use crate::parallel::Mesh;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MessageKind {
    /// The residual stream, to the next stage.
    Activations = 1,
    /// Its gradient, to the previous stage.
    ActivationGradients = 2,
    /// A tied head's gradient, from the last stage to the first.
    HeadGradient = 3,
    /// The embedding table, from the first stage to the last.
    EmbeddingTable = 4,
    /// Losses, from the last stage to the others.
    Losses = 5,
    /// Private steps: sums of the squares of each sequence's gradient, to the next stage.
    SquaredNorms = 6,
    /// Private steps: the gradient of the embedding's output, from the first stage to the last.
    EmbeddingRows = 7,
    /// Private steps: each sequence's clipping factor, from the last stage to the others.
    ClippingFactors = 8,
}

/// The residual stream of a micro-batch, where it enters and leaves a stage.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StageBoundaries {
    pub dtype: DType,
    /// `(N, C)`.
    pub shape: [usize; 2],
    /// Whether the stage begins at a cut, and whether it ends at one.
    pub is_cut: [bool; 2],
}

/// How a micro-batch's residual stream and its gradient travel between two stages.
#[derive(Clone, Copy, Debug, Default)]
struct Boundary {
    /// Size of a message.
    bytes: usize,
    /// Whether a message is the packed form.
    is_cut: bool,
}

impl Boundary {
    /// For a residual stream of `dtype` and of the shape `(N, C)`.
    fn new(dtype: DType, [n, c]: [usize; 2], is_cut: bool) -> Self {
        let bytes = if is_cut { cut::packed_bytes(n, c) } else { n * c * dtype.size_bytes() };
        Self { bytes, is_cut }
    }
}

/// This rank's counterparts in the other stages.
#[derive(Debug)]
pub(crate) struct PipelinePeers {
    kernels: Arc<dyn Kernels>,
    mesh: Mesh,
    timeout: Duration,
    sent: VecDeque<Request>,
    /// With the previous stage and with the next.
    boundaries: [Boundary; 2],
    /// Receives from the neighboring stages to which there is no direct channel.
    inboxes: BTreeMap<usize, Inbox>,
    /// Direct channels, by the neighboring stage and the kind of message.
    channels: BTreeMap<(usize, MessageKind), StageChannel>,
    /// Time spent waiting for others.
    pub waited: Duration,
}

/// Same-shaped tensors from one rank; the next ones are prefetched while one is in use.
#[derive(Debug)]
struct Inbox {
    world: Arc<dyn Communicator>,
    from: usize,
    kind: MessageKind,
    boundary: Boundary,
    started: VecDeque<Request>,
    left: usize,
}

impl PipelinePeers {
    /// The pipeline peers in `mesh`. `timeout` bounds each wait for a peer.
    pub fn new(kernels: Arc<dyn Kernels>, mesh: Mesh, timeout: Duration) -> Result<Self, Error> {
        use ChannelEnd::{Receiver, Sender};
        let mut channels = BTreeMap::new();
        for link in mesh.stage_links().iter().flatten() {
            let (stage, forward, backward) = match link.pair.rank() {
                0 => (mesh.stage() + 1, Sender, Receiver),
                _ => (mesh.stage() - 1, Receiver, Sender),
            };
            for (kind, devices, end) in [
                (MessageKind::Activations, &link.activations, forward),
                (MessageKind::ActivationGradients, &link.gradients, backward),
            ] {
                let channel =
                    StageChannel::new(kernels.clone(), link.pair.clone(), devices.clone(), end)?;
                channels.insert((stage, kind), channel);
            }
        }
        let (sent, boundaries, waited) = Default::default();
        Ok(Self {
            kernels,
            mesh,
            timeout,
            sent,
            boundaries,
            inboxes: BTreeMap::new(),
            channels,
            waited,
        })
    }

    /// Sets the timeout for waiting on a peer.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// This stage, and how many there are.
    pub fn stage(&self) -> (usize, usize) {
        (self.mesh.stage(), self.mesh.stages())
    }

    /// Starts to receive what the neighbours send in a step of `micro_batches` micro-batches, over
    /// the `boundaries` before and after this stage.
    pub fn start_step(
        &mut self,
        boundaries: StageBoundaries,
        micro_batches: usize,
    ) -> Result<(), Error> {
        let StageBoundaries { dtype, shape, is_cut } = boundaries;
        self.boundaries = is_cut.map(|is_cut| Boundary::new(dtype, shape, is_cut));
        for channel in self.channels.values_mut() {
            channel.start_step(dtype, &shape, micro_batches)?;
        }
        let (stage, stages) = self.stage();
        let previous = stage.checked_sub(1).map(|stage| (stage, MessageKind::Activations));
        let next = (stage + 1 < stages).then_some((stage + 1, MessageKind::ActivationGradients));
        for (from, kind) in [previous, next].into_iter().flatten() {
            if !self.channels.contains_key(&(from, kind)) {
                let inbox =
                    self.start_receiving(from, kind, self.boundary_with(from), micro_batches);
                self.inboxes.insert(from, inbox);
            }
        }
        Ok(())
    }

    /// Sends the residual stream after this stage to the next one.
    pub fn send_activations(&mut self, stream: &Tensor) -> Result<(), Error> {
        self.send_stream(self.mesh.stage() + 1, MessageKind::Activations, stream)
    }

    /// The residual stream of the next micro-batch, from the previous stage.
    pub fn receive_activations(&mut self, stream: &mut Tensor) -> Result<(), Error> {
        self.receive_stream(self.mesh.stage() - 1, MessageKind::Activations, stream)
    }

    /// Sends the gradient of the residual stream before this stage to the previous stage.
    pub fn send_gradient(&mut self, gradient: &Tensor) -> Result<(), Error> {
        self.send_stream(self.mesh.stage() - 1, MessageKind::ActivationGradients, gradient)
    }

    /// The gradient of the residual stream after this stage, from the next one.
    pub fn receive_gradient(&mut self, gradient: &mut Tensor) -> Result<(), Error> {
        self.receive_stream(self.mesh.stage() + 1, MessageKind::ActivationGradients, gradient)
    }

    /// Starts sending elements to the counterpart in `stage`, as raw bytes.
    pub fn send(
        &mut self,
        stage: usize,
        kind: MessageKind,
        elements: View<'_>,
    ) -> Result<(), Error> {
        self.send_bytes(stage, kind, bytes_of(self.kernels.as_ref(), elements)?)
    }

    fn boundary_with(&self, neighbour: usize) -> Boundary {
        self.boundaries[usize::from(neighbour > self.mesh.stage())]
    }

    /// Starts to send a residual stream or its gradient to a neighbouring stage.
    fn send_stream(&mut self, stage: usize, kind: MessageKind, x: &Tensor) -> Result<(), Error> {
        if let Some(channel) = self.channels.get_mut(&(stage, kind)) {
            return channel.send(x);
        }
        if !self.boundary_with(stage).is_cut {
            return self.send(stage, kind, x.view());
        }
        let kernels = self.kernels.as_ref();
        let mut buffer = HostBuffer::zeroed(0);
        let host = Mem::Host(elementwise::copy_to_host(kernels, x.view(), &mut buffer)?);
        self.send_bytes(stage, kind, cut::pack(kernels, View::new(host, x.dtype(), x.shape()))?)
    }

    fn receive_stream(
        &mut self,
        stage: usize,
        kind: MessageKind,
        x: &mut Tensor,
    ) -> Result<(), Error> {
        if let Some(channel) = self.channels.get_mut(&(stage, kind)) {
            let started = Instant::now();
            channel.receive(x)?;
            self.waited += started.elapsed();
            return Ok(());
        }
        let Some(inbox) = self.inboxes.get_mut(&stage) else { unreachable!("not a neighbor") };
        inbox.receive(self.kernels.as_ref(), x.view_mut(), self.timeout, &mut self.waited)
    }

    fn send_bytes(&mut self, stage: usize, kind: MessageKind, bytes: Vec<u8>) -> Result<(), Error> {
        while let Some(mut request) = self.sent.pop_front() {
            match request.poll() {
                Some(ended) => drop(ended?),
                None => {
                    self.sent.push_front(request);
                    break;
                }
            }
        }
        let to = self.mesh.counterpart(stage);
        self.sent.push_back(self.mesh.world().send(to, kind as u32, bytes));
        Ok(())
    }

    /// Receives elements from the counterpart in `stage`.
    pub fn receive(
        &mut self,
        stage: usize,
        kind: MessageKind,
        out: ViewMut<'_>,
    ) -> Result<(), Error> {
        let raw = Boundary { bytes: out.as_view().size_bytes(), is_cut: false };
        let mut inbox = self.start_receiving(stage, kind, raw, 1);
        inbox.receive(self.kernels.as_ref(), out, self.timeout, &mut self.waited)
    }

    /// Waits until all sends have completed.
    pub fn flush(&mut self) -> Result<(), Error> {
        let started = Instant::now();
        while let Some(request) = self.sent.pop_front() {
            request.wait(self.timeout)?;
        }
        self.channels.values_mut().try_for_each(StageChannel::flush)?;
        self.waited += started.elapsed();
        Ok(())
    }

    /// Prepares to receive `count` tensors from the counterpart in `stage`.
    fn start_receiving(
        &self,
        stage: usize,
        kind: MessageKind,
        boundary: Boundary,
        count: usize,
    ) -> Inbox {
        let world = self.mesh.world().clone();
        let from = self.mesh.counterpart(stage);
        let mut inbox =
            Inbox { world, from, kind, boundary, started: VecDeque::new(), left: count };
        inbox.start();
        inbox
    }
}

impl Inbox {
    /// The next tensor, into `out`. Waits at most `timeout`; the time spent waiting is added to
    /// `waited`.
    fn receive(
        &mut self,
        kernels: &dyn Kernels,
        out: ViewMut<'_>,
        timeout: Duration,
        waited: &mut Duration,
    ) -> Result<(), Error> {
        let Some(request) = self.started.pop_front() else {
            unreachable!("more receives than were announced")
        };
        kernels.flush()?;
        let started = Instant::now();
        let bytes = request.wait(timeout);
        *waited += started.elapsed();
        self.start();
        let bytes = bytes?;
        let dtype = out.dtype();
        let shape = out.shape();
        if self.boundary.is_cut {
            let mut host = Tensor::zeros(dtype, &shape);
            cut::unpack(kernels, host.view_mut(), &bytes)?;
            return Ok(elementwise::copy(kernels, out, host.view())?);
        }
        // A device copies only to and from its own memory.
        if out.as_view().host_bytes().is_some() {
            if let MemMut::Host(out) = out.into_mem() {
                out.copy_from_slice(&bytes);
            }
            return Ok(());
        }
        Ok(elementwise::copy(kernels, out, View::new(Mem::Host(&bytes), dtype, shape))?)
    }

    /// Posts receives up to the prefetch depth.
    fn start(&mut self) {
        while self.left > 0 && self.started.len() < AHEAD {
            self.started.push_back(self.world.receive(
                self.from,
                self.kind as u32,
                self.boundary.bytes,
            ));
            self.left -= 1;
        }
    }
}

/// A copy of the bytes of `view` on the host.
fn bytes_of(kernels: &dyn Kernels, view: View<'_>) -> Result<Vec<u8>, OpError> {
    if let Some(bytes) = view.host_bytes() {
        return Ok(bytes.to_vec());
    }
    let mut bytes = vec![0; view.size_bytes()];
    let to = ViewMut::new(MemMut::Host(&mut bytes), view.dtype(), view.shape());
    elementwise::copy(kernels, to, view)?;
    Ok(bytes)
}

/// The receive being awaited, and one behind it.
const AHEAD: usize = 2;
