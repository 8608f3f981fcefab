//! The connections of a generation's ranks: what they do together takes all of them
//! (ST-2), and whoever leaves breaks it for those that still need it.

use super::{History, Micros, World};

/// What a mesh does together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum What {
    Connect,
    /// State goes from this rank to whoever lacks it.
    Sync {
        source: usize,
    },
    Vote {
        step: u64,
        save_age: u64,
    },
    Agree(bool),
    Barrier,
}

#[derive(Debug)]
struct Round {
    what: What,
    entered: usize,
    /// When the first rank entered.
    began: Micros,
    is_done: bool,
    /// The state that was given.
    given: Option<History>,
}

/// The mesh of a generation.
#[derive(Debug)]
pub(crate) struct Mesh {
    /// Workers by rank.
    pub(crate) workers: Vec<usize>,
    /// Whether its ranks took communicators from the background.
    pub(super) adopts: Option<bool>,
    left: Vec<bool>,
    /// Rounds that each rank has entered.
    entered: Vec<usize>,
    /// Steps that each rank has begun to compute.
    begun: Vec<u64>,
    rounds: Vec<Round>,
}

impl Mesh {
    pub(crate) fn new(workers: Vec<usize>) -> Self {
        let ranks = workers.len();
        let (left, entered) = (vec![false; ranks], vec![0; ranks]);
        Self { workers, adopts: None, left, entered, begun: vec![0; ranks], rounds: Vec::new() }
    }

    /// Whether a rank waits for others.
    fn waits(&self, rank: usize) -> Option<usize> {
        let round = self.entered[rank].checked_sub(1)?;
        (!self.left[rank] && !self.rounds[round].is_done).then_some(round)
    }
}

impl World {
    /// A rank enters the next round of its mesh.
    pub(super) fn enter(&mut self, w: usize, what: What) {
        let Some(at) = self.workers[w].at else { return };
        let Some(mesh) = self.meshes.get_mut(&(at.era, at.generation)) else { return };
        let number = mesh.entered[at.rank];
        mesh.entered[at.rank] += 1;
        if mesh.rounds.len() == number {
            mesh.rounds.push(Round {
                what,
                entered: 0,
                began: self.now,
                is_done: false,
                given: None,
            });
        }
        let ranks = mesh.workers.len();
        let round = &mut mesh.rounds[number];
        round.entered += 1;
        if matches!(what, What::Sync { source } if source == at.rank) {
            // What it sends stays as it was, however late it is read.
            round.given.clone_from(&self.workers[w].state);
        }
        if let (What::Agree(all), What::Agree(own)) = (&mut round.what, what) {
            *all &= own;
        } else if let (What::Vote { step, save_age: max }, What::Vote { step: own, save_age }) =
            (&mut round.what, what)
            && *step == own
        {
            *max = save_age.max(*max);
        } else if round.what != what {
            let both = format!("ranks of one mesh are at {what:?} and {:?}", round.what);
            return self.confused(w, &both);
        }
        if round.entered == ranks {
            round.is_done = true;
            return self.complete(w, number);
        }
        let gone = (0..ranks).find(|rank| mesh.left[*rank] && mesh.entered[*rank] <= number);
        if let Some(gone) = gone {
            let after = self.random.range(100, 5_000);
            self.breaks(w, gone as u32, after);
        }
    }

    /// All ranks entered a round: each hears so by itself.
    fn complete(&mut self, w: usize, number: usize) {
        let Some(at) = self.workers[w].at else { return };
        let key = (at.era, at.generation);
        let mesh = &self.meshes[&key];
        let here = |rank: &usize| !mesh.left[*rank] && mesh.entered[*rank] == number + 1;
        let ranks: Vec<usize> = (0..mesh.workers.len()).filter(here).collect();
        let workers = mesh.workers.clone();
        for rank in ranks {
            let w = workers[rank];
            match self.cut_from(w, &workers) {
                None => {
                    let node = self.workers[w].node;
                    let links = workers.iter().map(|peer| (self.workers[*peer].node, node));
                    let delay = |link| self.links.retransmissions(link, self.now, &mut self.random);
                    let after = links.map(delay).max().unwrap_or(0) + self.random.range(50, 1_500);
                    self.wake(w, after);
                }
                Some((peer, until)) => {
                    // Bytes are sent again until they arrive or the step's time is over.
                    let deadline = self.step_limit();
                    let wait = until.saturating_sub(self.now) + self.random.range(0, 200_000);
                    if wait < deadline {
                        self.wake(w, wait);
                    } else {
                        self.breaks(w, peer as u32, deadline);
                    }
                }
            }
        }
    }

