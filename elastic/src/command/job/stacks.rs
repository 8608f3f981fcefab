//! Formats workers' stack traces for `elastic events`. Within an incident, workers with the same
//! stack form a group. Crashed and hung groups come first, as `Cause` sorts, then the smallest.

use std::{collections::BTreeMap, sync::Arc};

use actors::observer::stacks::{Cause, Stacks, Thread, printable};
use job::{incident::Incident, stored::without_layout};

/// The most frames shown for a thread, and the most workers named for a group.
const MAX_FRAMES: usize = 20;
const MAX_NAMES: usize = 16;

pub(super) fn lines(all: &[Stacks], incidents: &[Arc<Incident>]) -> Vec<String> {
    let mut sections = BTreeMap::<_, BTreeMap<_, Vec<_>>>::new();
    for stacks in all {
        let incident = incidents.iter().find(|it| (it.from..it.to).contains(&stacks.generation));
        let section =
            (incident.map_or(stacks.generation, |it| it.from), incident.map(|it| &it.cause));
        // Treat `Waiting` as `TimedOut`: which of the waiting ranks times out first is chance.
        let group = (stacks.cause.min(Cause::TimedOut), &stacks.error, location(stacks));
        sections.entry(section).or_default().entry(group).or_default().push(stacks);
    }
    let mut lines = Vec::new();
    for ((generation, why), groups) in sections {
        // Ranks also wait for a slow peer that is healthy.
        if groups.values().flatten().all(|stacks| stacks.cause == Cause::Waiting) {
            continue;
        }
        let why = why.map(|why| format!(": {}", without_layout(why))).unwrap_or_default();
        lines.extend([String::new(), format!("stacks in generation {generation}{why}")]);
        let has_culprit = groups.keys().any(|(cause, ..)| *cause < Cause::TimedOut);
        let mut groups: Vec<_> = groups.into_iter().collect();
        groups.sort_by_key(|((cause, ..), workers)| (*cause, workers.len()));
        for ((cause, error, _), workers) in groups {
            let body = body(workers[0]);
            let verb = match cause {
                Cause::Crashed => "failed",
                Cause::Hung => "hung",
                Cause::TimedOut | Cause::Waiting if has_culprit => "waited",
                Cause::TimedOut | Cause::Waiting => "timed out",
            };
            let error = error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
            lines.push(format!("  {} {verb}{error}", names(workers)));
            lines.extend(body);
        }
    }
    lines.iter().map(|line| printable(line)).collect()
}

/// What ranks must share to be shown together. A waiting rank polls, so its frames inside the
/// collective, which come first, differ from one sample to the next.
fn location(stacks: &Stacks) -> Vec<String> {
    let mut stacks = stacks.clone();
    if stacks.cause >= Cause::TimedOut {
        for Thread { frames, .. } in &mut stacks.native {
            let entry = frames.iter().rposition(|frame| frame.contains("transport::collective::"));
            frames.drain(..entry.unwrap_or(0));
        }
    }
    body(&stacks)
}

fn names(mut workers: Vec<&Stacks>) -> String {
    workers.sort_by_key(|it| (it.rank, &it.node));
    workers.dedup_by_key(|it| (it.rank, it.node.clone()));
    let name = |it: &&Stacks| {
        let node = it.node.as_ref().map(|node| format!(" ({node})")).unwrap_or_default();
        it.rank.map_or("none".into(), |rank| rank.to_string()) + &node
    };
    let list = workers.iter().take(MAX_NAMES).map(name).collect::<Vec<_>>().join(", ");
    match workers.len() {
        1 => format!("rank {list}"),
        ..=MAX_NAMES => format!("ranks {list}"),
        count => format!("ranks {list} and {} more", count - MAX_NAMES),
    }
}

fn body(stacks: &Stacks) -> Vec<String> {
    let mut lines = Vec::new();
    let mut add = |title: String, frames: Vec<&String>| {
        lines.push(format!("    {title}"));
        lines.extend(frames.iter().take(MAX_FRAMES).map(|frame| format!("      {frame}")));
        if frames.len() > MAX_FRAMES {
            lines.push(format!("      and {} more", frames.len() - MAX_FRAMES));
        }
    };
    if !stacks.python.is_empty() {
        add("Python".into(), stacks.python_frames().collect());
    }
    for thread in stacks.native.iter().filter(|thread| thread.is_notable()) {
        let state = thread.state.as_ref().map(|state| format!(" [{state}]")).unwrap_or_default();
        add(format!("thread {}{state}", thread.name), thread.trimmed().collect());
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The headings of the groups, for ranks with these causes and frames.
    fn headings(ranks: &[(Cause, &[&str])]) -> Vec<String> {
        let stacks = (0..).zip(ranks).map(|(rank, &(cause, frames))| {
            let frames = frames.iter().map(ToString::to_string).collect();
            let native = vec![Thread { name: "device".into(), state: None, frames }];
            Stacks { rank: Some(rank), cause, native, ..Stacks::default() }
        });
        let lines = lines(&Vec::from_iter(stacks), &[]);
        lines.iter().filter_map(|line| line.strip_prefix("  rank")).map(Into::into).collect()
    }

    #[test]
    fn ranks_that_wait_in_one_collective_are_one_group() {
        let gather = "transport::collective::all_gather";
        let waiting: [(_, &[_]); 4] = [
            (Cause::TimedOut, &["poll", "transport::collective::wait", gather, "forward"]),
            (Cause::Waiting, &["poll", "transport::collective::wait", gather, "forward"]),
            (Cause::Waiting, &["clock_gettime", gather, "forward"]),
            (Cause::Waiting, &["poll", "transport::collective::wait", gather, "backward"]),
        ];
        assert_eq!(headings(&waiting), [" 3 timed out", "s 0, 1, 2 timed out"]);
        assert_eq!(headings(&waiting[1..]), [""; 0], "they may have waited for a slow rank");
        let with_culprit = [&waiting[..], &[(Cause::Hung, &["load_batch"])]].concat();
        assert_eq!(headings(&with_culprit), [" 4 hung", " 3 waited", "s 0, 1, 2 waited"]);
    }
}
