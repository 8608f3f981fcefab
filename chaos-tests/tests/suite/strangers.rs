//! SEC-1: ten thousand connections of strangers at every port slow nothing down,
//! are not remembered, and are counted by kind.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{BufRead, BufReader, Write},
    net::SocketAddr,
    process::{Child, Command, Stdio},
    sync::Arc,
    thread::sleep,
    time::{Duration, Instant, SystemTime},
};

use chaos_tests::{
    harness::{Line, Random, Run, Setup, dataset, elastic, program, send, wall_clock},
    hostile::{Door, Kind, Recorded, Stranger, knock, record},
};
use nix::sys::signal::Signal::SIGKILL;
use tokio::{sync::Semaphore, task::JoinSet};
use transport::control::JoinToken;

use crate::{LIMIT, fake};

const CONNECTIONS: usize = 10_000;
/// Quiet times and crowded ones take turns, so that whatever else this machine
/// does meets both.
const ROUNDS: usize = 8;
const QUIET: Duration = Duration::from_secs(3);
/// Strangers at a time.
const AT_ONCE: usize = 200;
const NODES: u32 = 4;
/// Strangers of the kinds that hold a place for longest.
const SLOW: usize = 4_000;
/// For two nodes to come in meanwhile.
const NEEDED: Duration = Duration::from_secs(15);

/// Every port of every node.
fn doors(run: &Run) -> Option<Vec<Door>> {
    let status = run.status()?;
    let job = &status["status"]["job"];
    let address = |at: &serde_json::Value| at["address"].as_str()?.parse::<SocketAddr>().ok();
    let nodes = job["nodes"].as_object()?.values();
    let control = nodes.map(|node| address(node).map(Door::Control));
    let members = job["plan"]["members"].as_array()?.iter();
    let doors: Vec<_> = control
        .chain(members.map(|member| address(member).map(Door::Tensors)))
        .collect::<Option<_>>()?;
    (doors.len() == 2 * NODES as usize).then_some(doors)
}

fn token(run: &Run) -> String {
    let token = fs::read_to_string(run.folder().join("token"));
    token.expect("the launcher's token").trim().to_owned()
}

/// The bytes with which a real newcomer asks to join: it has the token without the
/// authority's fingerprint, and somebody else's address.
async fn recorded_join(run: &Run) -> Recorded {
    let token = token(run);
    let other = run.folder().join("newcomer");
    let mut newcomer = None;
    let ask = |address: SocketAddr| {
        let command = Command::new(elastic())
            .args(["run", "--node-id=n9", "--listen=127.0.0.1:0", "--token", &token])
            .args(["--join", &address.to_string()])
            .arg(format!("--job.dump_folder={}", other.display()))
            .arg(format!("--training.dataset_path={}", dataset().display()))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        newcomer = Some(command.expect("elastic starts"));
    };
    let bytes = record(ask, Duration::from_secs(20)).await;
    if let Some(mut newcomer) = newcomer {
        let _ = newcomer.kill();
        let _ = newcomer.wait();
    }
    bytes
}

/// A node that has what it takes to come in.
fn newcomer(run: &Run) -> Child {
    let token = token(run);
    let address = fs::read_to_string(run.folder().join("nodes/n1/address")).expect("n1 listens");
    let checkpoints = format!("--checkpoint.folder={}", run.folder().join("checkpoint").display());
    let further = ["--node-id=n9", "--listen=127.0.0.1:0", &checkpoints];
    let further = [&further[..], &["--join", address.trim(), "--token", &token]].concat();
    let dump = crate::bad_input::folder("flood");
    let mut command = Command::new(elastic());
    command.args(crate::bad_input::command(&run.setup, &dump, dataset(), &further));
    command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().expect("elastic starts")
}

/// Knocks so often, each kind and each of the strangers as often as the others.
async fn crowd(
    strangers: &[Arc<Stranger>],
    doors: &[Door],
    kinds: &[Kind],
    count: usize,
    random: &mut Random,
) {
    let (mut tasks, limit) = (JoinSet::new(), Arc::new(Semaphore::new(AT_ONCE)));
    for number in 0..count {
        let kind = kinds[number % kinds.len()];
        let fits = |door: &&Door| {
            !kind.is_quic() && kind != Kind::Datagrams || matches!(door, Door::Control(_))
        };
        let fitting: Vec<Door> = doors.iter().filter(fits).copied().collect();
        let door = *random.pick(&fitting).expect("a door");
        let permit = Arc::clone(&limit).acquire_owned().await.expect("it stays open");
        let stranger = Arc::clone(&strangers[number / kinds.len() % strangers.len()]);
        let mut random = Random::from(number as u64);
        tasks.spawn(async move {
            knock(kind, door, &stranger, &mut random).await.expect("this machine can send");
            drop(permit);
        });
    }
    tasks.join_all().await;
}

