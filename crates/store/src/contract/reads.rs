//! Contract tests for reads.

use futures_util::future::join;

use super::{Bench, done, keys, put, read, yield_now};
use crate::Txn;

/// A read that starts after a commit was acknowledged sees that commit, through any handle.
pub async fn a_read_sees_every_acknowledged_commit(bench: &dyn Bench) {
    let (here, there) = (bench.store(), bench.other_handle());
    for n in 0..32u8 {
        let (writer, reader) = if n % 2 == 0 { (&here, &there) } else { (&there, &here) };
        let at = done(writer.commit(Txn::new().put("a", [n])).await);
        let seen = reader.read(keys(&["a"])).await.expect("reads should succeed while the store is available");
        assert!(
            seen.at >= at,
            "the read returned revision {}, although the later revision {at} was already acknowledged",
            seen.at
        );
        assert_eq!(seen.entries.first().map(|entry| entry.value.to_vec()), Some(vec![n]));
    }
}

/// A read of several prefixes is atomic: two keys that are always written together always have the same revision.
pub async fn a_read_of_several_prefixes_is_of_one_revision(bench: &dyn Bench) {
    let (writer, reader) = (bench.store(), bench.other_handle());
    done(writer.commit(Txn::new().put("left/x", [0]).put("right/x", [0])).await);
    let write = async {
        for n in 1..64u8 {
            done(writer.commit(Txn::new().put("left/x", [n]).put("right/x", [n])).await);
            yield_now().await;
        }
    };
    let read_all = async {
        for _ in 1..64 {
            let seen = reader
                .read(keys(&["right/", "left/"]))
                .await
                .expect("reads should succeed while the store is available");
            assert_eq!(seen.entries.len(), 2);
            let (left, right) = (&seen.entries[0], &seen.entries[1]);
            assert_eq!((&left.value, left.modified), (&right.value, right.modified));
            assert!(seen.at >= left.modified);
            yield_now().await;
        }
    };
    join(write, read_all).await;
}

/// Overlapping or repeated prefixes return each entry once, in byte order of the keys. A full key also works as a
/// prefix.
pub async fn a_read_gives_each_entry_once_in_key_order(bench: &dyn Bench) {
    for name in ["b", "a/2", "a/10", "a", "a0", "c/\u{e9}", "c/z"] {
        put(bench, name, name).await;
    }
    let read_keys = async |prefixes: &[&str]| -> Vec<String> {
        read(bench, prefixes).await.entries.iter().map(|entry| entry.key.to_string()).collect()
    };
    assert_eq!(read_keys(&[""]).await, ["a", "a/10", "a/2", "a0", "b", "c/z", "c/\u{e9}"]);
    assert_eq!(read_keys(&["c/", "a/", "a/1", "a/"]).await, ["a/10", "a/2", "c/z", "c/\u{e9}"]);
    assert_eq!(read_keys(&["a/2"]).await, ["a/2"]);
    assert_eq!(read_keys(&["b", "none"]).await, ["b"]);
    assert_eq!(read_keys(&[]).await, [""; 0]);
}
