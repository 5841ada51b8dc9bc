//! Readers of what volunteers and their hosts send each other, and of a host's line.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use neuroshard_base::crypto::{Hash, PeerId, SigningKey};
use neuroshard_node::{
    CodeRefusal, HostPurpose, HostRecord, HostReply, HostRequest, JoinAddress, LineProgress, Pause,
};
use neuroshard_protocol::participant::Line;
use neuroshard_protocol::{Amount, CodeKind, PlaceApplication, Seat};

use super::network::decode;
use super::{Outcome, ensure};

const HOST: PeerId = PeerId([1; 32]);
const FEDERATION: Hash = Hash([2; 32]);
const CODE: Hash = Hash([3; 32]);

/// The examples, by path.
pub fn examples() -> [(&'static str, Vec<u8>); 4] {
    let addresses =
        vec!["example.org:4919".parse().unwrap(), "tcp://[2001:db8::7]:443".parse().unwrap()];
    let address = JoinAddress { addresses, host: HOST, code: [3; 12] };
    let application = PlaceApplication::new(&SigningKey::from_secret(&[7; 32]), FEDERATION, HOST);
    let request = HostRequest { code: CODE, purpose: HostPurpose::Apply(application.clone()) };
    let reply = HostReply {
        federation: FEDERATION,
        model_size: 1,
        places: 2,
        kind: CodeKind::Public,
        balance: Amount(3),
        pause: Some(Pause::OtherTrainers),
        progress: LineProgress::Waiting { position: 4, expected_s: Some(5) },
        return_after_s: 6,
        is_served: false,
    };
    [
        ("volunteer/address", address.to_string().into_bytes()),
        ("volunteer/application", borsh::to_vec(&request).unwrap()),
        ("volunteer/progress", borsh::to_vec(&Ok::<_, CodeRefusal>(reply)).unwrap()),
        ("volunteer/line", record(application)),
    ]
}

/// A host's record with one entry in each of its fields, which are private.
fn record(application: PlaceApplication) -> Vec<u8> {
    let key = application.applicant();
    let mut line = Line::default();
    line.ask(application, CodeKind::Personal, Some(4));
    let first_users = BTreeMap::from([(CODE, key)]);
    let issues = BTreeMap::from([(CODE, 5_u32)]);
    let codes_used = BTreeMap::from([(key, CODE)]);
    let turns = Some((FEDERATION, BTreeMap::from([(Seat(6), 7_u64)])));
    borsh::to_vec(&(1_u32, first_users, issues, codes_used, vec![key], line, turns)).unwrap()
}

pub fn address(path: &Path) -> Outcome {
    let text = fs::read_to_string(path)?;
    ensure(text.parse::<JoinAddress>()?.to_string() == text)
}

pub fn application(path: &Path) -> Outcome {
    match decode::<HostRequest>(&fs::read(path)?)?.purpose {
        HostPurpose::Apply(application) => ensure(application.verify(FEDERATION, HOST)),
        _ => Err("another request".into()),
    }
}

pub fn progress(path: &Path) -> Outcome {
    let reply = decode::<Result<HostReply, CodeRefusal>>(&fs::read(path)?)??;
    ensure(!reply.to_string().is_empty())
}

pub fn line(path: &Path) -> Outcome {
    let bytes = fs::read(path)?;
    ensure(HostRecord::decode(&bytes).ok_or("a damaged record")?.encode() == bytes)
}
