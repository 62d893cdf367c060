//! What is notable about a flow that runs: whether rows are stored, and if not, who is waited for.

use std::time::Duration;

use super::{Reason, reason::Code, symptom::Symptom};

/// A flow whose sink, or whose feed, has brought nothing forward for so long says why.
pub const TOLD_AFTER: Duration = Duration::from_secs(10);

/// What the holder sees of a flow whose source is open. Spans are counted up to now.
#[derive(Clone, Debug, Default)]
pub struct Vitals {
    /// How long nothing has come.
    pub silent: Duration,
    /// When that is too long, if somebody said so.
    pub freshness: Option<Duration>,
    /// After how much silence the connection is made anew, if ever.
    pub reconnects_after: Option<Duration>,
    /// How long the batch under way has been with the sink.
    pub writing: Option<Duration>,
    /// How long the feed has waited for a slow sink.
    pub slow: Option<Duration>,
    /// How long, up to the last thing that came, no record was above the highest position.
    pub repeating: Option<Duration>,
    /// Those records are below a position that their own connection had passed.
    pub went_back: bool,
    /// Records were stored whose position was not above every earlier one.
    pub is_out_of_order: bool,
    /// How long what comes has been the beginning of one record.
    pub unended: Option<Duration>,
    /// What has been wrong with the messages since the last good record, and for how long.
    pub symptom: Option<(Symptom, Duration)>,
    /// The source is an API that is polled.
    pub is_polled: bool,
    /// What is known to keep its rows out of the sink.
    pub blocked: Option<Reason>,
    /// What the sink says of itself.
    pub remark: Option<Reason>,
    /// A column that was empty in every record so far.
    pub empty_column: Option<String>,
}

impl Vitals {
    /// Why nothing is stored, or is stored slowly. The sink comes first: a feed is not read while it waits.
    pub fn trouble(&self) -> Option<Reason> {
        if self.blocked.is_some() {
            return self.blocked.clone();
        }
        let long = |span: Option<Duration>| span.filter(|span| *span >= TOLD_AFTER).map(|span| span.as_secs());
        let because = || self.remark.as_ref().map_or(String::new(), |remark| format!(": {}", remark.detail));
        if let Some(seconds) = long(self.writing) {
            let detail = format!("the sink has worked on one batch for {seconds} s{}", because());
            // A receiver of POSTs is tried again within one write.
            let failure = self.remark.clone().filter(|remark| {
                matches!(remark.code, Code::SinkUnreachable | Code::SinkRefuses | Code::SecretMissing)
            });
            return failure.or(Some(Reason::new(Code::SinkSlow, detail)));
        }
        if let Some(seconds) = long(self.slow) {
            let detail = format!("the sink has been slower than the feed for {seconds} s; the feed waits{}", because());
            return Some(Reason::new(Code::SinkSlow, detail));
        }
        if let Some(seconds) = long(self.repeating).filter(|_| self.went_back) {
            let detail = format!(
                "the feed's positions went back {seconds} s ago, so the stored position no longer moves and new records are \
                 rejected; name the `session` in the codec's position, or run `tenure flow restart --from-start`"
            );
            return Some(Reason::new(Code::CountsAnew, detail));
        }
        if let Some(seconds) = long(self.repeating) {
            let detail = format!(
                "all that came for {seconds} s is at or below the settled position and was dropped; if the feed counts anew, \
                 `tenure flow restart --from-start` takes it from its beginning"
            );
            return Some(Reason::new(Code::RepeatsOnly, detail));
        }
        if let Some(seconds) = long(self.unended) {
            let detail = format!(
                "for {seconds} s there is one record that does not end; records end with a line break, or with their message"
            );
            return Some(Reason::new(Code::Quiet, detail));
        }
        let expected = self.freshness.filter(|expected| self.silent >= *expected)?;
        let then = self
            .reconnects_after
            .map_or(String::new(), |after| format!("; after {} s it is made anew", after.as_secs_f64()));
        let sent = self.symptom.as_ref().map_or(String::new(), |(it, _)| format!("; the upstream sent: {}", it.sample));
        let detail = format!(
            "no record for {} s (expected within {} s); the connection is open{then}{sent}",
            self.silent.as_secs(),
            expected.as_secs_f64()
        );
        Some(Reason::new(Code::Quiet, detail))
    }

    /// True if the notice is that the upstream's messages are of no use.
    pub fn has_symptom(&self) -> bool {
        self.symptom_notice().is_some()
    }

    fn symptom_notice(&self) -> Option<Reason> {
        self.symptom.as_ref().and_then(|(symptom, lasted)| symptom.notice(*lasted, self.is_polled))
    }

    /// What a person should know though rows are stored.
    pub fn notice(&self) -> Option<Reason> {
        let order = || {
            let detail = "records arrived late or shared a position, and were stored; a reconnect can miss such records, so \
                          use a position that differs for each record and rises, if the feed has one";
            self.is_out_of_order.then(|| Reason::new(Code::Notice, detail))
        };
        let column = || {
            let column = self.empty_column.as_ref()?;
            let detail =
                format!("column {column} was empty in every record so far; is its place in the records right?");
            Some(Reason::new(Code::Notice, detail))
        };
        let remark = self.remark.clone().filter(|remark| remark.code == Code::Notice);
        self.symptom_notice().or(remark).or_else(order).or_else(column)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn code(vitals: &Vitals) -> Option<Code> {
        vitals.trouble().map(|reason| reason.code)
    }

    fn seconds(seconds: u64) -> Option<Duration> {
        Some(Duration::from_secs(seconds))
    }

    #[test]
    fn a_flow_that_stores_nothing_says_who_is_waited_for() {
        let quiet = Vitals { silent: Duration::from_secs(40), freshness: seconds(30), ..Vitals::default() };
        assert_eq!(code(&quiet), Some(Code::Quiet));
        let repeats = Vitals { repeating: seconds(10), ..Vitals::default() };
        assert_eq!(code(&repeats), Some(Code::RepeatsOnly));
        assert_eq!(code(&Vitals { went_back: true, ..repeats.clone() }), Some(Code::CountsAnew));
        assert_eq!(code(&Vitals { unended: seconds(10), ..Vitals::default() }), Some(Code::Quiet));
        let hangs = Vitals { writing: seconds(12), remark: Some(Reason::new(Code::SinkSlow, "busy")), ..repeats };
        assert_eq!(hangs.trouble().unwrap().to_string(), "sink_slow: the sink has worked on one batch for 12 s: busy");
        assert_eq!(code(&Vitals { writing: seconds(9), slow: seconds(9), ..Vitals::default() }), None);
    }

    #[test]
    fn what_is_only_worth_knowing_is_no_trouble() {
        let vitals = Vitals { empty_column: Some("price".to_owned()), ..Vitals::default() };
        assert_eq!((code(&vitals), vitals.notice().unwrap().code), (None, Code::Notice));
        let repeats = Vitals { is_out_of_order: true, ..vitals.clone() }.notice().unwrap();
        assert!(repeats.detail.contains("differs for each record"), "{repeats}");
        let unlogged = Some(Reason::new(Code::Notice, "x"));
        assert_eq!(Vitals { remark: unlogged.clone(), ..vitals }.notice(), unlogged);
    }
}
