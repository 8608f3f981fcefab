//! Reads hints: the variables of RunPod, dstack, SageMaker, or any launcher with `WORLD_SIZE` and
//! `RANK`. Nodes follow them with `--min-nodes` and a token, and are otherwise refused.

use std::net::IpAddr;

use super::allocation::{Environment, Size};

/// The variables for the number of nodes, this node's index and the first node's host.
const VARIABLES: [(&str, &str, &[&str]); 3] = [
    // RunPod also sets `WORLD_SIZE`, to the number of GPUs.
    ("NUM_NODES", "NODE_RANK", &["PRIMARY_ADDR", "MASTER_ADDR"]),
    ("DSTACK_NODES_NUM", "DSTACK_NODE_RANK", &["DSTACK_MASTER_NODE_IP"]),
    ("WORLD_SIZE", "RANK", &["MASTER_ADDR"]),
];

/// What a launcher says about the nodes that it has started.
pub(super) struct Hint {
    pub(super) size: Size,
    pub(super) is_first: bool,
    /// The known hosts, starting with the first node's.
    pub(super) hosts: Vec<String>,
    /// This node's address in the cluster's network, if that is not its default route.
    pub(super) address: Option<IpAddr>,
}

impl Hint {
    /// `None` unless this node is one of several.
    pub(super) fn read(env: Environment) -> Option<Self> {
        let hint = Self::of_sagemaker(env).or_else(|| Self::of_variables(env))?;
        (hint.size.nodes > 1).then_some(hint)
    }

    fn of_sagemaker(env: Environment) -> Option<Self> {
        let hosts: Vec<String> = serde_json::from_str(&env("SM_HOSTS")?).ok()?;
        let nodes = u32::try_from(hosts.len()).ok()?;
        Some(Self {
            size: Size { nodes, source: format!("SM_HOSTS with {nodes} hosts") },
            is_first: *hosts.first()? == env("SM_CURRENT_HOST")?,
            hosts,
            address: None,
        })
    }

    fn of_variables(env: Environment) -> Option<Self> {
        let number = |name: &str| env(name)?.parse::<u32>().ok();
        VARIABLES.into_iter().find_map(|(size, index, hosts)| {
            let nodes = number(size)?;
            // Under torchrun, `WORLD_SIZE` counts processes, not nodes.
            if size == "WORLD_SIZE" && number("LOCAL_WORLD_SIZE").is_some_and(|count| count > 1) {
                return None;
            }
            let address = if size == "NUM_NODES" { env("NODE_ADDR") } else { None };
            Some(Self {
                size: Size { nodes, source: format!("{size} = {nodes}") },
                is_first: number(index)? == 0,
                hosts: Vec::from_iter(hosts.iter().find_map(|name| env(name))),
                // The address may be in CIDR notation.
                address: address.and_then(|text| text.split('/').next()?.parse().ok()),
            })
        })
    }
}
