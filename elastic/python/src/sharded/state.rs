//! Initializes, transfers, saves and loads a script's shards. Frozen weights of any dtype are
//! stored as 32-bit words. The store calls them `base`, and the optimizer's tensors `slots`.

use std::{collections::BTreeSet, ops::Range, path::Path, sync::Arc, time::Instant};

use dcp::{Checkpoint, Region};
use job::{failure::FailureKind, report::SCRIPT_FAILED};
use job_types::{
    Step,
    shard::{Shard, Source},
};
use shards::{
    Buffer, Sharded, Tensors,
    layout::Layout,
    load::Saved,
    needs::Needs,
    placement::Portion,
    save::{Piece, regions},
};
use transport::collective::Communicator;

use super::{Declared, FROZEN, Shards, TRAINED, lockstep::Both};
use crate::{
    block::Block,
    checkpoint::stored_dtype,
    failure::{Failure, failed},
    replica::Raised,
    trainer::{Result, ScriptTrainer},
};

impl Shards {
    fn own_shard(&self) -> Shard {
        self.mesh.shard(self.rank as u32)
    }

    /// The regions of a checkpoint's tensors that a load needs.
    pub(super) fn saved_regions(&self) -> Needs {
        let [trained, words] = self.store.placement().portions(self.own_shard());
        let mut needs = Needs::new(&self.layouts[TRAINED], &trained, self.store.slots());
        self.frozen.iter().for_each(|of| needs.add(&of.name, None));
        for (of, region, _) in frozen_regions(&self.frozen, &self.layouts[FROZEN], &words) {
            needs.add(&of.name, Some(region));
        }
        needs
    }

    /// Drops the elements outside this rank's shard in the current mesh. Fails if it has no state.
    pub(super) fn trim_to_shard(&mut self) -> Result<()> {
        self.store.progress().ok_or(shards::Error::Fresh).map_err(failed)?;
        self.store.narrow(self.own_shard()).map_err(failed)
    }

    /// This rank's share of a checkpoint. Replicas split the work.
    pub(super) fn pieces(&mut self, omitted: &BTreeSet<String>) -> Result<Vec<Piece<Block>>> {
        self.trim_to_shard()?;
        let own_share = self.store.spoken_for(self.mesh, self.rank);
        let mut pieces = self.store.pieces(&own_share).map_err(failed)?;
        let chunks = frozen_chunks(&self.frozen, &self.layouts[FROZEN], &self.store.tensors.base);
        let (copy, copies) = (self.mesh.copy(self.rank as u32), self.mesh.copies());
        let saved = chunks.map_err(failed)?.into_iter().filter(|it| !omitted.contains(&it.0.name));
        let chunks = saved.skip(copy as usize).step_by(copies as usize);
        for (Declared { name, shape, dtype, .. }, region, source) in chunks {
            pieces.push(Piece::new(name, stored_dtype(name, dtype)?, sizes(shape), region, source));
        }
        Ok(pieces)
    }
}

/// Python numbers the trained weights, the frozen ones and the optimizer's slots in this order.
pub(super) fn parts_of(tensors: &Tensors<Block>) -> impl Iterator<Item = &Sharded<Block>> {
    [&tensors.weights, &tensors.base].into_iter().chain(&tensors.slots)
}

fn sizes(shape: &[usize]) -> Vec<u64> {
    shape.iter().map(|size| *size as u64).collect()
}

/// The regions of the frozen parameters that the shard `words` holds, each with its bytes.
fn frozen_chunks<'a>(
    frozen: &'a [Declared],
    layout: &Layout,
    words: &Sharded<Block>,
) -> shards::Result<Vec<(&'a Declared, Region, Block)>> {
    let with_bytes = |(of, region, elements): (&'a Declared, _, _)| {
        let bytes = words.at(&elements)?.bytes();
        Ok((of, region, if of.has_word_rows() { bytes } else { bytes.slice(0..of.nbytes())? }))
    };
    frozen_regions(frozen, layout, words.portion()).into_iter().map(with_bytes).collect()
}

/// The regions of the frozen parameters within `words`, each with its range in the layout.
fn frozen_regions<'a>(
    frozen: &'a [Declared],
    layout: &Layout,
    words: &Portion,
) -> Vec<(&'a Declared, Region, Range<usize>)> {
    let mut chunks = Vec::new();
    for (param, slice) in words.slices(layout) {
        let of = &frozen[slice.param];
        if !of.has_word_rows() {
            chunks.push((of, Region::whole(&sizes(&of.shape)), slice.elements));
            continue;
        }
        for (elements, mut region) in regions(param, slice.rows) {
            // The layout counts a row in words, but the checkpoint counts it in elements.
            let last = of.shape.len() - 1;
            region.sizes[last] = of.shape[last] as u64;
            chunks.push((of, region, elements));
        }
    }
    chunks
}

/// Carries either kind of error through [`shards::Store::rebuild`].
enum Failed {
    Shards(shards::Error),
    Script(String),
}

impl From<shards::Error> for Failed {
    fn from(error: shards::Error) -> Self {
        Self::Shards(error)
    }
}