/// The counts that each node last recorded, summed over the nodes.
fn counted(run: &Run) -> BTreeMap<(String, String), u64> {
    let mut last = BTreeMap::new();
    for line in run.history().of("turned_away") {
        let place = (line["node"].to_string(), line["port"].to_string());
        last.insert(place, line.clone());
    }
    let mut sums = BTreeMap::new();
    for line in last.values() {
        let port = line["port"].as_str().unwrap_or_default();
        for (kind, count) in line.as_object().into_iter().flatten() {
            if let Some(count) = count.as_u64().filter(|_| kind != "seen") {
                *sums.entry((port.to_owned(), kind.clone())).or_default() += count;
            }
        }
    }
    sums
}

fn memory(run: &Run) -> u64 {
    let nodes = (1..=NODES).filter_map(|node| run.agent(&format!("n{node}"))?.resources());
    nodes.map(|resources| resources.kib).sum()
}

/// The median time of the steps that were applied within these times.
fn pace(lines: &[Line], times: &[(SystemTime, SystemTime)]) -> (Duration, usize) {
    let micros =
        |at: &SystemTime| at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_micros();
    let within = |line: &&Line| {
        let (seen, began) = (u128::from(line.seen), u128::from(line.seen - line.micros));
        times.iter().any(|(from, to)| began > micros(from) && seen < micros(to))
    };
    let mut found: Vec<u64> = lines.iter().filter(within).map(|line| line.micros).collect();
    found.sort_unstable();
    (Duration::from_micros(found.get(found.len() / 2).copied().unwrap_or_default()), found.len())
}

#[test]
#[ignore = "takes minutes"]
fn campaign_sec_1_ten_thousand_strangers_do_not_show() {
    let mut random = Random::seeded();
    let mut run = Run::start(Setup { steps: 1_000_000, ..fake("strangers", NODES, 60) });
    run.settle();
    let doors = run.wait("every port", LIMIT, doors);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("a runtime");
    // One knows nothing, and one has found out how to knock.
    let strangers = runtime.block_on(async {
        let (seen, token) = (recorded_join(&run).await, token(&run).parse().expect("a token"));
        [None, Some(token)].map(|token| Arc::new(Stranger::new(seen.clone(), token)))
    });
    // What the first strangers make a node allocate once is no growth.
    runtime.block_on(crowd(&strangers, &doors, &Kind::ALL, 2 * AT_ONCE, &mut random));
    let plans = run.history().of("planned").count();
    let mut held = Vec::new();
    let (mut quiet, mut crowded) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        let began = wall_clock();
        sleep(QUIET);
        let middle = wall_clock();
        let count = CONNECTIONS / ROUNDS;
        runtime.block_on(crowd(&strangers, &doors, &Kind::ALL, count, &mut random));
        quiet.push((began, middle));
        crowded.push((middle, wall_clock()));
        held.push(memory(&run));
    }
    sleep(Duration::from_secs(2));
    let history = run.history();
    let counts = counted(&run);
    let ((calm, calm_steps), (busy, busy_steps)) =
        (pace(&history.steps, &quiet), pace(&history.steps, &crowded));
    eprintln!(
        "strangers: a step takes {:.1} ms quiet ({calm_steps}), {:.1} ms with {CONNECTIONS} \
         strangers ({busy_steps}), agents hold {held:?} KiB, {:.1} s\n  {counts:?}",
        calm.as_secs_f64() * 1e3,
        busy.as_secs_f64() * 1e3,
        run.age(),
    );
    assert_eq!(history.of("planned").count(), plans, "nobody was lost to them\n{}", run.report());
    let kinds: BTreeSet<_> =
        counts.iter().filter(|(_, count)| **count > 0).map(|(k, _)| k).collect();
    for (port, kind) in [
        ("control", "strangers"),
        ("control", "replays"),
        ("control", "handshakes"),
        ("control", "certificates"),
        ("control", "slow"),
        ("control", "tokens"),
        ("control", "requests"),
        ("control", "watchers"),
        ("tensors", "strangers"),
        ("tensors", "late"),
    ] {
        assert!(kinds.contains(&(port.to_owned(), kind.to_owned())), "no {kind} at {port}");
    }
    let (half, all) = (held[ROUNDS / 2 - 1], held[ROUNDS - 1]);
    assert!(all < half + u64::from(NODES) * (2 << 10), "memory grows: {held:?} KiB");

    // They take every place that there is, and nodes get in all the same.
    let slow = [Kind::HalfHandshake, Kind::SlowJoin, Kind::WrongToken, Kind::Silent];
    let flood = runtime
        .spawn(async move { crowd(&strangers[1..], &doors, &slow, SLOW, &mut random).await });
    sleep(Duration::from_secs(2));
    let began = Instant::now();
    let mut newcomer = newcomer(&run);
    assert!(send(run.agent("n2"), SIGKILL), "n2 runs");
    run.wait("a newcomer and a node that is back", NEEDED, |run| {
        let mesh = run.history().of("planned").last()?["mesh"].clone();
        (mesh.as_array()?.len() == NODES as usize + 1).then_some(())
    });
    let (took, still) = (began.elapsed(), !flood.is_finished());
    let _ = (newcomer.kill(), newcomer.wait());
    eprintln!("strangers: two nodes came in within {:.1} s of a flood", took.as_secs_f64());
    assert!(still, "the flood was over before");
    flood.abort();
}

