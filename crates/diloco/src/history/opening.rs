//! Random access to outer weights, and openings of them against the hash that receipts name.

use std::ops::Range;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{ByteSlice, ByteTree, Domain, Hash};
use neuroshard_model::fill_initial_weight;

use super::initial_weights::InitialOpening;
use super::replay::CachedReplay;
use super::setup::{combine_hashes, slab_hash};
use super::{Error, History, OuterSetup};
use crate::codec::Layout;
use crate::outer::RankPlace;

/// The outer weights before a round. It derives slabs on demand, and keeps only the last.
pub struct OuterReader {
    setup: OuterSetup,
    history: History,
    slabs: CachedReplay,
    /// The hashes of all slabs, from the first opening on.
    hashes: Option<Vec<Hash>>,
}

/// Proves the values of a range of outer weights.
#[derive(Clone, Debug, BorshSerialize, BorshDeserialize)]
pub struct OuterOpening(Evidence);

#[derive(Clone, Debug, BorshSerialize, BorshDeserialize)]
enum Evidence {
    /// The range is empty, or of random initial weights, which the verifier computes.
    None,
    Initial(InitialOpening),
    /// The hashes of all slabs, and a slice of each slab that the range touches.
    State {
        slabs: Vec<Hash>,
        slices: Vec<ByteSlice>,
    },
}

impl OuterReader {
    /// The weights before `round`, from the snapshot before round `snapshot`; 0 is the
    /// initial state. Verifies the updates in between.
    pub fn new(
        setup: &OuterSetup,
        history: &History,
        snapshot: u64,
        round: u64,
    ) -> Result<Self, Error> {
        if round < snapshot {
            return Err(Error::OutOfOrder { round, next: snapshot });
        }
        let slabs = CachedReplay::new(history.replay(setup, snapshot..round, RankPlace::SINGLE)?);
        Ok(Self { setup: setup.clone(), history: history.clone(), slabs, hashes: None })
    }

    /// The elements `range` of the weight with the canonical index `tensor`.
    pub fn read(&mut self, tensor: usize, range: Range<usize>) -> Result<Vec<f32>, Error> {
        let place = Place::find(&self.setup, self.slabs.replay.size, tensor, range)?;
        let mut values = Vec::with_capacity(place.range.len());
        for (slab, part) in place.slabs() {
            values.extend(&self.slabs.slab(slab)?.weights[part]);
        }
        Ok(values)
    }

    /// Overwrites `values` with the whole trainable weight `name`.
    pub fn read_tensor(&mut self, name: &str, values: &mut [f32]) -> Result<(), Error> {
        let size = self.size();
        let tensors = self.setup.format.layout(size).tensors();
        let tensor = tensors.iter().position(|it| it.name == name).unwrap_or(tensors.len());
        let mut rest = values;
        for (slab, part) in Place::find(&self.setup, size, tensor, 0..rest.len())?.slabs() {
            let (own, later) = rest.split_at_mut(part.len());
            own.copy_from_slice(&self.slabs.slab(slab)?.weights[part]);
            rest = later;
        }
        Ok(())
    }

    /// Compares every slab of its snapshot with its checksum, without applying any round.
    pub(super) fn check_snapshot(&self) -> Result<(), Error> {
        self.slabs.replay.check_snapshot()
    }

    /// The hash that receipts name as their outer state. The first call derives all slabs.
    pub fn hash(&mut self) -> Result<Hash, Error> {
        let Self { setup, slabs, hashes, .. } = self;
        if slabs.replay.is_initial() {
            return Ok(setup.format.initial_state());
        }
        Ok(combine_hashes(match hashes {
            Some(hashes) => hashes,
            None => hashes.insert(hash_slabs(setup, slabs)?),
        }))
    }

    /// The first round that has not been applied.
    pub fn next(&self) -> u64 {
        self.slabs.replay.next()
    }

    pub fn setup(&self) -> &OuterSetup {
        &self.setup
    }

    /// How often the model has grown.
    pub fn size(&self) -> usize {
        self.slabs.replay.size
    }

