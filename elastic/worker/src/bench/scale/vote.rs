//! Measures a step's vote: ranks exchange partial sums of the gradient norm, and all-gather their
//! ballots. If those would be too large, a [`Relay`] first tallies them in *legs*, which are ranges
//! of micro-batches: one rank counts a leg, and hands its running [`Count`] to the next leg's rank.
//! A [`Rehearsal`] does one rank's work in a collective, without a network.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use job_types::{
    Step, codec,
    shares::{Shares, TreeNode, cover},
};
use trajectory::{
    Count, Relay, norms,
    vote::{Ballot, Verdict},
};
use transport::collective::Rehearsal;

use super::{Cost, Scale};

/// Ranks forward unequal amounts, so the cost is the maximum over a sample. Rank 0 counts a leg.
const SAMPLED_RANKS: usize = 4;
const STEP: Step = Step(1000);
const LOSS_DIVISOR: f64 = 1.0;

/// The non-empty messages that one rank sends, each with its receiver.
type Messages = Vec<(usize, Vec<u8>)>;

pub(super) fn measure(scale: &Scale) -> Result<Cost> {
    let (engine, mesh) = (scale.engine()?, scale.mesh);
    let (blocks, size) = (engine.layout().blocks(), mesh.ranks() as usize);
    // The squared norm is summed in a tree over fixed blocks of parameters. Here each block adds 1.
    let sum = |node: TreeNode| (node, node.range(blocks).len() as f64);
    let norm_sums = |rank: usize| {
        Vec::from_iter(engine::bench::norm_nodes(&engine, mesh, rank as u32).into_iter().map(sum))
    };
    let (mut sent, mut received) = (vec![Messages::new(); size], vec![Vec::new(); size]);
    for (from, sent) in sent.iter_mut().enumerate() {
        let parts = norms::scatter(&norm_sums(from), blocks, size).into_iter().enumerate();
        sent.extend(parts.filter(|(_, part)| !part.is_empty()));
        sent.iter().for_each(|(to, part)| received[*to].push(part.clone()));
    }
    let mut ballots = ballots(scale)?;
    // A step has one loss for each micro-batch and context-parallel rank.
    let loss_shape = (engine.config().micro_batches(), mesh.context);
    for (ballot, parts) in ballots.iter_mut().zip(&received) {
        ballot.norms = norms::merge(parts, blocks)?;
    }
    let (mut exchanges, mut counting) = (vec![sent], Duration::ZERO);
    let encoded: Vec<_> = match Relay::new(STEP, loss_shape, blocks, size) {
        None => ballots.iter().map(codec::encode).collect(),
        Some(relay) => {
            let mut counts = vec![None; size];
            for (leg, counter) in relay.legs() {
                // Only the previous leg's counter has a count, and it sends that along.
                let send = |at: usize| relay.message(leg, at, &ballots[at], counts[at].take());
                let messages = Vec::from_iter((0..size).map(send));
                let began = Instant::now();
                counts[counter] = Some(relay.count(&messages)?);
                // All ranks wait for this count.
                counting += began.elapsed();
                exchanges.push(messages.into_iter().map(|sent| vec![(counter, sent)]).collect());
            }
            counts.into_iter().map(Count::ballot).collect()
        }
    };

    // All messages are known now, so the work of single ranks can be replayed and timed.
    let mut cost = Cost::default();
    for rank in (0..size).step_by(size / SAMPLED_RANKS + 1) {
        let all_to_all = |sent: &Vec<Messages>| {
            Rehearsal::all_to_all(rank, size, |from| {
                let mut parts = vec![Vec::new(); sent[from].last().map_or(0, |(to, _)| to + 1)];
                sent[from].iter().for_each(|(to, part)| parts[*to].clone_from(part));
                parts
            })
        };
        let rehearsed = Vec::from_iter(exchanges.iter().map(all_to_all));
        let vote = Rehearsal::all_gather(rank, size, |from| encoded[from].clone());
        let own = norm_sums(rank);
        let began = Instant::now();
        std::hint::black_box(norms::scatter(&own, blocks, size));
        norms::merge(&rehearsed[0].received, blocks)?;
        let verdict = Verdict::of(&vote.received, STEP, loss_shape, LOSS_DIVISOR, blocks)?;
        let time = began.elapsed() + counting;
        let all = || rehearsed.iter().chain([&vote]);
        let per_token = verdict.scale(LOSS_DIVISOR).unwrap_or(0.0);
        let expected = f64::from(blocks).sqrt() * f64::from(per_token);
        if verdict.grad_norm.to_bits() != expected.to_bits() {
            bail!("the norm is {} instead of {expected}", verdict.grad_norm);
        }
        cost.time = cost.time.max(Some(all().fold(time, |time, of| time + of.time)));
        cost.bytes = cost.bytes.max(Some(all().map(|of| of.bytes as u64).sum()));
        cost.launches = cost.launches.max(Some(all().map(|of| of.rounds as u64).sum()));
    }
    Ok(cost)
}

/// Each rank's ballot for its own micro-batches, without norms. Only the last stage's first
/// tensor-parallel rank has losses: one per micro-batch under FSDP, or else sums over subtrees.
fn ballots(scale: &Scale) -> Result<Vec<Ballot>> {
    let (mesh, total) = (scale.mesh, scale.config.cost(scale.mesh)?.micro_batches);
    let teams = scale.teams();
    let rounds = scale.rounds()?;
    let shares = Shares::even(total, /* data-parallel ranks */ mesh.degree());
    let ballot = |rank| {
        let place = mesh.place(rank);
        let nodes = if (place.stage, place.tensor) != (mesh.stages - 1, 0) {
            Vec::new()
        } else if scale.config.sharding().cuts_gradients() {
            let share = |wave| teams.share(wave, place.shard as usize, mesh.shards as usize);
            let own = rounds[place.replica as usize].iter().flatten().flat_map(share);
            own.map(|index| TreeNode { level: 0, index }).collect()
        } else {
            cover(shares.of(mesh.pipeline_of(rank) as usize), total)
        };
        let read = nodes.iter().filter(|_| place.context == 0).flat_map(|node| node.range(total));
        Ballot {
            step: STEP,
            norms: Vec::new(),
            part: place.context,
            losses: nodes.iter().map(|node| (*node, 1.0)).collect(),
            max_loss: 1.0,
            tokens: 8192,
            consumed: read.map(|index| (index, /* samples' digest */ [0; 32])).collect(),
        }
    };
    Ok((0..mesh.ranks()).map(ballot).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vote_brings_a_rank_at_most_256_kb() {
        for (ranks, key, most, collectives) in [
            (64, "training.global_batch_size=-1", 64_000, 2),
            (1024, "training.global_batch_size=-1", 128_000, 4),
            (1024, "parallelism.tensor_parallel_degree=8", 160_000, 4),
            (4096, "parallelism.fsdp_max_micro_batches=1", 256_000, 41),
        ] {
            let cost = measure(&Scale::new(ranks, &[format!("--{key}")]).unwrap()).unwrap();
            assert!(cost.bytes.is_some_and(|bytes| bytes <= most), "{ranks} ranks: {cost:?}");
            assert_eq!(cost.launches, Some(collectives * u64::from(ranks.ilog2() + 1)));
        }
    }
}
