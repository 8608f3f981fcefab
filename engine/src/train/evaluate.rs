//! Computes the validation loss across all ranks.

use std::time::Instant;

use job_types::codec;
use layouts::Sharding;
use tch::{Device, Kind};
use transport::collective::Communicator;

use crate::{
    Engine, Error,
    device::Flat,
    model::{self, Pass},
    parallel::pipeline::{self, Boundary},
};

/// The most bytes of losses that one rank sends: far more than any validation file needs.
const MAX_LOSS_BYTES: usize = 64 << 20;

impl Engine {
    /// Mean loss over the targets of the first `batches` micro-batches of the validation file, or
    /// of all. All ranks call it together. Pipelines take turns, and the losses are added in order,
    /// so the bits do not depend on the mesh (TRAJ-1). `abort` is polled at block boundaries.
    ///
    /// # Errors
    /// [`Error::Data`] and [`Error::Tokens`] when there is no validation data,
    /// [`Error::Collective`], or an abort. The state stays as it is.
    pub fn evaluate(
        &mut self,
        comm: &mut dyn Communicator,
        batches: Option<u64>,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<f64, Error> {
        self.check_mesh(comm)?;
        self.progress().ok_or(Error::Fresh)?;
        self.settle()?; // Drops the state that the mesh no longer assigns to this rank.
        let config = self.config.clone();
        let validation = self.open_validation()?;
        let count = validation.batches().min(batches.unwrap_or(u64::MAX)).max(1);
        let parallel = self.parallel.as_mut().ok_or(Error::NotEntered)?;
        let peers = parallel.connect(comm, deadline)?.peers();
        let pipelines = u64::from(parallel.mesh.degree());
        let own_pipeline = u64::from(parallel.mesh.pipeline_of(parallel.rank as u32));
        let reports_loss = parallel.speaks();
        let cp_size = u64::from(parallel.mesh.context);
        let cp_rank = u64::from(parallel.place.context);
        let (mut own, mut losses) = (Vec::new(), Vec::new());
        // Ranks gather weights together, so all run every round, even without a batch.
        for round in 0..count.div_ceil(pipelines) {
            let index = round * pipelines + own_pipeline;
            let upcoming = (index..count).step_by(pipelines as usize);
            validation.prefetch(upcoming, self.config.read_timeout, abort)?;
            let mut pass = match index < count {
                true => {
                    let ids = validation.batch(index)?.ids;
                    let model = self.state.compute.model();
                    let boundary = Boundary::new(&ids, &config, model);
                    let batch = config.tokens(&ids, model)?;
                    let loss_divisor = 1.0;
                    Some((Pass::new(batch, loss_divisor, peers.clone())?, boundary))
                }
                false => None,
            };
            let ran = self.run_forward(comm, pass.as_mut(), abort, deadline);
            ran.and(self.state.compute.drain())?;
            if let Some((pass, _)) = &mut pass
                && let Some(loss) = pass.take_loss()
                && reports_loss
            {
                let targets = if cp_rank == 0 { pass.batch().counted() } else { 0 };
                own.push((index * cp_size + cp_rank, targets));
                losses.push(loss);
            }
        }
        let losses = Flat::concat(&losses, Kind::Double, config.device.torch())?;
        comm.synchronize(deadline)?;
        let losses = losses.to_device(Device::Cpu)?;
        let own = own.into_iter().zip(losses.values::<f64>());
        let own: Vec<_> = own.map(|((index, targets), loss)| (index, *loss, targets)).collect();
        let all = comm.all_gather_bytes(&codec::encode(&own), MAX_LOSS_BYTES, deadline)?;
        let decode = |bytes: &Vec<u8>| codec::decode::<Vec<(u64, f64, u64)>>(bytes);
        let all = all.iter().map(decode).collect::<Result<Vec<_>, _>>();
        let all = all.map_err(|error| Error::Vote(error.into()))?;
        let mut losses: Vec<_> = all.into_iter().flatten().collect();
        losses.sort_by_key(|(index, ..)| *index);
        if !losses.iter().map(|(index, ..)| *index).eq(0..count * cp_size) {
            return Err(Error::Validation { given: losses.len(), expected: count * cp_size });
        }
        let sum = losses.iter().fold(0.0, |sum, (_, loss, _)| sum + loss);
        let targets: u64 = losses.iter().map(|(.., targets)| targets).sum();
        Ok(sum / targets.max(1) as f64)
    }

    /// Runs a batch through this rank's virtual stages. Without `pass`, it only gathers weights.
    fn run_forward(
        &mut self,
        comm: &mut dyn Communicator,
        mut pass: Option<&mut (Pass, Boundary)>,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<(), Error> {
        let parallel = self.parallel.as_mut().ok_or(Error::NotEntered)?;
        let stages = parallel.mesh.stages;
        let mut comms = parallel.connect(comm, deadline)?;
        self.state.compute.prepare(&self.state.store.tensors.weights, &mut comms)?;
        for (chunk, units) in (0..).zip(comms.parallel.chunks.clone()) {
            let (part, parts) = comms.parallel.part(chunk);
            if let Some((pass, boundary)) = pass.as_deref_mut()
                && part > 0
            {
                let hidden =
                    pipeline::receive((part - 1) % stages, boundary, &mut comms)?.wait()?;
                pass.set_hidden(hidden);
            }
            for unit in units.clone() {
                model::Error::poll(abort)?;
                self.state.gather(unit, &mut comms)?;
                self.state.prefetch((unit + 1).min(units.end - 1), &mut comms)?;
                if let Some((pass, _)) = pass.as_deref_mut() {
                    self.state.compute.model().evaluate(unit, pass)?;
                }
                if self.config.sharding == Sharding::Zero3 && !comms.parallel.keeps_weights {
                    self.state.compute.release(unit, self.config.idle_weights())?;
                }
            }
            if let Some((pass, _)) = pass.as_deref_mut()
                && part + 1 < parts
            {
                _ = pipeline::send((part + 1) % stages, pass.take_hidden(), &mut comms)?.wait()?;
            }
        }
        Ok(())
    }
}