    /// A rank whose tensors do not reach a worker now, and until when.
    pub(super) fn cut_from(&self, w: usize, workers: &[usize]) -> Option<(usize, Micros)> {
        if self.links.are_whole(self.now) {
            return None;
        }
        let node = self.workers[w].node;
        let until = |peer: &usize| self.links.tensors_cut(node, self.workers[*peer].node, self.now);
        let cut = workers.iter().enumerate();
        cut.filter_map(|(rank, peer)| Some((rank, until(peer)?))).max_by_key(|(_, until)| *until)
    }

    /// A worker's connections close: those that need it notice.
    pub(super) fn leave_mesh(&mut self, w: usize) {
        let Some(at) = self.workers[w].at.take() else { return };
        let Some(mesh) = self.meshes.get_mut(&(at.era, at.generation)) else { return };
        mesh.left[at.rank] = true;
        let entered = mesh.entered[at.rank];
        let needs = |rank: &usize| mesh.waits(*rank).is_some_and(|round| entered <= round);
        let ranks: Vec<usize> = (0..mesh.workers.len()).filter(needs).collect();
        let waiting: Vec<usize> = ranks.into_iter().map(|rank| mesh.workers[rank]).collect();
        let node = self.workers[w].node;
        for peer in waiting {
            // The end of a connection is lost like anything else.
            if self.links.tensors_cut(node, self.workers[peer].node, self.now).is_none() {
                let after = self.random.range(100, 5_000);
                self.breaks(peer, at.rank as u32, after);
            }
        }
    }

    pub(super) fn begin_step(&mut self, w: usize) {
        let Some(at) = self.workers[w].at else { return };
        if let Some(mesh) = self.meshes.get_mut(&(at.era, at.generation)) {
            mesh.begun[at.rank] += 1;
        }
    }

    /// Whether a live peer has left the mesh before the step that this worker computes.
    pub(super) fn has_peer_stopped_before_step(&self, w: usize) -> bool {
        let Some((mesh, rank)) = self.mesh_of(w) else { return false };
        (0..mesh.workers.len()).any(|peer| {
            mesh.left[peer]
                && mesh.begun[peer] < mesh.begun[rank]
                && self.workers[mesh.workers[peer]].alive
        })
    }

    /// Whether a worker can see that a peer has closed its connection.
    pub(super) fn sees_peer_leave(&self, w: usize) -> bool {
        let Some((mesh, _)) = self.mesh_of(w) else { return false };
        let node = self.workers[w].node;
        mesh.workers.iter().zip(&mesh.left).any(|(peer, left)| {
            *left && self.links.tensors_cut(node, self.workers[*peer].node, self.now).is_none()
        })
    }

    pub(super) fn mesh_of(&self, w: usize) -> Option<(&Mesh, usize)> {
        let at = self.workers[w].at?;
        Some((self.meshes.get(&(at.era, at.generation))?, at.rank))
    }

    fn newest_round(&self, w: usize) -> Option<&Round> {
        let (mesh, rank) = self.mesh_of(w)?;
        mesh.rounds.get(mesh.entered[rank].checked_sub(1)?)
    }

    /// The state that the newest round of a rank's mesh gave.
    pub(super) fn given(&self, w: usize) -> Option<History> {
        self.newest_round(w)?.given.clone()
    }

    pub(super) fn agreed(&self, w: usize) -> bool {
        self.newest_round(w).is_some_and(|round| round.what == What::Agree(true))
    }

    pub(super) fn save_age(&self, w: usize) -> u64 {
        match self.newest_round(w).map(|round| round.what) {
            Some(What::Vote { save_age, .. }) => save_age,
            _ => 0,
        }
    }

    /// When the first rank voted, of the vote that a rank is in.
    pub(super) fn voted_at(&self, w: usize) -> Micros {
        self.newest_round(w).map_or(self.now, |round| round.began)
    }

    /// The first rank that has not entered a worker's newest round.
    pub(super) fn missing(&self, w: usize) -> Option<u32> {
        let (mesh, rank) = self.mesh_of(w)?;
        mesh.entered.iter().position(|rounds| *rounds < mesh.entered[rank]).map(|peer| peer as u32)
    }

    pub(super) fn has_left(&self, w: usize, peer: u32) -> bool {
        self.mesh_of(w).is_some_and(|(mesh, _)| mesh.left[peer as usize])
    }
}
