//! Starts, advances and ends each kind of fault, and records in an [`Injected`] whether it took
//! effect. Nodes are given by index. Some faults are switched on by a file that the job looks for.

use std::{
    fs, io,
    ops::Range,
    os::{fd::OwnedFd, unix::fs::FileExt},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant, UNIX_EPOCH},
};

use job::vocabulary::Event;
use nix::sys::signal::Signal::SIGTERM;
use rustix::{
    io::Errno,
    process::{Signal, pidfd_send_signal},
};

use super::{Injected, create, hit_count, starvation::Starvation};
use crate::{
    Process, Target,
    disk::{Answer, Outage},
    local_job::{FLIP, LocalJob, NOTICE},
    nodes::node_index,
    proxy::{BOTH, Condition, Way},
    scenario::{Fault, Kind, Time},
    send,
};

const DEFAULT_NOTICE: Duration = Duration::from_secs(30);
const DEFAULT_LATENCY: Duration = Duration::from_millis(50);
const DEFAULT_FACTOR: f64 = 3.0;
const DEFAULT_LOSS: f64 = 0.3;
/// The longest time for which a starved process waits for a CPU.
const DEFAULT_CPU_LATENCY: Duration = Duration::from_secs(2);

/// A fault in progress.
pub(super) struct Effect {
    /// When the fault ends, or `None` if it waits for an event of the job.
    until: Option<Instant>,
    state: State,
}

enum State {
    Down(Vec<usize>),
    UnderNotice {
        node: usize,
        downtime: Duration,
        silent: bool,
    },
    /// The processes run for `share` of the time: while `credit`, in seconds, is positive.
    Throttled {
        processes: Vec<OwnedFd>,
        share: f64,
        credit: f64,
        updated: Instant,
    },
    Starved(Starvation),
    Impaired {
        nodes: Range<usize>,
        way: Way,
        condition: Condition,
        packets_before: u64,
    },
    /// The files that switch the storage fault on, one for each node.
    Storage(Vec<PathBuf>),
    Disk(Arc<Outage>),
    Flipping {
        node: usize,
        last_step: u64,
    },
    /// The checkpoint of `step` is corrupt, and the nodes stay down until `restart`.
    Damaged {
        step: u64,
        down: Vec<usize>,
        restart: Instant,
    },
    Joining {
        node: usize,
        deadline: Instant,
    },
    /// After `elastic stop`, the nodes exit and then stay down for `downtime`.
    Stopping {
        asked: Option<Instant>,
        downtime: Duration,
    },
}

