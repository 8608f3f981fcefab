//! The encoding of everything that is stored with bincode is pinned to the store's version.

use std::{fs, net::SocketAddr, path::Path};

use job::{
    admission::TokenChange,
    failure::FailureKind,
    hosts::{Cause, HostChange},
    plan::{Purpose, Restore, Stop},
    reforming::Pulse,
    state::{Phase, PlanCause, Standing},
    stored::{Annotated, Entry, SnapshotHead, Stored},
};
use job_types::codec;
use layouts::Sharding;
use serde_reflection::{Format, Tracer, TracerConfig};

use crate::control_group::{
    Founding, Store, StoreError,
    replica::Client,
    store::{FORMAT, FOUNDING, IDENTITY, Identity, META},
};

/// One line for each stored type, with its fields and variants in order.
fn schema() -> String {
    // Valid as a node name, a file digest and a UUID.
    const TEXT: &str = "00000000000000000000000000000000";
    let config = TracerConfig::default()
        .default_u32_value(1)
        .default_string_value(TEXT.into())
        .default_borrowed_str_value(TEXT)
        .default_borrowed_bytes_value(&[0; 16]);
    let mut tracer = Tracer::new(config);
    macro_rules! trace {
        ($($type:ty),+) => { $(tracer.trace_simple_type::<$type>().expect(stringify!($type));)+ };
    }
    // An enum comes before the types that contain it.
    trace!(SocketAddr, Sharding, Stop, Purpose, Restore, TokenChange, Standing, Phase);
    trace!(Cause, HostChange, PlanCause);
    trace!(
        FailureKind,
        Stored,
        Annotated,
        Entry,
        SnapshotHead,
        Founding,
        Identity,
        Client,
        Pulse,
        dcp::FileDigest
    );
    // Private enums: each pass over their owner reaches one more variant.
    while tracer.check_incomplete_enum("Doing").is_some() {
        trace!(SnapshotHead);
    }
    while tracer.check_incomplete_enum("Packed").is_some() {
        trace!(Entry);
    }
    let (entry, _) = tracer.trace_simple_type::<Entry>().expect("Entry");
    assert_eq!(entry, Format::Seq(Box::new(Format::TypeName("Packed".into()))));
    let types = tracer.registry().expect("every stored enum is listed above");
    let line = |(name, format)| {
        let format = serde_json::to_string(&format).expect("plain data");
        format!("{name} {}\n", format.replace('"', ""))
    };
    types.into_iter().map(line).collect()
}

#[test]
fn stored_types_change_only_with_the_format_version() {
    let name = format!("src/control_group/tests/format-{FORMAT}.txt");
    let pinned = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(&name));
    let schema = schema();
    let pinned = pinned.unwrap_or_default();
    for old in pinned.lines() {
        // An enum may gain variants at its end.
        let grown =
            old.strip_suffix("}}").filter(|_| old.contains("{ENUM:")).map(|old| format!("{old},"));
        let reads_old =
            |new: &str| new == old || grown.as_ref().is_some_and(|grown| new.starts_with(grown));
        assert!(schema.lines().any(reads_old), "this changed, see `store::FORMAT`:\n{old}");
    }
    assert!(pinned == schema, "types or variants were added: write this to {name}:\n{schema}");
    let bytes = codec::encode(&(0x0102_u32, Some("a")));
    assert_eq!(bytes, [2, 1, 0, 0, 1, 1, 0, 0, 0, 0, 0, 0, 0, b'a'], "bincode's configuration");
}

#[test]
fn a_store_of_a_newer_format_is_refused_and_not_called_damaged() {
    let dir = tempfile::tempdir().expect("a directory");
    {
        let db = redb::Database::create(dir.path().join("raft.redb")).expect("a database");
        let tx = db.begin_write().expect("a transaction");
        let mut meta = tx.open_table(META).expect("a table");
        meta.insert(IDENTITY, &*codec::encode(&(FORMAT + 1, "other fields"))).expect("a write");
        meta.insert(FOUNDING, &b"another encoding"[..]).expect("a write");
        drop(meta);
        tx.commit().expect("a commit");
    }
    let error = Store::open(dir.path()).expect_err("a newer format");
    assert!(matches!(error, StoreError::Format { found, .. } if found == FORMAT + 1), "{error}");
}
