//! Reads the counter files that the doubles keep for each process.

use std::{fmt, fs, ops::Index, path::Path};

use crate::names::{Counter, NAMES};

/// The counters of one process, or how they changed.
#[derive(Clone)]
pub struct Counters(Vec<i64>);

impl Counters {
    /// Reads one `PID.counters` file.
    pub fn read(file: &Path) -> Self {
        let bytes = fs::read(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        let mut values: Vec<_> =
            bytes.as_chunks().0.iter().map(|b| i64::from_ne_bytes(*b)).collect();
        // A process may be killed before it has sized its file.
        values.resize(NAMES.len(), 0);
        Self(values)
    }

    /// Reads the files of all processes in a folder.
    pub fn read_all(folder: &Path) -> Vec<Self> {
        let files = fs::read_dir(folder).expect("the folder of the counters");
        files.map(|file| Self::read(&file.expect("a counter file").path())).collect()
    }

    /// The change from an earlier reading.
    pub fn since(&self, earlier: &Self) -> Self {
        Self(self.0.iter().zip(&earlier.0).map(|(now, then)| now - then).collect())
    }

    /// Asserts that the process used streams and NCCL correctly.
    #[track_caller]
    pub fn assert_no_misuse(&self) {
        assert_eq!((self[Counter::Races], self[Counter::NcclMisuses]), (0, 0), "{self:?}");
    }
}

impl Index<Counter> for Counters {
    type Output = i64;

    fn index(&self, counter: Counter) -> &i64 {
        &self.0[counter as usize]
    }
}

impl fmt::Debug for Counters {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_map().entries(NAMES.iter().zip(&self.0).filter(|(_, n)| **n != 0)).finish()
    }
}
