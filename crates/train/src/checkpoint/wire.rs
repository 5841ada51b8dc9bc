//! Serialization of subtree hashes between ranks.

use super::subtree::HashPiece;
use crate::collective::Wire;

impl Wire for Vec<HashPiece> {
    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.len() * PIECE_BYTES);
        for piece in self {
            bytes.extend(piece.tensor.to_le_bytes());
            bytes.extend(piece.offset.to_le_bytes());
            bytes.extend(piece.len.to_le_bytes());
            bytes.extend(piece.value);
        }
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (pieces, rest) = bytes.as_chunks::<PIECE_BYTES>();
        let word = |bytes: &[u8]| bytes.try_into().map(u64::from_le_bytes).ok();
        let piece = |b: &[u8; PIECE_BYTES]| {
            Some(HashPiece {
                tensor: u32::from_le_bytes(*b.first_chunk()?),
                offset: word(&b[4..12])?,
                len: word(&b[12..20])?,
                value: *b.last_chunk()?,
            })
        };
        rest.is_empty().then(|| pieces.iter().map(piece).collect())?
    }
}

/// Of a [`HashPiece`].
const PIECE_BYTES: usize = 52;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_arrive_as_they_were_sent() {
        let piece = HashPiece { tensor: 7, offset: 1 << 40, len: 16 << 10, value: [9; 32] };
        let bytes = vec![piece, piece].encode();
        assert_eq!(Vec::decode(&bytes), Some(vec![piece, piece]));
        assert_eq!(Vec::<HashPiece>::decode(&bytes[..PIECE_BYTES + 1]), None);
    }
}
