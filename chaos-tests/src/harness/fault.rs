//! Faults: what is done to which process.

use std::time::{Duration, Instant};

use chaos::{Target, Victim};

use super::{Random, Run};

/// What happens to one node, or to two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL to a worker; its agent starts another one.
    Worker,
    /// SIGKILL to an agent; the launcher starts it again with its store.
    Agent,
    /// SIGKILL to an agent and its worker at once.
    Both,
    /// SIGKILL to the agent that leads the control group.
    Leader,
    /// SIGKILL to an agent, and its folder is gone: it comes back as a new member.
    Fresh,
    /// An agent, and inside the recovery from that another node's worker.
    Pair,
}

/// The longest time without progress after a fault (LIVE-1).
const RECOVERY: Duration = Duration::from_secs(30);

impl Run {
    /// Does it to somebody, waits until steps commit again (LIVE-1), and prints
    /// one line about it.
    ///
    /// # Panics
    /// When it met nobody, or the job makes no progress.
    #[track_caller]
    pub fn inject(&mut self, fault: Fault, random: &mut Random) {
        let victim = if fault == Fault::Leader { Victim::Leader } else { Victim::Any };
        let (group, turn) = (&self.group, random.below(usize::MAX));
        let nodes = self.patiently(RECOVERY, |limit| group.choose(victim, turn, limit));
        // Otherwise the fault would always find a paced run between two steps.
        self.unpaced(|| std::thread::sleep(random.pause(25, 40)));
        let (first, before, started) = (&nodes[0], self.step(), Instant::now());
        let planned = (fault == Fault::Pair).then(|| self.history().generation());
        self.expect(match fault {
            Fault::Worker => group.kill(first, Target::Worker),
            Fault::Agent | Fault::Leader | Fault::Pair => group.kill(first, Target::Agent),
            Fault::Both => group.kill(first, Target::Node),
            Fault::Fresh => group.lose_disk(first, RECOVERY),
        });
        if let Some(planned) = planned {
            let replanned = || (self.history().generation() > planned).then_some(());
            self.patiently(RECOVERY, |limit| group.wait("plan after the loss", limit, replanned));
            self.expect(group.kill(&nodes[1], Target::Worker));
        }
        // A step in flight may still be applied by all; the ones after it need
        // a new generation.
        self.patiently(RECOVERY, |limit| self.unpaced(|| group.wait_step(before + 3, limit)));
        let (age, took) = (self.age(), started.elapsed());
        eprintln!("  {age:6.2} s: {fault:?} of {first} at step {before}, recovered in {took:.0?}");
    }

    /// Waits until all nodes compute again and the control group has its voters.
    ///
    /// # Panics
    /// When the job makes no progress.
    #[track_caller]
    pub fn settle(&mut self) {
        self.settle_mesh(self.setup.nodes as usize);
        self.settle_voters();
    }

    /// Waits until every node has applied a few steps. The founder may begin without the others.
    ///
    /// # Panics
    /// When the job makes no progress.
    #[track_caller]
    pub fn wait_for_all_nodes(&mut self) {
        self.patiently(RECOVERY, |limit| self.group.settle(self.setup.nodes as usize, 0, limit));
    }

    /// Waits until at least so many nodes compute.
    ///
    /// # Panics
    /// When the job makes no progress.
    #[track_caller]
    pub fn settle_mesh(&mut self, least: usize) {
        self.wait("mesh", RECOVERY, |run| {
            let status = run.status()?;
            let ranks = status["status"]["job"]["plan"]["members"].as_array()?.len();
            (ranks >= least && run.nodes_with_worker().len() >= least).then_some(())
        });
    }

    /// Waits until the control group has its voters: only then does the loss of a
    /// disk leave a majority.
    ///
    /// # Panics
    /// When the job makes no progress.
    #[track_caller]
    pub fn settle_voters(&mut self) {
        self.wait("voters", RECOVERY, |run| {
            let status = run.status()?;
            let voters = status["status"]["voters"].as_array()?;
            let known = voters.iter().filter(|voter| {
                voter
                    .as_str()
                    .is_some_and(|name| status["status"]["job"]["nodes"].get(name).is_some())
            });
            let wanted = run.setup.nodes as usize;
            let voters_wanted = (wanted - 1 + wanted % 2).min(5);
            let settled = known.count() == voters_wanted && voters.len() == voters_wanted;
            settled.then_some(())
        });
    }

    /// Nodes whose agent and worker both run.
    #[must_use]
    pub fn nodes_with_worker(&self) -> Vec<String> {
        self.group.cluster().nodes_with_worker()
    }
}
