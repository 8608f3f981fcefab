//! A file that takes each write whole or not at all.

use std::{
    fs::{self, File},
    io::{self, Seek, SeekFrom, Write},
    ops::Range,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

/// Appends to a file. A write that fails halfway is truncated away. After an error the file is
/// opened again, which recovers from a remount or a stale NFS handle.
#[derive(Debug)]
pub struct LogFile {
    path: PathBuf,
    is_text: bool,
    file: Option<File>,
    /// The byte range that a failed write may have left at the end of the file.
    torn: Option<Range<u64>>,
}

impl LogFile {
    /// A file of lines. Nothing is opened yet.
    #[must_use]
    pub fn text(path: &Path) -> Self {
        Self { path: path.into(), is_text: true, file: None, torn: None }
    }

    /// A file of binary records. Nothing is opened yet.
    #[must_use]
    pub fn binary(path: &Path) -> Self {
        Self { is_text: false, ..Self::text(path) }
    }

    /// Opens the file if it is not open, creating it and its folder, and returns its size. Fails if
    /// the file or its folder cannot be created, opened or repaired.
    pub fn open(&mut self) -> io::Result<u64> {
        let mut file = self.take_or_open()?;
        let size = file.stream_position()?;
        self.file = Some(file);
        Ok(size)
    }

    fn take_or_open(&mut self) -> io::Result<File> {
        if let Some(file) = self.file.take() {
            return Ok(file);
        }
        self.path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let mut file = File::options().create(true).read(true).append(true).open(&self.path)?;
        self.truncate_torn(&file)?;
        let mut last = [b'\n'];
        let size = file.seek(SeekFrom::End(0))?;
        if self.is_text && size > 0 {
            file.read_exact_at(&mut last, size - 1)?;
        }
        // A power loss has cut this line short. The next one must still parse.
        if last != [b'\n'] {
            file.write_all(b"\n")?;
        }
        Ok(file)
    }

    fn truncate_torn(&mut self, file: &File) -> io::Result<()> {
        if let Some(torn) = &self.torn
            && file.metadata()?.len() == torn.end
        {
            file.set_len(torn.start)?;
        }
        self.torn = None;
        Ok(())
    }
}

impl Write for LogFile {
    fn write(&mut self, records: &[u8]) -> io::Result<usize> {
        let (mut file, mut rest) = (self.take_or_open()?, records);
        if let Err(error) = crate::write_rest(&mut file, &mut rest) {
            let written = (records.len() - rest.len()) as u64;
            let end = file.stream_position().ok().filter(|_| written > 0);
            self.torn = end.map(|end| end.saturating_sub(written)..end);
            // If this fails too, it is repeated before the next write.
            let _ = self.truncate_torn(&file);
            return Err(error);
        }
        self.file = Some(file);
        Ok(records.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_failed_write_left_is_removed_unless_the_file_has_changed() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        for (found, expected) in [("a\nb\nc", "a\nb\nc\n"), ("other\n", "other\nb\nc\n")] {
            fs::write(&path, found).unwrap();
            let mut file = LogFile { torn: Some(2..5), ..LogFile::text(&path) };
            file.write_all(b"b\nc\n").unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), expected);
        }
    }
}
