//! An agent's state does not grow with the age of its job.

use layouts::Sharding;
use world::Settings;

use crate::scripted::{SECOND, Script, endless};

#[test]
fn agent_state_levels_off_through_saves_failures_and_replaced_hosts() {
    let mut job = Script::new(1, Settings { save_every: 8, ..endless(5, Sharding::Replicated) });
    job.train(30);
    let mut round = || {
        for replaces_host in [false, true] {
            let leaders = job.world.leaders();
            let victim =
                job.mesh().into_iter().filter(|node| !leaders.contains(node)).min().unwrap();
            if replaces_host {
                job.world.drain(victim);
                job.until(|job| !job.world.runs(victim));
                job.world.destroy(victim);
                job.world.add_node();
            } else {
                job.world.kill_worker(victim);
            }
            job.train(30);
        }
        job.checkpoint();
        job.wait(SECOND / 2);
        // Counts fields and elements, because numbers get longer.
        let dumps = (0..job.world.nodes()).filter_map(|node| job.world.soft_state(node));
        dumps.map(|dump| (dump.matches(',').count(), dump)).max().unwrap()
    };
    // The minimum leaves out saves that are in flight.
    let [_, young, _, _, old] = [(); 5].map(|()| (0..12).map(|_| round()).min().unwrap());
    assert!(old.0 < young.0 + 20, "{young:?}\n{old:?}");
}
