//! Transfers and hashes the replicated state, which is in Python. With `shard=True` it excludes the
//! parameters and their optimizer state. Its skeleton is the state without the tensors.

use std::time::Instant;

use job_types::codec;
use sha2::{Digest, Sha256};
use shards::{
    Buffer, Checked,
    final_digests::{SHOWN_BYTES, TASK},
    policy::Context,
    transfer::Transfer,
};
use trajectory::spikes::LossMonitor;
use transport::collective::{Communicator, Dtype};

use crate::{
    block::Block,
    control::gather,
    failure::failed,
    replica::Entry,
    strategy::Strategy,
    trainer::{Progress, Result, ScriptTrainer},
};

/// The most bytes of an [`Offer`], and so of the skeleton.
pub(crate) const HEADER_LIMIT: usize = 64 << 20;

/// What a rank with state tells the others: its last integrity check, and a digest of its list of
/// tensors. The lowest such rank adds its progress, loss history and skeleton.
type Offer = (Checked, [u8; 32], Option<(Progress, LossMonitor, Vec<u8>)>);

impl<S: Strategy> ScriptTrainer<S> {
    /// Copies rank 0's state to all ranks, since the script may have initialized them differently.
    pub(crate) fn copy_initial_state(
        &mut self,
        mesh: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<()> {
        let others = Vec::from_iter(1..mesh.size() as u32);
        self.replicate(mesh, &others, deadline)
    }

    /// Sends the replicated state to the `receivers`. Every rank calls it.
    pub(crate) fn replicate(
        &mut self,
        mesh: &mut dyn Communicator,
        receivers: &[u32],
        deadline: Instant,
    ) -> Result<()> {
        let receivers: Vec<_> = receivers.iter().map(|rank| *rank as usize).collect();
        let receives = receivers.contains(&self.rank);
        let (skeleton, entries): (Vec<u8>, Vec<Entry>) = match receives || receivers.is_empty() {
            true => Default::default(),
            false => self.replica.list_state()?,
        };
        let list: Vec<_> = entries.iter().map(|entry| (&entry.name, entry.nbytes)).collect();
        let progress = (!receives && !receivers.is_empty()).then(|| self.progress());
        let progress =
            progress.map(|own| Progress { body: self.body.stage_of_copy(own.body), ..own });
        let list = (list, progress.map(|progress| progress.body));
        let is_first = !receives && (0..self.rank).all(|rank| receivers.contains(&rank));
        let header = progress.filter(|_| is_first).map(|own| (own, self.losses.clone(), skeleton));
        let own: Offer = (self.checked, Sha256::digest(codec::encode(&list)).into(), header);
        let all = gather(&(!receives).then_some(own), HEADER_LIMIT, mesh, deadline)?;
        self.checked = all.iter().flatten().map(|(checked, ..)| *checked).max().unwrap_or_default();
        let Some((_, digest, Some((progress, losses, skeleton)))) = all.iter().flatten().next()
        else {
            return Ok(());
        };
        self.losses.clone_from(losses);
        // Only ranks with the same tensors send: an object, such as a log, may have grown on some.
        let holds = |rank: &usize| all[*rank].as_ref().is_some_and(|(_, its, _)| its == digest);
        let (holders, device) = ((0..all.len()).filter(holds).collect(), self.sizes.gpu);
        let fill = |_: &[Entry], blocks: Vec<Block>| {
            let mut transfer = Transfer::<Block>::new(mesh, device, deadline).in_kind(Dtype::U8);
            transfer.replicate(&blocks, holders, receivers).map_err(failed)
        };
        match receives {
            true => self.replace_state(*progress, skeleton.clone(), fill),
            false => fill(&entries, self.replica.open(&entries)?),
        }
    }

    /// HEAL-1: until the last tensor is filled, this rank has no state.
    pub(crate) fn replace_state(
        &mut self,
        progress: Progress,
        skeleton: Vec<u8>,
        fill: impl FnOnce(&[Entry], Vec<Block>) -> Result<()>,
    ) -> Result<()> {
        self.abandon_body()?;
        (self.progress, self.modified, self.failed) = (None, true, None);
        let entries: Vec<Entry> = self.replica.begin_load(skeleton)?;
        fill(&entries, self.replica.open(&entries)?)?;
        self.replica.end_load(progress.step.0)?;
        self.progress = Some(progress);
        Ok(())
    }

    /// [`Self::hash_replica`], which must give the same weights on all ranks. Every rank calls it.
    pub(crate) fn common_digests(
        &mut self,
        cx: &mut Context,
        progress: &dyn Fn(u64, u64),
    ) -> Result<[[u8; 32]; 2]> {
        let [weights, state] = self.hash_replica(cx.abort, progress)?;
        let all = cx.comm.all_gather_bytes(&weights, weights.len(), cx.deadline)?;
        if let Some(rank) = all.iter().position(|other| *other != all[0]) {
            let how = format!("ranks 0 and {rank} ended with different weights");
            return Err(self.ranks_differ(&how));
        }
        Ok([weights, state])
    }

    /// Returns the function with which rank 0 reports the progress of the final digests.
    pub(crate) fn digest_progress(&self) -> impl Fn(u64, u64) + use<S> {
        let monitor = if self.rank == 0 { self.replica.monitor.clone() } else { None };
        move |done, total| {
            monitor.iter().for_each(|monitor| monitor.task_progress(TASK, done, total));
        }
    }

    /// SHA-256 of the model's tensors and of all tensors: name, shape and bytes, sorted by name.
    fn hash_replica(
        &mut self,
        abort: &dyn Fn() -> bool,
        progress: &dyn Fn(u64, u64),
    ) -> Result<[[u8; 32]; 2]> {
        let (_, entries) = self.replica.list_state()?;
        let (mut done, total) = (0, entries.iter().map(|entry| entry.nbytes as u64).sum());
        let mut model_hash = Sha256::new();
        let mut state_hash = Sha256::new();
        for (entry, block) in entries.iter().zip(self.replica.open(&entries)?) {
            let mut update = |bytes: &[u8]| {
                if entry.in_model {
                    model_hash.update(bytes);
                }
                state_hash.update(bytes);
            };
            update(entry.name.as_bytes());
            entry.shape.iter().for_each(|size| update(&size.to_le_bytes()));
            for piece in block.pieces().map_err(failed)? {
                shards::Error::poll(abort).map_err(failed)?;
                update(piece.to_device(Block::HOST).map_err(failed)?.view()?.host()?);
                done += piece.len() as u64;
                if total >= SHOWN_BYTES {
                    progress(done, total);
                }
            }
        }
        Ok([model_hash, state_hash].map(|hash| hash.finalize().into()))
    }
}
