//! A node that a scheduler started as one of many joins the others or refuses. Without this, each
//! would train a job of its own.

use std::{fs, path::Path};

use config::Resolved;

use super::slurm;
use crate::console;

/// The variables for the number of nodes and for this node's index: of Kubeflow and torchrun,
/// SkyPilot, Open MPI, MVAPICH, and MPICH or Intel MPI.
const VARIABLES: [(&str, &str); 5] = [
    ("PET_NNODES", "PET_NODE_RANK"),
    ("SKYPILOT_NUM_NODES", "SKYPILOT_NODE_RANK"),
    ("OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_RANK"),
    ("MV2_COMM_WORLD_SIZE", "MV2_COMM_WORLD_RANK"),
    ("PMI_SIZE", "PMI_RANK"),
];

/// What replaces `--join`.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    pub(crate) join: Vec<String>,
    /// Whether this node creates the job, if the scheduler numbers its nodes.
    pub(crate) is_first: Option<bool>,
}

/// A node whose command line names no peers, outside a Slurm step of several nodes.
pub(crate) struct Node<'a> {
    pub(crate) resolved: &'a Resolved,
    pub(crate) port: u16,
    pub(crate) has_token: bool,
    /// It has the store of a job, which knows the other members.
    pub(crate) is_member: bool,
}

type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Whether a scheduler started this process on several nodes.
pub(crate) fn is_one_of_many() -> Result<bool, String> {
    Ok(slurm::step()?.is_some() || group(&variable).is_some())
}

/// Whether a job has admitted the node of this folder. Later eras have subfolders.
pub(crate) fn is_member(folder: &Path) -> bool {
    let eras = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    eras.chain([folder.to_owned()]).any(|home| home.join("identity.pem").exists())
}

