//! Damaged and forged proof files.

use neuroshard_base::crypto::Domain;
use neuroshard_diloco::dispute::{Error, FraudProof};

use super::games::{PlantedFault, convict};
use super::*;
use crate::sweep;

/// Changes a file as a forger would, who also repairs its checksum.
fn mutate(original: &[u8], random: &mut Random) -> Vec<u8> {
    let mut bytes = original[..original.len() - 32].to_vec();
    let at = random.below(bytes.len() - 8);
    match random.below(6) {
        0 => bytes.truncate(at),
        1 => bytes.insert(at, random.below(256) as u8),
        2 => _ = bytes.remove(at),
        3 => bytes[at..at + 4].fill(255),
        4 => bytes.copy_within(at..at + 8, random.below(original.len() - 40)),
        _ => bytes[at] ^= 1 << random.below(8),
    }
    bytes.extend(Hash::digest(Domain::Dispute, &bytes).0);
    bytes
}

#[test]
fn no_mutated_proof_is_accepted() {
    let mut random = Random(sweep::seed() << 24);
    let mutations = sweep::cases(1_000_000, 5000);
    let span = Span::small(VARIANTS[1], 1);
    let kernels = cpu();
    let mut done = 0;
    while done < mutations {
        let fault = PlantedFault::random(&span.program(), &mut random);
        let Some(claim) = fault.false_claim(&span) else { continue };
        let (proof, _) = convict(&span, claim, LAYOUTS[0], &mut |it| fault.answer(&span, it));
        let bytes = proof.to_bytes();
        let fraud = proof.verify(kernels.clone()).unwrap();
        let mut damaged = bytes.clone();
        damaged[random.below(bytes.len())] ^= 1;
        // A mutation can hit a version, which only another release could judge.
        let is_refused =
            |error: &Error| error.is_verdict() || matches!(error, Error::OtherRelease(_));
        assert!(is_refused(&FraudProof::from_bytes(&damaged).unwrap_err()));
        for _ in 0..(mutations / 50).max(1000) {
            let mutated = mutate(&bytes, &mut random);
            match FraudProof::from_bytes(&mutated)
                .and_then(|it| Ok((it.verify(kernels.clone())?, it)))
            {
                Err(error) => assert!(is_refused(&error), "{error}"),
                // Names are labels: neither the federation's hash nor a signature covers them.
                Ok((found, mut same)) => {
                    assert_eq!(
                        (found.signer, found.finding),
                        (fraud.signer, fraud.finding.clone())
                    );
                    same.genesis.federation.name.clone_from(&proof.genesis.federation.name);
                    same.genesis.members[0].name.clone_from(&proof.genesis.members[0].name);
                    assert!(same.to_bytes() == bytes);
                }
            }
            done += 1;
        }
    }
}

#[test]
fn a_proof_identifies_its_signer() {
    let mut span = Span::small(VARIANTS[0], 0);
    span.key = SigningKey::from_secret(&[6; 32]);
    let mut transcript = span.transcript.clone();
    span.answer(&mut transcript, vec![Hash([0; 32])]);
    let Ok(NextMove::Prove(proof)) =
        span.play_altered(&span.program(), &transcript, &mut |_, _| ())
    else {
        panic!("a malformed answer is proved at once")
    };
    let fraud = proof.verify(cpu()).unwrap();
    assert_eq!(fraud.signer, span.key.public_key());
    assert!(!fraud.to_string().contains("anna"), "{fraud}");
}

#[test]
fn a_small_file_cannot_make_a_judge_build_a_huge_model() {
    let mut span = Span::small(VARIANTS[0], 0);
    let program = span.program();
    let mut transcript = span.transcript.clone();
    span.genesis.model.layers = Some(1_000_000);
    span.answer(&mut transcript, vec![Hash([0; 32])]);
    let Ok(NextMove::Prove(mut proof)) = span.play_altered(&program, &transcript, &mut |_, _| ())
    else {
        panic!("a malformed answer is proved at once")
    };
    assert!(proof.verify(cpu()).unwrap_err().to_string().contains("larger than any"));
    proof.transcript.answers.resize(13, Vec::new());
    assert!(FraudProof::from_bytes(&proof.to_bytes()).is_err());
}

#[test]
fn the_golden_proof_still_holds() {
    let proof = FraudProof::from_bytes(&fs::read("tests/golden/fraud.proof").unwrap()).unwrap();
    let david = proof.genesis.members.iter().find(|member| member.name == "david").unwrap();
    let key = david.key.to_string();
    let sentence =
        format!("david (key {key:.8}) miscomputed the update of its receipt (the end of");
    let verdict = proof.verify(cpu()).unwrap().to_string();
    assert!(verdict.starts_with(&sentence), "{verdict}");
}