impl Effect {
    /// Starts `fault`. Each `result.set(took_effect, detail)` holds until a later one replaces it.
    pub(super) fn begin(
        job: &mut LocalJob,
        fault: &Fault,
        node: Option<usize>,
        result: &mut Injected,
    ) -> Result<Self, String> {
        let now = Instant::now();
        let time_or = |time: Option<Time>, default| time.map_or(default, |time| time.0);
        let timed = |time, state| Self { until: Some(now + time), state };
        let already_over = timed(Duration::ZERO, State::Down(Vec::new()));
        // By default, long enough for an eviction.
        let lasts = time_or(fault.lasts, job.experiment.timeouts.budget * 2);
        let downtime = time_or(fault.lasts, Duration::ZERO);
        result.set(false, "its target was not running");
        let kind = fault.kind;
        Ok(match (kind, node) {
            (Kind::Stop, _) => {
                result.set(false, "the job ended first");
                Self { until: None, state: State::Stopping { asked: None, downtime } }
            }
            (Kind::KillAll, _) => timed(downtime, State::Down(kill(job, job.all(), result))),
            (Kind::DamageShard, _) => {
                let restart = now + downtime;
                let down = kill(job, job.all(), result);
                result.damaged = latest_shard(job)
                    .filter(|(_, path)| flip_bit(path).is_ok())
                    .map(|(step, _)| step);
                result.set(false, "the job restored another checkpoint");
                let step = result.damaged.unwrap_or(u64::MAX);
                Self { until: None, state: State::Damaged { step, down, restart } }
            }
            (
                Kind::StorageFull
                | Kind::StorageError
                | Kind::DiskFull
                | Kind::DiskError
                | Kind::DiskHang
                | Kind::BucketDenied
                | Kind::BucketExpired
                | Kind::BucketError
                | Kind::BucketHang
                | Kind::BucketSlow,
                _,
            ) => timed(lasts, fail_storage(job, kind, node, result)?),
            (
                Kind::PauseWorker
                | Kind::PauseWorkers
                | Kind::PauseAgent
                | Kind::PauseAgents
                | Kind::Starve,
                _,
            ) => timed(lasts, pause_or_starve(job, fault, node, lasts, result)),
            (Kind::NetworkDown | Kind::PacketLoss, _)
            | (Kind::Partition | Kind::PartitionIn | Kind::PartitionOut | Kind::Delay, Some(_)) => {
                let effect = timed(lasts, impair_links(job, fault, node));
                effect.impair(job);
                effect
            }
            (Kind::AddNode, Some(node)) if !job.is_present(node) => {
                job.add(node);
                result.set(false, "the node was not admitted");
                let deadline = now + job.experiment.timeout;
                Self { until: None, state: State::Joining { node, deadline } }
            }
            (Kind::AddNode, _) => {
                result.set(false, "the node was already there");
                already_over
            }
            (_, None) => already_over,
            (Kind::KillWorker, Some(node)) => {
                if job.cluster.kill(&[job.name(node)], Target::Worker).0 > 0 {
                    result.set(true, "killed 1 process");
                }
                already_over
            }
            (Kind::KillNode | Kind::KillLeader | Kind::Preempt | Kind::RemoveNode, Some(node)) => {
                if kind == Kind::RemoveNode {
                    job.remove(node);
                }
                if (kind == Kind::Preempt || fault.notice.is_some()) && job.is_running(node) {
                    job.keep_down(node);
                    let notice = time_or(fault.notice, DEFAULT_NOTICE);
                    send_notice(job, node, notice)?;
                    timed(notice, State::UnderNotice { node, downtime, silent: fault.silent })
                } else {
                    if fault.silent {
                        job.silence(node);
                    }
                    timed(downtime, State::Down(kill(job, node..node + 1, result)))
                }
            }
            (Kind::Pause | Kind::Slow, Some(node)) => {
                timed(lasts, throttle(job, fault, node, lasts, now, result))
            }
            (Kind::FlipGradient, Some(node)) => {
                create(&job.fault_file(node, FLIP))?;
                result.set(false, "the node computed no gradient, or its worker cannot flip bits");
                let steps_to_detect = job.experiment.sdc_check_interval.saturating_mul(4);
                let last_step = job.max_step.saturating_add(steps_to_detect.max(3));
                let until = fault.lasts.map(|lasts| now + lasts.0);
                Self { until, state: State::Flipping { node, last_step } }
            }
        })
    }

    pub(super) fn is_timed(&self) -> bool {
        self.until.is_some()
    }

    /// Applies a network fault. Call it again after another fault ends, which may reset the links.
    pub(super) fn impair(&self, job: &LocalJob) {
        if let (State::Impaired { nodes, way, condition, .. }, Some(network)) =
            (&self.state, job.network())
        {
            nodes.clone().for_each(|node| network.between(&BOTH, &[node], *way, *condition));
        }
    }