impl Node<'_> {
    pub(crate) fn peers(&self) -> Result<Peers, String> {
        self.peers_in(&variable, |note| console::err(&format!("elastic: note: {note}")))
    }

    fn peers_in(&self, env: Environment, mut note: impl FnMut(String)) -> Result<Peers, String> {
        let config = &self.resolved.config;
        let is_set = |key: &str| self.resolved.origins.contains_key(key);
        let on_bucket = dcp::storage::is_url(&config.checkpoint_folder());
        if config.elastic.max_nodes == 1 || on_bucket && self.has_token {
            return Ok(Peers::default());
        }
        let Some((name, size, rank)) = group(env) else {
            // A batch script or a shell runs once, and may have other plans for its nodes.
            if let Some(nodes) = env("SLURM_JOB_NUM_NODES").filter(|nodes| nodes != "1")
                && env("SLURM_STEP_NODELIST").is_none()
            {
                note(format!(
                    "SLURM_JOB_NUM_NODES = {nodes}, but this command starts one node: to use all, \
                     run it with srun --ntasks-per-node=1"
                ));
            }
            return Ok(Peers::default());
        };
        let peers = Peers { join: addresses(name, self.port, env), is_first: rank.map(|n| n == 0) };
        let needs = [
            (
                on_bucket || !peers.join.is_empty() || peers.is_first == Some(true),
                "--join FIRST_HOST:PORT",
            ),
            // The first node would start alone, and size the batch for itself.
            (is_set("elastic.min_nodes"), "--min-nodes N"),
            (self.has_token, "the same ELASTIC_TOKEN"),
        ];
        let missing: Vec<_> = needs.iter().filter(|need| !need.0).map(|need| need.1).collect();
        if !missing.is_empty() {
            let why = format!(
                "{name} = {size} says that this node is one of several: give all of them {}, or \
                 train alone with --nodes 1",
                missing.join(" and ")
            );
            if !self.is_member {
                return Err(why);
            }
            note(format!("resuming this node's stored job, although {why}"));
            return Ok(Peers::default());
        }
        if let Some(workers) = env("PET_NPROC_PER_NODE").filter(|workers| workers != "1")
            && !is_set("elastic.nproc_per_node")
        {
            note(format!("PET_NPROC_PER_NODE = {workers} has no effect: use --nproc-per-node"));
        }
        Ok(peers)
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// The first variable that allows for several nodes, its value, and this node's index.
fn group(env: Environment) -> Option<(&'static str, String, Option<u32>)> {
    VARIABLES.into_iter().find_map(|(name, rank)| {
        let size = env(name).filter(|size| !matches!(crate::cli::nodes(size), Ok((_, 0..=1))))?;
        Some((name, size, env(rank).and_then(|rank| rank.parse().ok())))
    })
}

/// Where the other nodes may listen, starting with the first. MPI names no host.
fn addresses(size_variable: &str, port: u16, env: Environment) -> Vec<String> {
    let at = |host: &str, port: u16| match host.parse::<std::net::Ipv6Addr>() {
        Ok(_) => format!("[{host}]:{port}"),
        Err(_) => format!("{host}:{port}"),
    };
    match size_variable {
        "PET_NNODES" => {
            let Some((host, other)) = master(env) else { return Vec::new() };
            // A network policy may open only torchrun's port, which `--listen` then names.
            let other = other.and_then(|other| other.parse().ok()).filter(|other| *other != port);
            [port].into_iter().chain(other).map(|port| at(&host, port)).collect()
        }
        "SKYPILOT_NUM_NODES" => {
            let hosts = env("SKYPILOT_NODE_IPS").unwrap_or_default();
            hosts.split_whitespace().map(|host| at(host, port)).collect()
        }
        _ => Vec::new(),
    }
}

/// The host and port of torchrun's first node.
fn master(env: Environment) -> Option<(String, Option<String>)> {
    if let Some(host) = env("PET_MASTER_ADDR") {
        return Some((host, env("PET_MASTER_PORT")));
    }
    // The endpoint of another backend, such as etcd, is a server outside the job.
    let is_node = matches!(env("PET_RDZV_BACKEND").as_deref(), None | Some("c10d" | "static"));
    let endpoint = env("PET_RDZV_ENDPOINT").filter(|_| is_node)?;
    Some(match endpoint.rsplit_once(':').filter(|_| !endpoint.ends_with(']')) {
        Some((host, port)) => (host.into(), Some(port.into())),
        None => (endpoint, None),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `words` are variables, keys, `token`, `bucket` and `member`.
    #[track_caller]
    fn check(words: &str, expected: Result<&str, &str>) {
        let words: Vec<String> = words.split(' ').map(str::to_owned).collect();
        let has = |word| words.iter().any(|given| given == word);
        let keys: Vec<_> = words.iter().filter(|word| word.starts_with("--")).cloned().collect();
        let resolved = &mut Resolved::load(None, &keys).unwrap();
        if has("bucket") {
            // Loading would look into it.
            resolved.config.checkpoint.folder = "s3://a/b".into();
        }
        let node = Node { resolved, port: 7, has_token: has("token"), is_member: has("member") };
        let env = |name: &str| {
            words.iter().find_map(|word| Some(word.strip_prefix(name)?.strip_prefix('=')?.into()))
        };
        let mut notes = 0;
        let peers = node.peers_in(&env, |_| notes += 1);
        let found = peers.map(|it| format!("[{}] {:?} {notes}", it.join.join(" "), it.is_first));
        match (found, expected) {
            (Err(why), Err(part)) => assert!(why.contains(part), "{why}"),
            (found, _) => assert_eq!(found.as_deref().map_err(String::as_str), expected),
        }
    }

    #[test]
    fn one_of_many_joins_the_others_if_it_knows_a_host() {
        for (variables, expected) in [
            (
                "PET_NNODES=8 PET_NODE_RANK=3 PET_MASTER_ADDR=a PET_MASTER_PORT=9",
                Ok("[a:7 a:9] Some(false) 0"),
            ),
            ("PET_NNODES=8 PET_MASTER_ADDR=::1 PET_NPROC_PER_NODE=8", Ok("[[::1]:7] None 1")),
            ("PET_NNODES=1:4 PET_RDZV_ENDPOINT=a:7", Ok("[a:7] None 0")),
            ("PET_NNODES=4 PET_RDZV_ENDPOINT=a:9 PET_RDZV_BACKEND=etcd", Err("them --join")),
            ("SKYPILOT_NUM_NODES=2 SKYPILOT_NODE_IPS=a\nb", Ok("[a:7 b:7] None 0")),
            ("PET_NNODES=1 OMPI_COMM_WORLD_SIZE=2", Err("OMPI_COMM_WORLD_SIZE = 2")),
            ("PMI_SIZE=2 PMI_RANK=1", Err("them --join FIRST_HOST:PORT, or")),
            // The others may have been given its address.
            ("PMI_SIZE=2 PMI_RANK=0", Ok("[] Some(true) 0")),
        ] {
            check(&format!("token --elastic.min_nodes=2 {variables}"), expected);
        }
    }

    #[test]
    fn the_first_node_does_not_start_alone() {
        check("PET_NNODES=8 PET_NODE_RANK=0 token", Err("them --min-nodes N, or"));
        check("PET_NNODES=8 PET_NODE_RANK=0 --elastic.min_nodes=2", Err("the same ELASTIC_TOKEN"));
        check("PET_NNODES=eight", Err("PET_NNODES = eight"));
    }

    #[test]
    fn healthy_jobs_are_not_refused() {
        check("PET_NNODES=1:1 SKYPILOT_NUM_NODES=1 PMI_SIZE=1", Ok("[] None 0"));
        check("PET_NNODES=8 PET_MASTER_ADDR=a --elastic.max_nodes=1", Ok("[] None 0"));
        check("PMI_SIZE=2 token bucket", Ok("[] None 0"));
        check("PMI_SIZE=2 member", Ok("[] None 1"));
        check("SLURM_JOB_NUM_NODES=4 SLURM_STEP_NODELIST=a", Ok("[] None 0"));
        check("SLURM_JOB_NUM_NODES=4", Ok("[] None 1"));
    }
}