/// A part of the state, a parameter, the first element within that, and the memory to fill.
type Rows = (usize, usize, usize, Block);

/// Lets `write` fill this rank's rows of the wanted parts of the state, one unit at a time.
fn write_units(
    (units, layouts): (&Both<Vec<Range<usize>>>, &Both<Arc<Layout>>),
    tensors: &Tensors<Block>,
    is_wanted: fn(usize) -> bool,
    abort: &dyn Fn() -> bool,
    write: impl Fn(usize, Vec<Rows>) -> Result<(), Raised>,
) -> Result<(), Failed> {
    for (unit, trained) in units[TRAINED].iter().enumerate() {
        shards::Error::poll(abort)?;
        let mut parts = Vec::new();
        for (part, all) in parts_of(tensors).enumerate().filter(|(part, _)| is_wanted(*part)) {
            let (kind, range) =
                if part == FROZEN { (FROZEN, &units[FROZEN][unit]) } else { (TRAINED, trained) };
            let own = Portion::new(all.portion().within(range.clone()));
            for (param, slice) in own.slices(&layouts[kind]) {
                let start = slice.elements.start - param.offset;
                parts.push((part, slice.param, start, all.at(&slice.elements)?));
            }
        }
        write(unit, parts).map_err(|raised| Failed::Script(raised.summary))?;
    }
    Ok(())
}

impl ScriptTrainer<Shards> {
    pub(super) fn load_shards(
        &mut self,
        (checkpoint, path): (&Checkpoint, &Path),
        step: Step,
        omitted: &BTreeSet<String>,
    ) -> Result<()> {
        self.progress = None;
        let has_trained = std::mem::replace(&mut self.modified, true);
        let needs_sources = !omitted.is_empty() || !self.config.checkpoint.save_frozen_weights;
        if !needs_sources {
            self.replica.forget_sources()?;
        }
        let (shards, abort) = (&mut self.strategy, self.replica.abort_poll());
        let (saved, slots) = (Saved::new(checkpoint, path, &abort), shards.store.slots().to_vec());
        saved.check(&shards.layouts[TRAINED], &slots).map_err(failed)?;
        let is_saved = |of: &Declared| !omitted.contains(&of.name);
        for Declared { name, shape, dtype, .. } in shards.frozen.iter().filter(|of| is_saved(of)) {
            saved.check_tensor(name, stored_dtype(name, dtype)?, &sizes(shape)).map_err(failed)?;
        }
        let loaded = shards.store.rebuild(shards.own_shard(), (step, step), |tensors| {
            // In the order of saving, so that a file is hashed as it is read (LOAD-1).
            saved.read(&shards.layouts[TRAINED], &slots, tensors)?;
            let chunks = frozen_chunks(&shards.frozen, &shards.layouts[FROZEN], &tensors.base)?;
            let chunks = chunks.into_iter().filter(|(of, ..)| is_saved(of));
            saved.fill(chunks.map(|(of, region, to)| (of.name.clone(), region, to)).collect())?;
            if needs_sources {
                let write = |unit, parts| self.replica.write_frozen(unit, parts);
                let units = (&shards.units, &shards.layouts);
                write_units(units, tensors, |part| part == FROZEN, &abort, write)?;
            }
            Ok(())
        });
        match loaded {
            Ok(()) => Ok(self.replica.forget_sources()?),
            Err(Failed::Shards(error)) => Err(failed(error)),
            Err(Failed::Script(why)) => Err(self.refuse_frozen(&why, has_trained)),
        }
    }

    /// Copies this rank's rows of the script's initial weights.
    pub(super) fn initialize_shards(&mut self) -> Result<()> {
        let shards = &mut self.strategy;
        let abort = self.replica.abort_poll();
        let write = |tensors: &mut Tensors<Block>| {
            let write = |unit, parts| self.replica.write_initial(unit, parts);
            write_units((&shards.units, &shards.layouts), tensors, |_| true, &abort, write)
        };
        match shards.store.rebuild(shards.own_shard(), (Step(0), Step(0)), write) {
            Ok(()) => self.modified = true,
            Err(Failed::Shards(error)) => return Err(failed(error)),
            Err(Failed::Script(why)) => {
                let why = format!("{SCRIPT_FAILED} while the weights were initialized: {why}");
                return Err(Failure::new(FailureKind::Script, why));
            }
        }
        Ok(self.replica.forget_sources()?)
    }

    /// Receives this rank's new shards beside its old ones: see [`shards::Store::stage_sync`].
    pub(super) fn stage_shards(
        &mut self,
        mesh: &mut dyn Communicator,
        sync: (&[Source], &[u32]),
        deadline: Instant,
    ) -> Result<()> {
        let shards = &mut self.strategy;
        let place = (self.mesh, self.protection.cluster.as_ref());
        let staged = shards.store.stage_sync(mesh, place, sync, (), deadline);
        self.progress = self.progress.filter(|_| shards.store.progress().is_some());
        staged.map_err(failed)
    }
}
