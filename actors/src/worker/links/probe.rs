//! Tests the network: in each round, pairs of nodes exchange data and all ranks share the results.

use std::time::{Duration, Instant};

use job::{
    plan::Plan,
    probe::{Link, Probe},
};
use job_types::{NodeId, codec};
use serde::{Serialize, de::DeserializeOwned};
use transport::collective::{Communicator, Error, Gpu, GpuFault, Pair as GpuPair, View, ViewMut};

use super::survey::{Pair, Rate, Survey, rounds_for};

/// Bytes in each direction of the exchanges in host memory, and how often each is repeated.
const HOST_EXCHANGES: [(usize, usize); 2] = [(512 << 10, 2), (4 << 20, 4)];
/// If even the fastest repeat of an exchange takes this long, no larger exchange is needed.
const LONG_ENOUGH: Duration = Duration::from_millis(100);

/// No link above this many bytes per second counts as slow: a busy CPU could be the cause.
const HOST_NOISE: f64 = 100e6;
const GPU_NOISE: f64 = 5e9;

/// A pair's communicator may take this many exchange timeouts to initialize.
const INIT_TIMEOUTS: u32 = 6;

const MESSAGE_BYTES: usize = 4096;
const MAX_ERROR_CHARS: usize = 400;

/// The nodes of a plan, numbered in the order of their ranks.
pub(super) struct Nodes {
    pub(super) names: Vec<NodeId>,
    pub(super) ranks: Vec<Vec<usize>>,
}

impl Nodes {
    pub(super) fn of(plan: &Plan) -> Self {
        let mut numbers = std::collections::BTreeMap::new();
        let (mut names, mut ranks) = (Vec::new(), Vec::new());
        for (rank, member) in plan.members.iter().enumerate() {
            let number = *numbers.entry(&member.worker.node).or_insert_with(|| {
                names.push(member.worker.node.clone());
                ranks.push(Vec::new());
                names.len() - 1
            });
            ranks[number].push(rank);
        }
        Self { names, ranks }
    }

    pub(super) fn named(&self, (a, b): Pair) -> [NodeId; 2] {
        [a, b].map(|node| self.names[node].clone())
    }

    /// The ranks that test a link. Each GPU may have its own network card, so all run at once.
    fn pairs_of_ranks(&self, (a, b): Pair) -> Vec<[usize; 2]> {
        match a == b {
            true => self.ranks[a].as_chunks().0.to_vec(),
            false => self.ranks[a].iter().zip(&self.ranks[b]).map(|(a, b)| [*a, *b]).collect(),
        }
    }
}

pub(super) struct Prober<'a> {
    /// Only its operations on host memory are used.
    pub(super) mesh: &'a mut dyn Communicator,
    /// Without a GPU, `mesh` itself is timed, and a broken link fails it as in any collective.
    pub(super) gpu: Option<Gpu>,
    pub(super) nodes: &'a Nodes,
    /// The timeout of one exchange between GPUs.
    pub(super) timeout: Duration,
    pub(super) aborted: &'a dyn Fn() -> bool,
    /// How long the other ranks may take to reach a collective.
    pub(super) peer_timeout: Duration,
}

/// Bytes per second or an error, or nothing if the rank did not take part.
type Measured = Option<Result<f64, String>>;