/// Strangers of each kind that hold a place at the same time: as many as one address
/// may have guesses at the token.
const HELD: u64 = 20;
/// Of those who know no secret.
const MOST: usize = 4 << 10;
/// What QUIC and TLS keep for a handshake, and no byte more of what is sent.
const QUIC: usize = 64 << 10;
/// Until a node has given up the last of them.
const FORGOTTEN: Duration = Duration::from_secs(6);

/// What a stranger's connection holds, and that of somebody who only knows how to knock.
#[test]
fn sec_1_a_stranger_is_given_little_memory() {
    let mut door = Command::new(program("door"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the door opens");
    let (mut ask, answers) = (door.stdin.take(), door.stdout.take());
    let mut answers = BufReader::new(answers.expect("a pipe")).lines().map_while(Result::ok);
    let places = answers.next().expect("it says where it is");
    let [control, tensors, token] = places.split(' ').collect::<Vec<_>>()[..] else {
        panic!("{places}");
    };
    let at = |place: &str| place.parse::<SocketAddr>().expect("an address");
    let (control, tensors) = (Door::Control(at(control)), Door::Tensors(at(tensors)));
    let token: JoinToken = token.parse().expect("a token");
    let mut held = move || -> usize {
        ask.as_mut().expect("a pipe").write_all(b"\n").expect("it reads");
        answers.next().expect("it answers").parse().expect("a number")
    };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let [stranger, knows] = runtime.block_on(async {
        [None, Some(token)].map(|token| Arc::new(Stranger::new(Recorded::default(), token)))
    });
    let come = |kind: Kind, door: Door, who: &Arc<Stranger>| -> Vec<_> {
        let one = |number| {
            let (stranger, mut random) = (Arc::clone(who), Random::from(number));
            runtime.spawn(async move { knock(kind, door, &stranger, &mut random).await })
        };
        (0..HELD).map(one).collect()
    };
    let kinds = [
        (Kind::Silent, tensors, &stranger, MOST),
        (Kind::Silent, control, &stranger, MOST),
        (Kind::SlowJoin, control, &stranger, MOST),
        (Kind::HalfHandshake, control, &stranger, MOST),
        (Kind::SlowJoin, control, &knows, QUIC),
        (Kind::HalfHandshake, control, &knows, QUIC),
    ];
    // What the first ones make a node allocate once is nobody's.
    let first =
        Vec::from_iter(kinds.iter().flat_map(|(kind, door, who, _)| come(*kind, *door, who)));
    first.into_iter().for_each(|task| drop(runtime.block_on(task)));
    sleep(FORGOTTEN);
    for (kind, door, who, most) in kinds {
        let before = held();
        let crowd = come(kind, door, who);
        sleep(Duration::from_millis(700));
        let bytes = held().saturating_sub(before) / HELD as usize;
        eprintln!("door: {kind:?} at {door:?}: {bytes} bytes a connection");
        assert!(bytes < most, "{kind:?} at {door:?} holds {bytes} bytes, {most} are the most");
        if kind != Kind::HalfHandshake {
            crowd.into_iter().for_each(|stranger| drop(runtime.block_on(stranger)));
        }
    }
    let _ = (door.kill(), door.wait());
}
