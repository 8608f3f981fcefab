//! Turns a trace of spot instances, in either format of the Bamboo project, into a scenario.

use std::{
    collections::{BTreeSet, VecDeque},
    path::Path,
    time::Duration,
};

use time::{PrimitiveDateTime, format_description::well_known::Iso8601};

use crate::{
    Random, Scenario,
    scenario::{Fault, Kind, Node, Time},
};

const FORMATS: &str = "expected `MILLISECONDS,add|remove,NODE` or `YYYY-MM-DD, HH:MM:SS, COUNT`";
const MAX_COUNT: usize = 1 << 16;
const MAX_CHANGES: usize = 1 << 20;
const MAX_MILLIS: i64 = 366 * 86_400_000;
/// Samplers that overlap log their counts slightly out of order.
const MAX_DISORDER_MILLIS: i64 = 600_000;

/// How many nodes were available when.
#[derive(Debug)]
pub struct Trace {
    rows: Vec<Row>,
    /// From the first line to the last.
    pub length: Duration,
    /// The most nodes at once.
    pub peak: usize,
}

#[derive(Debug)]
struct Row {
    millis: i64,
    /// Nodes after this row.
    count: usize,
    /// The node that came or went, if the format names it.
    name: Option<String>,
}

impl Trace {
    /// Reads a trace. An error names the line and the cause.
    pub fn read(path: &Path) -> Result<Self, String> {
        Self::parse(&crate::text::read(path)?).map_err(|why| format!("{}, {why}", path.display()))
    }

    fn parse(text: &str) -> Result<Self, String> {
        let (mut rows, mut live, mut changes) = (Vec::<Row>::new(), BTreeSet::new(), 0);
        for (number, line) in (1..).zip(text.lines()) {
            let is_header = rows.is_empty() && !line.contains(|c: char| c.is_ascii_digit());
            let fields =
                line.split([',', ';', '\t']).map(|field| field.trim().trim_matches('"').trim());
            let fields: Vec<&str> = fields.filter(|field| !field.is_empty()).collect();
            if is_header || fields.is_empty() || line.split_whitespace().next() == Some("#") {
                continue;
            }
            let row = Row::parse(&fields, &mut live).and_then(|row| row.after(&rows));
            let row = row.map_err(|why| format!("line {number}: {why}"))?;
            changes += row.count.abs_diff(rows.last().map_or(0, |last| last.count));
            if changes > MAX_CHANGES {
                return Err(format!("line {number}: more than {MAX_CHANGES} nodes come and go"));
            }
            rows.push(row);
        }
        let end = |why| format!("line {}: {why}", text.lines().count().max(1));
        let first = rows.iter().position(|row| row.count > 0);
        rows.drain(..first.ok_or_else(|| end(format!("the trace has no nodes: {FORMATS}")))?);
        let length = Duration::from_millis(rows[rows.len() - 1].millis.abs_diff(rows[0].millis));
        if length.is_zero() {
            return Err(end("the trace has no length: all lines have the same time".into()));
        }
        Ok(Self { peak: rows.iter().map(|row| row.count).fold(0, usize::max), rows, length })
    }
}

impl Scenario {
    /// The trace scaled to `nodes` at its peak and to `duration`. A node is warned `notice` before
    /// its removal. `seed` chooses the removed node where the trace does not.
    #[must_use]
    pub fn from_trace(
        trace: &Trace,
        nodes: usize,
        duration: Duration,
        notice: Option<Time>,
        seed: u64,
    ) -> Self {
        let (mut random, mut faults, mut initial) = (Random::from(seed), Vec::new(), 0);
        let mut free: VecDeque<usize> = (0..nodes).collect();
        // The node, its name in the trace, and when it came.
        let mut live: Vec<(usize, &Option<String>, Duration)> = Vec::new();
        for row in &trace.rows {
            let millis = u128::from(row.millis.abs_diff(trace.rows[0].millis));
            let millis = millis * duration.as_millis() / trace.length.as_millis();
            let at = Duration::from_millis(millis as u64);
            // Round the scaled count to the nearest, but keep one node while the trace has any.
            let count = ((row.count * nodes + trace.peak / 2) / trace.peak).max(row.count.min(1));
            let fault = |kind, node, at| Fault {
                node: Some(Node(node)),
                at: Some(Time(at)),
                ..Fault::new(kind, None)
            };
            while live.len() > count {
                let named =
                    live.iter().position(|(_, name, _)| name.is_some() && **name == row.name);
                let (node, _, since) =
                    live.remove(named.unwrap_or_else(|| random.below(live.len())));
                let notice = notice.map(|notice| notice.min(Time(at - since)));
                let warned = at - notice.map_or(Duration::ZERO, |notice| notice.0);
                faults.push(Fault { notice, ..fault(Kind::RemoveNode, node, warned) });
                free.push_back(node);
            }
            for node in free.drain(..count - live.len()) {
                live.push((node, &row.name, at));
                match at.is_zero() && faults.is_empty() {
                    true => initial += 1,
                    false => faults.push(fault(Kind::AddNode, node, at)),
                }
            }
        }
        faults.sort_by_key(|fault| fault.at);
        Self { nodes: initial, seed, duration: Some(Time(duration)), paced: false, faults }
    }
}

