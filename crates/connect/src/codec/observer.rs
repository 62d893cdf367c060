//! What a flow's messages look like lately, so that its reason can quote the upstream.

use tenure_core::flow::symptom::{GREETING_RECORDS, Symptom, SymptomKind};

/// How many bytes of a message are quoted.
const SAMPLE_BYTES: usize = 300;
/// A connection that closes after so few messages has usually sent an error, even if that looks like a record.
const GREETING_MESSAGES: u8 = GREETING_RECORDS as u8;

#[derive(Debug, Default)]
pub(super) struct Observer {
    symptom: Option<Box<Symptom>>,
    /// The start of this connection's latest message, if that may be an error.
    last_message: Vec<u8>,
    /// How many messages this connection has sent, up to one more than [`GREETING_MESSAGES`].
    messages: u8,
    has_good_records: bool,
}

impl Observer {
    pub(super) fn reconnect(&mut self) {
        (self.last_message, self.messages) = (Vec::new(), 0);
    }

    /// A message was read. `has_position` is true if it had a record with a position, which no error has.
    pub(super) fn message(&mut self, bytes: &[u8], has_position: bool, is_good: bool) {
        self.messages = (self.messages + 1).min(GREETING_MESSAGES + 1);
        let may_be_error = !has_position && (!is_good || self.is_in_greeting());
        self.last_message.clear();
        if may_be_error {
            self.last_message.extend(&bytes[..bytes.len().min(SAMPLE_BYTES + 1)]);
        }
    }

    /// True until the connection has sent more than a greeting or an error would be.
    pub(super) fn is_in_greeting(&self) -> bool {
        self.messages <= GREETING_MESSAGES
    }

    pub(super) fn good_record(&mut self) {
        (self.symptom, self.has_good_records) = (None, true);
    }

    /// A message had an empty array of records, which is how an API says that nothing is new.
    pub(super) fn no_news(&mut self) {
        self.symptom.take_if(|symptom| symptom.kind == SymptomKind::NoArray);
    }

    pub(super) fn odd(&mut self, kind: SymptomKind, bytes: &[u8]) {
        let is_about_rows = |kind| matches!(kind, SymptomKind::NoPosition | SymptomKind::NullRow);
        match &mut self.symptom {
            _ if kind == SymptomKind::Filtered && self.has_good_records => (),
            Some(symptom) if symptom.kind == kind => {
                symptom.count += 1;
                // A filter may drop millions of records, and one sample is as good as another.
                if kind != SymptomKind::Filtered || symptom.count.is_power_of_two() {
                    symptom.sample = sample(bytes);
                }
            }
            // Heartbeats must not hide what is wrong with the rows or the filter between them.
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

/// The start of a message as one line of text.
pub(crate) fn sample(bytes: &[u8]) -> String {
    let start = String::from_utf8_lossy(&bytes[..bytes.len().min(SAMPLE_BYTES)]);
    let mut sample = String::with_capacity(start.len() + 3);
    for line in start.lines().map(str::trim).filter(|line| !line.is_empty()) {
        sample.extend([if sample.is_empty() { "" } else { " " }, line]);
    }
    sample + if bytes.len() > SAMPLE_BYTES { "..." } else { "" }
}
