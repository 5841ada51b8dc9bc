//! Files with the coded outer step of a round. Their bytes are a pure function of the history, so
//! all hosts serve the same blob.
//!
//! Layout (little-endian): a header; then, for each slab, its code and a CRC-32 of that. A rank can
//! thus read and check its own slice alone.

use std::path::{Path, PathBuf};

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::Hash;
use neuroshard_base::files::StoredFile;
use neuroshard_protocol::RoundPlan;

use super::slab_file::{SlabWriter, checksum};
use super::{Error, OuterSetup};
use crate::codec::step;
use crate::genesis::UpdateFormat;

#[derive(BorshSerialize, BorshDeserialize)]
struct Header {
    format: [u8; 4],
    federation: Hash,
    round: u64,
    size: u32,
}

/// A step file whose header and length are right. It keeps no local file open, so that a replay can
/// have any number of rounds.
#[derive(Clone, Debug)]
pub(super) struct StepFile {
    path: PathBuf,
    /// A remote file needs no descriptor, so it stays open to keep its read-ahead buffer.
    remote: Option<StoredFile>,
    size: usize,
}

impl OuterSetup {
    /// Checks that a file is a well-formed step for the round of `plan`, one slab at a time. Only
    /// the state hash after the round shows whether it is the true step.
    ///
    /// # Errors
    /// If the file is missing, malformed, or for another round or federation.
    pub fn check_step(&self, path: &Path, plan: &RoundPlan) -> Result<(), Error> {
        let file = StepFile::open(self, path, plan)?;
        let slabs = self.format.layout(file.size).slabs().len();
        (0..slabs).try_for_each(|slab| file.read(self, slab).map(drop))
    }
}

impl StepFile {
    /// Begins the step file for the round of `plan`. The codes of all slabs must follow.
    pub fn create(setup: &OuterSetup, path: &Path, plan: &RoundPlan) -> Result<SlabWriter, Error> {
        let federation = setup.format.job;
        let header =
            Header { format: FORMAT, federation, round: plan.round, size: plan.size.into() };
        SlabWriter::create(path, &header)
    }

    /// Opens the step for the round of `plan`. The genesis file, not the step, bounds what is read.
    pub fn open(setup: &OuterSetup, path: &Path, plan: &RoundPlan) -> Result<Self, Error> {
        let damaged = |what| Err(Error::Damaged { path: path.to_owned(), what });
        let failed = |error| Error::from_io(path, error);
        let file = setup.storage.open(path).map_err(failed)?;
        let mut header = [0; HEADER_BYTES as _];
        file.read_exact_at(&mut header, 0).map_err(failed)?;
        Error::check_version(path, &header, &FORMAT)?;
        let header = Header::try_from_slice(&header).map_err(failed)?;
        let size = usize::from(plan.size);
        if header.format != FORMAT {
            damaged("it is not an outer step")
        } else if header.federation != setup.format.job {
            Err(Error::OtherFederation { path: path.to_owned() })
        } else if (header.round, header.size) != (plan.round, plan.size.into()) {
            damaged("it belongs to another round")
        } else if file.size_bytes().map_err(failed)? != setup.format.step_bytes(size) {
            damaged("its length is wrong")
        } else {
            let remote = setup.storage.is_remote().then_some(file);
            Ok(Self { path: path.to_owned(), remote, size })
        }
    }

    /// The validated code of a slab.
    pub fn read(&self, setup: &OuterSetup, slab: usize) -> Result<Vec<u8>, Error> {
        let damaged = |what| Error::Damaged { path: self.path.clone(), what };
        let failed = |error| Error::from_io(&self.path, error);
        let file = self.remote.clone().map_or_else(|| setup.storage.open(&self.path), Ok);
        let start = setup.format.step_offset(self.size, slab);
        let elements = setup.format.layout(self.size).slabs()[slab].range.len();
        let length = step::encoded_bytes(elements);
        let mut bytes = vec![0; length + 4];
        file.and_then(|file| file.read_exact_at(&mut bytes, start)).map_err(failed)?;
        if bytes.split_off(length) != checksum(start, &[&bytes]) {
            return Err(damaged("its contents do not match their checksum"));
        }
        step::check(&bytes, elements).map_err(|_| damaged("it has an invalid code"))?;
        Ok(bytes)
    }
}

impl UpdateFormat {
    /// The length of a step file for a model that has grown `size` times, in bytes.
    pub fn step_bytes(&self, size: usize) -> u64 {
        self.step_offset(size, self.layout(size).slabs().len())
    }

    /// The position of a slab in such a file, in bytes.
    fn step_offset(&self, size: usize, slab: usize) -> u64 {
        let earlier = self.layout(size).slabs()[..slab].iter();
        HEADER_BYTES + earlier.map(|it| step::encoded_bytes(it.range.len()) as u64 + 4).sum::<u64>()
    }
}

const FORMAT: [u8; 4] = *b"NSD1";
const HEADER_BYTES: u64 = 48;
