//! The engine's side of [`shards::policy`]: peer copies, integrity checks and load balancing.

pub(crate) mod balance;
pub(crate) mod integrity;

use std::time::Instant;

use job_types::{health::Health, integrity::Checksum, shard::Source};
use layouts::{
    peers::{Host, Policy},
    stragglers::Workload,
};
use shards::Cluster;
use shards::{
    Checked,
    policy::{Context, Protection, Rank, Status},
};
use transport::collective::Communicator;

use crate::{Engine, Error, state::Store};

impl Engine {
    /// Tells the other ranks where this one runs, which enables peer copies, integrity checks and
    /// straggler detection in the generation entered. All ranks call it together, before they
    /// restore their state. Fails if a collective does.
    pub fn introduce(
        &mut self,
        comm: &mut dyn Communicator,
        host: &Host,
        deadline: Instant,
    ) -> Result<(), Error> {
        self.introduce_with(comm, host, &Policy::default(), deadline)
    }

    /// [`Self::introduce`], with another number of peer copies or with leaving ranks. Fails if a
    /// collective does.
    pub fn introduce_with(
        &mut self,
        comm: &mut dyn Communicator,
        host: &Host,
        policy: &Policy,
        deadline: Instant,
    ) -> Result<(), Error> {
        self.check_mesh(comm)?;
        let (place, detects) = ((self.place()?.mesh, host), self.config.detect_stragglers);
        let cluster = Cluster::introduce(comm, place, policy, detects, deadline)?;
        self.copy_threads = cluster.copy_threads().max(self.config.threads.into());
        self.protection.cluster = Some(cluster);
        Ok(())
    }

    /// Creates missing peer copies, checks integrity when that is due, and moves micro-batches away
    /// from slow ranks. All ranks call it together, before each [`Self::prepare`]. Fails as
    /// [`Self::check_integrity`] does.
    pub fn before_step(
        &mut self,
        comm: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<(), Error> {
        shards::policy::protect(self, &mut Context { comm, abort, deadline })
    }

    /// The shards that this rank holds, and any corruption or stragglers that it has found.
    #[must_use]
    pub fn health(&self) -> Health {
        self.protection.health(self.state.store.shards())
    }
}

impl Rank for Engine {
    type Error = Error;

    fn error(error: shards::Error) -> Error {
        error.into()
    }

    fn status(&self) -> Result<Status, Error> {
        let step = self.open("before_step")?;
        Ok(Status {
            step,
            micro_batches: self.micro_batches(step),
            non_finite: self.cursor.non_finite,
            rise: self.loss_rise(),
            loss_chain: self.progress().unwrap_or_default().loss_chain,
        })
    }

    fn protection(&mut self) -> (&mut Protection, &mut Checked) {
        (&mut self.protection, &mut self.state.store.checked)
    }

    fn begin_step(&mut self, _: &mut Context) -> Result<bool, Error> {
        self.follow_batch_size(self.open("before_step")?);
        Ok(true) // Training continues.
    }

    fn copy_to_peers(&mut self, sources: &[Source], cx: &mut Context) -> Result<(), Error> {
        self.sync(cx.comm, sources, &[], cx.deadline)
    }

    fn integrity_checksums(&mut self, cx: &mut Context) -> Result<Vec<Checksum>, Error> {
        let (step, mesh) = (self.open("check_integrity")?, self.place()?.mesh);
        let mut own = Vec::new();
        if self.protection.cluster.as_ref().is_some_and(Cluster::has_copies) {
            own = self.state.store.shard_checksums(cx.abort)?;
        }
        if mesh.degree() > 1 {
            let index = self.checked_micro_batch(step);
            let checksums = self.recompute(index, cx.comm, cx.abort, cx.deadline)?;
            cx.comm.synchronize(cx.deadline)?;
            let rank_in_stage = cx.comm.rank() % mesh.team();
            own.extend(checksums.download(rank_in_stage as u32)?);
        }
        Ok(own)
    }

    fn drop_state(&mut self) {
        self.state.replace(Store::clear);
    }

    fn assign(&mut self, workload: Workload) {
        if let Some(parallel) = &mut self.parallel {
            parallel.assign(workload);
        }
    }
}
