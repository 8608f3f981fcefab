//! Results shared between tests, which nextest runs in separate processes.

use std::{
    fs::{self, File},
    hash::{DefaultHasher, Hash, Hasher},
    path::{Path, PathBuf},
};

use super::{elastic, program};

/// A folder that `fill` has written, once for each `key` and build of the programs and tests.
///
/// # Panics
/// When the temporary folder cannot be written.
pub fn cached(key: &str, fill: impl FnOnce(&Path)) -> PathBuf {
    let mut hash = DefaultHasher::new();
    key.hash(&mut hash);
    let tests = std::env::current_exe().expect("the path of this test binary");
    for path in [elastic(), program("elastic-worker"), tests] {
        let modified = path.metadata().and_then(|file| file.modified()).ok();
        (path, modified).hash(&mut hash);
    }
    let folder = std::env::temp_dir().join(format!("elastic-cache-{:016x}", hash.finish()));
    let lock = File::create(folder.with_extension("lock")).expect("a lock file");
    lock.lock().expect("the cache lock");
    if !folder.exists() {
        let partial = folder.with_extension("partial");
        let _ = fs::remove_dir_all(&partial);
        fs::create_dir(&partial).expect("a cache folder");
        fill(&partial);
        fs::rename(&partial, &folder).expect("the cache entry is published");
    }
    folder
}
