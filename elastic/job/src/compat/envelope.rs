//! Adds variants to a frozen enum through a second enum, without changing the first one's bytes.

use std::{fmt, marker::PhantomData};

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{
        DeserializeSeed, EnumAccess, IntoDeserializer, VariantAccess, Visitor,
        value::EnumAccessDeserializer,
    },
};

/// The variant index that introduces an extension.
pub(super) const EXT: u32 = u32::MAX;

/// A variant of a frozen enum, or of the enum that extends it. For [`crate::codec`] only: it
/// needs a format that identifies variants by index.
#[derive(Clone, PartialEq, Debug)]
pub enum Envelope<B, X> {
    /// Encoded exactly as `B` alone, so programs of older releases read and write it.
    Base(B),
    /// Encoded as a variant that `B` does not have.
    Ext(X),
}

impl<B, X> From<B> for Envelope<B, X> {
    fn from(base: B) -> Self {
        Self::Base(base)
    }
}

impl<B: Serialize, X: Serialize> Serialize for Envelope<B, X> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Base(base) => base.serialize(serializer),
            Self::Ext(ext) => serializer.serialize_newtype_variant("Envelope", EXT, "Ext", ext),
        }
    }
}

impl<'de, B: Deserialize<'de>, X: Deserialize<'de>> Deserialize<'de> for Envelope<B, X> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_enum("Envelope", &[], ByIndex(PhantomData))
    }
}

struct ByIndex<B, X>(PhantomData<(B, X)>);

impl<'de, B: Deserialize<'de>, X: Deserialize<'de>> Visitor<'de> for ByIndex<B, X> {
    type Value = Envelope<B, X>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an enum")
    }

    fn visit_enum<A: EnumAccess<'de>>(self, data: A) -> Result<Self::Value, A::Error> {
        match data.variant::<u32>()? {
            (EXT, fields) => fields.newtype_variant().map(Envelope::Ext),
            (index, fields) => {
                let base = EnumAccessDeserializer::new(Peeked(index, fields));
                B::deserialize(base).map(Envelope::Base)
            }
        }
    }
}

/// A variant whose index has already been read.
struct Peeked<V>(u32, V);

impl<'de, V: VariantAccess<'de>> EnumAccess<'de> for Peeked<V> {
    type Error = V::Error;
    type Variant = V;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, V), V::Error> {
        let index = IntoDeserializer::<V::Error>::into_deserializer(self.0);
        Ok((seed.deserialize(index)?, self.1))
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        Generation,
        codec::{decode, encode},
        ext::{AnyFromWorker, AnyToWorker, FromWorkerExt},
        failure::FailureKind,
        message::FromWorker,
    };

    #[test]
    fn a_released_message_keeps_its_bytes() {
        let accuses = FromWorker::Accuses { generation: Generation(3), rank: 1, why: "a".into() };
        for message in [FromWorker::Beat, FromWorker::Fatal("b".into()), accuses] {
            let (bytes, any) = (encode(&message), AnyFromWorker::from(message));
            assert_eq!(encode(&any), bytes);
            assert_eq!(decode::<AnyFromWorker>(&bytes).unwrap(), any);
        }
    }

    #[test]
    fn an_extension_is_read_back_and_an_unknown_one_is_an_error() {
        let any = AnyFromWorker::from(FromWorkerExt::Failed(FailureKind::Script, "a".into()));
        let bytes = encode(&any);
        assert_eq!(bytes, [255, 255, 255, 255, 0, 0, 0, 0, 2, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 97]);
        assert_eq!(decode::<AnyFromWorker>(&bytes).unwrap(), any);
        assert!(decode::<FromWorker>(&bytes).is_err(), "an older program must not misread it");
        assert!(decode::<AnyToWorker>(&encode(&(u32::MAX, 9_999_u32))).is_err());
        assert!((0..bytes.len()).all(|cut| decode::<AnyFromWorker>(&bytes[..cut]).is_err()));
    }
}
