//! `elastic init`: writes a starter job that needs no download.

use std::{fs, path::Path};

use super::{fail, print};
use crate::exit::Exit;

pub(super) fn run(folder: &Path) -> Exit {
    let text = sums();
    let files = [
        ("job.toml", include_str!("job.toml")),
        ("train.py", include_str!("train.py")),
        ("text.txt", &text),
    ];
    let files = files.map(|(name, content)| (folder.join(name), content));
    if let Some((path, _)) = files.iter().find(|(path, _)| path.symlink_metadata().is_ok()) {
        let why =
            format!("{} exists: name a new folder, as in `elastic init demo`", path.display());
        return fail(Exit::Usage, &why);
    }
    for (path, content) in files {
        if let Err(error) = fs::create_dir_all(folder).and_then(|()| fs::write(&path, content)) {
            return fail(Exit::Failed, &format!("cannot write {}: {error}", path.display()));
        }
    }
    print(&format!(
        "wrote job.toml, train.py and text.txt to {}; in that folder, run one of:\n  \
         elastic run --standalone 4 job.toml    # a Llama on the built-in engine\n  \
         elastic run --standalone 4 train.py    # a PyTorch module; needs the Python package\n",
        folder.display()
    ));
    Exit::Finished
}

/// Every sum of two numbers below 100, shuffled.
pub(super) fn sums() -> String {
    let pairs = (0..10_000).map(|index| index * 7919 % 10_000).map(|pair| (pair / 100, pair % 100));
    pairs.map(|(a, b)| format!("{a} plus {b} is {}.\n", a + b)).collect()
}
