//! The machines given to a job. Flags, a discovery script, Slurm, Kubeflow, SkyPilot, MPI,
//! a [`Hint`] and `--standalone` are all parsed into one [`Allocation`], which is checked once.

use std::{fs, net::IpAddr, path::Path};

use actors::agent::Script;
use anyhow::{Result, bail, ensure};
use settings::{Config, Origin};
use startup::Resolved;

use super::{hints::Hint, role, slurm};
use crate::cli::RunArgs;

/// The variables for the number of nodes and for this node's index: of Kubeflow and torchrun,
/// SkyPilot, Open MPI, MVAPICH, and MPICH or Intel MPI.
const VARIABLES: [(&str, &str); 5] = [
    ("PET_NNODES", "PET_NODE_RANK"),
    ("SKYPILOT_NUM_NODES", "SKYPILOT_NODE_RANK"),
    ("OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_RANK"),
    ("MV2_COMM_WORLD_SIZE", "MV2_COMM_WORLD_RANK"),
    ("PMI_SIZE", "PMI_RANK"),
];

const TOKEN: &str = "the same ELASTIC_TOKEN";

pub(super) type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

#[derive(Clone, Debug, Default)]
pub(crate) struct Allocation {
    /// The number of nodes, if their launcher tells it.
    pub(crate) size: Option<Size>,
    /// Where the nodes may listen, starting with the one that creates the job.
    pub(crate) peers: Vec<String>,
    /// Whether this node creates the job, if the scheduler numbers its nodes.
    pub(crate) is_first: Option<bool>,
    /// The scheduler's name for this node.
    pub(crate) name: Option<String>,
    /// Where the others reach this node, if the launcher tells it.
    pub(crate) address: Option<IpAddr>,
    /// The workers that a discovery script gives each of the `peers`.
    pub(crate) slots: Vec<Option<u32>>,
    pub(crate) notes: Vec<String>,
    /// Why this node would train alone, although it is one of several.
    refusal: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Size {
    pub(crate) nodes: u32,
    /// The variable or flag with its value, for messages.
    pub(crate) source: String,
}

/// Whether a scheduler has started this process on several nodes, or a [`Hint`] that it `follows`.
pub(crate) fn is_one_of_many(follows: bool) -> Result<bool> {
    let is_hinted = follows && hint(&variable).is_some();
    Ok(Allocation::of_scheduler(/* port */ 0, &variable)?.size.is_some() || is_hinted)
}

/// The nodes that a scheduler has started this process on. A [`Hint`] does not count: nodes that
/// join by hand ignore it, and must pack their examples as the others do.
pub(crate) fn scheduled_nodes() -> Option<u32> {
    Some(Allocation::of_scheduler(/* port */ 0, &variable).ok()?.size?.nodes)
}

/// Whether a job has admitted the node of this folder. Later eras have subfolders.
pub(crate) fn is_member(folder: &Path) -> bool {
    let eras = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    eras.chain([folder.to_owned()]).any(|home| home.join("identity.pem").exists())
}

impl Allocation {
    /// `port` is the control port of nodes whose launcher names only hosts.
    pub(crate) fn read(
        args: &RunArgs,
        discovery: Option<&Script>,
        resolved: &Resolved,
        port: u16,
    ) -> Result<Self> {
        let Some(script) = discovery else {
            let group = role().group().map(|group| group.nodes);
            let mut found = Self::parse(args, resolved, port, group, &variable)?;
            if resolved.config.elastic.max_nodes > 1 && role().ends_command() {
                found.notes.extend(mpi_note(&variable));
            }
            return Ok(found);
        };
        let hosts = script.ask().map_err(anyhow::Error::msg)?;
        if hosts.is_empty() {
            bail!(
                "--host-discovery-script printed no node: it must list at least the node \
                        that creates the job"
            );
        }
        let (peers, slots) = hosts.into_iter().map(|host| (host.address, host.slots)).unzip();
        Ok(Self { peers, slots, ..Self::default() })
    }

