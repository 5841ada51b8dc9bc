//! Disputes about a LoRA adapter, whose frozen weights the judge takes from the genesis file.

use neuroshard_base::crypto::Domain;
use neuroshard_diloco::dispute::FraudProof;
use neuroshard_diloco::history::{
    self, Bundle, WEIGHTS_FILE, initial_file_name, write_initial_weights,
};
use neuroshard_model::fill_initial_weight;

use super::games::{PlantedFault, convict};
use super::program::assert_equals_trainer;
use super::*;

const LORA: &[&str] = &[
    "model.lora_rank=3",
    "model.lora_alpha=7",
    "optim.kind=adamw",
    "optim.warmup_steps=0",
    "model.lora_tokens=[[0,17],[20,20]]",
];

/// The weights of a base model. An imported one may have any of these.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum BaseWeights {
    /// Those of the federation's seed. The other kinds change some of them.
    Random,
    /// Long runs of zeros of both signs.
    Zeroed,
    /// Tensors whose squares underflow, or that are subnormal.
    Tiny,
    Outliers,
    /// Outliers that can make the forward pass overflow.
    Huge,
}

impl BaseWeights {
    /// The factor for element `index` of a tensor. `tensor` is any number that varies by tensor.
    fn factor(self, tensor: usize, index: usize) -> f32 {
        let is_chosen = tensor.is_multiple_of(3);
        match self {
            Self::Zeroed if (tensor + index / 300).is_multiple_of(2) => [0.0, -0.0][index % 2],
            Self::Tiny if is_chosen => [1e-20, 1e-37, 1e-41][tensor / 3 % 3],
            Self::Outliers if index.is_multiple_of(97) => 1e4,
            Self::Huge if is_chosen && index % 211 == 5 => [1e12, 3e20, 1e38][tensor / 3 % 3],
            _ => 1.0,
        }
    }
}

/// Adds a base model to `history`, with an adapter if `genesis` continues one.
pub fn add_base(genesis: &Genesis, history: &History, weights: BaseWeights) -> BlobRef {
    let plan = genesis.member_plan(0).unwrap();
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join(WEIGHTS_FILE);
    let fill = |name: &str, values: &mut [f32]| {
        fill_initial_weight(&plan.dims.without_lora(), plan.initialization(), name, 0, values);
        let tensor = name.len() + values.len() / 7;
        for (index, value) in values.iter_mut().enumerate() {
            *value *= weights.factor(tensor, index);
        }
        Ok::<_, history::Error>(())
    };
    write_initial_weights(&path, &plan.dims.without_lora(), fill).unwrap();
    let mut names = vec![WEIGHTS_FILE.to_owned()];
    if genesis.has_initial_adapter() {
        let name = initial_file_name(&plan.dims);
        let fill = |_: &str, values: &mut [f32]| {
            values.iter_mut().zip(0..).for_each(|(value, i)| *value = (i % 13 - 6) as f32 / 99.0);
            Ok::<_, history::Error>(())
        };
        write_initial_weights(&temp.path().join(name), &plan.dims, fill).unwrap();
        names.push(name.to_owned());
    }
    let bundle = Bundle::from_files(temp.path(), names).unwrap();
    let locate = |file: &history::BundleFile| temp.path().join(&file.name);
    history.add_bundle(&bundle, locate, |_| Ok::<_, history::Error>(())).unwrap()
}

/// The adapter and the frozen weights both have an `embedding`, and come in the same bundle.
#[test]
fn the_judge_opens_an_adapter_that_is_continued() {
    let hash = Hash([1; 32]);
    let any_bundle = format!("federation.initial_weights={{hash='{hash}',size_bytes=1}}");
    let span = Span::small(&[LORA, &[&any_bundle, "federation.initial_adapter=true"]].concat(), 0);
    let first = span.history.load(&span.setup, 0..0).unwrap();
    assert!(first.slice().weights.contains(&(6.0 / 99.0)));
    assert_equals_trainer(&span, LAYOUTS[0], "a continued adapter");
    let judged = span.interpret(&span.program(), 0, &mut |_, _| (), |mut interpreter, _| {
        interpreter.judge_stage(&span.genesis, 0, 1, &mut |_, _, _| ())
    });
    judged.unwrap();
}

#[test]
fn adapters_equal_the_trainer_and_have_a_judge() {
    for (variant, layout) in [(VARIANTS[0], 4), (VARIANTS[1], 2), (CUTS, 1), (FEW_HEADS, 0)] {
        let span = Span::new(&[RAGGED, variant, LORA].concat(), layout as u64 % 2, 2);
        assert_equals_trainer(&span, LAYOUTS[layout], &format!("{variant:?}"));
        // B is zero in the first step.
        let judged = span.interpret(&span.program(), 2, &mut |_, _| (), |mut interpreter, _| {
            interpreter.judge_stage(&span.genesis, 2, 3, &mut |_, _, _| ())
        });
        judged.unwrap();
    }
}

#[test]
fn another_base_model_or_a_false_adapter_is_proved() {
    let span = Span::small(&[LORA, &["model.tied=true"]].concat(), 1);
    for words in [
        "its copy of the frozen blocks.0.ffn_in",
        "the ffn_out matmul",
        "v.lora_b matmul",
        "the trained token rows",
    ] {
        // A fault in a small or unused element has no effect. The proof is then about a false loss.
        let proof_of = |element: usize| {
            let fault = PlantedFault::named(&span.program(), 2, words).in_byte(4 * element + 3);
            let claim = fault.false_claim(&span).unwrap();
            convict(&span, claim, LAYOUTS[0], &mut |it| fault.answer(&span, it)).0
        };
        let is_about_it = |it: &FraudProof| it.verify(cpu()).unwrap().finding.contains(words);
        let proof = (0..1000).step_by(50).map(proof_of).find(is_about_it).expect(words);

        // A challenger cannot supply other operands.
        let mut forged = proof.to_bytes();
        forged.truncate(forged.len() - 32);
        let in_last_opening = forged.len() - 100;
        forged[in_last_opening] ^= 1;
        forged.extend(Hash::digest(Domain::Dispute, &forged).0);
        assert!(FraudProof::from_bytes(&forged).unwrap().verify(cpu()).unwrap_err().is_verdict());
    }
}
