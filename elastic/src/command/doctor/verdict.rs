//! Turns all nodes' outcomes of a `doctor --cluster` test job into findings. A `planned` event
//! announces a new mesh, whereas a planned fault is the kill or freeze that doctor injects.
//! An incident's `tier` is the source of the restored state, and `to` the generation that resumed.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, anyhow, bail, ensure};
use common::error::describe;
use job::{
    failure::FailureKind,
    gpu_reports::{KernelCheck, NcclTimes},
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{Finding, Line, Mark, rendezvous::list, trial::Outcome};
use crate::command::{bytes, counted};

/// The ratio of measured to estimated step time that gets a note.
const SLOW: f64 = 1.5;

/// Aborting a collective takes seconds. A longer abort has hung, even if training resumed.
const MAX_ABORT_SECONDS: f64 = 20.0;

/// The outcomes of one job, by node.
pub(super) struct Verdict<'a> {
    outcomes: &'a BTreeMap<String, Outcome>,
    /// The events of all nodes, with duplicates.
    events: Vec<Value>,
}

impl<'a> Verdict<'a> {
    pub(super) fn new(outcomes: &'a BTreeMap<String, Outcome>) -> Self {
        Self { outcomes, events: outcomes.values().flat_map(|it| it.events.clone()).collect() }
    }

    /// Everything that went wrong in the job, apart from the planned fault.
    pub(super) fn problems(&self, job: &str) -> Vec<Line> {
        let mut lines = Vec::new();
        let mut add = |check: &str, text: String| lines.push(Line::fail(check, text));
        let errors: BTreeSet<_> = self.outcomes.values().flat_map(|it| &it.error).collect();
        for why in errors.iter().copied() {
            let nodes = self.outcomes.iter().filter(|(_, it)| it.error.as_ref() == Some(why));
            add(job, format!("{}: {why}", list(nodes.map(|(node, _)| node))));
        }
        let (joined, absent): (Vec<_>, Vec<_>) =
            self.outcomes.keys().partition(|node| self.outcomes[*node].joined);
        // A node may also miss a job because the others have finished it.
        if !joined.is_empty() && self.final_report().is_none() {
            let advice =
                "check --join, the token, and that the control port is open for UDP and TCP";
            // A node that failed to join stops the others, so blame only the nodes with errors.
            let has_error = |node: &&String| self.outcomes[*node].error.is_some();
            let any_failed = absent.iter().any(has_error);
            for node in absent.into_iter().filter(|node| !any_failed || has_error(node)) {
                add("links", format!("{node} did not reach {}: {advice}", list(&joined)));
            }
        }
        // After an error, doctor itself ends the agents.
        let is_expected = |event: &Value| {
            self.follows_kill(event)
                || self.follows_freeze(event)
                || !errors.is_empty() && self.follows_exit(event)
        };
        let unplanned = Vec::from_iter(self.events.iter().filter(|it| !is_expected(it)).cloned());
        let failures = failures(&unplanned);
        let mut broken = self.probed(|link| link["error"].as_str().map(String::from));
        if broken.is_empty() && unplanned.iter().any(|it| has_kind(it, FailureKind::BrokenLinks)) {
            broken = self.blamed_links();
        }
        broken.iter().for_each(|(link, why)| add("links", format!("{link} is broken: {why}")));
        failures.iter().for_each(|why| add(job, format!("unplanned failure: {why}")));
        lines
    }

    /// Checks that the job without faults finished, and used all `ranks`.
    pub(super) fn training(&self, ranks: u32) -> Finding {
        let report = self.final_report().context("the job did not finish")?;
        let used = self.meshes().into_values().map(Vec::len).max().unwrap_or_default();
        ensure!(used >= ranks as usize, "only {used} of {ranks} workers trained");
        let (steps, ranks) = (&report["step"], counted(used, "rank"));
        Ok(format!("{steps} steps on {ranks} without a failure, final loss {}", report["loss"]))
    }