    /// Advances the fault with the job's new `events`, and returns whether it is over.
    pub(super) fn is_over(
        &mut self,
        job: &mut LocalJob,
        events: &[Event],
        result: &mut Injected,
    ) -> bool {
        let now = Instant::now();
        let expired = self.until.is_some_and(|until| now >= until);
        let names = |name: &job_types::NodeId, node: usize| node_index(name.as_str()) == Some(node);
        match self.state {
            State::Down(_) | State::Impaired { .. } => {}
            State::UnderNotice { node, downtime, silent } => {
                if expired || !job.is_running(node) {
                    reclaim(job, node, silent, result);
                    *self = Self { until: Some(now + downtime), state: State::Down(vec![node]) };
                }
                return false;
            }
            State::Throttled { ref processes, share, ref mut credit, ref mut updated } => {
                let elapsed = (now - std::mem::replace(updated, now)).as_secs_f64();
                *credit += elapsed * if *credit > 0.0 { share - 1.0 } else { share };
                signal(processes, if *credit > 0.0 { Signal::CONT } else { Signal::STOP });
            }
            State::Starved(ref mut starvation) => starvation.advance(now),
            State::Storage(ref paths) => {
                // An overlapping fault may have removed the files.
                paths.iter().filter(|path| !path.exists()).for_each(|path| _ = create(path));
                count_failures(paths.iter().map(|path| hit_count(path)).sum(), result);
            }
            State::Disk(ref outage) if outage.hangs() && outage.affected() > 0 => {
                result.set(true, format!("blocked operations: {}", outage.affected()));
            }
            State::Disk(ref outage) => count_failures(outage.affected(), result),
            State::Flipping { node, last_step } => {
                if hit_count(&job.fault_file(node, FLIP)) > 0 {
                    result.set(true, "flipped bits, and the job kept the node");
                    result.is_undetected = true;
                }
                let is_refusal =
                    |e: &Event| matches!(e, Event::NodeRefused { node: n, .. } if names(n, node));
                if events.iter().any(is_refusal) {
                    result.set(true, "flipped bits until the job removed the node");
                    result.is_undetected = false;
                    return true;
                }
                return expired || (!self.is_timed() && job.max_step > last_step);
            }
            State::Damaged { step, ref mut down, restart } => {
                if now >= restart {
                    down.drain(..).for_each(|node| job.allow_start(node));
                } else {
                    job.waiting_since = now;
                }
                for event in events {
                    match event {
                        Event::CheckpointDistrusted { step: found, .. } if found.0 == step => {
                            let detail = format!("the job rejected the checkpoint of step {step}");
                            result.set(true, detail);
                            result.damaged = None;
                            return true;
                        }
                        Event::Resumed { step: first, at, .. } if Some(at.0) > result.timestamp => {
                            if first.0.checked_sub(1) == Some(step) {
                                result.set(true, format!("the job loaded the damaged step {step}"));
                            }
                            return true;
                        }
                        _ => {}
                    }
                }
            }
            State::Joining { node, deadline } => {
                let is_admission =
                    |e: &Event| matches!(e, Event::NodeAdmitted { node: n, .. } if names(n, node));
                if events.iter().any(is_admission) {
                    result.set(true, "the node was admitted");
                }
                return result.took_effect || !job.is_present(node) || now > deadline;
            }
            State::Stopping { ref mut asked, downtime } => {
                let timeout = job.experiment.timeouts.join;
                let has_stopped = events.iter().any(|e| matches!(e, Event::JobStopped { .. }));
                if has_stopped && !result.took_effect {
                    let step = job.max_step;
                    result.step = Some(step);
                    result.set(true, format!("the job stopped after step {step}, and restarted"));
                    job.all().for_each(|node| job.keep_down(node));
                    *asked = Some(now);
                }
                // Ask until the job stops. Then wait for the nodes to exit, and kill late ones.
                let is_overdue = asked.is_none_or(|asked| now > asked + timeout);
                if !result.took_effect && is_overdue && job.have_all_joined() {
                    job.ask_to_stop();
                    *asked = Some(now);
                } else if result.took_effect && !job.any_running() {
                    job.requeue_all();
                    let state = State::Down(job.all().collect());
                    *self = Self { until: Some(now + downtime), state };
                } else if result.took_effect && is_overdue {
                    job.all().for_each(|node| _ = job.cluster.kill_node(&job.name(node)));
                }
                return false;
            }
        }
        expired
    }

