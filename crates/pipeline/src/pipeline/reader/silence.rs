//! Lets the node find out whether a reader's feed is quiet. That needs decoding, so it happens only on request.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tenure_document::moment::Moment;
use tenure_flow_rules::continuity::QUIET_FEED_PERIOD;

/// The reader stops looking for records if the node has not asked for this long.
const WATCH_TIMEOUT: Duration = Duration::from_secs(2);

/// The state that a reader shares with its slot. Clones share the same state.
#[derive(Clone, Default)]
pub(super) struct SilenceWatch(Arc<Mutex<Option<Silence>>>);

#[derive(Clone, Copy)]
struct Silence {
    /// When the latest record arrived, or else when the node began to ask.
    since: Moment,
    asked_at: Moment,
}

impl Silence {
    fn is_watched(self, now: Moment) -> bool {
        now.since(self.asked_at) < WATCH_TIMEOUT
    }
}

impl SilenceWatch {
    /// True if the node has been asking for [`QUIET_FEED_PERIOD`], and no record has arrived in that time.
    pub(super) fn is_quiet(&self, now: Moment) -> bool {
        let mut state = self.0.lock();
        let since = state.filter(|silence| silence.is_watched(now)).map_or(now, |silence| silence.since);
        *state = Some(Silence { since, asked_at: now });
        now.since(since) >= QUIET_FEED_PERIOD
    }

    /// True while the reader must report its records.
    pub(super) fn is_active(&self, now: Moment) -> bool {
        self.0.lock().is_some_and(|silence| silence.is_watched(now))
    }

    pub(super) fn note_record(&self, now: Moment) {
        self.0.lock().iter_mut().for_each(|silence| silence.since = now);
    }
}
