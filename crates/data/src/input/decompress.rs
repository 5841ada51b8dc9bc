//! Streaming reads of plain or compressed files.

use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::{error, io};

use flate2::bufread::MultiGzDecoder;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};
use thiserror::Error;

use super::Compression;
use crate::DataError;

/// Opens a file for reading its decompressed contents.
pub fn open(path: &Path, compression: Compression) -> Result<Box<dyn Read + Send>, DataError> {
    let file = File::open(path).map_err(DataError::read(path))?;
    let file = BufReader::with_capacity(BUFFER_BYTES, file);
    Ok(match compression {
        Compression::Plain => Box::new(file),
        Compression::Gz => {
            Box::new(Decoder { format: "gzip", inner: MultiGzDecoder::new(file), damage: None })
        }
        Compression::Zst => {
            let mut frames = ZstdFrames::new(file);
            frames.decoder.set_max_window_size(MAX_WINDOW_BYTES);
            Box::new(Decoder { format: "zstd", inner: frames, damage: None })
        }
    })
}

/// Why the rest of a stream cannot be read.
#[derive(Clone, Debug, Error)]
#[error("{0}")]
pub struct Damage(pub String);

/// Whether the error is file corruption rather than an I/O failure.
pub fn is_damage(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|inner| inner.is::<Damage>())
}

/// A decoder whose errors name what is corrupt.
struct Decoder<R> {
    format: &'static str,
    inner: R,
    /// Set where the data ends. Every later read returns it.
    damage: Option<Damage>,
}

impl<R: Read> Read for Decoder<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if let Some(damage) = &self.damage {
            return Err(io::Error::other(damage.clone()));
        }
        self.inner.read(out).map_err(|e| {
            if matches!(e.kind(), io::ErrorKind::Interrupted | io::ErrorKind::Unsupported)
                || is_of_system(&e)
            {
                return e;
            }
            let damage = Damage(format!(
                "its {} stream is corrupt or truncated here, and the rest is lost: {e}; unless it \
                 is only truncated, earlier records may be wrong too",
                self.format
            ));
            io::Error::other(self.damage.insert(damage).clone())
        })
    }
}

/// Whether the operating system failed to read the file.
fn is_of_system(error: &io::Error) -> bool {
    let mut cause: Option<&(dyn error::Error + 'static)> = Some(error);
    while let Some(error) = cause {
        if error.downcast_ref::<io::Error>().is_some_and(|e| e.raw_os_error().is_some()) {
            return true;
        }
        cause = error.source();
    }
    false
}

/// A sequence of zstd frames.
pub struct ZstdFrames<R> {
    source: R,
    decoder: FrameDecoder,
    /// A frame has started, and its end was not checked yet.
    in_frame: bool,
    /// The bytes that this frame has yielded.
    frame_bytes: u64,
}

impl<R: BufRead> ZstdFrames<R> {
    /// The contents of all frames of `source`.
    pub fn new(source: R) -> Self {
        Self { source, decoder: FrameDecoder::new(), in_frame: false, frame_bytes: 0 }
    }

    /// Starts the next frame. Returns false at the end of the source.
    fn begin(&mut self) -> io::Result<bool> {
        while !self.source.fill_buf()?.is_empty() {
            // A used decoder would allocate the whole window at once, however short the frame is.
            let max_window_bytes = self.decoder.max_window_size();
            self.decoder = FrameDecoder::new();
            self.decoder.set_max_window_size(max_window_bytes);
            match self.decoder.reset(&mut self.source) {
                Ok(()) => {
                    self.in_frame = true;
                    return Ok(true);
                }
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                    length,
                    ..
                })) => {
                    let length = u64::from(length);
                    let skipped =
                        io::copy(&mut self.source.by_ref().take(length), &mut io::sink())?;
                    if skipped != length {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                }
                Err(FrameDecoderError::WindowSizeTooBig { requested, max }) => {
                    let why = format!(
                        "its zstd window of {} MiB exceeds the limit of {} MiB; unpack it, or \
                         compress it with a smaller window",
                        requested >> 20,
                        max >> 20
                    );
                    return Err(io::Error::new(io::ErrorKind::Unsupported, why));
                }
                Err(e) => return Err(io::Error::other(e)),
            }
        }
        Ok(false)
    }

    fn end(&mut self) -> io::Result<()> {
        self.in_frame = false;
        // The size is 0 if the header omits it.
        if ![0, std::mem::take(&mut self.frame_bytes)].contains(&self.decoder.content_size()) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "its size does not match"));
        }
        let expected = self.decoder.get_checksum_from_data();
        let computed = self.decoder.get_calculated_checksum();
        match (expected, computed) {
            (Some(expected), Some(computed)) if expected != computed => {
                Err(io::Error::new(io::ErrorKind::InvalidData, "its checksum does not match"))
            }
            _ => Ok(()),
        }
    }
}

impl<R: BufRead> Read for ZstdFrames<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if out.is_empty() {
            return Ok(0);
        }
        loop {
            if !self.in_frame && !self.begin()? {
                return Ok(0);
            }
            while !self.decoder.is_finished() && self.decoder.can_collect() == 0 {
                let some = BlockDecodingStrategy::UptoBytes(out.len().max(BUFFER_BYTES));
                self.decoder.decode_blocks(&mut self.source, some).map_err(io::Error::other)?;
            }
            let got = self.decoder.read(out)?;
            if got > 0 {
                self.frame_bytes += got as u64;
                return Ok(got);
            }
            if self.decoder.is_finished() {
                self.end()?;
            }
        }
    }
}

/// That of `zstd --long=31`, the largest that zstd writes. Memory grows with the data up to it.
const MAX_WINDOW_BYTES: u64 = 1 << 31;
const BUFFER_BYTES: usize = 128 << 10;

#[cfg(test)]
mod tests {
    use ruzstd::encoding::{CompressionLevel, compress_to_vec};

    use super::*;

    #[test]
    fn concatenated_frames_decode_and_truncation_is_detected() {
        let text: Vec<u8> =
            (0..300_000u32).flat_map(|i| (i / 7).to_string().into_bytes()).collect();
        let (a, b) = text.split_at(text.len() / 3);
        let mut packed = compress_to_vec(a, CompressionLevel::Fastest);
        // A skippable frame: magic, length, contents.
        packed.extend([0x50, 0x2a, 0x4d, 0x18, 3, 0, 0, 0, 1, 2, 3]);
        packed.extend(compress_to_vec(b, CompressionLevel::Fastest));
        let unpack = |bytes: &[u8]| {
            let mut out = Vec::new();
            ZstdFrames::new(bytes).read_to_end(&mut out).map(|_| out)
        };
        assert!(unpack(&packed).unwrap() == text);
        assert!(unpack(&[]).unwrap().is_empty());
        for cut in [1, 3, 10, packed.len() / 2, packed.len() - 1] {
            assert!(unpack(&packed[..cut]).is_err(), "{cut}");
        }
        assert!(unpack(b"no zstd at all").is_err());
    }

    #[test]
    fn frame_must_have_its_declared_size() {
        // Magic, a single segment of `size` bytes, and a last raw block of two bytes.
        let frame = |size| [0x28, 0xb5, 0x2f, 0xfd, 0x20, size, 0x11, 0, 0, b'a', b'b'];
        let read =
            |size| ZstdFrames::new(&frame(size).repeat(2)[..]).read_to_end(&mut Vec::new()).ok();
        assert_eq!([read(2), read(4)], [Some(4), None]);
    }
}
