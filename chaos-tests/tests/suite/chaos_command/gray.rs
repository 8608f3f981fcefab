//! Gray faults cost no step, with the default timeouts (GRAY-1).

use super::{Chaos, effects, list};

/// Without periodic checkpoints, any rollback returns to step 0.
#[track_caller]
fn loses_nothing(chaos: &Chaos, arguments: &str, faults: usize) {
    let arguments = format!("{arguments} --checkpoint.interval=1000000 --reference-nodes=1");
    let _pacer = chaos.pace();
    let json = chaos.run(&format!("{arguments} --timeout=2m"), &[]);
    assert_eq!(effects(&json), vec![true; faults]);
    let check = list(&json["checks"]).find(|check| check["promise"] == "GRAY-1");
    assert_eq!(check.expect("a check")["detail"], "no step was rolled back");
}

#[test]
fn gray_1_a_pause_of_all_workers_costs_no_step() {
    let arguments = "--nodes=2 --faults=pause-workers:3s --count=1 --every=100ms";
    loses_nothing(&Chaos::new(Some("none")), arguments, 1);
}

/// One after the other, on a job of the engine.
#[track_caller]
fn survives_each(faults: &str, arguments: &str) {
    let count = faults.split(',').count();
    let schedule = format!("--nodes=3 --seed=1 --faults={faults} --count={count} --every=1s");
    loses_nothing(&Chaos::new(None), &format!("{schedule} {arguments}"), count);
}

const PROCESSES: &str =
    "pause-worker:3s,pause-workers:10s,pause-agent:3s,pause-agents:10s,pause:10s,starve:20s";
const LINKS_AND_DISKS: &str =
    "network-down:12s,partition-in:6s,partition-out:6s,packet-loss:10s,disk-hang:10s";
/// No shard has a second holder.
const SHARDED: &str = "--parallelism.sharding=zero3 --elastic.peer_copies=off";

#[test]
#[ignore = "campaign: each gray fault"]
fn campaign_gray_1_paused_and_starved_replicas() {
    survives_each(PROCESSES, "--parallelism.sharding=none");
}

#[test]
#[ignore = "campaign: each gray fault"]
fn campaign_gray_1_paused_and_starved_shards() {
    survives_each(PROCESSES, SHARDED);
}

#[test]
#[ignore = "campaign: each gray fault"]
fn campaign_gray_1_bad_links_and_disks() {
    survives_each(LINKS_AND_DISKS, SHARDED);
}

#[test]
#[ignore = "campaign: each gray fault"]
fn campaign_gray_1_some_workers_pause_while_a_node_starves() {
    let chaos = Chaos::new(None);
    let scenario = "nodes = 4\nfault = [
        { kind = 'pause-workers', node = 'n1', step = 20, for = 5 },
        { kind = 'pause-workers', node = 'n3', step = 20, for = 8 },
        { kind = 'starve', node = 'n2', step = 20, for = 12, latency = '1s' },
        { kind = 'packet-loss', node = 'n4', step = 20, for = 12, loss = 0.5 },
    ]";
    chaos.write("scenario.toml", scenario);
    loses_nothing(&chaos, "--scenario=scenario.toml --parallelism.sharding=zero3", 4);
}
