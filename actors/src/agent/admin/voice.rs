//! Answers requests on the admin socket.

use std::collections::BTreeMap;

use job::{overview::Overview, state::JobState};
use job_types::NodeId;
use tokio::sync::oneshot;

use super::{Request, Response, Status, WorkerStatus, tokens::Gatekeeper};
use crate::{
    agent::{
        core::{
            AgentCore,
            io::{self, Input},
        },
        ending::Wish,
    },
    clock,
    observer::tokens_per_s,
};

/// Requests that wait for a commit, each with its answer. A client may be gone by then.
#[derive(Default)]
pub(crate) struct Replies {
    pending: BTreeMap<u64, (String, oneshot::Sender<Response>)>,
    last_id: u64,
}

impl Replies {
    pub(crate) fn on_request(
        &mut self,
        agent: &AgentCore,
        gate: &Gatekeeper,
        request: Request,
        reply: oneshot::Sender<Response>,
    ) -> Option<Input> {
        let change = match request {
            Request::Status => Err(Response::Status(Box::new(status(agent)))),
            Request::Drain { node } => drain(agent.job(), node),
            Request::Readmit { node } => readmit(agent.job(), node),
            Request::Token(request) => gate
                .token_asked(agent.job(), request)
                .map(|(change, answer)| (io::Request::Tokens(change), answer)),
            Request::Evict { nodes } => match evict(agent, &nodes) {
                Ok(answer) => {
                    let _ = reply.send(Response::Accepted(answer));
                    return Some(Input::DeclareDead(nodes));
                }
                Err(why) => Err(Response::Refused(why)),
            },
            Request::Stop => {
                let _ = reply.send(Response::Accepted(stop(agent)));
                return Some(Input::Wish(Wish::StopJob));
            }
        };
        match change {
            Ok((request, answer)) => {
                self.last_id += 1;
                self.pending.insert(self.last_id, (answer, reply));
                Some(Input::Request(self.last_id, request))
            }
            Err(response) => {
                let _ = reply.send(response);
                None
            }
        }
    }

    pub(crate) fn answer(&mut self, id: u64, result: Result<(), &str>) {
        let Some((answer, reply)) = self.pending.remove(&id) else { return };
        let _ = reply.send(match result {
            Ok(()) => Response::Accepted(answer),
            Err(why) => Response::Refused(why.into()),
        });
    }
}

fn drain(job: &JobState, node: NodeId) -> Result<(io::Request, String), Response> {
    let Some(known) = job.nodes.get(&node).filter(|known| known.is_live()) else {
        let live: Vec<&str> = job.live_nodes().map(|(name, _)| name.as_str()).collect();
        let live = live.join(", ");
        return Err(Response::Refused(format!(
            "node {node} is not a live member; the live members are: {live}"
        )));
    };
    let answer = format!(
        "node {node} will leave after the step in progress, and after any save that it has begun"
    );
    Ok((io::Request::Drain(node, known.incarnation), answer))
}

/// Promises a checkpoint only where the job is known to hold its state.
fn stop(agent: &AgentCore) -> String {
    const IF_COMPLETE: &str =
        "It saves a checkpoint first, if the remaining nodes hold the whole state";
    let job = agent.job();
    if job.phase == job::state::Phase::Stopping
        && job.stop_cause() == Some(job::state::StopCause::Preemption)
    {
        return "the job is already saving, because all nodes were preempted. It will want new \
                nodes, unless you run `elastic stop --hold`"
            .into();
    }
    let is_intact =
        job.is_sealed() && job.sealed_members.iter().all(|worker| job.is_current(worker));
    match (agent.has_quorum(), job.spec.checkpoints) {
        (false, _) if !job.reforming.automatic => format!(
            "this node has no quorum, so the job will stop only when most voters return: {}",
            job.reforming.why
        ),
        (_, false) => "the job will stop".into(),
        (false, _) => format!(
            "this node has no quorum: the job will stop once the node reaches a leader, or the \
             survivors have formed a new group. {IF_COMPLETE}"
        ),
        _ if is_intact => "the job will save a checkpoint and stop".into(),
        _ => format!("the job will stop. {IF_COMPLETE}"),
    }
}

fn evict(agent: &AgentCore, nodes: &[NodeId]) -> Result<String, String> {
    let job = agent.job();
    let answer = |node: &NodeId| match job.nodes.get(node) {
        _ if *node == agent.me().node || agent.hears(node) => {
            Err(format!("node {node} is running: remove it with `elastic drain {node}`"))
        }
        Some(known) if known.is_live() && agent.has_quorum() => Ok(format!(
            "node {node} still answers, and stays unless it falls silent within seconds: remove a \
             running node with `elastic drain {node}`"
        )),
        _ if agent.is_cut_off() => Err(format!(
            "node {} cannot reach the leader: ask another node, with --join",
            agent.me().node
        )),
        _ if job.nodes.is_empty() => Ok(format!(
            "told the reachable nodes that {node} is dead; this node is new, and cannot check the name"
        )),
        _ if job::era::counts_on(job, node) => {
            Ok(format!("the job no longer waits for node {node}"))
        }
        _ => Ok(format!("the job is not waiting for a node named {node}")),
    };
    nodes.iter().map(answer).collect::<Result<Vec<_>, _>>().map(|lines| lines.join("\n"))
}

fn readmit(job: &JobState, node: NodeId) -> Result<(io::Request, String), Response> {
    if !job.is_barred(&node) {
        return Err(Response::Refused(format!(
            "node {node} is neither excluded nor quarantined: `elastic status` lists those that are"
        )));
    }
    let answer = match job.nodes.get(&node).is_some_and(|known| known.is_live()) {
        true => format!("node {node} is readmitted, unless it fails a health check"),
        false => format!("node {node} is readmitted, and can be started again"),
    };
    Ok((io::Request::Readmit(node), answer))
}

fn status(agent: &AgentCore) -> Status {
    let name = |raft_id: u64| agent.job().node_of_raft(raft_id).map(|(name, _)| name.clone());
    let mut job = agent.job_now();
    job.report_storage_error(agent.storage_error().cloned());
    job.report_standbys(agent.standbys());
    let mut overview = Overview::of(&job);
    overview.domains = agent.domains();
    overview.upload = agent.upload().map(|pace| (pace.save.0, pace.unwritten));
    job.attach_overview(overview);
    // The chosen layout is in a part of the state that is not sent.
    job.spec.parallel = job.parallel();
    "hidden".clone_into(&mut job.spec.authority);
    "hidden".clone_into(&mut job.spec.join_secret);
    job.tokens.values_mut().for_each(|token| "hidden".clone_into(&mut token.secret));
    if let Some(plan) = &mut job.plan {
        plan.key = [0; 32];
    }
    let workers = agent.workers().map(|(report, rank)| WorkerStatus {
        slot: report.slot,
        pid: report.pid,
        rank,
        state: report.state.clone(),
        step: report.progress.map(|progress| progress.step.0),
        loss: report.progress.map(|progress| progress.loss),
        tokens_per_s: report.progress.as_ref().map(tokens_per_s),
    });
    let voter = |id: &u64| name(*id).map_or_else(|| format!("member {id}"), NodeId::into);
    Status {
        node: agent.me().node.clone(),
        pid: agent.me().pid,
        leader: agent.raft().leader.filter(|_| !agent.has_lost_quorum()).and_then(name),
        voters: agent.raft().voters.iter().map(voter).collect(),
        lease_micros: clock::micros(agent.lease_until()) as i64 - clock::now_micros() as i64,
        waiting: agent.waiting(),
        workers: workers.collect(),
        health: agent.health(),
        job,
    }
}
