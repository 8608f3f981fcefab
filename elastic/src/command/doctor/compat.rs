//! Parses the reason of a `collective_broke` event. Its format, on the wire and in `events.jsonl`,
//! must match earlier releases, so it has the transport's error only as text.

/// The ranks that the `reason` of such a record names as lost or late.
pub(super) fn blamed_ranks(reason: &str) -> impl Iterator<Item = usize> {
    let lost = reason.split_once(" is lost").and_then(|(start, _)| start.rsplit(' ').next());
    let awaited = reason.split_once("ranks [").and_then(|(_, end)| end.split(']').next());
    lost.or(awaited).unwrap_or_default().split(", ").filter_map(|rank| rank.parse().ok())
}

#[cfg(test)]
mod tests {
    use transport::collective::Error;

    use super::*;

    #[test]
    fn the_transports_errors_name_their_ranks() {
        for (error, ranks) in [
            (Error::PeerLost { rank: 12, why: "reset".into() }, &[12][..]),
            (Error::Deadline { op: "barrier", waiting_for: vec![0, 3] }, &[0, 3]),
            (Error::Deadline { op: "barrier", waiting_for: Vec::new() }, &[]),
            (Error::Aborted { reason: "a new generation".into() }, &[]),
        ] {
            assert_eq!(Vec::from_iter(blamed_ranks(&error.to_string())), ranks, "{error}");
        }
    }
}