impl Prober<'_> {
    /// Runs the rounds, and then tests doubtful links again. All ranks get the same results.
    pub(super) fn run(&mut self, rounds: &[Vec<Pair>]) -> Result<(Survey, Probe), Error> {
        let noise = if self.gpu.is_some() { GPU_NOISE } else { HOST_NOISE };
        let mut survey = Survey::default();
        for round in rounds {
            self.round(round, &mut survey)?;
        }
        for round in rounds_for(survey.doubtful(noise)) {
            self.round(&round, &mut survey)?;
        }
        let slow = survey.slow(noise);
        let link = |(pair, result): (&Pair, &Result<Rate, String>)| Link {
            nodes: self.nodes.named(*pair),
            bytes_per_s: result.as_ref().map_or(0.0, |of| of.slowest * of.pairs as f64) as u64,
            error: result.clone().err(),
            slow: slow.binary_search(pair).is_ok(),
        };
        let links = survey.links.iter().map(link).collect();
        Ok((survey, Probe { generation: self.mesh.token().generation, links }))
    }

    fn round(&mut self, links: &[Pair], survey: &mut Survey) -> Result<(), Error> {
        let (rank, nodes) = (self.mesh.rank(), self.nodes);
        let mut pairs = links.iter().flat_map(|link| nodes.pairs_of_ranks(*link));
        let own = pairs.find(|pair| pair.contains(&rank));
        let all = match self.gpu.clone() {
            Some(gpu) => {
                let mut communicator = None;
                let all = self.between_gpus(&gpu, own, &mut communicator);
                communicator.map_or(Ok(()), GpuPair::close)?;
                all?
            }
            None => {
                let peer = own.map(|[a, b]| if a == rank { b } else { a });
                let rate = peer.map(|peer| self.between_hosts(peer)).transpose()?;
                gather(self.mesh, &rate.map(Ok), Instant::now() + self.peer_timeout)?
            }
        };
        for link in links {
            let ends = nodes.pairs_of_ranks(*link).concat();
            let results = Vec::from_iter(ends.iter().filter_map(|rank| all[*rank].as_ref()));
            // Either end's error may have caused the other's, so keep each node's first error.
            let error = |node: usize| {
                let error = nodes.ranks[node].iter().find_map(|rank| all[*rank].clone()?.err())?;
                Some(format!("{}: {error}", nodes.names[node]))
            };
            let mut errors = Vec::from_iter([link.0, link.1].into_iter().filter_map(error));
            errors.dedup();
            let rates = results.iter().filter_map(|result| result.as_ref().ok().copied());
            if !errors.is_empty() {
                survey.record(*link, Err(errors.join("; ")));
            } else if let Some(slowest) = rates.reduce(f64::min) {
                survey.record(*link, Ok(Rate { slowest, pairs: results.len() / 2 }));
            }
        }
        Ok(())
    }

    /// Shares an NCCL ID within each pair, then measures. The caller must close `communicator`.
    fn between_gpus(
        &mut self,
        gpu: &Gpu,
        own: Option<[usize; 2]>,
        communicator: &mut Option<GpuPair>,
    ) -> Result<Vec<Measured>, Error> {
        let (rank, timeout) = (self.mesh.rank(), self.timeout);
        let describe = |error| match error {
            Error::Deadline { .. } => "timed out".into(),
            error => shortened(&error),
        };
        // Only the first rank offers an ID. Without an offer, a GPU is unpaired or short of memory.
        let offer = own.and_then(|[first, _]| {
            let id = |pair: &GpuPair| if rank == first { pair.id() } else { Ok(Vec::new()) };
            let created = GpuPair::new(gpu).transpose()?;
            Some(created.and_then(|pair| id(communicator.insert(pair))).map_err(describe))
        });
        check_cuda_context(offer.as_ref())?;
        let offers = gather(self.mesh, &offer, Instant::now() + self.peer_timeout)?;
        let measured = own.and_then(|[first, second]| {
            Some(match (offers[first].as_ref()?, offers[second].as_ref()?) {
                (Ok(id), Ok(_)) => {
                    let place = (id.as_slice(), usize::from(rank == second));
                    let timeouts = (INIT_TIMEOUTS * timeout, timeout);
                    communicator.as_ref()?.measure(place, timeouts, self.aborted).map_err(describe)
                }
                _ => Err(offer.clone()?.err()?),
            })
        });
        check_cuda_context(measured.as_ref())?;
        gather(self.mesh, &measured, Instant::now() + self.peer_timeout)
    }

    fn between_hosts(&mut self, peer: usize) -> Result<f64, Error> {
        let mut exchange = |sent: &[u8], received: &mut [u8]| {
            let (send, receive) = ((peer, View::of(sent)), (peer, ViewMut::of(received)));
            let began = Instant::now();
            self.mesh.send_receive(Some(send), Some(receive), began + self.peer_timeout)?;
            Ok::<_, Error>(began.elapsed())
        };
        let mut rate = 0.0;
        for (bytes, repeats) in HOST_EXCHANGES {
            let (sent, mut received, mut fastest) = (vec![0; bytes], vec![0; bytes], Duration::MAX);
            for _ in 0..repeats {
                // Both ends start together, so that neither finds its bytes waiting.
                exchange(&[0], &mut [0])?;
                fastest = fastest.min(exchange(&sent, &mut received)?);
            }
            rate = bytes as f64 / fastest.as_secs_f64();
            let is_done = [u8::from(fastest >= LONG_ENOUGH)];
            let mut peer_is_done = [0];
            exchange(&is_done, &mut peer_is_done)?;
            if is_done.max(peer_is_done) == [1] {
                break;
            }
        }
        Ok(rate)
    }
}

/// Ends the probe if this rank's error comes from a dead CUDA context, which is no fault of a link.
fn check_cuda_context<T>(result: Option<&Result<T, String>>) -> Result<(), Error> {
    if let Some(Err(_)) = result
        && let Some(fault) = GpuFault::find()
    {
        return Err(Error::System { call: "the link probe", why: fault.to_string() });
    }
    Ok(())
}

pub(super) fn shortened(error: &Error) -> String {
    error.to_string().chars().take(MAX_ERROR_CHARS).collect()
}

/// Each rank's value, in rank order.
pub(super) fn gather<T: Serialize + DeserializeOwned>(
    mesh: &mut dyn Communicator,
    own: &T,
    deadline: Instant,
) -> Result<Vec<T>, Error> {
    let all = mesh.all_gather_bytes(&codec::encode(own), MESSAGE_BYTES, deadline)?;
    let decode = |(rank, bytes): (usize, &Vec<u8>)| {
        codec::decode(bytes).map_err(|error| Error::Protocol { rank, detail: error.to_string() })
    };
    all.iter().enumerate().map(decode).collect()
}
