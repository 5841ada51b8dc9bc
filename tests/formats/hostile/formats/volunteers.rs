//! Readers of what volunteers and their hosts send each other.

use std::fs;
use std::path::Path;

use neuroshard_base::crypto::{Hash, PeerId, SigningKey};
use neuroshard_node::node::{AdmissionRefusal, JoinAddress, LineProgress, NodeRequest};
use neuroshard_protocol::PlaceApplication;

use super::network::decode;
use super::{Outcome, ensure};

const HOST: PeerId = PeerId([1; 32]);
const FEDERATION: Hash = Hash([2; 32]);

/// The examples, by path.
pub fn examples() -> [(&'static str, Vec<u8>); 3] {
    let addresses =
        vec!["example.org:4919".parse().unwrap(), "tcp://[2001:db8::7]:443".parse().unwrap()];
    let address = JoinAddress { addresses, host: HOST, federation: FEDERATION, code: [3; 12] };
    let application = PlaceApplication::new(&SigningKey::from_secret(&[7; 32]), FEDERATION, HOST);
    let request = NodeRequest::Apply { code: Hash([3; 32]), application };
    let progress = Ok::<_, AdmissionRefusal>(LineProgress::Waiting { position: 1, places: 2 });
    [
        ("volunteer/address", address.to_string().into_bytes()),
        ("volunteer/application", request.encode()),
        ("volunteer/progress", borsh::to_vec(&progress).unwrap()),
    ]
}

pub fn address(path: &Path) -> Outcome {
    let text = fs::read_to_string(path)?;
    ensure(text.parse::<JoinAddress>()?.to_string() == text)
}

pub fn application(path: &Path) -> Outcome {
    match decode::<NodeRequest>(&fs::read(path)?)? {
        NodeRequest::Apply { application, .. } => ensure(application.verify(FEDERATION, HOST)),
        _ => Err("another request".into()),
    }
}

pub fn progress(path: &Path) -> Outcome {
    decode::<Result<LineProgress, AdmissionRefusal>>(&fs::read(path)?)??;
    Ok(())
}
