//! Opens an engine's data, checks it against the model, and positions it for each step.

use datasets::{Corpus, Mixture, Split};
use job_types::Step;

use super::{Batches, Validation, batch::Sizes, schedule};
use crate::{Engine, Error};

impl Engine {
    /// Uses data that is already open, instead of opening the configured path at the first
    /// [`Self::enter`].
    pub fn use_corpus(&mut self, corpus: Corpus) {
        self.corpus = Some(corpus);
    }

    pub(crate) fn open_batches(&self) -> Result<Batches, Error> {
        let seed = self.config.training.seed;
        let mixture = self.mixture(Split::Train)?;
        let mut entries = self.config.mixtures.iter();
        if let Some((step, weights)) = entries.find(|(_, of)| mixture.reweighted(of).is_none()) {
            let (key, value) = ("training.mixture_schedule", format!("{step}: {weights:?}"));
            let rule = format!("needs a weight for each of {} datasets", mixture.files().len());
            return Err(crate::config::Error::Invalid { key, value, rule }.into());
        }
        Ok(Batches::of_mixture(mixture, self.sizes(), seed)?)
    }

    pub(crate) fn open_validation(&self) -> Result<Validation, Error> {
        Ok(Validation::of_mixture(self.mixture(Split::Validation)?, self.sizes())?)
    }

    /// Moves to the batch of `step`, and waits for this rank's part of it.
    pub(crate) fn seek_data(&mut self, step: Step, abort: &dyn Fn() -> bool) -> Result<(), Error> {
        let size = self.batch_size(step);
        let weights = schedule::current(&self.config.mixtures, step);
        self.batches.as_mut().ok_or(Error::NotEntered)?.set_stage(size, weights.map(Vec::as_slice));
        let cursor = self.cursor_after(step);
        self.batches.as_mut().ok_or(Error::NotEntered)?.seek(step, &cursor);
        let parallel = self.place()?; // Its `turns` list this rank's micro-batches.
        let batches = self.batches.as_ref().ok_or(Error::NotEntered)?;
        // At any step, an integrity check may recompute another rank's micro-batch. Fetch it too.
        let recomputes = self.checks_integrity() && parallel.mesh.degree() > 1;
        let micro_batches = |step| {
            // Later steps are guessed to have this step's batch size.
            let checked =
                recomputes.then(|| self.checked_micro_batch(step) % parallel.shares.total());
            parallel.turns().into_iter().flatten().chain(checked).collect()
        };
        batches.prefetch(step, micro_batches, self.config.read_timeout, abort)
    }

    fn mixture(&self, split: Split) -> Result<Mixture, Error> {
        let open = self.corpus.as_ref().and_then(|corpus| match split {
            Split::Train => Some(corpus.train.clone()),
            Split::Validation => corpus.validation.clone(),
        });
        let mixture = open.map_or_else(|| Mixture::open(&self.config.dataset, split), Ok)?;
        for file in mixture.files() {
            file.check_seq_len(self.config.training.seq_len)?;
            let given = file.header().vocab_size;
            let vocab_size = self.config.model.vocab_size as u64;
            if given > vocab_size {
                return Err(Error::Vocabulary { file: file.path().to_owned(), given, vocab_size });
            }
        }
        Ok(mixture)
    }

    fn sizes(&self) -> Sizes {
        let training = &self.config.training;
        Sizes {
            seq_len: training.seq_len,
            local_batch: training.local_batch_size,
            global_batch: training.global_batch_size,
        }
    }
}
