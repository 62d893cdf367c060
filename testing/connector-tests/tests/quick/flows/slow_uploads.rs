//! Tests when a flow that writes files, and has used up its share of memory, reports that its sink is slow.

use std::time::Duration;

use tenure_connector::world::World;
use tenure_document::flow::OnLeaseLoss::RideThrough;
use tenure_flow_rules::file_pace::SHORT_FILE_PERIOD;
use tenure_pipeline::pipeline::memory::MemoryBudget;

use super::{
    model::{Log, ModelSink},
    stage::{Stage, positioned},
};
use crate::support::grant;

const UPLOAD_TIME: Duration = Duration::from_secs(1);

struct FileFlow {
    stage: Stage,
    sent: u64,
}

impl FileFlow {
    fn start() -> FileFlow {
        let sink = ModelSink::new(Log::default());
        sink.set_file_period(Duration::from_secs(3600));
        sink.hold(true);
        let (spec, memory) = (positioned("increasing"), MemoryBudget::of(4000));
        let stage = Stage::on_node(spec, grant(RideThrough, 1), Log::default(), sink, memory);
        let mut flow = FileFlow { stage, sent: 0 };
        flow.advance(Duration::from_secs(60));
        flow
    }

    fn advance(&mut self, time: Duration) {
        self.stage.clock.step(time.as_millis() as u64);
        assert_eq!(self.stage.run(), None);
    }

    /// Sends records until the flow stops reading because it waits for an upload.
    fn fill(&mut self) {
        while self.stage.script.unread() == 0 {
            self.sent += 1;
            self.stage.script.sends(&format!("{{\"seq\":{}}}\n", self.sent));
            self.advance(Duration::ZERO);
        }
    }

    fn finish_upload(&mut self) {
        self.advance(UPLOAD_TIME);
        assert!(self.stage.sink.reply());
        self.advance(Duration::ZERO);
    }

    fn slow_for(&self) -> Option<Duration> {
        self.stage.gauge.slow.elapsed(self.stage.clock.now())
    }
}

#[test]
fn the_sink_is_reported_as_slow_while_uploads_run_back_to_back() {
    let mut flow = FileFlow::start();
    for _ in 0..20 {
        flow.fill();
        flow.finish_upload();
    }
    assert_eq!(flow.slow_for(), Some(UPLOAD_TIME * 20));
    flow.advance(SHORT_FILE_PERIOD);
    flow.finish_upload();
    assert_eq!((flow.slow_for(), flow.stage.sink.rows().len() as u64), (None, flow.sent));
}

#[test]
fn the_sink_is_not_reported_as_slow_if_the_flow_catches_up_after_each_upload() {
    let mut flow = FileFlow::start();
    for _ in 0..20 {
        flow.advance(UPLOAD_TIME);
        flow.fill();
        flow.finish_upload();
        assert_eq!(flow.slow_for(), None);
    }
}
