//! The bytes on a worker's pipe: a released message as its release encoded it, and a newer one in
//! a second envelope.

use serde::{Serialize, de::DeserializeOwned};

use super::{
    ext::{Envelope, FromWorkerExt, ToWorkerExt},
    message::{FromWorker, ToWorker},
};
use crate::{
    codec::{self, DecodeError},
    unstable::{self as live, Frame},
};

type Wire<B, X, L> = Envelope<B, Envelope<X, L>>;

fn encode<B, X, L>(message: L) -> Vec<u8>
where
    B: Serialize,
    X: Serialize,
    L: Serialize + TryInto<Envelope<B, X>, Error = L>,
{
    codec::encode::<Wire<B, X, L>>(&match message.try_into() {
        Ok(Envelope::Base(base)) => Envelope::Base(base),
        Ok(Envelope::Ext(ext)) => Envelope::Ext(Envelope::Base(ext)),
        Err(newer) => Envelope::Ext(Envelope::Ext(newer)),
    })
}

fn decode<B: Into<L>, X: Into<L>, L>(bytes: &[u8]) -> Result<L, DecodeError>
where
    Wire<B, X, L>: DeserializeOwned,
{
    Ok(match codec::decode::<Wire<B, X, L>>(bytes)? {
        Envelope::Base(base) => base.into(),
        Envelope::Ext(Envelope::Base(ext)) => ext.into(),
        Envelope::Ext(Envelope::Ext(newer)) => newer,
    })
}

impl Frame for live::ToWorker {
    fn encode(self) -> Vec<u8> {
        encode::<ToWorker, ToWorkerExt, _>(self)
    }

    fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        decode::<ToWorker, ToWorkerExt, _>(bytes)
    }
}

impl Frame for live::FromWorker {
    fn encode(self) -> Vec<u8> {
        encode::<FromWorker, FromWorkerExt, _>(self)
    }

    fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        decode::<FromWorker, FromWorkerExt, _>(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ext::AnyFromWorker, failure::FailureKind, unstable::FromWorker as Live};

    #[test]
    fn released_messages_keep_their_bytes_and_older_programs_reject_newer_ones() {
        let failed = Live::Failed(FailureKind::Script, "a".into());
        let newer = Live::TaskProgress { task: "b".into(), done: 1, total: 2 };
        for (message, released) in [
            (Live::Beat, Some(AnyFromWorker::from(FromWorker::Beat))),
            (failed, Some(FromWorkerExt::Failed(FailureKind::Script, "a".into()).into())),
            (newer, None),
        ] {
            let bytes = message.clone().encode();
            assert_eq!(codec::decode(&bytes).ok(), released);
            assert_eq!(Live::decode(&bytes).unwrap(), message);
        }
        let why = "the script failed: twice";
        let fatal = Live::decode(&codec::encode(&FromWorker::Fatal(why.into()))).unwrap();
        assert_eq!(fatal, Live::Failed(FailureKind::Script, why.into()));
    }

    /// A custom worker of 0.2.0 writes the variant's number, and then the fields in this order.
    #[test]
    fn the_profile_and_link_rate_of_an_older_worker_are_read() {
        let frame = |number: u32, fields: Vec<u8>| {
            [codec::encode(&(u32::MAX, u32::MAX, number)), fields].concat()
        };
        assert_eq!(Live::LinkRate(7).encode(), frame(33, codec::encode(&7_u64)));
        let run = crate::measurements::tests::llama().run.into_released();
        let model =
            (&run, None::<u8>, None::<u8>, true, false, false, 3_u32, 1_u32, true, Some(2.0));
        let bytes = frame(32, codec::encode(&(model, Some(9_u64), 8_u64, "m", Some("z"))));
        let Ok(Live::FirstProfile(profile)) = Live::decode(&bytes) else { panic!("{bytes:?}") };
        let profile = profile.upgrade(crate::NodeId::new("n").unwrap());
        assert!(
            profile.model.auto && profile.model.run == run.into() && profile.model.max_round == 3
        );
        assert_eq!((profile.node.gpu_bytes, profile.node.zone), (Some(9), Some("z".into())));
    }
}
