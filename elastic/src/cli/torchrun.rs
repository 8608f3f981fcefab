//! Rewrites torchrun's flags into ours before the command line is parsed.

use anyhow::{Context, Result};

/// Flags with a value that only configure torchrun itself.
const NO_EFFECT: [&str; 11] = [
    "--node-rank",
    "--rdzv-backend",
    "--rdzv-id",
    "--rdzv-conf",
    "--monitor-interval",
    "--start-method",
    "--role",
    "--tee",
    "--redirects",
    "--log-dir",
    "--local-ranks-filter",
];

/// Returns the arguments of `elastic run` or `elastic plan` in our spelling, and the dropped flags.
pub(crate) fn translate(arguments: Vec<String>) -> Result<(Vec<String>, Vec<String>)> {
    let is_run = match arguments.get(1).map(String::as_str) {
        Some(command @ ("run" | "plan")) => command == "run",
        _ => return Ok((arguments, Vec::new())),
    };
    let (mut translated, mut dropped) = (Vec::new(), Vec::new());
    let (mut endpoint, mut host, mut port) = (None, None, None);
    let mut arguments = arguments.into_iter().peekable();
    while let Some(argument) = arguments.next() {
        if !argument.starts_with("--") {
            translated.push(argument);
            continue;
        }
        let (flag, inline) = argument.split_at(argument.find('=').unwrap_or(argument.len()));
        let flag = flag.replace('_', "-");
        let has_count = arguments.peek().is_some_and(|next| next.parse::<i64>().is_ok());
        let mut value = || {
            let value = inline.strip_prefix('=').map(str::to_owned);
            let value = value.or_else(|| arguments.next_if(|next| !next.starts_with("--")));
            value.with_context(|| format!("{argument} needs a value"))
        };
        match (flag.as_str(), is_run) {
            ("--nnodes", _) => translated.push(format!("--nodes{inline}")),
            ("--nproc-per-node", false) => translated.push(format!("--gpus-per-node{inline}")),
            ("--standalone", true) if inline.is_empty() && !has_count => {
                translated.push("--standalone=1".into());
            }
            ("--max-restarts", true) => {
                let restarts = value()?.parse::<u32>().context(flag)?;
                translated.push(format!("--max-failures={}", restarts.saturating_add(1)));
            }
            ("--rdzv-endpoint", true) => endpoint = Some(value()?),
            ("--master-addr", true) => host = Some(value()?),
            ("--master-port", true) => port = Some(value()?),
            (flag, true) if NO_EFFECT.contains(&flag) => {
                value()?;
                dropped.push(flag.to_owned());
            }
            _ => translated.push(format!("{flag}{inline}")),
        }
    }
    if endpoint.is_some() {
        let given = [("--master-addr", host), ("--master-port", port)];
        dropped.extend(given.into_iter().filter_map(|(flag, value)| value.map(|_| flag.into())));
    } else if host.is_some() || port.is_some() {
        let (host, port) = (host.as_deref(), port.as_deref());
        endpoint = Some(format!("{}:{}", host.unwrap_or("127.0.0.1"), port.unwrap_or("29500")));
    }
    if let Some(endpoint) = endpoint {
        rendezvous(&endpoint, &mut translated);
    }
    Ok((translated, dropped))
}

/// Turns torchrun's rendezvous endpoint into `--join` and `--listen`. The endpoint's host creates
/// the job, so nodes listen on its port. Port 0 means a single node.
fn rendezvous(endpoint: &str, arguments: &mut Vec<String>) {
    let parts = endpoint.rsplit_once(':').filter(|_| !endpoint.ends_with(']'));
    let (host, port) = parts.unwrap_or((endpoint, "29400"));
    if port != "0" {
        arguments.push(format!("--join={host}:{port}"));
    }
    if !arguments.iter().any(|argument| argument.starts_with("--listen")) {
        let interface = match host {
            "localhost" | "127.0.0.1" => "127.0.0.1",
            _ if host.starts_with('[') => "[::]",
            _ => "0.0.0.0",
        };
        arguments.push(format!("--listen={interface}:{port}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_translated_or_reported() {
        for (theirs, ours, dropped) in [
            (
                "run a_b --nnodes=1:4 --nproc_per_node 8",
                "run a_b --nodes=1:4 --nproc-per-node 8",
                "",
            ),
            ("plan --nnodes 4 --nproc_per_node=8", "plan --nodes 4 --gpus-per-node=8", ""),
            ("run --standalone a --max_restarts 0", "run --standalone=1 a --max-failures=1", ""),
            ("run --standalone 2 --dump-folder=a_b", "run --standalone 2 --dump-folder=a_b", ""),
            (
                "run --rdzv_endpoint a --rdzv_id=1",
                "run --join=a:29400 --listen=0.0.0.0:29400",
                "--rdzv-id",
            ),
            ("run --rdzv_endpoint=localhost:0 --tee 3", "run --listen=127.0.0.1:0", "--tee"),
            ("run --master_addr a --listen b:1", "run --listen b:1 --join=a:29500", ""),
            ("generate --prompt --a_b", "generate --prompt --a_b", ""),
        ] {
            let words = format!("elastic {theirs}").split(' ').map(str::to_owned).collect();
            let (found, notes) = translate(words).expect("valid flags");
            assert_eq!((&*found[1..].join(" "), &*notes.join(" ")), (ours, dropped));
        }
    }
}
