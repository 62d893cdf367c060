//! A file of the spool: whatever it contains, a node starts, passes on what it has recovered, and removes the file.

use std::{sync::Arc, time::Duration};

use crc32c::crc32c;
use futures_util::future::BoxFuture;
use tenure_connector::world::World;
use tenure_document::{
    moment::{Moment, Rng},
    token::Holder,
};
use tenure_pipeline::{
    backlog::{BacklogSettings, Backlogs},
    spool::{SegmentId, memory::InMemorySpool},
};
use tokio::time::{Instant, sleep};

struct PausedClock(Instant);

impl World for PausedClock {
    fn now(&self) -> Moment {
        Moment(self.0.elapsed().as_millis() as u64)
    }

    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
        Box::pin(sleep(span))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        drop(tokio::spawn(task));
    }
}

pub(crate) fn spool(data: &[u8]) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("a runtime").block_on(async {
        recover(data.to_vec()).await;
        recover(with_valid_checksums(data.to_vec())).await;
    });
}

/// Repairs the checksums of consecutive records, so that the fuzzer reaches the code behind them.
fn with_valid_checksums(mut data: Vec<u8>) -> Vec<u8> {
    let mut rest = &mut data[..];
    while let Some((header, after)) = rest.split_first_chunk_mut::<16>() {
        let length = u32::from_le_bytes(header.as_chunks().0[1]) as usize;
        let Some((payload, after)) = after.split_at_mut_checked(length) else { break };
        header[8..12].copy_from_slice(&crc32c(payload).to_le_bytes());
        let checksum = crc32c(&header[..12]);
        header[12..].copy_from_slice(&checksum.to_le_bytes());
        rest = after;
    }
    data
}

async fn recover(file: Vec<u8>) {
    let (world, disk, max_parcels) =
        (Arc::new(PausedClock(Instant::now())), Arc::new(InMemorySpool::default()), file.len());
    disk.0.lock().insert(SegmentId(1 << 32), file.clone());
    let settings = BacklogSettings { disk: Some(disk.clone()), spool_limit: 1 << 20, ..BacklogSettings::default() };
    let (node, spooler) = Backlogs::new(settings, world.clone(), &Rng::from_seed(1));
    let (holder, holders_spooler) = Backlogs::new(BacklogSettings::default(), world, &Rng::from_seed(2));
    let checks = async {
        sleep(Duration::from_secs(1)).await;
        if node.status().spool_error.is_some() {
            return assert!(disk.0.lock().values().eq([&file]), "a file of another format version is left alone");
        }
        let _may_be_refused = holder.accept(&file).await;
        for flow in node.leftovers() {
            for _ in 0..max_parcels {
                let Some(parcel) = node.pack(&flow, Holder(1)).await else { break };
                let _may_be_refused = holder.accept(&parcel.bytes).await;
                node.delivered(&parcel);
            }
        }
        sleep(Duration::from_secs(2)).await;
        assert!(node.leftovers().is_empty() && disk.0.lock().is_empty());
    };
    tokio::select! {
        () = checks => (),
        _ = futures_util::future::join(spooler, holders_spooler) => unreachable!("a spooler never ends"),
    }
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    vec![include_bytes!("../../testing/connector-tests/tests/quick/flows/backlogs/version-1.spool").to_vec()]
}
