//! A script's side of [`shards::policy`]: peer copies, integrity checks (SDC-1) and the
//! balancing of stragglers (SLOW-1).

use std::time::{Duration, Instant};

use common::error::describe;
use job::{failure::FailureKind, report::SCRIPT_FAILED};
use job_types::{
    NodeId,
    integrity::{Checksum, STATE},
    shard::Source,
};
use layouts::stragglers::Workload;
use settings::{
    Config,
    schema::{Reduction, Stragglers},
};
use shards::{
    Checked, Cluster,
    policy::{Context, Protection, Rank, Status},
    transfer::all_gather,
};
use startup::machine;
use transport::collective::Communicator;

use crate::{
    exceptions::Task,
    failure::{Failure, failed, fatal},
    strategy::Strategy,
    trainer::{Progress, Result, ScriptTrainer},
};

pub(crate) fn configure(config: &Config) -> Protection {
    let keys = &config.elastic;
    let is_reproducible = keys.reduction == Reduction::Ordered;
    Protection {
        check_interval: if is_reproducible { keys.sdc_check_interval } else { 0 },
        rebalances: matches!(keys.stragglers, Stragglers::Rebalance | Stragglers::Replace),
        replace_after: (keys.stragglers == Stragglers::Replace)
            .then(|| Duration::from_secs_f64(keys.step_timeout_s)),
        sharding: config.sharding(),
        cluster: None,
        corruption: None,
    }
}

impl<S: Strategy> Rank for ScriptTrainer<S> {
    type Error = Failure;

    fn error(error: shards::Error) -> Failure {
        failed(error)
    }

    fn status(&self) -> Result<Status> {
        let Progress { step, non_finite, loss_chain, .. } = self.progress();
        let (micro_batches, rise) = (self.shares.total(), self.losses.rise(self.spikes()));
        Ok(Status { step, micro_batches, non_finite, rise, loss_chain })
    }

    fn protection(&mut self) -> (&mut Protection, &mut Checked) {
        (&mut self.protection, &mut self.checked)
    }

    fn begin_step(&mut self, cx: &mut Context) -> Result<bool> {
        self.agree_on_callbacks(cx)?;
        Ok(!self.control.stopping)
    }

    fn copy_to_peers(&mut self, sources: &[Source], cx: &mut Context) -> Result<()> {
        S::copy_to_peers(self, sources, cx)
    }

    fn integrity_checksums(&mut self, cx: &mut Context) -> Result<Vec<Checksum>> {
        let mut own = Vec::new();
        if cx.comm.size() > 1 {
            own = S::state_checksums(self)?;
            own.extend(self.trial_checksum(cx)?);
        }
        Ok(own)
    }

    fn drop_state(&mut self) {
        (self.progress, self.modified) = (None, true); // Nor is the script's initial state left.
    }

    fn can_rebalance(&mut self, cx: &mut Context) -> Result<bool> {
        let sum_bytes = (S::gradient_length(self)? * size_of::<f32>()) as u64;
        // Unequal shares need more partial sums, at most two on each level of the tree.
        let needed = 2 * u64::from(self.shares.total().ilog2()) * sum_bytes;
        let fits = all_gather(cx.comm, &(needed <= self.spare_memory), cx.deadline);
        Ok(!fits.map_err(failed)?.contains(&false))
    }

    fn assign(&mut self, workload: Workload) {
        S::assign(self, workload);
    }
}

impl<S: Strategy> ScriptTrainer<S> {
    /// Exchanges the ranks' nodes and memory, places the peer copies, and connects the strategy.
    pub(crate) fn meet(&mut self, comm: &mut dyn Communicator, deadline: Instant) -> Result<()> {
        let bytes_after_nccl =
            self.free_gpu_memory.map(|free| machine::beside_nccl(&self.config, free));
        let name = NodeId::new(self.node.clone()).map_err(fatal)?;
        let own = machine::worker_node(&self.config, name, bytes_after_nccl);
        let ranks = all_gather(comm, &own, deadline).map_err(failed)?;
        let plan = machine::rank_plan(
            &self.config,
            (self.mesh, self.shares.total()),
            (&ranks, None),
            self.rank,
        );
        let host = plan.map_err(describe).map_err(fatal)?.host;
        let detects = self.config.elastic.stragglers != Stragglers::Off;
        let cluster = Cluster::introduce(comm, (self.mesh, &host), &self.peers, detects, deadline);
        self.protection.cluster = Some(cluster.map_err(failed)?);
        // No watchdog ends a hang while NCCL connects.
        let deadline = match comm.is_stream_ordered() {
            true => Instant::now() + self.config.init_timeout(),
            false => deadline,
        };
        S::connect(self, &ranks, comm, deadline)
    }

    pub(crate) fn record_compute_time(&mut self, busy: Duration) {
        if let Some(timer) = self.protection.cluster.as_mut().and_then(Cluster::timer) {
            timer.record(busy, /* sampled */ true);
        }
    }

    /// Fails the job because the script has changed its replicas in different ways.
    pub(crate) fn ranks_differ(&mut self, how: &str) -> Failure {
        let why = format!(
            "{SCRIPT_FAILED}: {how}. Only the optimizer and after_update may change the model, in \
             the same way on every rank"
        );
        Failure::new(FailureKind::Script, why)
    }

    /// Runs the same micro-batch on every rank, and returns this rank's checksum. `None` if a rank
    /// cannot run it, or if most ranks get another result on a second run (nondeterminism).
    fn trial_checksum(&mut self, cx: &mut Context) -> Result<Option<Checksum>> {
        let mut trial = |this: &mut Self| -> Result<_> {
            let own = this.run_together(Some(Task::Trial), cx.deadline)?;
            this.settle(cx.comm, cx.deadline)?; // Assigns the blame if any rank's script raised.
            let value = own.map(|(loss, sum)| loss.to_bits() ^ sum);
            all_gather(cx.comm, &value, cx.deadline).map_err(failed)
        };
        let first = trial(self)?;
        let Some(value) = first[self.rank].filter(|_| !first.contains(&None)) else {
            return Ok(None);
        };
        // A bad state would explain a bad trial, so it sorts first. One slice compares all ranks.
        let checksum = Checksum { order: STATE + 1, slice: 0, value };
        let ranks_agree = first.iter().all(|value| *value == first[0]);
        if !ranks_agree {
            let unstable = first.iter().zip(trial(self)?).filter(|(a, b)| *a != b).count();
            if 2 * unstable <= first.len() {
                // A rank is faulty.
                return Ok(Some(checksum));
            }
            if self.rank == 0 && !std::mem::replace(&mut self.warned_of_nondeterminism, true) {
                let text = "elastic: warning: the same micro-batch gave two different gradients, \
                            so results depend on failures, and a faulty device may go unnoticed\n";
                self.replica.show(text.into())?;
            }
        }
        // This may run further trial passes, so it needs ranks that can run them and are sound.
        S::after_integrity_check(self, cx.comm, cx.deadline)?;
        Ok(ranks_agree.then_some(checksum))
    }
}
