//! Bounds the message size of the [vote](crate::vote) that ends a step of many micro-batches.
//!
//! Ballots list a loss and a digest per micro-batch, and the digests go through one SHA-256 in
//! order. So consecutive ranges of micro-batches (*legs*) are counted in turn. One rank receives a
//! leg's part of all ballots, with the [`Count`] of the earlier legs. Rank 0 counts last and votes
//! with the result, and the others vote with no bytes. The verdict stays bit-identical (TRAJ-1).

use std::collections::BTreeMap;

use job_types::{Step, codec};

use crate::count::Count;
use crate::{
    norms::join,
    vote::{Ballot, Error},
};

/// The losses and norms per leg. Each takes at most about 110 bytes, with its digest and framing.
const ENTRIES_PER_LEG: u64 = 1792;

/// The legs of a vote. They are the same on all ranks.
#[derive(Clone, Copy, Debug)]
pub struct Relay {
    step: Step,
    micro_batches: u32,
    blocks: u32,
    ranks: usize,
    legs: usize,
}

impl Relay {
    /// `None` if the ballots are short enough as they are. The arguments are those of
    /// [`Verdict::of`](crate::vote::Verdict::of).
    #[must_use]
    pub fn new(step: Step, leaves: (u32, u32), blocks: u32, ranks: usize) -> Option<Self> {
        let (micro_batches, parts) = leaves;
        let losses = u64::from(micro_batches) * u64::from(parts);
        let legs = (losses + ranks as u64).div_ceil(ENTRIES_PER_LEG) as usize;
        (legs > 1 && ranks > 1).then_some(Self { step, micro_batches, blocks, ranks, legs })
    }

    /// Each leg, with the rank that counts it.
    pub fn legs(self) -> impl Iterator<Item = (usize, usize)> {
        (0..self.legs).rev().map(move |left| left % self.ranks).enumerate()
    }

    /// Encodes `rank`'s message in a leg, if any. `count` is set if it counted the previous leg.
    #[must_use]
    pub fn message(&self, leg: usize, rank: usize, own: &Ballot, count: Option<Count>) -> Vec<u8> {
        let total = self.micro_batches;
        let in_leg = |index: u32| index.min(total - 1) as usize * self.legs / total as usize == leg;
        let mut sent = self.blank(own.part);
        sent.step = own.step;
        sent.losses.extend(own.losses.iter().filter(|(node, _)| in_leg(node.range(total).start)));
        sent.consumed.extend(own.consumed.iter().filter(|(index, _)| in_leg(*index)));
        // Adjacent ranks send their norms in the same leg, so their sections of the tree merge.
        if rank * self.legs / self.ranks == leg {
            (sent.norms, sent.max_loss, sent.tokens) =
                (own.norms.clone(), own.max_loss, own.tokens);
        } else if sent.losses.is_empty() && sent.consumed.is_empty() && count.is_none() {
            return Vec::new();
        }
        codec::encode(&(sent, count))
    }

    /// Counts the messages of a leg, which are in rank order. Fails if the ballots are malformed or
    /// inconsistent.
    pub fn count(&self, messages: &[Vec<u8>]) -> Result<Count, Error> {
        let (mut count, mut ballots) = (Count::default(), Vec::new());
        for (rank, message) in messages.iter().enumerate().filter(|(_, bytes)| !bytes.is_empty()) {
            let (ballot, earlier_legs): (Ballot, Option<Count>) = codec::decode(message)?;
            ballots.push(ballot.check_step(self.step, rank)?);
            count = earlier_legs.unwrap_or(count);
        }
        count.add(ballots, self.micro_batches)?;
        // One ballot remains for each part of the sequences. Part 0 also has the norms and totals.
        let mut parts = BTreeMap::new();
        for ballot in std::mem::take(&mut count.ballots) {
            let part = parts.entry(ballot.part).or_insert_with(|| self.blank(ballot.part));
            part.losses.extend(ballot.losses);
            let first = parts.entry(0).or_insert_with(|| self.blank(0));
            first.norms.extend(ballot.norms);
            first.max_loss = first.max_loss.max(ballot.max_loss);
            first.tokens = first.tokens.saturating_add(ballot.tokens);
        }
        count.ballots.extend(parts.into_values().map(|all| Ballot {
            norms: join(all.norms, self.blocks),
            losses: join(all.losses, self.micro_batches),
            ..all
        }));
        Ok(count)
    }

