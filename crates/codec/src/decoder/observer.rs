//! Tracks the recent messages from a flow's upstream, so that they can be quoted when a problem is reported.

use tenure_flow_rules::symptom::{MAX_GREETING_RECORDS, Symptom, SymptomKind};

use super::renaming::StepEvidence;

/// Maximum number of bytes quoted from a message.
const MAX_SAMPLE_BYTES: usize = 300;
/// Number of initial messages on a connection that are treated as the upstream's greeting. If the upstream closes the
/// connection within these messages, the last one is usually an error, even if it looks like a record.
const MAX_GREETING_MESSAGES: u8 = MAX_GREETING_RECORDS as u8;

#[derive(Debug, Default)]
pub(super) struct Observer {
    symptom: Option<Box<Symptom>>,
    /// The start of this connection's latest message. It is kept only if the message may be an error message.
    last_message: Box<[u8]>,
    /// The number of messages received on this connection. Counting stops at [`MAX_GREETING_MESSAGES`] + 1.
    messages: u8,
    has_good_records: bool,
    /// The number of the [bit](StepEvidence) that the symptom `RenamedArray` is about.
    renamed_bit: u32,
}

impl Observer {
    pub(super) fn reconnect(&mut self) {
        (self.last_message, self.messages) = (Box::default(), 0);
    }

    /// Notes that a message was read. `has_position` is true if the message contained a record with a position. Such a
    /// message is never treated as an error message.
    pub(super) fn message(&mut self, bytes: &[u8], has_position: bool, is_good: bool) {
        self.messages = (self.messages + 1).min(MAX_GREETING_MESSAGES + 1);
        let may_be_error = !has_position && (!is_good || self.is_in_greeting());
        if may_be_error {
            self.last_message = bytes[..bytes.len().min(MAX_SAMPLE_BYTES + 1)].into();
        } else if !self.last_message.is_empty() {
            self.last_message = Box::default();
        }
    }

    /// True while the connection has sent so few messages that they may be only a greeting or an error.
    pub(super) fn is_in_greeting(&self) -> bool {
        self.messages <= MAX_GREETING_MESSAGES
    }

    pub(super) fn good_record(&mut self) {
        // A row in one table does not show that another table gets its records.
        self.symptom.take_if(|symptom| symptom.kind != SymptomKind::RenamedArray);
        self.has_good_records = true;
    }

    /// Notes what a message shows about the steps of `each`. A field counts as renamed until its step finds it again.
    pub(super) fn note_steps(&mut self, evidence: StepEvidence, bytes: &[u8]) {
        let is_renamed = |symptom: &Symptom| symptom.kind == SymptomKind::RenamedArray;
        self.symptom.take_if(|symptom| is_renamed(symptom) && evidence.found & (1 << self.renamed_bit) != 0);
        if evidence.renamed() != 0 {
            if !self.symptom().is_some_and(is_renamed) {
                self.renamed_bit = evidence.renamed().trailing_zeros();
            }
            self.note_symptom(SymptomKind::RenamedArray, bytes);
        }
    }

    /// Notes that a message contained the expected array of records. An empty array counts too, because that is how an
    /// API reports that there is no new data.
    pub(super) fn array_found(&mut self) {
        self.symptom.take_if(|symptom| symptom.kind == SymptomKind::NoArray);
    }

    pub(super) fn note_symptom(&mut self, kind: SymptomKind, bytes: &[u8]) {
        let is_about_rows = |kind| matches!(kind, SymptomKind::NoPosition | SymptomKind::NullRow);
        match &mut self.symptom {
            _ if kind == SymptomKind::Filtered && self.has_good_records => (),
            Some(symptom) if symptom.kind == kind => {
                symptom.count += 1;
                // Refresh the sample of filtered records only occasionally, because there may be millions and any one
                // will do.
                if kind != SymptomKind::Filtered || symptom.count.is_power_of_two() {
                    symptom.sample = sample(bytes);
                }
            }
            // Keep the recorded problem if it is more informative than the new one. Otherwise a problem with the feed's
            // data records would be overwritten by a harmless one that its heartbeat messages cause.
            Some(symptom) if !is_about_rows(kind) && (is_about_rows(symptom.kind) || kind == SymptomKind::NoArray) => {}
            _ => {
                let follows_good_records = self.has_good_records;
                self.symptom = Some(Box::new(Symptom { kind, count: 1, sample: sample(bytes), follows_good_records }));
            }
        }
    }

    pub(super) fn symptom(&self) -> Option<&Symptom> {
        self.symptom.as_deref()
    }

    pub(super) fn last_message(&self) -> Option<String> {
        (!self.last_message.is_empty()).then(|| sample(&self.last_message))
    }
}

/// Returns the start of a message as a single line of text.
pub fn sample(bytes: &[u8]) -> String {
    let start = String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_SAMPLE_BYTES)]);
    let mut sample = String::with_capacity(start.len() + 3);
    for line in start.lines().map(str::trim).filter(|line| !line.is_empty()) {
        sample.extend([if sample.is_empty() { "" } else { " " }, line]);
    }
    sample + if bytes.len() > MAX_SAMPLE_BYTES { "..." } else { "" }
}
