//! Limits the open requests of this server, and of each consumer. A consumer chooses how many transfers it has, so a
//! limit for each transfer would not keep it from locking out the others.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use tenure_api::problem::Problem;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of open requests on this server. Each can hold about 1 MiB of buffers while its consumer does not read.
const MAX_OPEN_REQUESTS: usize = 1024;
/// Maximum number of open requests of one consumer on this server.
const MAX_CONSUMER_REQUESTS: usize = 256;

/// The places for the open requests of this server.
pub(super) struct Places {
    all: Arc<Semaphore>,
    by_consumer: Mutex<HashMap<String, Weak<Semaphore>>>,
}

/// The places of one consumer, which all its transfers share.
pub(super) struct ConsumerPlaces([Arc<Semaphore>; 2]);

/// The place of one request.
pub(super) struct RequestPlace {
    _permits: [OwnedSemaphorePermit; 2],
}

impl Places {
    pub(super) fn new() -> Places {
        Places { all: Arc::new(Semaphore::new(MAX_OPEN_REQUESTS)), by_consumer: Mutex::default() }
    }

    pub(super) fn of(&self, consumer: &str) -> ConsumerPlaces {
        let mut known = self.by_consumer.lock();
        let own = known.get(consumer).and_then(Weak::upgrade).unwrap_or_else(|| {
            let own = Arc::new(Semaphore::new(MAX_CONSUMER_REQUESTS));
            known.retain(|_, places| places.strong_count() > 0);
            known.insert(consumer.to_owned(), Arc::downgrade(&own));
            own
        });
        ConsumerPlaces([own, Arc::clone(&self.all)])
    }
}

impl ConsumerPlaces {
    pub(super) fn take(&self) -> Result<RequestPlace, Problem> {
        match self.0.each_ref().map(|places| Arc::clone(places).try_acquire_owned()) {
            [Ok(own), Ok(shared)] => Ok(RequestPlace { _permits: [own, shared] }),
            [Err(_), _] => {
                Err(Problem::retry_later("busy", "you have too many open requests on this server; retry later"))
            }
            [_, Err(_)] => Err(Problem::retry_later("busy", "too many requests are open on this server; retry later")),
        }
    }
}
