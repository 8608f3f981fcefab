//! Starts this node's workers after a health check, and tracks their `WorkerProcess` actors.

pub mod health;
pub mod oom;
mod spawner;
pub(crate) mod supervisor;
pub(crate) mod worker_process;

use std::{collections::BTreeMap, net::SocketAddr};

use job::{
    failure::FailureKind,
    spec::JobSpec,
    vocabulary::{FromWorker, ToWorker},
};
use job_types::WorkerId;
use ractor::ActorId;
use settings::Config;

use crate::agent::{
    core::{
        AgentCore,
        io::{Death, WorkerEvent},
    },
    options::Options,
};
use health::Problem;
use spawner::Program;
use supervisor::{Report, Supervisor};
use worker_process::{Arguments, Handle, WorkerProcess};

#[derive(Default)]
pub(crate) struct Processes(BTreeMap<WorkerId, Handle>);

impl Processes {
    pub(crate) fn insert(&mut self, worker: WorkerId, handle: Handle) {
        self.0.insert(worker, handle);
    }

    pub(crate) fn get(&self, worker: WorkerId) -> Option<&Handle> {
        self.0.get(&worker)
    }

    /// An actor's end kills its process. A failed actor cannot report that exit, so this does.
    pub(crate) fn on_actor_ended(
        &mut self,
        actor: ActorId,
        failure: Option<String>,
        agent: &Supervisor,
    ) {
        let worker = self.0.iter().find(|(_, handle)| handle.id() == actor).map(|(id, _)| *id);
        let ended = worker.and_then(|worker| self.0.remove_entry(&worker));
        let (Some((worker, handle)), Some(failure)) = (ended, failure) else { return };
        let (agent, why) = (agent.clone(), format!("its supervising actor failed: {failure}"));
        tokio::spawn(async move {
            agent.send(Report::Worker(worker, WorkerEvent::Dying(Death::blameless(&why))));
            handle.reaped().await;
            agent.send(Report::Worker(worker, WorkerEvent::Exited(Death::blameless(why))));
        });
    }
}

pub(crate) fn spawn(
    options: &Options,
    core: &AgentCore,
    worker: WorkerId,
    slot: u32,
    agent: Supervisor,
) {
    let program = Program {
        path: options.worker.clone(),
        environment: options.worker_environment.clone(),
        log: options.node_folder().join(format!("worker-{slot}.log")),
    };
    let (job, advertise) = (core.job(), core.me().address.ip());
    // An explicitly advertised address may not be local, so it cannot be bound.
    let ip = if options.advertise.is_some() { options.listen.ip() } else { advertise };
    let port = match options.tensor_port {
        0 => 0,
        first => first.saturating_add(u16::try_from(slot).unwrap_or(u16::MAX)),
    };
    let start = ToWorker::Start {
        config: (options.adopt)(&options.proposal.config, &job.spec.config),
        spec: Box::new(JobSpec {
            micro_batches: job.micro_batches,
            authority: String::new(),
            join_secret: String::new(),
            ..job.spec.clone()
        }),
        node: options.node.clone(),
        worker,
        slot,
        dump_folder: options.dump_folder.display().to_string(),
        checkpoint_folder: options.checkpoint_folder.display().to_string(),
        bind: SocketAddr::new(ip, port),
        advertise,
        shares_memory: options.shares_memory,
        beat: options.timeouts.beat,
    };
    let (node, slots, has_trained) = (options.node.clone(), options.slots, job.has_advanced());
    let settings = Config::of_job(&options.proposal.config);
    tokio::spawn(async move {
        let tell = |event| agent.send(Report::Worker(worker, event));
        if let Err(problem) = health::check(&node, slots, &settings).await {
            let (kind, why) = match problem {
                Problem::Unhealthy(why) => (FailureKind::Unhealthy, why),
                Problem::GpuFault(why) => (FailureKind::GpuFault, why),
                // This may fail a new job. Once the job has trained, it only excludes the node.
                Problem::Misconfigured(why) if !has_trained => (FailureKind::Other, why),
                Problem::Misconfigured(why) | Problem::Unchecked(why) => {
                    (FailureKind::Unchecked, why)
                }
            };
            tell(WorkerEvent::Message(FromWorker::Failed(kind, why.clone())));
            return tell(WorkerEvent::NotSpawned(format!("no worker starts: {why}")));
        }
        let arguments = Arguments { worker, program, start, agent: agent.clone() };
        if let Err(why) = WorkerProcess::start(arguments).await {
            tell(WorkerEvent::NotSpawned(why));
        }
    });
}

#[cfg(test)]
mod tests {
    use std::{os::unix::fs::PermissionsExt, path::Path, time::Duration};

    use ractor::{Actor, ActorProcessingErr, ActorRef, SupervisionEvent};
    use tokio::sync::mpsc;

    use super::*;

    /// A test double of `NodeAgent` that makes each worker's actor panic.
    struct Double(mpsc::Sender<WorkerEvent>);

    impl Actor for Double {
        type Msg = Report;
        type State = Processes;
        type Arguments = ();

        async fn pre_start(
            &self,
            _: ActorRef<Report>,
            (): (),
        ) -> Result<Processes, ActorProcessingErr> {
            Ok(Processes::default())
        }

        async fn handle(
            &self,
            myself: ActorRef<Report>,
            message: Report,
            processes: &mut Processes,
        ) -> Result<(), ActorProcessingErr> {
            match message {
                Report::Spawned(worker, handle) => {
                    handle.panic();
                    processes.insert(worker, handle);
                }
                Report::Worker(_, event) => self.0.send(event).await?,
                Report::ActorEnded(actor, failure) => {
                    processes.on_actor_ended(actor, failure, &Supervisor::new(&myself))
                }
                _ => {}
            }
            Ok(())
        }

        async fn handle_supervisor_evt(
            &self,
            myself: ActorRef<Report>,
            event: SupervisionEvent,
            _: &mut Processes,
        ) -> Result<(), ActorProcessingErr> {
            Supervisor::new(&myself).queue(event);
            Ok(())
        }
    }

    #[tokio::test]
    async fn a_panic_in_a_workers_actor_kills_the_process_and_reports_its_exit() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("worker");
        std::fs::write(&path, "#!/bin/sh\nexec sleep 600\n").unwrap();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).unwrap();
        let (sender, mut events) = mpsc::channel(8);
        let (agent, _) = Actor::spawn(None, Double(sender), ()).await.unwrap();
        let program = Program { path, environment: Vec::new(), log: folder.path().join("log") };
        WorkerProcess::start(Arguments {
            worker: WorkerId(1),
            program,
            start: ToWorker::End,
            agent: Supervisor::new(&agent),
        })
        .await
        .unwrap();
        let mut next = async || {
            tokio::time::timeout(Duration::from_secs(60), events.recv()).await.unwrap().unwrap()
        };
        let WorkerEvent::Spawned { pid, .. } = next().await else { panic!("not spawned") };
        assert!(matches!(next().await, WorkerEvent::Dying(_)));
        assert!(
            matches!(next().await, WorkerEvent::Exited(death) if death.status.contains("injected"))
        );
        assert!(!Path::new(&format!("/proc/{pid}")).exists());
    }
}