    pub(super) fn end(self, job: &mut LocalJob, result: &mut Injected) {
        match self.state {
            State::Down(down) | State::Damaged { down, .. } => {
                down.into_iter().for_each(|node| job.allow_start(node));
            }
            State::UnderNotice { node, silent, .. } => {
                reclaim(job, node, silent, result);
                job.allow_start(node);
            }
            State::Throttled { processes, .. } => _ = signal(&processes, Signal::CONT),
            State::Starved(starvation) => starvation.end(),
            State::Impaired { nodes, way, condition, packets_before } => {
                let Some(network) = job.network() else { return };
                for node in nodes.clone() {
                    network.between(&BOTH, &[node], way, Condition::FINE);
                }
                let count = affected_packets(job, nodes) - packets_before;
                let verb = match condition {
                    Condition { open: false, .. } => "dropped",
                    Condition { lost_per_mille: 0, .. } => "delayed",
                    _ => "sent over the lossy links",
                };
                result.set(count > 0, format!("control packets {verb}: {count}"));
            }
            State::Storage(paths) => paths.iter().for_each(|path| _ = fs::remove_file(path)),
            State::Flipping { node, .. } => _ = fs::remove_file(job.fault_file(node, FLIP)),
            State::Stopping { .. } if result.took_effect => {
                job.all().for_each(|node| job.allow_start(node));
            }
            State::Disk(_) | State::Joining { .. } | State::Stopping { .. } => {}
        }
    }
}

/// The step and the first shard file of the latest checkpoint, once it is published.
pub(super) fn latest_shard(job: &LocalJob) -> Option<(u64, PathBuf)> {
    let step = job.events.iter().rev().find_map(|event| match event {
        Event::CheckpointCommitted { step, .. } => Some(step.0),
        _ => None,
    })?;
    let path = job.checkpoints().join(format!("step-{step}/__0_0.distcp"));
    path.exists().then_some((step, path))
}

/// Stops a node, or lets its workers run only part of the time.
fn throttle(
    job: &LocalJob,
    fault: &Fault,
    node: usize,
    lasts: Duration,
    now: Instant,
    result: &mut Injected,
) -> State {
    let name = job.name(node);
    let factor = fault.factor.unwrap_or(DEFAULT_FACTOR);
    let (processes, share, what) = match fault.kind {
        Kind::Pause => (job.cluster.node(&name), 0.0, "stopped".into()),
        _ => (job.cluster.workers(&name), 1.0 / factor, format!("{factor} times slower")),
    };
    let processes: Vec<_> = processes.iter().filter_map(Process::pidfd).collect();
    if signal(&processes, Signal::STOP) > 0 {
        result.set(true, format!("{what} for {lasts:?}"));
    }
    State::Throttled { processes, share, credit: 0.0, updated: now }
}

/// Cuts or delays the links of one node or else of all, or makes them drop packets.
fn impair_links(job: &LocalJob, fault: &Fault, node: Option<usize>) -> State {
    let nodes = node.map_or(job.all(), |node| node..node + 1);
    let delay = fault.latency.map_or(DEFAULT_LATENCY, |time| time.0);
    let lost_per_mille = (fault.loss.unwrap_or(DEFAULT_LOSS) * 1000.0).round() as u32;
    let (way, condition) = match fault.kind {
        Kind::PartitionIn => (Way::Inward, Condition::CUT),
        Kind::PartitionOut => (Way::Outward, Condition::CUT),
        Kind::Partition | Kind::NetworkDown => (Way::Each, Condition::CUT),
        Kind::PacketLoss => (Way::Each, Condition { lost_per_mille, ..Condition::FINE }),
        _ => (Way::Each, Condition { delay, ..Condition::FINE }),
    };
    State::Impaired { packets_before: affected_packets(job, nodes.clone()), nodes, way, condition }
}

/// Pauses or starves processes, on one node or else on all.
fn pause_or_starve(
    job: &LocalJob,
    fault: &Fault,
    node: Option<usize>,
    lasts: Duration,
    result: &mut Injected,
) -> State {
    let nodes = node.map_or(job.all(), |node| node..node + 1);
    let find = |name: String| match fault.kind {
        Kind::PauseWorker => Vec::from_iter(job.cluster.workers(&name).pop()),
        Kind::PauseWorkers => job.cluster.workers(&name),
        Kind::PauseAgent | Kind::PauseAgents => Vec::from_iter(job.cluster.agent(&name)),
        _ => job.cluster.node(&name),
    };
    let found = nodes.flat_map(|node| find(job.name(node)));
    let processes: Vec<_> = found.filter_map(|process| process.pidfd()).collect();
    let verb = if fault.kind == Kind::Starve { "starved" } else { "stopped" };
    match signal(&processes, Signal::STOP) {
        0 => {}
        1 => result.set(true, format!("{verb} 1 process for {lasts:?}")),
        count => result.set(true, format!("{verb} {count} processes for {lasts:?}")),
    }
    if fault.kind == Kind::Starve {
        let latency = fault.latency.map_or(DEFAULT_CPU_LATENCY, |time| time.0);
        return State::Starved(Starvation::new(processes, latency, job.max_step));
    }
    State::Throttled { processes, share: 0.0, credit: 0.0, updated: Instant::now() }
}

