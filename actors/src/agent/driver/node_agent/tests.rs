use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::Path,
    sync::atomic::{AtomicU32, Ordering},
};

use job_types::{NodeId, Step};
use layouts::{Sharding, mesh::Parallel};
use settings::timeouts::Timeouts;

use super::*;
use crate::agent::{
    driver::serve::serve,
    ending::Outcome,
    folder::restart::Previous,
    joining::{
        home::is_in_use,
        policy::{Policy, Revision},
    },
    options::Proposal,
};

/// A test double of the worker program. The first process stays, and the others exit after it
/// has written its pid.
const WORKER: &str = r#"#!/bin/sh
if mkdir "$0.first"; then echo $$ >"$0.pid"; exec sleep 600; fi
until [ -s "$0.pid" ]; do sleep 0.05; done
"#;

/// The actor calls this for each worker that it starts.
fn panic_at_third_worker(config: &str, _: &str) -> String {
    static CALLS: AtomicU32 = AtomicU32::new(0);
    assert_ne!(CALLS.fetch_add(1, Ordering::Relaxed), 2, "injected");
    config.into()
}

/// The policy of a node whose folder has no job.
struct NewJob;

impl Policy for NewJob {
    fn dataset(&self, _: &str) -> Option<String> {
        None
    }

    fn differs(&self, _: &Previous) -> bool {
        false
    }

    fn revise(&self, _: &Previous) -> Result<Revision, String> {
        Err("the folder has a job".into())
    }

    fn retries(&self, _: &JobState) -> bool {
        false
    }
}

fn options(folder: &Path) -> Options {
    let worker = folder.join("worker");
    fs::write(&worker, WORKER).unwrap();
    fs::set_permissions(&worker, PermissionsExt::from_mode(0o755)).unwrap();
    Options {
        node: NodeId::new("a").unwrap(),
        dump_folder: folder.into(),
        checkpoint_folder: folder.join("checkpoint"),
        listen: ([127, 0, 0, 1], 0).into(),
        advertise: None,
        tensor_port: 0,
        shares_memory: false,
        join: Vec::new(),
        discovery: None,
        token: None,
        founds: true,
        reforms: false,
        slots: 2,
        proposal: Proposal {
            config: "{}".into(),
            config_digest: [0; 32],
            seed: 0,
            min_nodes: 1,
            max_nodes: 1,
            micro_batches: None,
            total_steps: Step(1),
            sharding: Sharding::Replicated,
            parallel: Parallel::default(),
            max_failures: 10,
            max_preemptions: 10,
            exact: true,
            checkpoints: true,
            keep_latest_k: 0,
            encrypt_tensors: false,
        },
        worker,
        worker_environment: Vec::new(),
        timeouts: Timeouts::derive(Duration::from_millis(1200), Duration::from_secs(60)).unwrap(),
        difference: |_, _| String::new(),
        adopt: panic_at_third_worker,
        initial: |_, _| Ok(None),
    }
}

#[tokio::test]
async fn live_3_a_panic_in_the_agent_fences_the_node_and_kills_its_workers() {
    let folder = tempfile::tempdir().unwrap();
    let test = async {
        let ((_wish, wishes), (notices, _lines)) = (mpsc::channel(1), mpsc::channel(1));
        let ended = serve(options(folder.path()), &NewJob, wishes, notices, None).await.unwrap();
        assert_eq!(ended.outcome, Outcome::Fenced("its agent panicked".into()));
        let pid = fs::read_to_string(folder.path().join("worker.pid")).unwrap();
        while Path::new("/proc").join(pid.trim()).exists() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), test).await.unwrap();
    assert!(!is_in_use(&folder.path().join("nodes/a")));
}