impl Row {
    fn parse(fields: &[&str], live: &mut BTreeSet<String>) -> Result<Self, String> {
        let [first, second, third] = *fields else {
            return Err(format!("found {} fields, {FORMATS}", fields.len()));
        };
        if second.contains(':') {
            let time =
                PrimitiveDateTime::parse(&format!("{first}T{second:0>8}"), &Iso8601::DEFAULT)
                    .map_err(|_| {
                        format!("`{first:.40}, {second:.40}` is not YYYY-MM-DD, HH:MM:SS")
                    })?;
            let count =
                (third.parse().ok().filter(|count| *count <= MAX_COUNT)).ok_or_else(|| {
                    format!("`{third:.40}` is not a node count from 0 to {MAX_COUNT}")
                })?;
            let millis = time.assume_utc().unix_timestamp() * 1000;
            return Ok(Self { millis, count, name: None });
        }
        let millis = (first.trim_end_matches(".0").parse().ok().filter(|millis| *millis >= 0))
            .ok_or_else(|| {
                format!("`{first:.40}` is not a time in whole milliseconds: {FORMATS}")
            })?;
        match second.to_lowercase().as_str() {
            "add" if live.insert(third.into()) => {}
            "add" => return Err(format!("{third:.40} is added, but is already there")),
            "remove" if live.remove(third) => {}
            "remove" => return Err(format!("{third:.40} is removed, but is not there")),
            _ => return Err(format!("`{second:.40}` is neither add nor remove: {FORMATS}")),
        }
        Ok(Self { millis, count: live.len(), name: Some(third.into()) })
    }

    /// Checks this row against the earlier `rows`, and clamps a time that is slightly out of order.
    fn after(self, rows: &[Self]) -> Result<Self, String> {
        let (Some(first), Some(last)) = (rows.first(), rows.last()) else { return Ok(self) };
        if last.name.is_some() != self.name.is_some() {
            return Err("this line has another format than the lines before it".into());
        }
        let back = last.millis - self.millis;
        if back > if self.name.is_some() { 0 } else { MAX_DISORDER_MILLIS } {
            return Err(format!("the time goes back by {back} ms: sort the trace"));
        }
        if self.millis - first.millis > MAX_MILLIS {
            return Err("the trace is longer than a year".into());
        }
        Ok(Self { millis: self.millis.max(last.millis), ..self })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::fault::Fault;

    fn scaled(text: &str, nodes: usize, notice: Option<Time>) -> (usize, Vec<String>) {
        let scenario = crate::Scenario::from_trace(
            &Trace::parse(text).unwrap(),
            nodes,
            Duration::from_secs(60),
            notice,
            1,
        );
        let line = |f: &Fault| format!("{:?} {} {}", f.at.unwrap().0, f.kind, f.node.unwrap());
        (scenario.nodes, scenario.faults.iter().map(line).collect())
    }

    #[test]
    fn events_keep_their_nodes_and_are_warned_ahead() {
        let text = "time,event,node\n0,add,a\n0,add,b\n0,add,c\n\n500,remove,b\r\n1000,add,d\n";
        let (nodes, faults) = scaled(text, 3, "5s".parse().ok());
        assert_eq!((nodes, faults.join(", ")), (3, "25s remove-node n2, 60s add-node n2".into()));
    }

    #[test]
    fn counts_are_scaled_in_file_order() {
        let text = "2021-12-10, 23:58:00, 40\n2021-12-11, 00:00:00, 40\n\
                    2021-12-10, 23:59:00, 80\n2021-12-11, 00:02:00, 79\n";
        let (nodes, faults) = scaled(text, 4, None);
        assert_eq!((nodes, faults.join(", ")), (2, "30s add-node n3, 30s add-node n4".into()));
    }

    #[test]
    fn bad_traces_are_refused_with_line_and_cause() {
        for (text, cause) in [
            ("", "line 1: the trace has no nodes"),
            ("0,add,a", "line 1: the trace has no length"),
            ("0,add,a\n1,add", "line 2: found 2 fields"),
            ("0,add,a\n1,add,a", "line 2: a is added, but"),
            ("0,add,a\n1,remove,b", "line 2: b is removed, but"),
            ("0,add,a\n1,kill,a", "line 2: `kill` is neither"),
            ("#REF!,add,n1", "line 1: `#REF!` is not a time"),
            ("5,add,a\n1,add,b", "line 2: the time goes back by 4 ms"),
            ("0,add,a\n2021-12-10, 13:07:45, 80", "line 2: this line has another format"),
            ("2021-13-10, 13:07:45, 80", "line 1: `2021-13-10, 13:07:45` is not"),
            ("2021-12-10, 13:07:45, -1", "line 1: `-1` is not a node count"),
        ] {
            let error = Trace::parse(text).unwrap_err();
            assert!(error.starts_with(cause), "{text}: {error}");
        }
    }
}
