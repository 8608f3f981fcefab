//! `elastic bench control`: how the control plane grows. Nothing here runs on other
//! machines: a world in this process loses nodes, and its planner is the real one.

use std::fmt::Write as _;

use anyhow::{Error, Result};
use common::{exit::Exit, print::print};
use serde::Serialize;
use world::scale::{
    Figures, LINK, Traffic,
    cluster::{gpus_per_node, measure_with_search},
};

use crate::{ControlArgs, write_file};

/// Nodes that share a switch and a supply.
const RACK: u32 = 64;

/// Runs the benchmark.
pub fn control(args: &ControlArgs) -> Exit {
    crate::exit(measure(args))
}

/// One loss.
#[derive(Serialize)]
struct Row {
    nodes: usize,
    ranks: usize,
    lost: usize,
    planned_ms: f64,
    sealed_ms: f64,
    heard_ms: f64,
    node_messages: u64,
    node_bytes: u64,
    leader_messages: u64,
    leader_bytes: u64,
    planner_ms: f64,
    planner_longest_ms: f64,
    planner_decisions: u32,
    search_ms: f64,
}

fn measure(args: &ControlArgs) -> Result<()> {
    let mut rows = Vec::new();
    for nodes in &args.nodes {
        let mut losses = vec![1, RACK, nodes / 3];
        losses.retain(|lost| *lost <= nodes / 3);
        losses.dedup();
        for lost in losses {
            let measured = measure_with_search(*nodes as usize, lost as usize);
            rows.push(Row::of(measured.map_err(Error::msg)?));
        }
    }
    print(&text(&rows));
    let Some(path) = &args.json else { return Ok(()) };
    write_file(path, serde_json::to_vec_pretty(&rows)?).map_err(Error::msg)
}

impl Row {
    fn of((figures, search): (Figures, std::time::Duration)) -> Self {
        let ms = |spent: std::time::Duration| (spent.as_secs_f64() * 1e4).round() / 10.0;
        let Traffic { messages: node_messages, bytes: node_bytes } = figures.node;
        let Traffic { messages: leader_messages, bytes: leader_bytes } = figures.leader;
        Self {
            nodes: figures.nodes,
            ranks: figures.nodes * gpus_per_node(figures.nodes) as usize,
            lost: figures.lost,
            planned_ms: ms(figures.planned),
            sealed_ms: ms(figures.sealed),
            heard_ms: ms(figures.heard),
            node_messages,
            node_bytes,
            leader_messages,
            leader_bytes,
            planner_ms: ms(figures.planner),
            planner_longest_ms: ms(figures.longest),
            planner_decisions: figures.decisions,
            search_ms: ms(search),
        }
    }
}

fn text(rows: &[Row]) -> String {
    let mut text = format!(
        "Time from killing nodes to the sealed plan without them, simulated on links of {} \
         Gbit/s;\nmessages and bytes until every node has that plan; and the planner's CPU time.\n\
         The search for a layout runs on another thread, and adds to the simulated times.\n\n",
        LINK * 8 / 1_000_000_000
    );
    let _ = writeln!(
        text,
        "{:>6}{:>7}{:>10}{:>9}{:>10}{:>11}{:>9}{:>13}{:>9}{:>12}{:>9}{:>11}{:>7}",
        "nodes",
        "lost",
        "plan ms",
        "seal ms",
        "heard ms",
        "msgs/node",
        "KiB",
        "msgs/leader",
        "MiB",
        "planner ms",
        "longest",
        "search ms",
        "ranks"
    );
    for row in rows {
        let _ = writeln!(
            text,
            "{:>6}{:>7}{:>10}{:>9}{:>10}{:>11}{:>9.1}{:>13}{:>9.1}{:>12}{:>9}{:>11}{:>7}",
            row.nodes,
            row.lost,
            row.planned_ms,
            row.sealed_ms,
            row.heard_ms,
            row.node_messages,
            row.node_bytes as f64 / 1024.0,
            row.leader_messages,
            row.leader_bytes as f64 / f64::from(1 << 20),
            row.planner_ms,
            row.planner_longest_ms,
            row.search_ms,
            row.ranks,
        );
    }
    text
}
