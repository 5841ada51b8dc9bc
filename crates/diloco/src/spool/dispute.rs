//! Disputes in the spool. A turn is an audit order with a transcript, and its result is a move.

use std::fs::{self, File};
use std::path::PathBuf;

use neuroshard_base::files;
use neuroshard_protocol::{Action, DisputeId, Move};

use super::{AUDITS, Error, Spool, read_json, write_json};

impl Spool {
    /// States in how many open disputes the member is a party, whoever is to move. While there is
    /// one, its trainer or auditor job is still needed.
    pub fn write_dispute_count(&self, count: usize) -> Result<(), Error> {
        write_json(&self.dir.join(DISPUTED), &count)
    }

    /// Whether the member is a party to an open dispute.
    pub fn has_disputes(&self) -> Result<bool, Error> {
        self.refresh(&self.dir);
        Ok(read_json::<usize>(&self.dir.join(DISPUTED))?.is_some_and(|count| count > 0))
    }

    /// Hands the node the move for a claimed order, with the bytes of its `proof` if it names one.
    pub fn write_move(&self, played: &Move, proof: &[u8]) -> Result<(), Error> {
        let dir = self.dispute_dir(&played.dispute);
        // The proof comes first, so that no move names a missing one after a crash.
        let write = || {
            if matches!(played.action, Action::Prove(_)) {
                files::replace(&dir.join(PROOF), proof)?;
            }
            write_json(&dir.join(MOVE), played)
        };
        match write() {
            // The node removes the directory when the dispute ends, which may be right now.
            Err(_) if !files::exists(&dir) => Ok(()),
            written => written,
        }
    }

    /// The member's newest move in a dispute, which may be that of an earlier turn.
    pub fn last_move(&self, dispute: &DisputeId) -> Result<Option<Move>, Error> {
        let played: Option<Move> = self.read_result(&self.dispute_dir(dispute), MOVE)?;
        Ok(played.filter(|played| played.dispute == *dispute))
    }

    /// The member's newest move in each dispute.
    pub fn moves(&self) -> Result<Vec<Move>, Error> {
        self.disputes()?.iter().filter_map(|id| self.last_move(id).transpose()).collect()
    }

    /// The fraud proof that the newest move in a dispute names.
    pub fn open_proof(&self, dispute: &DisputeId) -> Result<Option<File>, Error> {
        Ok(files::open(&self.dispute_dir(dispute).join(PROOF))?)
    }

    /// Discards a move whose proof is damaged, so that it is computed again.
    pub fn discard_move(&self, dispute: &DisputeId) {
        // If this fails, the node finds the damage again.
        _ = fs::remove_file(self.dispute_dir(dispute).join(MOVE));
    }

    /// Removes the locks, moves and proofs of the disputes that `keeps` rejects.
    pub fn retain_disputes(&self, keeps: impl Fn(&DisputeId) -> bool) -> Result<(), Error> {
        for dispute in self.disputes()?.iter().filter(|dispute| !keeps(dispute)) {
            // As in `retain_audits`.
            _ = files::remove_dir(&self.dispute_dir(dispute));
        }
        Ok(())
    }

    /// The disputes in which a turn has ever been claimed.
    fn disputes(&self) -> Result<Vec<DisputeId>, Error> {
        let parse = |name: &String| {
            let (span, challenger) = name.rsplit_once('-')?;
            let span = super::audit::parse_span(span)?;
            Some(DisputeId { span, challenger: challenger.parse().ok()? })
        };
        Ok(self.claimed_names()?.iter().filter_map(parse).collect())
    }

    pub(super) fn dispute_dir(&self, DisputeId { span, challenger }: &DisputeId) -> PathBuf {
        self.dir.join(AUDITS).join(format!("{}-{}-{challenger}", span.first, span.author))
    }
}

const DISPUTED: &str = "disputed.json";
const MOVE: &str = "move.json";
const PROOF: &str = "proof";

#[cfg(test)]
mod tests {
    use std::io::read_to_string;

    use neuroshard_base::crypto::{Hash, PeerId};
    use neuroshard_protocol::participant::AuditOrder;
    use neuroshard_protocol::{BlobRef, SpanId, Transcript};

    use super::*;

    const SPAN: SpanId = SpanId { first: 4, author: PeerId([7; 32]) };

    fn turn(challenger: u8, answers: Vec<Vec<Hash>>) -> AuditOrder {
        let id = DisputeId { span: SPAN, challenger: PeerId([challenger; 32]) };
        let (rounds, selections, signature) = Default::default();
        let dispute = Some(Transcript { id, rounds, answers, selections, signature });
        AuditOrder { span: SPAN, end: 5, snapshot: 0, dispute }
    }

    fn reply(order: &AuditOrder, action: Action) -> Move {
        let transcript = order.dispute.as_ref().unwrap();
        Move { dispute: transcript.id, after: transcript.hash(), action }
    }

    #[test]
    fn each_turn_of_each_dispute_is_a_separate_order() {
        let dir = tempfile::tempdir().unwrap();
        let spool = Spool::open(dir.path()).unwrap();
        let orders = [turn(1, vec![]), turn(2, vec![])];
        spool.write_audit_orders(&orders).unwrap();
        let claim = || spool.claim_audit(|_| true).unwrap();
        let claims = [claim().unwrap(), claim().unwrap()];
        assert!(claim().is_none() && claims.iter().map(|it| &it.order).eq(&orders));
        spool.write_move(&reply(&orders[0], Action::Select(3)), &[]).unwrap();
        drop(claims);
        assert_eq!(spool.pending_audits().unwrap(), orders[1..]);

        // The move is stale once the transcript has changed.
        let next = turn(1, vec![vec![Hash([1; 32])]]);
        spool.write_audit_orders(std::slice::from_ref(&next)).unwrap();
        assert_eq!(claim().unwrap().order, next);
        let proof = reply(&next, Action::Prove(BlobRef { hash: Hash([2; 32]), size_bytes: 5 }));
        spool.write_move(&proof, b"proof").unwrap();
        spool.retain_audits(|_| false).unwrap();
        assert!(claim().is_none());
        assert_eq!(spool.moves().unwrap(), std::slice::from_ref(&proof));
        let file = spool.open_proof(&proof.dispute).unwrap().unwrap();
        assert_eq!(read_to_string(file).unwrap(), "proof");
        spool.discard_move(&proof.dispute);
        assert_eq!(claim().unwrap().order, next);

        // A move that is ready after its dispute has ended leaves nothing behind.
        spool.retain_disputes(|_| false).unwrap();
        spool.write_move(&proof, b"proof").unwrap();
        assert_eq!(spool.moves().unwrap(), []);
    }

    #[test]
    fn a_dispute_of_any_size_reaches_the_trainer() {
        let dir = tempfile::tempdir().unwrap();
        let spool = Spool::open(dir.path()).unwrap();
        let orders = [turn(1, vec![vec![Hash([1; 32]); 260_000]]), turn(2, Vec::new())];
        spool.write_audit_orders(&orders).unwrap();
        assert!(spool.pending_audits().unwrap() == orders);
    }
}