/// Among several nodes, the proxy counts each packet at both ends.
fn affected_packets(job: &LocalJob, nodes: Range<usize>) -> u64 {
    let ends = nodes.len().clamp(1, 2) as u64;
    job.network().map_or(0, |network| nodes.map(|node| network.affected(node)).sum::<u64>() / ends)
}

/// Makes storage fail for one node, or for all.
fn fail_storage(
    job: &LocalJob,
    kind: Kind,
    node: Option<usize>,
    result: &mut Injected,
) -> Result<State, String> {
    result.set(false, "the job did not use that storage meanwhile");
    if let Some(disk) = job.disk.as_ref().filter(|_| kind.is_disk()) {
        let answer = match kind {
            Kind::DiskFull => Answer::Fail(Errno::NOSPC),
            Kind::DiskHang => Answer::Hold,
            _ => Answer::Fail(Errno::IO),
        };
        return Ok(State::Disk(disk.fail(answer, node.map(|node| job.env_entry(node)))));
    }
    // `dcp::fault` looks for a file that is named after the fault's kind.
    let nodes = node.map_or(job.all(), |node| node..node + 1);
    let paths: Vec<_> = nodes.map(|node| job.fault_file(node, &kind.to_string())).collect();
    paths.iter().try_for_each(|path| create(path))?;
    Ok(State::Storage(paths))
}

fn count_failures(failed: u64, result: &mut Injected) {
    if failed > 0 {
        result.set(true, format!("failed operations: {failed}"));
    }
}

/// Kills nodes and keeps them down.
fn kill(job: &mut LocalJob, nodes: Range<usize>, result: &mut Injected) -> Vec<usize> {
    nodes.clone().for_each(|node| job.keep_down(node));
    let names: Vec<_> = nodes.clone().map(|node| job.name(node)).collect();
    match job.cluster.kill(&names, Target::Node).0 {
        0 => {}
        1 => result.set(true, "killed 1 process"),
        count => result.set(true, format!("killed {count} processes")),
    }
    nodes.collect()
}

/// Announces a preemption in the way that the job would learn of a real one.
fn send_notice(job: &LocalJob, node: usize, notice: Duration) -> Result<(), String> {
    if !job.experiment.notices {
        send(job.cluster.agent(&job.name(node)), SIGTERM);
        return Ok(());
    }
    let path = job.fault_file(node, NOTICE);
    let partial = path.with_extension("partial");
    let deadline = UNIX_EPOCH + Duration::from_micros(actors::clock::timestamp().0) + notice;
    fs::write(&partial, humantime::format_rfc3339_millis(deadline).to_string())
        .and_then(|()| fs::rename(&partial, &path))
        .map_err(|error| format!("cannot create {}: {error}", path.display()))
}

/// Kills a preempted node at the end of its notice.
fn reclaim(job: &LocalJob, node: usize, silent: bool, result: &mut Injected) {
    if silent {
        job.silence(node);
    }
    _ = fs::remove_file(job.fault_file(node, NOTICE));
    match job.cluster.kill_node(&job.name(node)) {
        0 => result.set(true, "the node exited within its notice"),
        _ => result.set(true, "the node was killed before it had left"),
    }
}

fn flip_bit(path: &Path) -> io::Result<()> {
    let file = fs::File::options().read(true).write(true).open(path)?;
    let (middle, mut byte) = (file.metadata()?.len() / 2, [0]);
    file.read_exact_at(&mut byte, middle)?;
    file.write_all_at(&[byte[0] ^ 1], middle)
}

fn signal(processes: &[OwnedFd], signal: Signal) -> usize {
    processes.iter().filter(|process| pidfd_send_signal(process, signal).is_ok()).count()
}