    /// Opens what [`Self::read`] returns. The first opening derives all slabs for their hashes.
    /// For the initial state, each one reads the whole file of its weights, if there is one.
    pub fn open(&mut self, tensor: usize, range: Range<usize>) -> Result<OuterOpening, Error> {
        let Self { setup, history, slabs, hashes } = self;
        let is_initial = slabs.replay.is_initial();
        let place = Place::find(setup, slabs.replay.size, tensor, range)?;
        if place.range.is_empty() || is_initial && setup.initial_weights.is_none() {
            return Ok(OuterOpening(Evidence::None));
        }
        if is_initial {
            let opening = InitialOpening::new(setup, history, place.name(), place.range.clone())?;
            return Ok(OuterOpening(Evidence::Initial(opening)));
        }
        let tree = ByteTree::new(Domain::OuterState);
        let mut slices = Vec::new();
        for (slab, part) in place.slabs() {
            let bytes = bytemuck::cast_slice(&slabs.slab(slab)?.weights);
            let slice = ByteSlice::read(&tree, bytes, bytes.len() as u64, &byte_range(part));
            slices.push(slice.map_err(|error| Error::from_io(history.dir(), error))?);
        }
        let hashes = match hashes {
            Some(hashes) => hashes,
            None => hashes.insert(hash_slabs(setup, slabs)?),
        };
        Ok(OuterOpening(Evidence::State { slabs: hashes.clone(), slices }))
    }
}

impl OuterOpening {
    /// The elements `range` of the weight `tensor` before `round`, if this is their opening. The
    /// model has then grown `size` times, and its outer state has the hash `state`.
    pub fn verify(
        &self,
        setup: &OuterSetup,
        round: u64,
        size: u8,
        state: Hash,
        tensor: usize,
        range: Range<usize>,
    ) -> Option<Vec<f32>> {
        let format = &setup.format;
        let size = usize::from(size);
        let place = Place::find(setup, size, tensor, range).ok()?;
        // A rollback can bring the initial state back before any round.
        let is_initial = (size, state) == (0, format.initial_state());
        if round == 0 && !is_initial {
            return None;
        }
        match (&self.0, is_initial, setup.initial_weights) {
            _ if place.range.is_empty() => Some(Vec::new()),
            (Evidence::None, true, None) => {
                let init = setup.plan.initialization();
                let mut values = vec![0.0; place.range.len()];
                let first = place.range.start;
                fill_initial_weight(format.dims(0), init, place.name(), first, &mut values);
                Some(values)
            }
            (Evidence::Initial(opening), true, Some(_)) => {
                opening.verify(setup, place.name(), place.range.clone())
            }
            (Evidence::State { slabs, slices }, false, _) => {
                let layout = place.layout;
                // The layout, not the opening, determines what each hash covers.
                let is_valid = slabs.len() == layout.slabs().len()
                    && slices.len() == place.slabs().count()
                    && combine_hashes(slabs) == state;
                is_valid.then_some(())?;
                let tree = ByteTree::new(Domain::OuterState);
                let mut values = Vec::new();
                for ((slab, part), slice) in place.slabs().zip(slices) {
                    let len = 4 * layout.slabs()[slab].range.len() as u64;
                    values.extend(floats(slice.verify(
                        &tree,
                        slabs[slab],
                        len,
                        &byte_range(part),
                    )?));
                }
                Some(values)
            }
            _ => None,
        }
    }
}

/// A valid range of a tensor.
struct Place<'a> {
    layout: &'a Layout,
    tensor: usize,
    range: Range<usize>,
}

impl<'a> Place<'a> {
    fn find(
        setup: &'a OuterSetup,
        size: usize,
        tensor: usize,
        range: Range<usize>,
    ) -> Result<Self, Error> {
        let layout = setup.format.layout(size);
        let length = layout.tensors().get(tensor).map(|it| it.range.len());
        let is_within = length.is_some_and(|length| (range.start..=length).contains(&range.end));
        if size >= setup.format.sizes() || !is_within {
            return Err(Error::NoSuchWeights { tensor, range });
        }
        Ok(Self { layout, tensor, range })
    }

    fn name(&self) -> &str {
        &self.layout.tensors()[self.tensor].name
    }

    /// The slabs that the range touches, and its elements within each.
    fn slabs(&self) -> impl Iterator<Item = (usize, Range<usize>)> {
        let layout = self.layout;
        let slabs = layout.slabs().iter().enumerate();
        slabs.filter(|(_, slab)| slab.tensor == self.tensor).filter_map(|(index, slab)| {
            let Range { start, end } = layout.within_tensor(slab);
            let within = |element: usize| element.clamp(start, end) - start;
            let part = within(self.range.start)..within(self.range.end);
            (!part.is_empty()).then_some((index, part))
        })
    }
}

fn hash_slabs(setup: &OuterSetup, slabs: &mut CachedReplay) -> Result<Vec<Hash>, Error> {
    let count = setup.format.layout(slabs.replay.size).slabs().len();
    (0..count).map(|slab| Ok(slab_hash(&slabs.slab(slab)?.weights))).collect()
}

fn byte_range(elements: Range<usize>) -> Range<u64> {
    4 * elements.start as u64..4 * elements.end as u64
}

fn floats(bytes: &[u8]) -> impl Iterator<Item = f32> {
    bytes.as_chunks().0.iter().map(|word| f32::from_le_bytes(*word))
}
