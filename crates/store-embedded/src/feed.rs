//! The server side of a remote watch. Each watch has its own connection.

use std::{io, time::Duration};

use tenure_store::{Change, Store, Watch};
use tokio::io::AsyncWriteExt;

use crate::{
    frame::{self, FRAME_MAX},
    handshake::PATIENCE,
    transport::Stream,
    wire::{WatchAnswer, WatchAsk},
};

/// A watch is closed if a write to its reader blocks for this long.
const READER: Duration = Duration::from_secs(10);
/// Target size of the changes in one message, in bytes.
const PORTION: usize = 1024 * 1024;
/// Interval between heartbeats on an idle watch.
pub(crate) const SIGN_OF_LIFE: Duration = Duration::from_millis(500);

/// Opens the requested watch, and streams its changes until either side closes it.
pub(crate) async fn serve(store: &dyn Store, mut stream: Box<dyn Stream>) -> io::Result<()> {
    let WatchAsk { prefixes, from } = tokio::time::timeout(PATIENCE, frame::receive(&mut stream, FRAME_MAX)).await??;
    let (answer, watch): (WatchAnswer, _) = match store.watch(prefixes, from).await {
        Ok(watch) => (Ok(()), Some(watch)),
        Err(unavailable) => (Err(unavailable.why), None),
    };
    frame::send(&mut stream, &answer).await?;
    match watch {
        Some(watch) => tell(watch, stream).await,
        None => Ok(()),
    }
}

async fn tell(mut watch: Box<dyn Watch>, mut stream: Box<dyn Stream>) -> io::Result<()> {
    let mut listing = false;
    loop {
        let messages = match tokio::time::timeout(SIGN_OF_LIFE, watch.next()).await {
            Ok(Some(changes)) => portions(changes, &mut listing),
            Ok(None) => return Ok(()),
            Err(_) => Vec::new(),
        };
        if messages.is_empty() {
            write(&mut stream, frame::wrap(&[])?).await?;
        }
        for message in messages {
            write(&mut stream, frame::encode(&message)?).await?;
        }
    }
}

async fn write(stream: &mut Box<dyn Stream>, message: Vec<u8>) -> io::Result<()> {
    let written = async {
        stream.write_all(&message).await?;
        stream.flush().await
    };
    tokio::time::timeout(READER, written).await?
}

/// Splits a batch into messages of bounded size. A full listing may be split anywhere; other changes are split only at
/// the end of a revision.
fn portions(changes: Vec<Change>, listing: &mut bool) -> Vec<Vec<Change>> {
    let (mut portions, mut portion, mut bytes) = (Vec::new(), Vec::new(), 0);
    for change in changes {
        match change {
            Change::Begin => *listing = true,
            Change::Ready(_) => *listing = false,
            Change::Has(_) | Change::Put(_) | Change::Gone(..) | Change::At(_) => {}
        }
        let whole = *listing || matches!(change, Change::Ready(_) | Change::At(_));
        bytes += change.size();
        portion.push(change);
        if whole && bytes >= PORTION {
            portions.push(std::mem::take(&mut portion));
            bytes = 0;
        }
    }
    if !portion.is_empty() {
        portions.push(portion);
    }
    portions
}

#[cfg(test)]
mod tests {
    use tenure_store::{Entry, Revision};

    use super::*;

    fn entry(at: u64) -> Entry {
        let (created, modified) = (Revision(at), Revision(at));
        Entry { key: "k".into(), value: vec![0; PORTION / 2].into(), created, modified, lease: None }
    }

    #[test]
    fn a_long_list_is_parted_anywhere() {
        let mut list = vec![Change::Begin];
        list.extend((0..8).map(|at| Change::Has(entry(at))));
        list.push(Change::Ready(Revision(8)));
        let (mut listing, all) = (false, list.clone());
        let portions = portions(list, &mut listing);
        assert!(portions.len() > 3);
        assert_eq!((portions.concat(), listing), (all, false));
    }

    #[test]
    fn a_revision_is_never_parted() {
        let batch: Vec<Change> = (1..4)
            .flat_map(|at| {
                [Change::Put(entry(at)), Change::Put(entry(at)), Change::Put(entry(at)), Change::At(Revision(at))]
            })
            .collect();
        let portions = portions(batch, &mut false);
        assert_eq!(portions.len(), 3);
        assert!(portions.iter().all(|portion| matches!(portion.last(), Some(Change::At(_)))));
    }
}
