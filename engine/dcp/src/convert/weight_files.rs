//! The weights of a Hugging Face model, which may be spread over several files.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};

use super::{Error, Reader, Source, Tensor, TorchFile};
use crate::{Checkpoint, Dir, Region, index, threads::cores};

/// Local safetensors or `torch.save` files as one state dict. Symbolic links are followed,
/// because the hub's cache consists of them.
pub struct WeightFiles {
    files: Vec<Box<dyn Source + Sync>>,
    /// Each tensor, with the index of its file.
    tensors: BTreeMap<String, (Tensor, usize)>,
}

impl WeightFiles {
    /// Opens the files, and verifies those of `torch.save`: safetensors have no checksums. Their
    /// extension selects the format. Fails if a file is missing or damaged, or two files hold the
    /// same tensor.
    pub fn open(paths: &[PathBuf]) -> Result<Self, Error> {
        let (mut files, mut tensors) = (Vec::new(), BTreeMap::new());
        for (number, path) in paths.iter().enumerate() {
            let file = open(path)?;
            for tensor in file.tensors() {
                if let Some((twice, other)) = tensors.insert(tensor.fqn.clone(), (tensor, number)) {
                    let detail = format!("is in {} and {}", paths[other].display(), path.display());
                    return Err(Error::Name { fqn: twice.fqn, detail });
                }
            }
            files.push(file);
        }
        Ok(Self { files, tensors })
    }
}

fn open(path: &Path) -> Result<Box<dyn Source + Sync>, Error> {
    const LFS_POINTER: &[u8] = b"version https://git-lfs";
    let refuse = |detail: &str| Error::Shape { path: path.to_owned(), detail: detail.to_owned() };
    let target = path.canonicalize().map_err(|error| refuse(&error.to_string()))?;
    let parent_and_name = Dir::above(&target)?.filter(|_| target.is_file());
    let (dir, name) = parent_and_name.ok_or_else(|| refuse("is not a file"))?;
    let mut start = [0; LFS_POINTER.len()];
    let read = std::fs::File::open(&target).and_then(|mut file| file.read_exact(&mut start));
    if read.is_ok() && start == LFS_POINTER {
        return Err(refuse("is a Git LFS pointer: fetch the weights with `git lfs pull`"));
    }
    if path.extension().is_some_and(|extension| extension == "safetensors") {
        let index = index::of_file(&dir, name)?;
        return Ok(Box::new(Checkpoint::of(dir, index)));
    }
    let file = TorchFile::open_in(&dir, name)?;
    file.verify(/* progress */ &mut |_, _| ())?;
    Ok(Box::new(file))
}

impl Source for WeightFiles {
    fn tensors(&self) -> Vec<Tensor> {
        self.tensors.values().map(|(tensor, _)| tensor.clone()).collect()
    }

    fn read(&self, tensor: &Tensor, region: &Region, into: &mut [u8]) -> Result<(), Error> {
        let found = self.tensors.get(&tensor.fqn);
        let (_, file) = found.ok_or_else(|| Error::Missing(tensor.fqn.clone()))?;
        self.files[*file].read(tensor, region, into)
    }

    fn reader(&self) -> Option<Reader<'_>> {
        Some(Reader::new(cores(), |tensor, region, into| self.read(tensor, region, into)))
    }
}