    /// The first of these decides: `--join`, a limit of one node, a scheduler, and a [`Hint`].
    /// `group` is the size of this node's standalone group.
    fn parse(
        args: &RunArgs,
        resolved: &Resolved,
        port: u16,
        group: Option<u32>,
        env: Environment,
    ) -> Result<Self> {
        let is_set = |key: &str| resolved.origins.contains_key(key);
        let scheduled = Self::of_scheduler(port, env);
        if !args.join.is_empty() {
            // A scheduler's step may run several jobs, so its size yields to `elastic.min_nodes`.
            let size = match group {
                Some(nodes) => Some(Size { nodes, source: format!("--standalone {nodes}") }),
                None if is_set("elastic.min_nodes") => None,
                None => scheduled.ok().and_then(|found| found.size),
            };
            return Ok(Self { size, peers: args.join.clone(), ..Self::default() });
        }
        // Under Slurm, `--max-nodes 1` has one node train and the others stand by.
        let wants_one_node = args.nodes == Some((1, 1)); // `--nodes 1`, as MIN and MAX
        let has_spares = !wants_one_node && matches!(slurm::step(env), Ok(Some(_)));
        if resolved.config.elastic.max_nodes == 1 && !has_spares {
            let name = scheduled.ok().and_then(|found| found.name);
            return Ok(Self { name, ..Self::default() });
        }
        let mut found = scheduled?;
        let own = resolved.config.elastic.nproc_per_node;
        if let Some(workers) = env("PET_NPROC_PER_NODE").and_then(|it| it.parse::<u32>().ok())
            && ![1, own].contains(&workers)
            && !is_set("elastic.nproc_per_node")
        {
            let note =
                format!("PET_NPROC_PER_NODE = {workers} has no effect: use --nproc-per-node");
            found.notes.push(note);
        }
        let on_bucket = dcp::storage::is_url(&resolved.config.checkpoint_folder());
        if found.size.is_none()
            && let Some(hint) = hint(env)
        {
            let meets_in_bucket = on_bucket && args.token.is_some();
            match (asks_for_nodes(resolved), args.token.is_some()) {
                (true, true) => return Ok(found.with_hint(hint, port, meets_in_bucket)),
                (false, _) if meets_in_bucket => {}
                // Without a token it cannot join, but the other nodes may be given its join line.
                (true, false) if hint.is_first => found.notes.push(format!(
                    "{} says that this node is one of several, but it has no token and joins none \
                     of them. For them to find each other, give all the same ELASTIC_TOKEN",
                    hint.size.source
                )),
                (has_nodes, has_token) => {
                    let nodes = format!("--min-nodes {}", hint.size.nodes);
                    found.refusal = refusal(&hint.size, [(has_nodes, &nodes), (has_token, TOKEN)]);
                }
            }
        }
        // Slurm's nodes may read the token from a shared dump folder.
        let Some(size) = &found.size else { return Ok(found) };
        if slurm::step(env).map_err(anyhow::Error::msg)?.is_some() {
            return Ok(found);
        }
        let has_peers = on_bucket || !found.peers.is_empty() || found.is_first == Some(true);
        let needs = [(has_peers, "--join FIRST_HOST:PORT"), (args.token.is_some(), TOKEN)];
        found.refusal = refusal(size, needs);
        if on_bucket && args.token.is_some() {
            // Nodes find each other in the bucket, and any of them may create the job.
            (found.peers, found.is_first) = (Vec::new(), None);
        }
        Ok(found)
    }

