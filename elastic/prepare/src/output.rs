//! Writes each split as shards of a fixed number of tokens.

use std::{
    fs::File,
    io::{self, Seek, SeekFrom, Write},
    os::unix::fs::FileExt,
    path::Path,
};

use datasets::{Split, TokenFile, manifest::Manifest};
use job_types::tokens::{HEADER_BYTES, Header, Width};
use sha2::{Digest, Sha256};

use super::{Error, Recipe};

/// The shards of both splits.
pub(super) struct Output<'a> {
    folder: &'a Path,
    shard_tokens: u64,
    splits: [Shards; 2],
}

struct Shards {
    full: Vec<Header>,
    last: OpenShard,
}

impl<'a> Output<'a> {
    /// Continues after the first `tokens` of each split, and overwrites what follows them.
    pub(super) fn resume(
        folder: &'a Path,
        recipe: &Recipe,
        tokens: [u64; 2],
    ) -> Result<Self, Error> {
        let Recipe { vocab_size, shard_tokens, .. } = *recipe;
        let width = recipe.width()?;
        let resume = |split: Split| -> io::Result<Shards> {
            let path = |index: u64| folder.join(split.shard_file(index as usize));
            let last = tokens[split as usize].saturating_sub(1) / shard_tokens;
            let count = tokens[split as usize] - last * shard_tokens;
            let full = (0..last).map(|index| TokenFile::open(&path(index)).map(|it| *it.header()));
            let header = Header { width, vocab_size, count, payload_sha256: [0; 32] };
            Ok(Shards {
                full: full.collect::<Result<_, _>>().map_err(|_| damaged())?,
                last: OpenShard::open(&path(last), header)?,
            })
        };
        let [train, validation] = Split::ALL.map(|it| resume(it).map_err(Error::write(folder)));
        Ok(Self { folder, shard_tokens, splits: [train?, validation?] })
    }

    pub(super) fn tokens(&self) -> [u64; 2] {
        self.splits
            .each_ref()
            .map(|it| it.full.len() as u64 * self.shard_tokens + it.last.header.count)
    }

    pub(super) fn full_shards(&self) -> usize {
        self.splits.iter().map(|split| split.full.len()).sum()
    }

    /// Appends tokens, which are below the vocabulary size, to each split.
    pub(super) fn append(&mut self, ids: &[Vec<u32>; 2]) -> Result<(), Error> {
        let appended =
            Split::ALL.into_iter().try_for_each(|it| self.append_to(it, &ids[it as usize]));
        appended.map_err(Error::write(self.folder))
    }

    fn append_to(&mut self, split: Split, mut ids: &[u32]) -> io::Result<()> {
        let Shards { full, last } = &mut self.splits[split as usize];
        while !ids.is_empty() {
            if last.header.count == self.shard_tokens {
                full.push(last.seal()?);
                let path = self.folder.join(split.shard_file(full.len()));
                *last = OpenShard::open(&path, Header { count: 0, ..last.header })?;
            }
            let room = (self.shard_tokens - last.header.count) as usize;
            let (now, later) = ids.split_at(ids.len().min(room));
            last.append(now)?;
            ids = later;
        }
        Ok(())
    }

    pub(super) fn sync(&self) -> Result<(), Error> {
        let synced = self.splits.iter().try_for_each(|split| split.last.file.sync_data());
        synced.map_err(Error::write(self.folder))
    }

    pub(super) fn finish(mut self) -> Result<Manifest, Error> {
        for Shards { full, last } in &mut self.splits {
            full.push(last.seal().map_err(Error::write(self.folder))?);
        }
        let [train, validation] = self.splits;
        Ok(Manifest::new(train.full, validation.full))
    }
}

/// A token file whose header is written last.
struct OpenShard {
    file: File,
    header: Header,
    payload: Sha256,
}

impl OpenShard {
    /// Keeps the first `header.count` tokens of the file.
    fn open(path: &Path, header: Header) -> io::Result<Self> {
        let mut file =
            File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        let bytes = header.file_bytes() as u64;
        if header.count > 0 && file.metadata()?.len() < bytes {
            return Err(damaged());
        }
        file.set_len(bytes)?;
        file.seek(SeekFrom::Start(HEADER_BYTES as u64))?;
        let mut payload = Sha256::new();
        io::copy(&mut file, &mut payload)?;
        Ok(Self { file, header, payload })
    }

    fn append(&mut self, ids: &[u32]) -> io::Result<()> {
        let bytes: Vec<u8> = match self.header.width {
            Width::One => ids.iter().map(|id| *id as u8).collect(),
            Width::Two => ids.iter().flat_map(|id| (*id as u16).to_le_bytes()).collect(),
            Width::Four => ids.iter().flat_map(|id| id.to_le_bytes()).collect(),
        };
        self.payload.update(&bytes);
        self.header.count += ids.len() as u64;
        self.file.write_all(&bytes)
    }

    fn seal(&self) -> io::Result<Header> {
        let header =
            Header { payload_sha256: self.payload.clone().finalize().into(), ..self.header };
        self.file.write_all_at(&header.encode(), 0)?;
        self.file.sync_all()?;
        Ok(header)
    }
}

fn damaged() -> io::Error {
    io::Error::other("shards of the interrupted run are damaged: delete this folder to start over")
}
