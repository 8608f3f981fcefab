//! Storage errors that `elastic chaos` injects, since it cannot mount a bad disk without root.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::LazyLock;

use rustix::io::Errno;

/// Environment variable with the folder of [`FULL`] and [`FAILING`]. Each injected error appends
/// one byte to the file that caused it.
pub const VARIABLE: &str = "ELASTIC_FAULT_STORAGE";
/// While this file exists, local writes fail with ENOSPC.
pub const FULL: &str = "storage-full";
/// While this file exists, local reads and writes fail with EIO.
pub const FAILING: &str = "storage-error";

pub(crate) fn before_read() -> io::Result<()> {
    inject(FAILING, Errno::IO)
}

pub(crate) fn before_write() -> io::Result<()> {
    inject(FULL, Errno::NOSPC)?;
    inject(FAILING, Errno::IO)
}

fn inject(name: &str, error: Errno) -> io::Result<()> {
    static FOLDER: LazyLock<Option<PathBuf>> =
        LazyLock::new(|| std::env::var_os(VARIABLE).map(PathBuf::from));
    let Some(folder) = FOLDER.as_ref() else { return Ok(()) };
    let Ok(mut file) = OpenOptions::new().append(true).open(folder.join(name)) else {
        return Ok(());
    };
    file.write_all(b"\n")?;
    Err(error.into())
}