    /// The measured links, if the job has several ranks.
    pub(super) fn bandwidth(&self) -> Option<Finding> {
        let rate = |link: &Value| link["bytes_per_s"].as_u64().filter(|rate| *rate > 0);
        let rates = self.probed(rate);
        let (slowest, least) = rates.iter().min_by_key(|(_, rate)| **rate)?;
        let (count, most) = (counted(rates.len(), "link"), bytes(*rates.values().max()?));
        let text = format!("{count}, from {}/s ({slowest}) to {most}/s", bytes(*least));
        let slow = self.probed(|link| (link["slow"] == true).then_some(()));
        Some(if slow.is_empty() {
            Ok(text)
        } else {
            Err(anyhow!("{text}; slow: {}", list(slow.keys())))
        })
    }

    /// The distinct results of the workers' checks of their GPU kernels.
    pub(super) fn kernels(&self) -> Vec<Line> {
        let mut checks: Vec<KernelCheck> = Vec::new();
        for check in self.records(job::gpu_reports::KERNELS_CHECKED) {
            if !checks.contains(&check) {
                checks.push(check);
            }
        }
        checks.iter().map(|check| Line::new("kernels", Mark::Note, kernel_finding(check))).collect()
    }

    /// NCCL's times for each mesh of the `job`, if it ran on GPUs.
    pub(super) fn nccl_times(&self, job: &str) -> Option<Line> {
        let meshes = self.records(job::gpu_reports::NCCL_CONNECTED);
        let meshes =
            BTreeMap::from_iter(meshes.map(|it: NcclTimes| (it.generation, it.to_string())));
        let text = Vec::from_iter(meshes.into_values()).join("; then ");
        (!text.is_empty())
            .then(|| Line::new("NCCL times", Mark::Note, Ok(format!("{job}, {text}"))))
    }

    /// Whether transfers did not arrive, in the job or in a probe of the GPUs of one machine.
    pub(super) fn has_hung(&self, is_one_machine: bool) -> bool {
        let is_local = |link: &Value| is_one_machine || link["nodes"][0] == link["nodes"][1];
        let has = |kind| of_kind(&self.events, kind).next().is_some();
        has(job::gpu_reports::NCCL_SLOW) && !has(job::gpu_reports::NCCL_CONNECTED)
            || failed_links(&self.events).any(is_local)
    }

    fn records<T: DeserializeOwned>(&self, kind: &'static str) -> impl Iterator<Item = T> {
        of_kind(&self.events, kind).filter_map(|event| T::deserialize(event).ok())
    }

    pub(super) fn speed(&self, estimate: Result<f64>) -> Finding {
        let mut micros: Vec<_> = self.outcomes.values().flat_map(|it| &it.step_micros).collect();
        micros.sort();
        let seconds = **micros.get(micros.len() / 2).context("no step was timed")? as f64 / 1e6;
        let estimate =
            estimate.map_err(|error| anyhow!("{seconds:.3} s per step; {}", describe(error)))?;
        let ratio = seconds / estimate;
        let text = format!(
            "{seconds:.3} s per step, {ratio:.2} times the {estimate:.3} s that `elastic plan` \
             estimates for H100s"
        );
        if ratio < SLOW { Ok(text) } else { Err(anyhow!(text)) }
    }

    pub(super) fn recovery(&self) -> Finding {
        let incident = self.incident().context("the job ended before a worker was killed")?;
        Ok(format!(
            "{}, and trained again after {:.2} s from step {} of {} state",
            text(&incident["cause"]),
            seconds_between(incident, "noticed", "resumed"),
            incident["restore"],
            text(&incident["tier"]),
        ))
    }

    /// Whether the other nodes trained on from memory while one was frozen.
    pub(super) fn freeze(&self) -> Finding {
        let node = self.frozen().context("the job ended before a node was frozen")?;
        let incident = first_recovery(&self.events)
            .with_context(|| format!("the job did not continue without the frozen node {node}"))?;
        if incident["tier"] == "initial" {
            bail!("the state was lost when {node} froze, although it survived a kill");
        }
        let abort = seconds_between(incident, "planned", "sealed");
        if abort > MAX_ABORT_SECONDS {
            bail!(
                "the other nodes took {abort:.0} s to abort their transfers when {node} froze, and \
                 a machine that vanishes may cost the state in memory: update NCCL's network \
                 plugin, and run with NCCL_DEBUG=INFO"
            );
        }
        Ok(format!(
            "{node} froze, and the others trained again after {:.2} s from step {} of {} state",
            seconds_between(incident, "noticed", "resumed"),
            incident["restore"],
            text(&incident["tier"]),
        ))
    }

