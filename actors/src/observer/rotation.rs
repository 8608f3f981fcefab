//! Rotation of the `.jsonl` logs. A full `NAME.jsonl` is renamed to `NAME.000001.jsonl`, the next
//! one to `NAME.000002.jsonl`, and so on. These segments are never changed or deleted.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, BufRead, BufReader, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
};

use appender::LogFile;

/// Reads a log from its oldest segment on, and follows it as it grows and rotates.
#[derive(Debug)]
pub struct LogReader {
    path: PathBuf,
    /// The last segment that was read to its end.
    finished: u64,
    /// The bytes already read of the file that follows that segment.
    offset: u64,
}

impl LogReader {
    /// `path` is that of the live file, such as `metrics.jsonl`. It need not exist yet.
    #[must_use]
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into(), finished: 0, offset: 0 }
    }

    /// Visits each line that was completed since the previous call, without its newline.
    /// The error names the log that cannot be read.
    pub fn read(&mut self, mut visit: impl FnMut(&str)) -> io::Result<()> {
        self.catch_up(&mut visit).map_err(|error| {
            io::Error::new(error.kind(), format!("cannot read {}: {error}", self.path.display()))
        })
    }

    fn catch_up(&mut self, visit: &mut dyn FnMut(&str)) -> io::Result<()> {
        loop {
            // Opened first: if no segment has appeared afterwards, `offset` refers to this file.
            let live = if_exists(File::open(&self.path))?;
            let mut unread = segments(&self.path)?;
            unread.retain(|number, _| *number > self.finished);
            if unread.is_empty() {
                return self.read_file(live, visit);
            }
            for (number, path) in unread {
                self.read_file(if_exists(File::open(path))?, visit)?;
                (self.finished, self.offset) = (number, 0);
            }
        }
    }

    fn read_file(&mut self, file: Option<File>, visit: &mut dyn FnMut(&str)) -> io::Result<()> {
        let Some(mut file) = file.map(BufReader::new) else { return Ok(()) };
        file.seek(SeekFrom::Start(self.offset))?;
        let mut line = Vec::new();
        loop {
            line.clear();
            file.read_until(b'\n', &mut line)?;
            let Some(text) = line.strip_suffix(b"\n") else { return Ok(()) };
            self.offset += line.len() as u64;
            visit(&String::from_utf8_lossy(text));
        }
    }
}

/// Appends to a log. Each write must consist of whole lines.
pub(super) struct LogWriter {
    path: PathBuf,
    max_bytes: u64,
    file: LogFile,
    /// Remembered so that no number is reused if the user moves segments away.
    last_segment: u64,
}

impl LogWriter {
    pub(super) fn new(path: &Path, max_bytes: u64) -> Self {
        let mut file = LogFile::text(path);
        // If this fails, the first write reports the error.
        let _ = file.open();
        Self { path: path.into(), max_bytes, file, last_segment: last_segment(path).unwrap_or(0) }
    }

    fn rotate(&mut self) -> io::Result<()> {
        let number = last_segment(&self.path)?.max(self.last_segment).saturating_add(1);
        fs::rename(&self.path, self.path.with_extension(format!("{number:06}.jsonl")))?;
        self.last_segment = number;
        Ok(())
    }
}

impl Write for LogWriter {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        // `open` returns the file's length. A file that cannot be renamed keeps growing.
        if self.file.open()? >= self.max_bytes && self.rotate().is_ok() {
            self.file = LogFile::text(&self.path);
        }
        self.file.write(lines)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn last_segment(live: &Path) -> io::Result<u64> {
    Ok(segments(live)?.into_keys().next_back().unwrap_or(0))
}

/// The rotated files of a log, by number.
pub(super) fn segments(live: &Path) -> io::Result<BTreeMap<u64, PathBuf>> {
    let number = |path: &Path| {
        let suffix = path.file_name()?.to_str()?.strip_prefix(live.file_stem()?.to_str()?)?;
        suffix.strip_prefix('.')?.strip_suffix(".jsonl")?.parse::<u64>().ok()
    };
    let mut found = BTreeMap::new();
    for entry in if_exists(fs::read_dir(live.with_file_name(".")))?.into_iter().flatten() {
        let path = entry?.path();
        found.extend(number(&path).map(|number| (number, path)));
    }
    Ok(found)
}

fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(reader: &mut LogReader) -> Vec<String> {
        let mut lines = Vec::new();
        reader.read(|line| lines.push(line.to_owned())).unwrap();
        lines
    }

    #[test]
    fn every_line_is_read_once_across_rotations_and_restarts() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("metrics.jsonl");
        let lines: Vec<String> = (0..1000).map(|number| format!("{number:09}")).collect();
        let (mut follower, mut followed) = (LogReader::new(&path), Vec::new());
        for run in lines.chunks(333) {
            let mut writer = LogWriter::new(&path, 100);
            for line in run {
                writer.write_all(format!("{line}\n").as_bytes()).unwrap();
                // Sometimes after every line, otherwise ten segments late.
                if line.starts_with("0000005") || line.ends_with("37") {
                    followed.extend(read(&mut follower));
                }
            }
        }
        followed.extend(read(&mut follower));
        assert_eq!(followed, lines);
        assert_eq!(read(&mut LogReader::new(&path)), lines);
        let sizes =
            segments(&path).unwrap().into_values().map(|path| path.metadata().unwrap().len());
        assert_eq!(sizes.collect::<Vec<_>>(), [100; 99]);
        fs::remove_file(folder.path().join("metrics.000001.jsonl")).unwrap();
        assert_eq!(read(&mut LogReader::new(&path)), lines[10..]);
    }

    #[test]
    fn a_truncated_line_does_not_corrupt_the_next() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("events.jsonl");
        let mut reader = LogReader::new(&path);
        assert!(read(&mut reader).is_empty());
        fs::write(&path, "whole\ntrunc").unwrap();
        assert_eq!(read(&mut reader), ["whole"]);
        LogWriter::new(&path, 100).write_all(b"next\n").unwrap();
        assert_eq!(read(&mut reader), ["trunc", "next"]);
    }
}
