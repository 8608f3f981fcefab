//! Targets that appear under their name when they are complete, and not at all
//! when the conversion fails.

use std::io;
use std::path::Path;

use crate::error::Error as Damage;
use crate::storage::{Dir, Upload};

use super::Error;

/// A file or folder in the making, beside the name that it will get. Where
/// names cannot change it is made under its own.
pub(super) struct Fresh {
    above: Dir,
    name: String,
    draft: String,
    kept: bool,
}

impl Fresh {
    /// Something new at a path or URL.
    pub(super) fn at(path: &Path) -> Result<Self, Error> {
        let exists = || Error::Exists(path.to_owned());
        let (above, name) = Dir::above(path)?.ok_or_else(exists)?;
        if above.exists(name)? {
            return Err(exists());
        }
        above.make()?;
        let draft = if above.storage().renames() {
            format!(".partial-{}-{name}", uuid::Uuid::new_v4().simple())
        } else {
            name.to_owned()
        };
        Ok(Self { above, name: name.to_owned(), draft, kept: false })
    }

    /// The folder to write into.
    pub(super) fn dir(&self) -> Dir {
        self.above.join(&self.draft)
    }

    /// The file to write.
    pub(super) fn file(&self) -> Result<Box<dyn Upload>, Damage> {
        self.above.create(&self.draft)
    }

    /// An error of the file, with its name.
    pub(super) fn told<T>(&self, done: io::Result<T>) -> Result<T, Damage> {
        done.map_err(|source| Damage::Io {
            action: "write",
            path: self.above.path_of(&self.name),
            source,
        })
    }

    /// Gives it its name, durably.
    pub(super) fn keep(mut self) -> Result<(), Error> {
        if self.draft != self.name {
            let renamed = self.above.rename(&self.draft, &self.name);
            self.told(renamed)?;
        }
        self.kept = true;
        Ok(self.above.sync()?)
    }
}

impl Drop for Fresh {
    fn drop(&mut self) {
        if !self.kept {
            // What cannot be removed has a name that says what it is.
            let _ = self.above.remove(&self.draft);
        }
    }
}

/// Writes small files, whose names may include a subfolder.
///
/// # Errors
/// When the storage refuses.
pub fn write_files(dir: &Dir, files: &[(String, Vec<u8>)]) -> Result<(), Damage> {
    files.iter().try_for_each(|(name, bytes)| match name.split_once('/') {
        Some((folder, name)) => {
            let folder = dir.join(folder);
            folder.make().and_then(|()| folder.replace(name, bytes))
        }
        None => dir.replace(name, bytes),
    })
}
