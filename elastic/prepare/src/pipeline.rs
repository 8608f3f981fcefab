//! Tokenizes a corpus: one thread reads, all cores tokenize, and one thread writes in input order.

use std::{
    path::Path,
    sync::{
        atomic::AtomicU64,
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    time::{Duration, Instant},
};

use datasets::manifest::Manifest;
use hub::tokenizer::{Encoder, Tokenizer};
use job_types::tokens::Source;

use super::{
    Error, Recipe,
    content::Stored,
    feed::{Batch, Counts, Feed, Item},
    input::Input,
    journal::Journal,
    output::Output,
    progress::Progress,
};

/// The most work that an interruption loses. The journal is also saved after each shard.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);
/// Batches in flight, which bound the memory.
const BATCHES_PER_THREAD: usize = 4;

enum Message {
    /// Delivers a batch's tokens for each split.
    Batch(Receiver<Result<[Vec<u32>; 2], Error>>),
    EndOfInput(Source, Counts),
}

/// Writes the shards into `staging`, from where the journal ends. `stamps[n]` is a hash of the
/// settings and the first `n` inputs.
pub(super) fn run(
    recipe: &Recipe,
    inputs: &[Input],
    stamps: &[String],
    staging: &Path,
    journal: &mut Journal,
) -> Result<Manifest, Error> {
    let mut output = Output::resume(staging, recipe, journal.tokens())?;
    let bytes_read = AtomicU64::new(0);
    let remaining = &inputs[journal.sources.len()..];
    let mut progress = Progress::new(remaining, &bytes_read);
    let encoder = Encoder::new(recipe.tokenizer.as_ref().unwrap_or(&Tokenizer::Byte));
    let (sender, messages) = sync_channel(BATCHES_PER_THREAD * rayon::current_num_threads());
    let reader = Reader { recipe, encoder: &encoder, staging, bytes_read: &bytes_read, sender };
    let (counts, skip) = (journal.counts, journal.batches());
    std::thread::scope(|scope| {
        let reading = scope.spawn(move || reader.run(remaining, counts, skip));
        let mut saved = Instant::now();
        for message in messages {
            let stamp = &stamps[journal.sources.len() + 1];
            let shards = output.full_shards();
            match message {
                Message::Batch(result) => {
                    output.append(&result.recv().map_err(|_| Error::Disconnected)??)?;
                    journal.add_batch(stamp, output.tokens());
                }
                Message::EndOfInput(source, counts) => journal.end_input(source, counts),
            }
            if output.full_shards() > shards || saved.elapsed() > SAVE_INTERVAL {
                output.sync()?;
                journal.save(staging)?;
                saved = Instant::now();
            }
            progress.update(output.tokens().iter().sum());
        }
        // Parquet and Arrow panic on some damaged files.
        reading.join().map_err(|_| match inputs.get(journal.sources.len()) {
            Some(input) => Error::input(&input.path, "made its parser fail: it may be damaged"),
            None => Error::Disconnected,
        })?
    })?;
    output.finish()
}

struct Reader<'a> {
    recipe: &'a Recipe,
    encoder: &'a Encoder<'a>,
    staging: &'a Path,
    bytes_read: &'a AtomicU64,
    sender: SyncSender<Message>,
}

impl Reader<'_> {
    /// Reads the inputs, and drops the first `skip` batches.
    fn run(self, inputs: &[Input], mut counts: Counts, mut skip: u64) -> Result<(), Error> {
        let send = |message| self.sender.send(message).map_err(|_| Error::Disconnected);
        let encoder = self.encoder;
        rayon::in_place_scope(|pool| {
            let mut submit = |batch: Batch| {
                if skip > 0 {
                    skip -= 1;
                    return Ok(());
                }
                let (done, result) = sync_channel(1);
                pool.spawn(move |_| _ = done.send(tokenize(encoder, batch)));
                send(Message::Batch(result))
            };
            for input in inputs {
                let mut stored = Stored::open(input, self.bytes_read)?;
                let content = stored.content(self.staging)?;
                let fraction = input.fraction(self.recipe.validation_fraction);
                let feed = Feed::new(self.recipe, fraction, &mut submit);
                feed.read(content, input.format, &mut counts)?;
                send(Message::EndOfInput(stored.finish()?, counts))?;
            }
            Ok(())
        })
    }
}

fn tokenize(encoder: &Encoder, batch: Batch) -> Result<[Vec<u32>; 2], Error> {
    let mut splits = [Vec::new(), Vec::new()];
    for (split, item) in batch {
        match item {
            Item::Text(piece) => piece.encode(encoder, &mut splits[split as usize])?,
            Item::Tokens(ids) => splits[split as usize].extend(ids),
        }
    }
    Ok(splits)
}