    /// A warning if the job had to start again from its initial weights.
    pub(super) fn lost_state(&self) -> Option<String> {
        let why = "the state was lost, so peer copies are untested: they need a second node with \
                   enough host memory";
        (self.incident()?["tier"] == "initial").then(|| why.into())
    }

    /// Compares the results with those of the job without faults.
    pub(super) fn digests(&self, baseline: &Verdict) -> Finding {
        let reports = self.final_report().zip(baseline.final_report());
        let (ours, theirs) = reports.context("the job did not finish")?;
        let sizes = list(self.meshes().into_values().map(Vec::len).filter(|ranks| *ranks > 0));
        let fault = if self.frozen().is_some() { "freeze" } else { "kill" };
        let meshes = format!("with and without the {fault} (ranks of each mesh: {sizes})");
        let fields = ["weights_sha256", "state_sha256", "loss_sha256"];
        match fields.iter().find(|field| ours[field] != theirs[field] || !ours[field].is_string()) {
            Some(field) => bail!("{field} differs {meshes}"),
            None => Ok(format!("weights, optimizer state and losses are bit-identical {meshes}")),
        }
    }

    fn has_killed(&self) -> bool {
        self.outcomes.values().any(|outcome| outcome.killed.is_some())
    }

    fn frozen(&self) -> Option<&str> {
        self.outcomes.values().find_map(|outcome| outcome.frozen.as_deref())
    }

    /// Whether `event` is a plan that was made while a node was frozen.
    fn follows_freeze(&self, event: &Value) -> bool {
        let resumed = first_recovery(&self.events).and_then(|incident| incident["to"].as_u64());
        self.frozen().is_some()
            && event["kind"] == "planned"
            && resumed.is_none_or(|resumed| event["generation"].as_u64() <= Some(resumed))
    }

    /// Whether `event` is a plan that the kill has caused. The first failure is the kill. If the
    /// leader saw only a broken connection then, it needs a second plan to drop the worker.
    fn follows_kill(&self, event: &Value) -> bool {
        let failed = of_kind(&self.events, "planned").filter(|it| it["failure"] == true);
        let first = failed
            .filter_map(|it| {
                Some((it["generation"].as_u64()?, has_kind(it, FailureKind::BrokenLinks)))
            })
            .min();
        let Some((first, blames_link)) = first.filter(|_| self.has_killed()) else { return false };
        let is_second = blames_link
            && event["generation"] == first + 1
            && !has_kind(event, FailureKind::BrokenLinks);
        event["kind"] == "planned" && (event["generation"] == first || is_second)
    }

    /// Whether `event` is the eviction of a node whose process has ended, or the plan that drops it.
    fn follows_exit(&self, event: &Value) -> bool {
        let previous = event["generation"].as_u64().and_then(|it| it.checked_sub(1));
        let previous = previous
            .filter(|_| event["kind"] == "planned")
            .and_then(|it| self.meshes().remove(&Some(it)));
        let mut exits =
            of_kind(&self.events, "node_evicted").filter(|it| has_kind(it, FailureKind::Other));
        exits.any(|exit| {
            let is_later = event["index"].as_u64() >= exit["index"].as_u64();
            exit == event || is_later && previous.is_some_and(|mesh| mesh.contains(&exit["node"]))
        })
    }

    /// The recovery from the kill.
    fn incident(&self) -> Option<&Value> {
        if self.has_killed() { first_recovery(&self.events) } else { None }
    }

    fn final_report(&self) -> Option<&Value> {
        of_kind(&self.events, "job_finished").next().map(|event| &event["report"])
    }

    /// The node of each rank, by generation.
    fn meshes(&self) -> BTreeMap<Option<u64>, &Vec<Value>> {
        let plans = of_kind(&self.events, "planned");
        plans.filter_map(|it| Some((it["generation"].as_u64(), it["mesh"].as_array()?))).collect()
    }

    /// Returns what `pick` finds in each link that the workers have measured, by the link's name.
    fn probed<T>(&self, pick: impl Fn(&Value) -> Option<T>) -> BTreeMap<String, T> {
        let links = probed_links(&self.events);
        links.filter_map(|it| Some((link(&it["nodes"][0], &it["nodes"][1]), pick(it)?))).collect()
    }

