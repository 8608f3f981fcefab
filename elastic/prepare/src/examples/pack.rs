//! Packs tokenized examples into sequences, without splitting any.

use std::{
    cmp::Reverse,
    collections::{BTreeSet, BinaryHeap},
    fs::File,
    io::{self, BufWriter, Write},
    os::unix::fs::FileExt,
    path::Path,
};

use datasets::examples::{MASKED, STARTS, encode_header};
use job_types::tokens::{HEADER_BYTES, Header, Width};
use sha2::{Digest, Sha256};

const TOKEN_BYTES: usize = 4;

/// The offset and the length of an example in a [`Spool`], in tokens.
type Extent = (usize, usize);

/// Buffers the tokenized examples of one split in a temporary file until they are packed.
pub(super) struct Spool {
    file: BufWriter<File>,
    examples: Vec<Extent>,
    /// The number of each example's record.
    records: Vec<u32>,
    pub(super) highest_id: u32,
}

#[derive(Clone, Copy)]
pub(super) struct Layout {
    pub(super) vocab_size: u64,
    pub(super) seq_len: usize,
    /// The most tokens that [`Packing::Tight`] puts together. A longer example stays alone.
    pub(super) room: usize,
    pub(super) packing: Packing,
    /// Empty sequences fill the last batch of this size.
    pub(super) batch: usize,
}

#[derive(Clone, Copy)]
pub(super) enum Packing {
    /// One example per sequence.
    None,
    /// As few sequences as possible.
    Tight,
    /// This number of sequences, filled as evenly as possible.
    Even(usize),
}

impl Spool {
    pub(super) fn new(folder: &Path) -> io::Result<Self> {
        let file = BufWriter::new(tempfile::tempfile_in(folder)?);
        Ok(Self { file, examples: Vec::new(), records: Vec::new(), highest_id: 0 })
    }

    pub(super) fn push(&mut self, tokens: &[u32], record: u32) -> io::Result<()> {
        self.records.push(record);
        let start = self.examples.last().map_or(0, |(start, length)| start + length);
        self.examples.push((start, tokens.len()));
        self.highest_id =
            tokens.iter().map(|id| id & !(STARTS | MASKED)).fold(self.highest_id, u32::max);
        tokens.iter().try_for_each(|token| self.file.write_all(&token.to_le_bytes()))
    }

    /// The numbers of the records that have an example here.
    pub(super) fn records(&self) -> BTreeSet<u32> {
        self.records.iter().copied().collect()
    }

    /// Removes the examples of the records that `other` has too, and returns their number. Nothing
    /// may be pushed afterwards.
    pub(super) fn remove_records_of(&mut self, other: &Self) -> usize {
        let (unwanted, before) = (other.records(), self.examples.len());
        let all = self.examples.iter().copied().zip(self.records.iter().copied());
        (self.examples, self.records) = all.filter(|(_, it)| !unwanted.contains(it)).unzip();
        before - self.examples.len()
    }

    pub(super) fn lengths(&self) -> impl ExactSizeIterator<Item = usize> {
        self.examples.iter().map(|(_, length)| *length)
    }

    /// The length of the longest sequence that `Packing::Even(sequences)` would give.
    pub(super) fn longest_of(&self, sequences: usize) -> usize {
        let tokens = |examples: Vec<Extent>| examples.iter().map(|(_, length)| *length).sum();
        even(self.examples.clone(), sequences).into_iter().map(tokens).max().unwrap_or(0)
    }

    /// Returns the file's header, and the record of each example in it.
    pub(super) fn write(&mut self, path: &Path, layout: Layout) -> io::Result<(Header, Vec<u32>)> {
        self.file.flush()?;
        let mut sequences = match layout.packing {
            Packing::Tight => best_fit(self.examples.clone(), layout.room),
            Packing::Even(count) => even(self.examples.clone(), count),
            Packing::None => self.examples.iter().map(|example| vec![*example]).collect(),
        };
        sequences.resize(sequences.len().next_multiple_of(layout.batch), Vec::new());
        let (mut file, mut hash) = (File::create(path)?, Sha256::new());
        file.write_all(&[0; HEADER_BYTES])?;
        let rows = sequences.iter().map(|examples| (examples.as_slice(), layout.seq_len));
        // One padding token ends the file, because a sample includes the next one's first token.
        for (examples, length) in rows.chain([(&[][..], 1)]) {
            let bytes = self.padded(examples, length)?;
            hash.update(&bytes);
            file.write_all(&bytes)?;
        }
        let header = Header {
            width: Width::Four,
            vocab_size: layout.vocab_size,
            count: (sequences.len() * layout.seq_len + 1) as u64,
            payload_sha256: hash.finalize().into(),
        };
        file.write_all_at(&encode_header(&header, layout.seq_len as u32), 0)?;
        let record = |example| self.records[self.examples.partition_point(|it| it < example)];
        file.sync_all().map(|()| (header, sequences.iter().flatten().map(record).collect()))
    }

    fn padded(&self, examples: &[Extent], length: usize) -> io::Result<Vec<u8>> {
        let (mut bytes, mut at) = (MASKED.to_le_bytes().repeat(length), 0);
        for (start, tokens) in examples {
            let into = &mut bytes[at..][..tokens * TOKEN_BYTES];
            self.file.get_ref().read_exact_at(into, (start * TOKEN_BYTES) as u64)?;
            at += into.len();
        }
        // The padding starts an example of its own, so that it attends to no real one.
        if let Some(padding) = bytes[at..].first_chunk_mut() {
            *padding = (STARTS | MASKED).to_le_bytes();
        }
        Ok(bytes)
    }
}

/// Best-fit decreasing: each example goes into the fullest sequence that has room for it.
fn best_fit(mut examples: Vec<Extent>, seq_len: usize) -> Vec<Vec<Extent>> {
    examples.sort_by_key(|(_, length)| Reverse(*length));
    let (mut sequences, mut rooms) = (Vec::new(), BTreeSet::<(usize, usize)>::new());
    for (start, length) in examples {
        let (room, index) = rooms.range((length, 0)..).next().copied().unwrap_or_else(|| {
            sequences.push(Vec::new());
            (seq_len, sequences.len() - 1)
        });
        rooms.remove(&(room, index));
        rooms.insert((room.saturating_sub(length), index));
        sequences[index].push((start, length));
    }
    sequences
}

/// The longest example goes first, each into the emptiest of `count` sequences.
fn even(mut examples: Vec<Extent>, count: usize) -> Vec<Vec<Extent>> {
    examples.sort_by_key(|(_, length)| Reverse(*length));
    let mut sequences = vec![Vec::new(); count];
    let mut loads = BinaryHeap::from_iter((0..count).map(|index| Reverse((0, index))));
    for example in examples {
        if let Some(mut emptiest) = loads.peek_mut() {
            let Reverse((tokens, index)) = &mut *emptiest;
            sequences[*index].push(example);
            *tokens += example.1;
        }
    }
    sequences
}
