//! Decompresses zstd and gzip pages of Parquet files, up to a size limit.
//!
//! The parquet crate would use the C zstd library, and decompress gzip pages without a limit. If
//! the metadata marks a column as uncompressed, the crate returns its pages unchanged, and this
//! module decompresses them.

use std::fs::File;
use std::io::Read;
use std::sync::Arc;

use flate2::bufread::MultiGzDecoder;
use parquet::basic::Compression;
use parquet::column::page::{Page, PageMetadata, PageReader};
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::ColumnChunkMetaData;
use parquet::file::serialized_reader::SerializedPageReader;

use super::decompress::ZstdFrames;

/// The decompressed pages of a column.
pub struct PackedPages {
    pages: SerializedPageReader<File>,
    open: Open,
}

/// Opens a decompressor.
type Open = fn(&[u8]) -> Box<dyn Read + '_>;

impl PackedPages {
    /// The pages of `column`, which must be compressed with zstd or gzip.
    pub fn new(file: Arc<File>, column: &ColumnChunkMetaData, rows: usize) -> Result<Self> {
        let builder = column.clone().into_builder();
        let plain = builder.set_compression(Compression::UNCOMPRESSED).build()?;
        let open: Open = match column.compression() {
            Compression::GZIP(_) => |packed| Box::new(MultiGzDecoder::new(packed)),
            _ => |packed| Box::new(ZstdFrames::new(packed)),
        };
        Ok(Self { pages: SerializedPageReader::new(file, &plain, rows, None)?, open })
    }
}

impl Iterator for PackedPages {
    type Item = Result<Page>;

    fn next(&mut self) -> Option<Self::Item> {
        self.get_next_page().transpose()
    }
}

impl PageReader for PackedPages {
    fn get_next_page(&mut self) -> Result<Option<Page>> {
        let Some(mut page) = self.pages.get_next_page()? else { return Ok(None) };
        match &mut page {
            Page::DataPage { buf, .. } | Page::DictionaryPage { buf, .. } => {
                *buf = unpacked(&[], (self.open)(buf), MAX_PAGE_BYTES)?.into();
            }
            Page::DataPageV2 { buf, is_compressed, .. } if !*is_compressed => *buf = buf.clone(),
            Page::DataPageV2 {
                buf,
                def_levels_byte_len,
                rep_levels_byte_len,
                is_compressed,
                ..
            } => {
                let levels = *def_levels_byte_len as usize + *rep_levels_byte_len as usize;
                let (levels, values) = buf
                    .split_at_checked(levels)
                    .ok_or_else(|| ParquetError::General("levels beyond their page".into()))?;
                *buf = unpacked(levels, (self.open)(values), MAX_PAGE_BYTES)?.into();
                *is_compressed = false;
            }
        }
        Ok(Some(page))
    }

    fn peek_next_page(&mut self) -> Result<Option<PageMetadata>> {
        self.pages.peek_next_page()
    }

    fn skip_next_page(&mut self) -> Result<()> {
        self.pages.skip_next_page()
    }
}

/// `before`, followed by what is in `values`, at most `max_bytes` in all.
fn unpacked(before: &[u8], values: impl Read, max_bytes: u64) -> Result<Vec<u8>> {
    let mut out = before.to_vec();
    let read = values.take(max_bytes + 1).read_to_end(&mut out);
    read.map_err(|e| ParquetError::External(Box::new(e)))?;
    if out.len() as u64 > max_bytes {
        return Err(ParquetError::General(format!("a page of more than {max_bytes} bytes")));
    }
    Ok(out)
}

/// The largest decompressed page. It is kept in memory.
const MAX_PAGE_BYTES: u64 = 512 << 20;

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::*;

    #[test]
    fn a_small_page_does_not_become_a_huge_one() {
        let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
        packed.write_all(&vec![0; 1 << 20]).unwrap();
        let packed = packed.finish().unwrap();
        let open = |max_bytes| unpacked(&[7], MultiGzDecoder::new(&packed[..]), max_bytes);
        assert!(packed.len() < 10_000 && open(1 + (1 << 20)).unwrap()[..2] == [7, 0]);
        assert!(open(1 << 20).unwrap_err().to_string().contains("more than 1048576 bytes"));
    }
}
