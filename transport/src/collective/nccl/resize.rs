//! How a generation's communicator comes about: out of that of the generation
//! before, where ranks only went or only came and NCCL can do it, or anew.
//!
//! After a failure there is none to make it of: all were aborted, since nothing of
//! an old generation may run any more (GN-2).

use job_types::{Era, Generation, Token};

/// What a rank says of itself: bytes.
pub(super) const SAID: usize = 32;

/// What a rank still has from the generation before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Seat {
    pub(super) token: Token,
    pub(super) rank: usize,
    pub(super) size: usize,
}

/// How a communicator is made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Way {
    /// Of nothing.
    New,
    /// Of that of a generation, without some of its ranks.
    Shrink(Token, Vec<i32>),
    /// Of that of a generation, whose ranks keep their numbers, and new ones behind them.
    Grow(Token),
}

impl Way {
    /// Whether a rank that had this seat makes it out of what it has.
    pub(super) fn begins_at(&self, seat: Seat) -> bool {
        matches!(self, Self::Shrink(of, _) | Self::Grow(of) if *of == seat.token)
    }
}

/// What NCCL can do at this rank, and what it has.
pub(super) fn say(shrinks: bool, grows: bool, seat: Option<Seat>) -> [u8; SAID] {
    let mut said = [0; SAID];
    said[0] = u8::from(shrinks) | u8::from(grows) << 1 | u8::from(seat.is_some()) << 2;
    if let Some(Seat { token, rank, size }) = seat {
        said[4..8].copy_from_slice(&token.era.0.to_le_bytes());
        said[8..16].copy_from_slice(&token.generation.0.to_le_bytes());
        said[16..24].copy_from_slice(&(rank as u64).to_le_bytes());
        said[24..].copy_from_slice(&(size as u64).to_le_bytes());
    }
    said
}

/// The same at every rank, from what all said.
pub(super) fn decide(token: Token, said: &[Vec<u8>]) -> Way {
    let can = said.iter().filter_map(|said| said.first()).fold(3, |all, one| all & one);
    let seats: Vec<_> = said.iter().map(|said| seat(token, said)).collect();
    let newest = seats.iter().flatten().max_by_key(|seat| seat.token.generation).copied();
    let Some(Seat { token: before, size, .. }) = newest else { return Way::New };
    // Whoever was not there stood by, or is new.
    let in_it = |seat: &Option<Seat>| seat.filter(|seat| (seat.token, seat.size) == (before, size));
    let ranks: Vec<_> = seats.iter().map_while(|seat| Some(in_it(seat)?.rank)).collect();
    let stayed = seats.iter().filter_map(in_it).count();
    if ranks.len() < stayed || ranks.windows(2).any(|pair| pair[0] >= pair[1]) {
        return Way::New;
    }
    if stayed == seats.len() && stayed < size && can & 1 != 0 {
        let gone = (0..size).filter(|rank| !ranks.contains(rank));
        return Way::Shrink(before, gone.map(|rank| rank as i32).collect());
    }
    if stayed == size && size < seats.len() && can & 2 != 0 {
        return Way::Grow(before);
    }
    Way::New
}

fn seat(token: Token, said: &[u8]) -> Option<Seat> {
    let word = |at: usize| Some(u64::from_le_bytes(*said.get(at..)?.first_chunk()?));
    if said.first()? & 4 == 0 {
        return None;
    }
    let era = Era((word(0)? >> 32) as u32);
    let token = Token { era, generation: Generation(word(8)?), ..token };
    Some(Seat { token, rank: word(16)? as usize, size: word(24)? as usize })
}

#[cfg(test)]
mod tests {
    use job_types::JobId;

    use super::*;

    fn token(generation: u64) -> Token {
        let job = JobId(Default::default());
        Token { job, era: Era(2), generation: Generation(generation) }
    }

    /// Each rank's number in generation 4, of so many ranks.
    #[track_caller]
    fn check(size: usize, before: &[Option<usize>], expected: Way) {
        let seat = |rank: &Option<usize>| rank.map(|rank| Seat { token: token(4), rank, size });
        let said: Vec<_> = before.iter().map(|rank| say(true, true, seat(rank)).to_vec()).collect();
        assert_eq!(decide(token(5), &said), expected, "{before:?} of {size}");
    }

    #[test]
    fn only_leavers_shrink_and_only_joiners_grow() {
        check(4, &[Some(0), Some(2), Some(3)], Way::Shrink(token(4), vec![1]));
        check(4, &[Some(3)], Way::Shrink(token(4), vec![0, 1, 2]));
        check(2, &[Some(0), Some(1), None, None], Way::Grow(token(4)));
        check(3, &[None, None], Way::New);
        check(3, &[Some(0), Some(1), Some(2)], Way::New);
        check(3, &[Some(1), Some(0)], Way::New);
        check(3, &[Some(0), Some(2), None], Way::New);
        check(2, &[None, Some(0), Some(1)], Way::New);
    }

    #[test]
    fn only_the_newest_generation_counts() {
        let seat = |generation| Some(Seat { token: token(generation), rank: 0, size: 3 });
        let other = Some(Seat { token: token(4), rank: 1, size: 3 });
        let said = |one, two| decide(token(5), &[say(true, true, one).to_vec(), two]);
        // One of them stood by meanwhile.
        assert_eq!(said(seat(3), say(true, true, other).to_vec()), Way::New);
        let alone = Some(Seat { token: token(4), rank: 0, size: 1 });
        assert_eq!(said(alone, say(true, true, seat(3)).to_vec()), Way::Grow(token(4)));
        assert_eq!(said(seat(4), say(true, true, other).to_vec()), Way::Shrink(token(4), vec![2]));
        // One rank's NCCL is older.
        assert_eq!(said(seat(4), say(false, false, other).to_vec()), Way::New);
        assert_eq!(said(None, vec![255; 3]), Way::New);
    }
}