    /// The links that ranks blamed for a failed collective. Ranks that only waited blame others
    /// too, so where both ends of a link blame each other, only such links count.
    fn blamed_links(&self) -> BTreeMap<String, String> {
        let (meshes, mut blamed) = (self.meshes(), BTreeMap::new());
        for event in of_kind(&self.events, "collective_broke") {
            let (node, reason) = (&event["node"], text(&event["reason"]));
            let Some(mesh) = meshes.get(&event["generation"].as_u64()) else { continue };
            let ranks = event["blamed"].as_array().into_iter().flatten().filter_map(Value::as_u64);
            for peer in ranks.filter_map(|rank| mesh.get(rank as usize)) {
                let ends: &mut BTreeMap<_, _> = blamed.entry(link(node, peer)).or_default();
                ends.insert(text(node), reason);
            }
        }
        let most = blamed.values().map(BTreeMap::len).max();
        blamed.retain(|_, ends| Some(ends.len()) == most);
        let saw = |(node, reason)| format!("{node} saw \"{reason}\"");
        blamed.into_iter().map(|(link, ends)| (link, list(ends.into_iter().map(saw)))).collect()
    }
}

pub(super) fn of_kind<'a>(events: &'a [Value], kind: &'a str) -> impl Iterator<Item = &'a Value> {
    events.iter().filter(move |event| event["kind"] == kind)
}

/// The incident of the first failure after which training resumed.
pub(super) fn first_recovery(events: &[Value]) -> Option<&Value> {
    let mut incidents = of_kind(events, "resumed").map(|event| &event["incident"]);
    incidents.find(|incident| incident["failure"] == true)
}

/// Each failure of a worker, a node or a link.
pub(super) fn failures(events: &[Value]) -> BTreeSet<String> {
    events.iter().filter_map(failure_text).collect()
}

/// The warning that NCCL is slow to connect, if a failed probe shows that waiting is in vain.
pub(super) fn hopeless_wait(events: &[Value]) -> Option<&str> {
    let slow = of_kind(events, job::gpu_reports::NCCL_SLOW).next()?;
    failed_links(events).next().and(slow["warning"].as_str())
}

fn probed_links(events: &[Value]) -> impl Iterator<Item = &Value> {
    let probes = of_kind(events, job::probe::PROBED);
    probes.filter_map(|probe| probe["links"].as_array()).flatten()
}

fn failed_links(events: &[Value]) -> impl Iterator<Item = &Value> {
    probed_links(events).filter(|it| it["error"].is_string())
}

fn kernel_finding(KernelCheck { required, fused, warning }: &KernelCheck) -> Finding {
    let word = |verdict: &job::gpu_reports::Verdict| text(&json!(verdict)).to_owned();
    let mut line = format!("check of optimizer, norm and reductions: {}", word(required));
    line.extend(fused.iter().map(|verdict| format!("; fused kernels: {}", word(verdict))));
    line.extend(warning.iter().map(|warning| format!(". The workers said: {warning}")));
    let has_passed =
        [required].into_iter().chain(fused).all(|it| *it == job::gpu_reports::Verdict::Passed);
    if has_passed { Ok(line) } else { Err(anyhow!(line)) }
}

fn seconds_between(incident: &Value, from: &str, to: &str) -> f64 {
    let micros = |field: &str| incident[field].as_f64().unwrap_or_default();
    (micros(to) - micros(from)) / 1e6
}

fn failure_text(event: &Value) -> Option<String> {
    match text(&event["kind"]) {
        "planned" if event["failure"] == true => {
            Some(format!("{} (generation {})", text(&event["reason"]), event["generation"]))
        }
        "node_evicted" | "node_refused" | "node_excluded" => {
            let why = event["reason"].as_str().unwrap_or(text(&event["cause"]));
            Some(format!("{} was removed: {why}", text(&event["node"])))
        }
        _ => None,
    }
}

fn has_kind(event: &Value, kind: FailureKind) -> bool {
    event["failure_kind"] == json!(kind)
}

fn link(a: &Value, b: &Value) -> String {
    let (a, b) = (text(a).min(text(b)), text(a).max(text(b)));
    if a == b { format!("the link within {a}") } else { format!("{a} to {b}") }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
