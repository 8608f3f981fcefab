//! Sends the training state to the ranks that lack it, tensor by tensor and in place.

use std::time::Instant;

use job::codec;
use transport::collective::{Communicator, View, ViewMut};

use crate::{
    replica::Entry,
    trainer::{Progress, Result, ScriptTrainer, fatal},
};

/// The largest state outside of tensors.
const HEADER_LIMIT: usize = 64 << 20;

impl ScriptTrainer {
    /// Each holder serves one receiver a round, so the number of holders doubles.
    pub(crate) fn transfer(
        &mut self,
        mesh: &mut dyn Communicator,
        receivers: &[u32],
        deadline: Instant,
    ) -> Result<()> {
        let (mut waiting, mut holders): (Vec<usize>, Vec<usize>) =
            (0..mesh.size()).partition(|rank| receivers.contains(&(*rank as u32)));
        while !waiting.is_empty() && !holders.is_empty() {
            let served = waiting.split_off(waiting.len().saturating_sub(holders.len()));
            for (&from, &to) in holders.iter().zip(&served) {
                if from == self.rank {
                    self.send(mesh, to, deadline)?;
                } else if to == self.rank {
                    self.receive(mesh, from, deadline)?;
                }
            }
            holders.extend(served);
        }
        Ok(())
    }

    fn send(&self, mesh: &mut dyn Communicator, to: usize, deadline: Instant) -> Result<()> {
        let (skeleton, entries): (Vec<u8>, Vec<Entry>) = self.replica.call("list_state", ())?;
        let header = codec::encode(&(self.progress(), skeleton));
        mesh.send(to, View::of(&header.len().to_le_bytes()), deadline)?;
        mesh.send(to, View::of(&header), deadline)?;
        entries.iter().try_for_each(|entry| {
            self.replica.with_tensor(entry, false, |bytes| {
                mesh.send_receive(Some((to, bytes.as_view())), None, deadline)?;
                Ok(mesh.synchronize(deadline)?)
            })
        })
    }

    fn receive(
        &mut self,
        mesh: &mut dyn Communicator,
        from: usize,
        deadline: Instant,
    ) -> Result<()> {
        let mut length = [0_u8; size_of::<usize>()];
        mesh.receive(from, ViewMut::of(&mut length), deadline)?;
        let mut header = vec![0_u8; usize::from_le_bytes(length).min(HEADER_LIMIT)];
        mesh.receive(from, ViewMut::of(&mut header), deadline)?;
        let (progress, skeleton) = codec::decode(&header).map_err(fatal)?;
        self.replace_state(progress, skeleton, false, |_, bytes| {
            mesh.send_receive(None, Some((from, bytes)), deadline)?;
            Ok(mesh.synchronize(deadline)?)
        })
    }

    /// HEAL-1: until the last tensor is filled, this rank has no state.
    pub(crate) fn replace_state(
        &mut self,
        progress: Progress,
        skeleton: Vec<u8>,
        on_host: bool,
        mut fill: impl FnMut(&Entry, ViewMut) -> Result<()>,
    ) -> Result<()> {
        (self.progress, self.modified, self.failed) = (None, true, None);
        for entry in self.replica.call::<Vec<Entry>>("begin_load", (skeleton,))? {
            self.replica.with_tensor(&entry, on_host, |bytes| fill(&entry, bytes))?;
        }
        self.replica.run("end_load", (progress.step.0,))?;
        self.progress = Some(progress);
        Ok(())
    }
}