    /// Takes the peers from `hint`, but not its size: nodes started with `--join` ignore hints.
    fn with_hint(mut self, hint: Hint, port: u16, meets_in_bucket: bool) -> Self {
        let source = &hint.size.source;
        if !meets_in_bucket && !hint.is_first {
            self.notes.push(match hint.hosts.first() {
                Some(first) => format!(
                    "{source} says that this node is one of several, so it joins the job that \
                     {first} creates. To have another node create it, give all of them --join with \
                     that one's HOST:PORT"
                ),
                None => format!(
                    "{source} says that this node is one of several, but no variable names the \
                     first one: give it --join FIRST_HOST:PORT"
                ),
            });
        }
        if !meets_in_bucket {
            self.peers = hint.hosts.iter().map(|host| host_and_port(host, port)).collect();
            self.is_first = Some(hint.is_first);
        }
        Self { address: hint.address, ..self }
    }

    fn of_scheduler(port: u16, env: Environment) -> Result<Self> {
        if let Some(slurm::Step { nodes, node }) = slurm::step(env).map_err(anyhow::Error::msg)? {
            let source = format!("a Slurm step of {}", nodes.len());
            let own_index = nodes.iter().position(|host| Some(host) == node.as_ref());
            return Ok(Self {
                size: Some(Size { nodes: nodes.len() as u32, source }),
                peers: nodes.iter().map(|host| host_and_port(host, port)).collect(),
                // Slurm's node name decides, as a cloud node's DNS name and host name may differ.
                is_first: own_index.map(|index| index == 0),
                name: node,
                ..Self::default()
            });
        }
        for (name, index) in VARIABLES {
            let Some(value) = env(name) else { continue };
            // Of a range MIN:MAX, only MIN nodes are sure to come.
            let nodes = match crate::cli::nodes(&value) {
                Ok((_, most)) if most <= 1 => continue,
                parsed => parsed.map_or(1, |(least, _)| least),
            };
            return Ok(Self {
                size: Some(Size { nodes, source: format!("{name} = {value}") }),
                peers: addresses(name, port, env),
                is_first: env(index).and_then(|index| index.parse().ok()).map(|it: u32| it == 0),
                ..Self::default()
            });
        }
        // A batch script or a shell runs once, and may have other plans for its nodes.
        let runs_once = env("SLURM_STEP_NODELIST").is_none() || slurm::is_shell(env);
        let idle = env("SLURM_JOB_NUM_NODES").filter(|nodes| nodes != "1" && runs_once);
        let note = |nodes| {
            format!(
                "SLURM_JOB_NUM_NODES = {nodes}, but this command starts one node: to use all, run \
                 it with srun --ntasks-per-node=1"
            )
        };
        Ok(Self { notes: idle.map(note).into_iter().collect(), ..Self::default() })
    }

