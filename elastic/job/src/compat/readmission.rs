//! Encodes `AgentMessage::Readmit` as a `Drain` of an impossible incarnation, because the wire
//! format and the frozen public enum have no variant for it.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{Incarnation, NodeId, unstable::AgentMessage};

pub(super) const READMISSION: Incarnation = Incarnation(u64::MAX);

pub(super) fn from_drain(node: NodeId, incarnation: Incarnation) -> AgentMessage {
    match incarnation {
        READMISSION => AgentMessage::Readmit(node),
        _ => AgentMessage::Drain(node, incarnation),
    }
}

// `Self::serialize` and `Self::deserialize` are the derived, inherent functions.
impl Serialize for AgentMessage {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Readmit(node) => {
                Self::serialize(&Self::Drain(node.clone(), READMISSION), serializer)
            }
            _ => Self::serialize(self, serializer),
        }
    }
}

impl<'de> Deserialize<'de> for AgentMessage {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(match Self::deserialize(deserializer)? {
            Self::Drain(node, incarnation) => from_drain(node, incarnation),
            message => message,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{codec, message::AgentMessage as Released};

    #[test]
    fn a_readmission_travels_as_a_drain_and_arrives_as_itself() {
        let node = NodeId::new("n1").unwrap();
        for (message, incarnation) in [
            (AgentMessage::Readmit(node.clone()), Incarnation(u64::MAX)),
            (AgentMessage::Drain(node.clone(), Incarnation(3)), Incarnation(3)),
        ] {
            let bytes = codec::encode(&message);
            assert_eq!(bytes, codec::encode(&(1_u32, &node, incarnation)));
            assert_eq!(codec::decode::<AgentMessage>(&bytes).unwrap(), message);
            let released = Released::Drain(node.clone(), incarnation);
            assert_eq!(Released::try_from(message.clone()), Ok(released.clone()));
            assert_eq!(AgentMessage::from(released), message);
        }
    }
}