    fn blank(&self, part: u32) -> Ballot {
        let (norms, losses, consumed) = Default::default();
        Ballot { step: self.step, norms, part, losses, max_loss: 0.0, tokens: 0, consumed }
    }
}

#[cfg(test)]
mod tests {
    use job_types::{shares::TreeNode, tree::partials};
    use proptest::prelude::*;
    use sha2::{Digest, Sha256};

    use super::*;
    use crate::vote::Verdict;

    fn relayed(relay: Relay, ballots: &[Ballot], parts: u32) -> Result<Verdict, Error> {
        let mut counts = vec![None; ballots.len()];
        for (leg, counter) in relay.legs() {
            let send = |rank: usize| relay.message(leg, rank, &ballots[rank], counts[rank].take());
            let messages = Vec::from_iter((0..ballots.len()).map(send));
            counts[counter] = Some(relay.count(&messages)?);
        }
        let cast = Vec::from_iter(counts.into_iter().map(Count::ballot));
        assert!(cast.concat().len() < 1000);
        Verdict::of(&cast, relay.step, (relay.micro_batches, parts), 3.0, relay.blocks)
    }

    proptest! {
        #[test]
        fn traj_1_a_relay_keeps_the_verdict_and_hides_no_gap_or_overlap(
            runs in prop::collection::vec((0..9_u32, prop::collection::vec(0.0..9_f32, 1..9)), 1..20),
            (degree, parts, legs) in (2..9_u32, 1..4_u32, 2..12_usize),
        ) {
            let micro_batches = runs.iter().map(|(_, losses)| losses.len() as u32).sum();
            let (step, blocks) = (Step(7), degree * parts);
            let relay = Relay { step, micro_batches, blocks, ranks: blocks as usize, legs };
            let mut ballots = Vec::from_iter((0..blocks).map(|index| Ballot {
                norms: vec![(TreeNode { level: 0, index }, f64::from(index).sqrt())],
                ..relay.blank(index % parts)
            }));
            let mut at = 0_u32;
            for (seat, losses) in &runs {
                let (rank, end) = ((seat % degree * parts) as usize, at + losses.len() as u32);
                ballots[rank].consumed.extend((at..end).map(|index| (index, [index as u8; 32])));
                for own in &mut ballots[rank..rank + parts as usize] {
                    let scaled = losses.iter().map(|loss| loss / (own.part + 1) as f32);
                    own.losses.extend(partials(at, micro_batches, scaled, |a, b| a + b));
                    (own.tokens, own.max_loss) = (own.tokens + 5, losses[0]);
                }
                at = end;
            }
            let whole = Vec::from_iter(ballots.iter().map(codec::encode));
            let direct = Verdict::of(&whole, step, (micro_batches, parts), 3.0, blocks)?;
            prop_assert_eq!(relayed(relay, &ballots, parts)?, direct);
            let digests = Vec::from_iter((0..at).flat_map(|index| [index as u8; 32]));
            prop_assert_eq!(direct.consumed, <[u8; 32]>::from(Sha256::digest(digests)));

            let faults: [fn(&mut Ballot); 7] = [
                |ballot| ballot.step = Step(8),
                |ballot| ballot.norms.clear(),
                |ballot| _ = ballot.losses.pop(),
                |ballot| _ = ballot.consumed.pop(),
                |ballot| ballot.losses.push(ballot.losses[0]),
                |ballot| ballot.consumed.push(ballot.consumed[0]),
                |ballot| ballot.consumed.push((u32::MAX, [0; 32])),
            ];
            for fault in faults {
                let mut ballots = ballots.clone();
                fault(&mut ballots[(runs[0].0 % degree * parts) as usize]);
                prop_assert!(relayed(relay, &ballots, parts).is_err());
            }
        }
    }
}