    /// Refuses a node that is one of several but cannot find the others, so that it would train
    /// alone. A node that `is_member` of a stored job already knows them.
    pub(crate) fn checked(mut self, is_member: bool) -> Result<Self> {
        let Some(why) = self.refusal.take() else { return Ok(self) };
        ensure!(is_member, why);
        self.notes.push(format!("resuming this node's stored job, although {why}"));
        Ok(Self { notes: self.notes, ..Self::default() })
    }
}

impl Size {
    /// The micro-batches of a new job that has no `training.global_batch_size`, and could start
    /// before all nodes are there. Otherwise its first mesh has all nodes, and decides.
    pub(crate) fn micro_batches(&self, config: &Config) -> Option<u32> {
        let (keys, parallel) = (&config.elastic, config.parallel());
        let nodes = self.nodes.min(keys.max_nodes);
        if config.micro_batches().is_some() || nodes <= keys.min_nodes {
            return None;
        }
        let mesh = parallel.fit(config.sharding(), nodes.saturating_mul(keys.nproc_per_node), None);
        mesh.map(|mesh| parallel.micro_batches(mesh))
    }
}

/// Names those of a node's `needs` for joining the others that it does not have.
fn refusal(size: &Size, needs: [(bool, &str); 2]) -> Option<String> {
    let missing = Vec::from_iter(needs.iter().filter(|(has, _)| !has).map(|(_, need)| *need));
    (!missing.is_empty()).then(|| {
        format!(
            "{} says that this node is one of several: give all of them {}, or train alone with \
             --nodes 1",
            size.source,
            missing.join(" and ")
        )
    })
}

/// Whether the user has asked for a job of several nodes. Many files spell out the default of
/// `elastic.min_nodes`, which asks for nothing.
fn asks_for_nodes(resolved: &Resolved) -> bool {
    resolved.config.elastic.min_nodes > 1
        || matches!(resolved.origins.get("elastic.min_nodes"), Some(Origin::CommandLine(_)))
}

/// The [`Hint`], unless a scheduler states a size, even of 1: it may also set `WORLD_SIZE`.
fn hint(env: Environment) -> Option<Hint> {
    let is_scheduled = VARIABLES.iter().any(|(size, _)| env(size).is_some());
    if is_scheduled { None } else { Hint::read(env) }
}

/// Tells the first node that `mpirun` does not let the others outlive one that leaves.
fn mpi_note(env: Environment) -> Option<String> {
    let is_first_of_several = |size: &str, rank: &str| {
        env(rank).as_deref() == Some("0") && env(size).is_some_and(|size| size != "1")
    };
    let note = if is_first_of_several("OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_RANK") {
        "by default, mpirun ends all nodes when one leaves or fails. To train on, give Open MPI \
         5 --runtime-options error-nonzero-status=false,recoverable=true"
    } else if is_first_of_several("PMI_SIZE", "PMI_RANK") && env("SLURM_STEP_NODELIST").is_none() {
        "MPICH's mpiexec ends all nodes when one is killed. To train on then, start them with \
         another launcher"
    } else {
        return None;
    };
    Some(note.into())
}

pub(crate) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn host_and_port(host: &str, port: u16) -> String {
    match host.parse::<std::net::Ipv6Addr>() {
        Ok(_) => format!("[{host}]:{port}"),
        Err(_) => format!("{host}:{port}"),
    }
}

/// Where the other nodes may listen, starting with the first. MPI names no host.
fn addresses(size_variable: &str, port: u16, env: Environment) -> Vec<String> {
    match size_variable {
        "PET_NNODES" => {
            let Some((host, other)) = master(env) else { return Vec::new() };
            // A network policy may open only torchrun's port, which `--listen` then names.
            let other = other.and_then(|other| other.parse().ok()).filter(|other| *other != port);
            [port].into_iter().chain(other).map(|port| host_and_port(&host, port)).collect()
        }
        "SKYPILOT_NUM_NODES" => {
            let hosts = env("SKYPILOT_NODE_IPS").unwrap_or_default();
            hosts.split_whitespace().map(|host| host_and_port(host, port)).collect()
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

    /// `words` are variables, keys, `join`, `alone`, `token`, `bucket`, `member`, and `file` for a
    /// file that spells out the default of `elastic.min_nodes`.
    fn parse(words: &str) -> Result<(Allocation, Config)> {
        let words: Vec<String> = words.split(' ').map(str::to_owned).collect();
        let has = |word| words.iter().any(|given| given == word);
        let keys: Vec<_> = words.iter().filter(|word| word.starts_with("--")).cloned().collect();
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("job.toml");
        fs::write(&file, "elastic.min_nodes = 1").unwrap();
        let mut resolved = Resolved::load(has("file").then_some(file.as_path()), &keys).unwrap();
        if has("bucket") {
            // Loading would look into it.
            resolved.config.checkpoint.folder = "s3://a/b".into();
        }
        let args = RunArgs {
            token: has("token").then(String::new),
            join: Vec::from_iter(has("join").then(|| "given:1".into())),
            nodes: has("alone").then_some((1, 1)),
            ..RunArgs::default()
        };
        let env = |name: &str| {
            words.iter().find_map(|word| Some(word.strip_prefix(name)?.strip_prefix('=')?.into()))
        };
        let found = Allocation::parse(&args, &resolved, 7, has("standalone").then_some(4), &env)?;
        Ok((found.checked(has("member"))?, resolved.config))
    }

    #[track_caller]
    fn check(words: &str, expected: Result<&str, &str>) {
        let found = parse(words).map(|(it, _)| {
            format!("[{}] {:?} {}", it.peers.join(" "), it.is_first, it.notes.len())
        });
        match (found.map_err(common::error::describe), expected) {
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
            ("PET_NNODES=eight", Err("PET_NNODES = eight")),
        ] {
            check(&format!("token {variables}"), expected);
        }
        check("PET_NNODES=8 PET_NODE_RANK=0", Err("the same ELASTIC_TOKEN"));
    }

    #[test]
    fn a_node_of_another_launcher_joins_the_others_or_is_refused() {
        for (variables, peers) in [
            ("NUM_NODES=2 NODE_RANK=# WORLD_SIZE=16 PRIMARY_ADDR=a", "a:7"),
            ("DSTACK_NODES_NUM=2 DSTACK_NODE_RANK=# DSTACK_MASTER_NODE_IP=a", "a:7"),
            (r#"SM_HOSTS=["n0","n1"] SM_CURRENT_HOST=n#"#, "n0:7 n1:7"),
            ("WORLD_SIZE=2 RANK=# MASTER_ADDR=a MASTER_PORT=9", "a:7"),
        ] {
            for index in ["0", "1"] {
                let alone = variables.replace('#', index);
                check(&alone, Err("them --min-nodes 2 and the same ELASTIC_TOKEN, or train alone"));
                check(&format!("{alone} file token"), Err("them --min-nodes 2, or"));
                check(&format!("{alone} member"), Ok("[] None 1"));
                assert_eq!(parse(&format!("{alone} member")).unwrap().0.size, None);
                check(&format!("{alone} --elastic.max_nodes=1"), Ok("[] None 0"));
                check(&format!("{alone} bucket token"), Ok("[] None 0"));
                check(&format!("{alone} join"), Ok("[given:1] None 0"));

                let together = format!("{alone} --elastic.min_nodes=1");
                let found = format!("[{peers}] Some({})", index == "0");
                check(&format!("{together} token"), Ok(&format!("{found} {index}")));
                // Without a token, the first creates a job that the others can join by hand.
                let refused = Err("them the same ELASTIC_TOKEN, or");
                check(&together, if index == "0" { Ok("[] None 1") } else { refused });
                check(&format!("{together} bucket token"), Ok("[] None 0"));
                // The first mesh sizes the batch, as for nodes that join by hand.
                assert_eq!(parse(&format!("{together} token")).unwrap().0.size, None);
            }
        }
        for one_node in ["NUM_NODES=1 NODE_RANK=0", "PET_NNODES=1", "LOCAL_WORLD_SIZE=8"] {
            check(&format!("{one_node} WORLD_SIZE=8 RANK=0"), Ok("[] None 0"));
        }
        let runpod = "NUM_NODES=2 NODE_RANK=1 NODE_ADDR=127.0.0.9/24 --elastic.min_nodes=2 token";
        assert_eq!(parse(runpod).unwrap().0.address, Some([127, 0, 0, 9].into()));
    }

    #[test]
    fn slurm_names_the_first_node_without_the_dns() {
        check("SLURM_STEP_NODELIST=a,b SLURMD_NODENAME=a", Ok("[a:7 b:7] Some(true) 0"));
        check("SLURM_STEP_NODELIST=a,b SLURMD_NODENAME=b", Ok("[a:7 b:7] Some(false) 0"));
        check("SLURM_STEP_NODELIST=a,b SLURMD_NODENAME=c", Ok("[a:7 b:7] None 0"));
    }

    #[test]
    fn the_first_node_under_mpirun_names_its_options() {
        let note = |rank: &str| {
            mpi_note(&|name| match name {
                "OMPI_COMM_WORLD_SIZE" => Some("3".into()),
                "OMPI_COMM_WORLD_RANK" => Some(rank.into()),
                _ => None,
            })
        };
        assert!(note("0").unwrap().contains("--runtime-options"));
        assert_eq!(note("1"), None);
    }

    #[test]
    fn healthy_jobs_are_not_refused() {
        check("PET_NNODES=1:1 SKYPILOT_NUM_NODES=1 PMI_SIZE=1", Ok("[] None 0"));
        check("PMI_SIZE=2 member", Ok("[] None 1"));
        check("SLURM_JOB_NUM_NODES=4 SLURM_STEP_NODELIST=a", Ok("[] None 0"));
        check("SLURM_JOB_NUM_NODES=4", Ok("[] None 1"));
        check("SLURM_STEP_NODELIST=a,b --elastic.max_nodes=1", Ok("[a:7 b:7] None 0"));
        check("SLURM_STEP_NODELIST=a,b --elastic.max_nodes=1 alone", Ok("[] None 0"));
        let crowded = "SLURM_STEP_NODELIST=a SLURM_STEP_NUM_TASKS=4";
        check(crowded, Err("4 tasks on 1 nodes"));
        for way_out in ["--elastic.max_nodes=1", "SLURM_PTY_PORT=9"] {
            check(&format!("{crowded} {way_out}"), Ok("[] None 0"));
        }
    }

    /// Any node may create the job, and any `min_nodes` of them may be in its first mesh.
    #[test]
    fn every_launcher_gives_the_batch_of_all_nodes_in_every_start_order() {
        const NODES: u32 = 4;
        let launchers = [
            "SLURM_STEP_NODELIST=n[0-3] SLURM_STEP_NUM_TASKS=4 SLURMD_NODENAME=n#",
            "SLURM_STEP_NODELIST=n[0-3] SLURMD_NODENAME=n# bucket",
            "PET_NNODES=4 PET_NODE_RANK=# PET_MASTER_ADDR=n0",
            "PET_NNODES=4 PET_NODE_RANK=# bucket",
            "SKYPILOT_NUM_NODES=4 SKYPILOT_NODE_RANK=# SKYPILOT_NODE_IPS=a\nb\nc\nd",
            "OMPI_COMM_WORLD_SIZE=4 OMPI_COMM_WORLD_RANK=# bucket",
            "standalone join",
        ];
        // With the micro-batches that the job must have.
        let keys = [
            ("--training.steps=9", 4),
            ("--elastic.min_nodes=2", 4),
            ("--elastic.min_nodes=4", 4),
            ("--elastic.max_nodes=3", 3),
            ("--elastic.max_nodes=1 --elastic.nproc_per_node=2", 2),
            ("--elastic.nproc_per_node=8", 32),
            ("--elastic.nproc_per_node=8 --parallelism.tensor_parallel_degree=2", 16),
            ("--elastic.min_nodes=2 --parallelism.pipeline_parallel_degree=2", 4),
            ("--training.global_batch_size=48", 6),
        ];
        let mpi = ("PMI_SIZE=4 PMI_RANK=# join", keys[0]);
        let cases = launchers.iter().flat_map(|launcher| keys.map(|keys| (*launcher, keys)));
        for (launcher, (keys, expected)) in cases.chain([mpi]) {
            for founder in 0..NODES {
                let words = format!("token {keys} {}", launcher.replace('#', &founder.to_string()));
                let (allocation, config) = parse(&words).unwrap();
                let sized = allocation.size.and_then(|size| size.micro_batches(&config));
                let (limits, parallel) = (&config.elastic, config.parallel());
                for arrived in limits.min_nodes..=NODES.min(limits.max_nodes) {
                    let ranks = arrived * limits.nproc_per_node;
                    let first = parallel.fit(config.sharding(), ranks, None).unwrap();
                    let batch = config.micro_batches().or(sized);
                    let batch = batch.unwrap_or(parallel.micro_batches(first));
                    assert_eq!(batch, expected, "{words}, with {arrived} nodes at first");
                }
            }
        }
    }
}
