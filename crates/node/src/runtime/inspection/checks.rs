//! Runs fitness checks in the background, so that one which gets no response delays neither the others nor its own report.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use tenure_connector::world::World;
use tenure_control::fitness::{CheckKind, CheckResult, Checked, Needs, Subject, no_response};
use tenure_document::{
    flow::{Document, reason::Code},
    moment::Moment,
};
use tenure_pipeline::connectors::Connectors;
use tokio::sync::watch;

const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// A check is slow once it has taken this long, plus twice as long as it took when it last passed.
const SLOW_CHECK_THRESHOLD: Duration = Duration::from_secs(1);

pub(super) struct RunningChecks {
    world: Arc<dyn World>,
    connectors: Connectors,
    latest: BTreeMap<Needs, Check>,
}

struct Check {
    started: Moment,
    /// The result and the check's duration, once it has ended.
    result: watch::Receiver<Option<(CheckResult, Duration)>>,
    is_reported: bool,
    /// The duration of the last check that has passed.
    usual: Duration,
}

impl RunningChecks {
    pub(super) fn new(world: Arc<dyn World>, connectors: Connectors) -> RunningChecks {
        RunningChecks { world, connectors, latest: BTreeMap::new() }
    }

    /// Starts the checks that are not running yet, waits briefly for them, and returns what is known. A subject has no
    /// document if its flow should not run.
    pub(super) async fn run(&mut self, subjects: Vec<(Subject, Option<&Document>)>) -> Vec<Checked> {
        let (mut before, mut new) = (std::mem::take(&mut self.latest), Vec::new());
        for (subject, document) in subjects {
            let check = match before.remove(&subject.needs) {
                Some(check) if !check.is_reported => check,
                previous => {
                    let check = self.start(&subject, document, previous.map_or(Duration::ZERO, |it| it.usual));
                    new.push(check.result.clone());
                    check
                }
            };
            self.latest.insert(subject.needs, check);
        }
        let ended = new.iter_mut().map(async |result| drop(result.wait_for(Option::is_some).await));
        self.world.timeout(SLOW_CHECK_THRESHOLD, join_all(ended)).await;
        let now = self.world.now();
        self.latest.iter_mut().filter_map(|(needs, check)| check.report(now, *needs)).collect()
    }

    fn start(&self, Subject { kind, needs, .. }: &Subject, document: Option<&Document>, usual: Duration) -> Check {
        let (sender, result) = watch::channel(None);
        let (world, started, kind) = (Arc::clone(&self.world), self.world.now(), *kind);
        let document = document.filter(|document| kind.needs(document) == Some(*needs));
        let Some(spec) = document.and_then(|document| document.clone().check().ok()).map(Arc::new) else {
            sender.send_replace(Some((CheckResult::Obsolete, Duration::ZERO)));
            return Check { started, result, is_reported: false, usual };
        };
        let check = match kind {
            CheckKind::Resources => self.connectors.check(spec),
            CheckKind::Upstream => self.connectors.probe(&spec),
        };
        self.world.spawn(Box::pin(async move {
            let result = match world.timeout(CHECK_TIMEOUT, check).await {
                Some(Ok(())) => CheckResult::Passed,
                // Without the flow's secrets, the node knows nothing about the route.
                Some(Err(error)) if kind == CheckKind::Upstream && error.code != Code::SourceUnreachable => {
                    CheckResult::Obsolete
                }
                Some(Err(error)) => CheckResult::Failed(error),
                None => CheckResult::Failed(no_response(kind)),
            };
            sender.send_replace(Some((result, world.now().since(started))));
        }));
        Check { started, result, is_reported: false, usual }
    }
}

impl Check {
    fn report(&mut self, now: Moment, needs: Needs) -> Option<Checked> {
        let result = match self.result.borrow().clone() {
            Some((result, took)) => {
                self.is_reported = true;
                self.usual = if result == CheckResult::Passed { took } else { self.usual };
                result
            }
            None if now.since(self.started) >= SLOW_CHECK_THRESHOLD + 2 * self.usual => CheckResult::Slow,
            None => return None,
        };
        Some(Checked { needs, started: self.started, result })
    }
}
