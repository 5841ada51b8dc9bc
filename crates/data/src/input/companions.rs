//! Decides what a folder is by the bytes of each kind of file, and which files only accompany that:
//! the fixtures of a program, the scripts of a dataset, or its README.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use super::FileKind;
use super::bin::TokenFormat;
use super::detect::{Detected, FileEnding};
use crate::DataError;

/// A file within a folder that the user has named.
pub(super) struct FoundFile {
    pub path: PathBuf,
    pub name: String,
    pub bytes: u64,
    pub detected: Detected,
}

impl FoundFile {
    fn kind(&self) -> Option<FileKind> {
        if let Detected::Data(kind, _) = self.detected { Some(kind) } else { None }
    }

    fn ending(&self) -> FileEnding {
        FileEnding::new(&self.path)
    }

    fn is_text(&self) -> bool {
        self.kind() == Some(FileKind::Txt)
    }

    fn is_source(&self) -> bool {
        self.is_text() && self.ending().is_source()
    }

    fn is_script_or_config(&self) -> bool {
        self.is_text() && !self.ending().is_prose()
    }

    fn is_metadata(&self) -> bool {
        self.is_text() && describes_others(&self.path) && !self.is_source()
    }

    /// Whether it has records or tokens that can be read.
    fn is_readable_data(&self) -> bool {
        self.kind().is_some() && !self.is_text()
    }

    /// Whether it cannot be read, and may hold text or tokens.
    fn may_be_shard(&self) -> bool {
        let ending = self.ending().name;
        matches!(self.detected, Detected::Other(_))
            && !WITHOUT_TEXT.split_whitespace().any(|known| known == ending)
    }

    fn lacks_text(&self) -> bool {
        matches!(self.detected, Detected::WithoutText(_))
    }

    fn is_data(&self) -> bool {
        self.is_readable_data()
            || self.lacks_text()
            || matches!(self.detected, Detected::Damaged(_))
    }
}

/// Marks the companions among the `files` of a folder as [`Detected::Other`]. Only a small part of
/// the folder is ever skipped for its kind.
pub(super) fn mark_companions(files: &mut [FoundFile]) -> Result<(), DataError> {
    check_unreadable_shards(files)?;
    let data = total(files, FoundFile::is_data);
    let code = total(files, FoundFile::is_source);
    let is_small = |part: Total, of: Total| MINORITY * part.bytes < of.bytes;
    // One script next to the pointers of Git LFS is no program.
    let is_program = code.files >= MIN_SOURCE_FILES.max(data.files) && code.bytes > data.bytes;
    if is_program && is_small(data, total(files, FoundFile::is_text)) {
        let reason = "a data file among source code; name it explicitly to include it";
        skip(files, FoundFile::is_data, reason);
    }
    let is_nanogpt = |file: &FoundFile| file.kind() == Some(FileKind::Bin(TokenFormat::Headerless));
    if !is_small(total(files, is_nanogpt), total(files, FoundFile::is_text)) {
        // Its input.txt also has the text of val.bin.
        let reason = "perhaps the source of the token files; name it explicitly to include it";
        skip(files, FoundFile::is_text, reason);
    }
    skip_metadata(files);
    let scripts = total(files, FoundFile::is_script_or_config);
    if is_small(scripts, total(files, FoundFile::is_readable_data)) {
        let reason = "a script or config file next to data; name it explicitly to include it";
        skip(files, FoundFile::is_script_or_config, reason);
    }
    check_records_without_text(files)
}

/// Skips a README next to files of another kind. Those that cannot be read count too, or else the
/// README would become the dataset.
fn skip_metadata(files: &mut [FoundFile]) {
    let others = files.iter().filter(|file| !file.is_metadata());
    let kinds: HashSet<_> = others.filter_map(|it| Some((it.kind()?, it.ending().name))).collect();
    let has_unread =
        files.iter().any(|it| matches!(it.detected, Detected::Other(_)) || it.lacks_text());
    let is_companion = |file: &FoundFile| {
        let is_like_others = || {
            let ending = file.ending().name;
            ending == "txt" || kinds.contains(&(FileKind::Txt, ending))
        };
        file.is_metadata() && if kinds.is_empty() { has_unread } else { !is_like_others() }
    };
    skip(files, is_companion, "metadata of the dataset; name the file explicitly to include it");
}

/// Refuses to read the lesser part of a folder, if the records in the rest lack the text.
fn check_records_without_text(files: &[FoundFile]) -> Result<(), DataError> {
    let read = total(files, |file| file.kind().is_some());
    let largest = files.iter().filter(|file| file.lacks_text()).max_by_key(|file| file.bytes);
    if let Some(FoundFile { path, detected: Detected::WithoutText(reason), .. }) = largest
        && read.files > 0
        && total(files, FoundFile::lacks_text).bytes > read.bytes
    {
        let reason = format!("{reason}; to read only the smaller files next to it, name those");
        return Err(DataError::Input { path: path.clone(), reason });
    }
    Ok(())
}

/// Refuses to read a few notes in place of the corpus beside them, if that is compressed or binary.
/// Pictures and programs are no corpus, and a folder of text or code may well have large ones.
fn check_unreadable_shards(files: &[FoundFile]) -> Result<(), DataError> {
    let read = total(files, |file| file.kind().is_some() && !file.is_metadata());
    let largest = files.iter().filter(|file| file.may_be_shard()).max_by_key(|file| file.bytes);
    if let Some(FoundFile { path, detected: Detected::Other(reason), .. }) = largest
        && read.files > 0
        && total(files, FoundFile::may_be_shard).bytes > read.bytes
    {
        let reason = format!(
            "{reason}. Such files are most of the folder; to read only the smaller ones next to \
             them, name those"
        );
        return Err(DataError::Input { path: path.clone(), reason });
    }
    Ok(())
}

#[derive(Clone, Copy)]
struct Total {
    files: usize,
    bytes: u64,
}

fn total(files: &[FoundFile], is_counted: impl Fn(&FoundFile) -> bool) -> Total {
    let counted = || files.iter().filter(|file| is_counted(file));
    Total { files: counted().count(), bytes: counted().map(|file| file.bytes).sum() }
}

fn skip(files: &mut [FoundFile], is_skipped: impl Fn(&FoundFile) -> bool, reason: &str) {
    for file in files.iter_mut().filter(|file| is_skipped(file)) {
        file.detected = Detected::Other(reason.into());
    }
}

/// Whether files of this name usually describe their neighbours.
fn describes_others(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let stem = name.split('.').next().unwrap_or_default();
    let names = "license licence copying notice changelog citation authors contributing md5sums \
                 sha256sums checksums requirements";
    stem.starts_with("readme") || names.split(' ').any(|name| name == stem)
}

/// A kind is small if another has more than this many times its bytes.
const MINORITY: u64 = 4;
const MIN_SOURCE_FILES: usize = 3;
/// The endings of media, fonts, programs and settings.
const WITHOUT_TEXT: &str = "png jpg jpeg gif bmp tif tiff webp ico icns psd svg svgz heic mp3 wav \
                            flac ogg m4a mp4 mov avi mkv webm ttf otf woff woff2 eot o a so dll \
                            dylib exe pyc class jar wasm rlib rmeta mo json";
