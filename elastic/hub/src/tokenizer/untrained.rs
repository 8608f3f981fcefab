//! Finds tokens in a dataset's loss whose rows of a model's output head were never trained. Such
//! rows are alike, so no adapter on the blocks can learn to prefer one of their tokens.
//!
//! It reads at most `4 * ROWS` rows, whatever the model's size.

use std::{collections::BTreeSet, fmt, path::PathBuf};

use anyhow::Result;
use datasets::{
    Split, TokenFile,
    examples::{MASKED, split},
};

use super::Tokenizer;

/// The most rows of each kind to read.
const ROWS: usize = 256;
/// Larger datasets are sampled, in this many evenly spaced pieces of `PIECE` tokens in all. Each
/// may be a request to a bucket.
const PIECES: u64 = 32;
const PIECE: u64 = 1 << 20;
/// A row is untrained if it is this near to another row, to the mean or to zero, relative to the
/// usual distance from the mean. A sample of `ROWS` misses the mean by 0.06.
const NEAR: f32 = 0.1;
/// The most tokens that a message names.
const NAMED: usize = 4;

/// A model's frozen output head.
pub struct Head<'a> {
    /// The number of its rows.
    pub size: u32,
    /// The tokens whose rows the job trains.
    pub trained: &'a [usize],
    /// Reads the rows of some sorted tokens.
    pub read: &'a dyn Fn(&[u32]) -> Result<Vec<Row>>,
}

type Row = Vec<f32>;

/// Tokens in the loss whose rows are untrained and frozen. It displays as the advice to train them.
pub struct Untrained {
    /// The first few, for a message.
    pub names: String,
    /// A value of `lora.trainable_token_indices` with all of them, and with those trained already.
    pub indices: String,
}

impl fmt::Display for Untrained {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the loss has tokens whose output rows are untrained and frozen, so LoRA cannot learn \
             to generate them: {}. Start again with --fresh --lora.trainable_token_indices {}",
            self.names, self.indices
        )
    }
}

/// Finds the tokens with an untrained row that the prepared datasets in `folders` train.
pub fn find(folders: &[PathBuf], head: &Head) -> Result<Option<Untrained>> {
    let tokenizer = folders.iter().find_map(|folder| Tokenizer::of_dataset(folder).ok()?);
    // Token files may come without their tokenizer.
    let tokenizer = tokenizer.unwrap_or(Tokenizer::Byte);
    let added = tokenizer.file().map(|file| file.inner.get_added_tokens_decoder());
    let added = BTreeSet::from_iter(added.into_iter().flat_map(|it| it.into_keys()));
    let mut used = in_loss(folders, head.size)?;
    let trained = BTreeSet::from_iter(head.trained);
    used.retain(|id| !trained.contains(&(*id as usize)));
    // New tokens are added ones, or come last in the vocabulary.
    let mut suspects = BTreeSet::from_iter(used.iter().rev().take(ROWS / 2).copied());
    suspects.extend(used.iter().filter(|id| added.contains(id)).take(ROWS));
    let untrained = untrained(&suspects, &added, head)?;
    if untrained.is_empty() {
        return Ok(None);
    }
    let name = |id: &u32| format!("{:?}", tokenizer.token(*id).unwrap_or_else(|| id.to_string()));
    let mut names = Vec::from_iter(untrained.iter().take(NAMED).map(name)).join(", ");
    if untrained.len() > NAMED {
        names += &format!(" and {} more", untrained.len() - NAMED);
    }
    let wanted = untrained.iter().map(|id| *id as usize).chain(head.trained.iter().copied());
    Ok(Some(Untrained { names, indices: slices(&Vec::from_iter(BTreeSet::from_iter(wanted))) }))
}

/// The tokens below `size` that the loss has, in ascending order.
fn in_loss(folders: &[PathBuf], size: u32) -> Result<Vec<u32>> {
    let mut is_used = vec![false; size as usize];
    let pieces = PIECES.div_ceil(folders.len().max(1) as u64);
    for folder in folders {
        let file = TokenFile::open_split(folder, Split::Train)?;
        let count = file.header().count;
        for first in (0..count).step_by(PIECE.max(count.div_ceil(pieces)) as usize) {
            let mut tokens = Vec::new();
            let bytes = file.read_bytes(first, PIECE.min(count - first) as usize)?;
            file.decode(first, &bytes, &mut tokens)?;
            for (id, _) in tokens.into_iter().map(split).filter(|(_, flags)| flags & MASKED == 0) {
                is_used.get_mut(id as usize).into_iter().for_each(|it| *it = true);
            }
        }
    }
    Ok((0..size).filter(|id| is_used[*id as usize]).collect())
}

fn untrained(suspects: &BTreeSet<u32>, added: &BTreeSet<u32>, head: &Head) -> Result<Vec<u32>> {
    let sample = Vec::from_iter((0..head.size).step_by((head.size as usize).div_ceil(ROWS).max(1)));
    // Reserved tokens and the spare rows at the end are what an untrained row resembles.
    let mut ids = suspects.clone();
    ids.extend(added.range(..head.size).step_by(added.len() / ROWS + 1).chain(&sample));
    ids.extend((0..head.size).rev().take(ROWS / 2));
    let ids = Vec::from_iter(ids);
    let rows = (head.read)(&ids)?;
    let rows = || ids.iter().zip(&rows);
    let sample = Vec::from_iter(rows().filter(|it| sample.contains(it.0)).map(|it| it.1));
    let zero = vec![0.0; sample.first().map_or(0, |row| row.len())];
    let column = |at: usize| sample.iter().map(|row| row[at]).sum::<f32>() / sample.len() as f32;
    let mean = Vec::from_iter((0..zero.len()).map(column));
    let squared =
        |a: &[f32], b: &[f32]| a.iter().zip(b).map(|(x, y)| (x - y) * (x - y)).sum::<f32>();
    let spread = sample.iter().map(|row| squared(row, &mean)).sum::<f32>() / sample.len() as f32;
    let is_untrained = |(id, row): &(&u32, &Row)| {
        let others = rows().filter(|it| it.0 != *id).map(|it| it.1);
        // Most rows are too far apart after their first values.
        let is_near = |other: &Row| {
            let mut parts = row.chunks(64).zip(other.chunks(64)).map(|(a, b)| squared(a, b));
            let subtract = |left: f32, part| Some(left - part).filter(|left| *left >= 0.0);
            parts.try_fold(NEAR * NEAR * spread, subtract).is_some()
        };
        others.chain([&mean, &zero]).any(is_near)
    };
    Ok(rows().filter(|it| suspects.contains(it.0)).filter(is_untrained).map(|it| *it.0).collect())
}

/// Sorted tokens, as a value of `lora.trainable_token_indices`.
fn slices(ids: &[usize]) -> String {
    let slice = |run: &[usize]| match run {
        [first, .., last] => format!("{first}:{}", last + 1),
        _ => run[0].to_string(),
    };
    Vec::from_iter(ids.chunk_by(|a, b| a + 1 == *b).map(slice)).join(",")
}
