//! Decoding through a ring of stages, which may fail at any batch.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::ops::Profile;
use neuroshard_kernels::tensor::{DType, Tensor};
use neuroshard_model::{
    DecodingPipeline, DecodingStage, Dims, KvCache, ModelError, NeuroLlm, NewTokens, PackedModel,
    Params, StageBatch, StageRing,
};

use super::{dims, qwens, tokens};

const POSITIONS: usize = 16;

#[derive(Debug)]
struct Ring {
    cpu: Arc<Cpu>,
    stages: Mutex<Vec<DecodingStage>>,
    /// The batches until it fails, and then hands `pipeline` the `successor`.
    lifetime: Mutex<usize>,
    successor: Option<Arc<dyn StageRing>>,
    pipeline: Arc<DecodingPipeline>,
}

impl StageRing for Ring {
    fn pass(&self, mut batch: StageBatch) -> Option<Vec<u8>> {
        for stage in self.stages.lock().unwrap().iter_mut() {
            stage.forward(self.cpu.as_ref(), &mut batch).unwrap();
        }
        let mut lifetime = self.lifetime.lock().unwrap();
        if *lifetime == 0 {
            self.pipeline.set_ring(self.successor.clone());
            return None;
        }
        *lifetime -= 1;
        Some(batch.hidden)
    }

    fn stages(&self) -> usize {
        self.stages.lock().unwrap().len()
    }
}

/// The logits of a sequence and of its duplicate, which outlives it.
fn decode(cpu: &Cpu, model: &PackedModel) -> Vec<u32> {
    let text = tokens(0);
    let mut first = KvCache::new(cpu, model, POSITIONS).unwrap();
    let prompt = NewTokens { sequence: &mut first, tokens: &text[..5] };
    let mut logits = model.append_with_all_logits(cpu, prompt).unwrap();
    let mut second = first.duplicate(cpu).unwrap();
    for part in text[5..14].chunks(3) {
        let mut batch = [
            NewTokens { sequence: &mut first, tokens: &part[..1] },
            NewTokens { sequence: &mut second, tokens: &part[1..] },
        ];
        logits.extend(model.append(cpu, &mut batch).unwrap());
    }
    drop(first);
    let last = NewTokens { sequence: &mut second, tokens: &text[14..15] };
    logits.extend(model.append(cpu, &mut [last]).unwrap());
    logits.into_iter().map(f32::to_bits).collect()
}

fn check(dims: Dims, precision: Profile) {
    let cpu = Arc::new(Cpu::new(SimdLevel::best(), 2).unwrap());
    let params = Params::random(&*cpu, &dims, 7).unwrap();
    let mut weights = BTreeMap::new();
    params.as_ref().map(|name, it| weights.insert(name.to_owned(), it.host::<f32>().to_vec()));
    let read = |name: &str, shape: &[usize]| {
        let mut weight = Tensor::zeros(DType::F32, shape);
        weight.host_mut().copy_from_slice(&weights[name]);
        Ok::<_, ModelError>(weight)
    };
    let whole = NeuroLlm::new(&*cpu, dims, precision, params, POSITIONS).unwrap();
    let expected = decode(&cpu, &PackedModel::new(&*cpu, whole).unwrap());

    let model = PackedModel::with_pipeline(&*cpu, dims, precision, POSITIONS, &read).unwrap();
    let pipeline = model.pipeline().unwrap();
    let ring = |cuts: &[usize], lifetime: usize, successor: Option<Arc<dyn StageRing>>| {
        let stages = Vec::from_iter(cuts.windows(2).map(|ends| {
            let mut stage = DecodingStage::new(&*cpu, dims, precision, POSITIONS).unwrap();
            // As if it had served other layers before.
            stage.load(&*cpu, 1..3, &read).unwrap();
            stage.load(&*cpu, ends[0]..ends[1], &read).unwrap();
            stage
        }));
        Arc::new(Ring {
            cpu: cpu.clone(),
            stages: stages.into(),
            lifetime: lifetime.into(),
            successor,
            pipeline: pipeline.clone(),
        })
    };
    for lifetime in 0..6 {
        let third = ring(&[0, 2, 3], usize::MAX, None);
        // It fails while the sequences are prefilled again.
        let second = ring(&[0, 0, 1, 3], 1, Some(third.clone()));
        pipeline.set_ring(Some(ring(&[0, 1, 2, 3], lifetime, Some(second))));
        assert_eq!(decode(&cpu, &model), expected, "{precision:?}, failure at batch {lifetime}");
        assert!(third.stages.lock().unwrap().iter().all(|stage| stage.sequences() == 1));

        let successor = ring(&[0, 2, 3], usize::MAX, None);
        pipeline.set_ring(Some(ring(&[0, 1, 3], lifetime, Some(successor))));
        super::prefix_cache::check_turns(&cpu, &model);

        let successor = ring(&[0, 2, 3], usize::MAX, None);
        pipeline.set_ring(Some(ring(&[0, 1, 3], lifetime, Some(successor))));
        super::guesses::check_wrong_guess(&cpu, &model);
    }
    pipeline.set_ring(None);
}

#[test]
fn stages_compute_the_logits_of_one_machine_whenever_they_fail() {
    let [qwen2, qwen3] = qwens(dims(true));
    check(qwen2, Profile::F32);
    check(qwen3, Profile::Grid);
    check(Dims { cut_every: 1, ..dims(false) }, Profile::Grid);
}
