//! Error feedback: the compression error of one update is added to the next (Karimireddy et al.
//! 2019, arXiv:1901.09847; with decay: SparseLoCo, arXiv:2508.15706).

use rayon::prelude::*;

use super::update::encode_without_residual;
use super::{Codec, Error, Layout, UpdateId, encode};

/// The part of a cluster's updates that was not sent yet, as a flat vector. It has no
/// elements if the codec has no error feedback.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Residual {
    values: Vec<f32>,
}

impl Residual {
    /// Makes this a zero residual for `codec`, in the memory that it has. It stays empty unless
    /// the codec uses error feedback.
    pub fn reset(&mut self, codec: &dyn Codec, elements: usize) {
        self.values.clear();
        self.values.resize(if codec.uses_error_feedback() { elements } else { 0 }, 0.0);
    }

    /// The elements.
    pub fn values(&self) -> &[f32] {
        &self.values
    }

    /// Encodes the update `u = decay * residual + delta`; each product and each sum is rounded
    /// once. The residual becomes `u - decoded`. After an error it is unchanged. If the codec has
    /// no error feedback, `u = delta` and the residual is not used.
    pub fn encode(
        &mut self,
        decay: f32,
        delta: &[f32],
        codec: &dyn Codec,
        layout: &Layout,
        id: &UpdateId,
    ) -> Result<Vec<u8>, Error> {
        if !codec.uses_error_feedback() {
            return encode_without_residual(codec, layout, id, delta);
        }
        assert_eq!(self.values.len(), delta.len(), "elements of an update");
        let pairs = self.values.par_iter().zip(delta);
        if let Some(element) = pairs.position_first(|(e, d)| !(decay * e + d).is_finite()) {
            return Err(Error::NonFinite { element });
        }
        self.values.par_iter_mut().zip(delta).for_each(|(e, d)| *e = decay * *e + d);
        encode(codec, layout, id, &mut self.values)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{CodecKind, Codes, Config, Update};
    use crate::crypto::{Hash, PeerId};

    const UPDATE_ID: UpdateId =
        UpdateId { job: Hash([1; 32]), round: 0, fragment: 0, author: PeerId([2; 32]) };

    #[test]
    fn what_is_not_said_is_kept_and_a_failure_changes_nothing() {
        let layout = Layout::new([("a", 3), ("b", 2)]);
        let codec = Config { kind: CodecKind::F32, ..Config::default() }.codec().expect("a codec");
        let mut residual = Residual { values: vec![1.0, 2.0, -4.0, 0.0, 1e-30] };
        let before = residual.clone();
        let codec = codec.as_ref();
        for bad in [f32::NAN, f32::INFINITY] {
            let refused =
                residual.encode(0.5, &[0.0, bad, 0.0, 0.0, 0.0], codec, &layout, &UPDATE_ID);
            assert_eq!(refused, Err(Error::NonFinite { element: 1 }));
            assert_eq!(residual, before);
        }
        // These values are below the grid of their chunk, because the largest value is 1.
        let delta = [0.0, 0.0, 0.0, 1.0, 0.0];
        residual.encode(0.5, &delta, codec, &layout, &UPDATE_ID).expect("finite");
        assert_eq!(residual.values(), [0.0, 0.0, 0.0, 0.0, 0.5e-30]);
    }

    /// Sends `delta` in `rounds` updates. Returns the sum of the decoded updates, and the residual.
    fn send(kind: CodecKind, decay: f32, delta: &[f32], rounds: usize) -> (Vec<f64>, Residual) {
        let layout = Layout::new([("w", delta.len())]);
        let codec = Config { kind, ..Config::default() }.codec().expect("a codec");
        let mut residual = Residual { values: vec![0.0; delta.len()] };
        let (mut codes, mut sent) = (Codes::default(), vec![f32::NAN; delta.len()]);
        let mut sums = vec![0.0; delta.len()];
        for _ in 0..rounds {
            let bytes = residual.encode(decay, delta, codec.as_ref(), &layout, &UPDATE_ID);
            let bytes = bytes.expect("finite");
            let update = Update::parse(&bytes, codec.as_ref(), &layout, &UPDATE_ID).expect("ours");
            update.block(0, &mut codes).expect("a block");
            codes.write_to(&mut sent);
            sums.iter_mut().zip(&sent).for_each(|(sum, x)| *sum += f64::from(*x));
        }
        (sums, residual)
    }

    fn delta() -> Vec<f32> {
        (0..5000).map(|i| ((i * 7919 % 5003) as f32 - 2500.0) / 2500.0).collect()
    }

    #[test]
    fn nothing_is_lost() {
        let delta = delta();
        for (kind, rounds) in [(CodecKind::TopK, 400), (CodecKind::E3m0, 20), (CodecKind::Int8, 5)]
        {
            let (sums, residual) = send(kind, 1.0, &delta, rounds);
            for ((sum, left), d) in sums.iter().zip(residual.values()).zip(&delta) {
                let all = f64::from(*d) * rounds as f64;
                // The errors of `rounds` roundings of values up to some hundred.
                assert!(
                    (sum + f64::from(*left) - all).abs() < 0.02,
                    "{kind:?}: {sum} {left} {all}"
                );
            }
            let left = residual.values().iter().map(|x| x.abs()).fold(0.0, f32::max);
            // Large values wait until they are sent: 1 of 64 per round, or until they are rounded
            // up.
            assert!(left < 130.0, "{kind:?}: {left} left after {rounds} rounds");
        }
    }

    #[test]
    fn signs_have_no_error_feedback() {
        let sign = Config { kind: CodecKind::Sign, ..Config::default() }.codec().expect("a codec");
        let (layout, mut residual) = (Layout::new([("a", 3), ("b", 4997)]), Residual::default());
        residual.reset(sign.as_ref(), 5000);
        assert!(residual.values().is_empty());
        let mut send_alone =
            |delta: &[f32]| residual.encode(1.0, delta, sign.as_ref(), &layout, &UPDATE_ID);
        assert_eq!(send_alone(&delta()), encode(sign.as_ref(), &layout, &UPDATE_ID, &mut delta()));
        assert_eq!(send_alone(&[f32::NAN; 5000]), Err(Error::NonFinite { element: 0 }));
        let (once, _) = send(CodecKind::Sign, 1.0, &delta(), 1);
        let (thrice, _) = send(CodecKind::Sign, 1.0, &delta(), 3);
        assert!(once.iter().zip(thrice).all(|(once, thrice)| 3.0 * once == thrice));
    }

    #[test]
    fn what_decays_is_forgotten() {
        let delta = delta();
        let (_, kept) = send(CodecKind::TopK, 1.0, &delta, 60);
        let (_, decayed) = send(CodecKind::TopK, 0.5, &delta, 60);
        let (_, forgotten) = send(CodecKind::TopK, 0.0, &delta, 60);
        // With decay, the residual is a geometric series of at most twice its input. Without, only
        // the input.
        let most =
            |residual: &Residual| residual.values().iter().map(|x| x.abs()).fold(0.0, f32::max);
        assert!(most(&forgotten) <= 1.0);
        assert!(most(&decayed) <= 2.0 && most(&decayed) > 1.0);
        assert!(most(&kept) > 10.0);
    }
}
